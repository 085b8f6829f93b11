#!/usr/bin/env bash
# Checks that Java consumers miss no message when a topic is extended, a disk is cleaned, an offset is reset or a backup is restored.
#   skipping.sh BIN_DIR VERSION    VERSION: 4.9.8 or 5.5.0
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/timing/timers.sh
. "$here/../timing/timers.sh"
if [ $# -ne 2 ]; then sed -n '2,3s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
SKIPPING_BIN=$(realpath "$1")
work=$(mktemp -d -t skipping.XXXXXX)
export SKIPPING_BIN SKIPPING_CLUSTER_DIR=$work/cluster SKIPPING_CLUSTER_SCRIPT=$here/../../deploy/cluster.sh

cluster() { "$SKIPPING_CLUSTER_SCRIPT" "$@" --dir "$SKIPPING_CLUSTER_DIR"; }
finish() {
  local status=$?
  cluster kill all >/dev/null 2>&1 || true
  cluster down >/dev/null || true
  if [ $status -eq 0 ]; then rm -rf "$work"; else echo "kept: $work" >&2; fi
}
trap finish EXIT

# Any file system in use exceeds the disk limits. Retention runs only when a case asks for it.
cluster up --bin "$SKIPPING_BIN" --groups 3 --hosts localhost --port-base auto --timers "$(stable_timers)" --set balance_leaders=false \
  --set log.segment_size=1048576 --set log.frame_limit=262144 --set limits.body_bytes_max=131072 \
  --set retention.log_bytes_max=3145728 --set retention.clean_interval_ms=600000 \
  --set disk.clean_percent=1 --set disk.clean_forcibly_percent=1 >/dev/null
namesrv=$(cluster endpoints | sed -n 's/^NAMES=//p' | tr , ';')
failed=0
"$here/java/run.sh" "$2" "$namesrv" extended_topic forced_cleaning lite_pull_reset || failed=1
"$here/java/run.sh" "$2" "$namesrv" restore || failed=1
[ $failed -eq 0 ]
