#!/usr/bin/env bash
# Follows the operations manual from the Debian package to a recovered cluster:  tests/hosts/run.sh BIN_DIR
# It needs root. See README.md in this directory.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
bin=$(realpath "${1:?usage: tests/hosts/run.sh BIN_DIR}")
[ "$(id -u)" -eq 0 ] || { echo "error: namespaces and overlays need root" >&2; exit 2; }
work=$(mktemp -d)

finish() {
  local status=$?
  rm -rf "$work"/admin/raftmq[_-]*.{deb,tar} "$work"/h?
  if [ $status -eq 0 ]; then rm -rf "$work"; return; fi
  tail -n 8 "$work"/*.log >&2 || true
  echo "kept: $work" >&2
}
trap finish EXIT

venv=$("$here/../compat/run.sh" python --install)/venv
bash "$here/../../deploy/package/dist.sh" --no-compress "$bin" "$work/admin"
echo "packaged after $SECONDS s"
# The scenario is the first process of a PID namespace, so every process and mount ends with it.
timeout --signal KILL 600 unshare --mount --net --uts --pid --fork --kill-child --mount-proc \
  env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME="$work/admin" WORK="$work" VENV="$venv" bash "$here/scenario.sh"
echo "hosts: passed in $SECONDS s"
