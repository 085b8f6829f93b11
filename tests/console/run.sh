#!/usr/bin/env bash
# Tests the web console of a secure local cluster in headless Chromium.
#   tests/console/run.sh BIN_DIR [SCREENSHOT_DIR]
#   tests/console/run.sh --install                  only installs playwright-core into the build cache
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/timing/timers.sh
. "$here/../timing/timers.sh"
root=$here/../..
# shellcheck source=deploy/build-env.sh
. "$root/deploy/build-env.sh"

fail() {
  echo "error: $1" >&2
  exit "${2:-1}"
}

(($# == 1 || $# == 2)) || fail "usage: tests/console/run.sh BIN_DIR [SCREENSHOT_DIR] | --install" 64
modules=$RAFTMQ_CACHE/console-$(sha256sum <"$here/package-lock.json" | cut -c1-16)
if [ ! -e "$modules/installed" ]; then
  mkdir -p "$modules"
  cp "$here"/package*.json "$modules"
  (cd "$modules" && npm ci --ignore-scripts --no-audit --no-fund --silent && touch installed)
fi
[ "$1" != --install ] || exit 0
[ -x "$1/mqbroker" ] || fail "no mqbroker in $1" 64
chromium=$(command -v chromium || command -v chromium-browser) || fail "chromium is not on PATH"

work=$(mktemp -d)
finish() {
  local status=$?
  "$root/deploy/cluster.sh" down --dir "$work/cluster" >/dev/null || true
  if [ $status -eq 0 ]; then rm -rf "$work"; else echo "kept: $work"; fi
}
trap finish EXIT
"$root/deploy/cluster.sh" up --dir "$work/cluster" --bin "$1" --port-base auto --timers "$(stable_timers)" --groups 3 \
  --secure --set console.enabled=true --set limits.invisible_ms_min=100 >/dev/null
# shellcheck source=/dev/null
. "$work/cluster/security/admin.env"
CHROMIUM=$chromium NODE_PATH=$modules/node_modules timeout 600 node "$here/browser.js" "$work/cluster" "$@"
