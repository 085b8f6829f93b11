#!/usr/bin/env bash
# The official clients against a three-node cluster:  tests/compat/test.sh BINARIES [CELLS]
# 1. all clients side by side, each through another node, Java and Go with TLS: the cells of the matrix; then some of them with
#    TLS by Python and Node, which check the certificate. A follower is killed before these; when it has been down for 10 s,
#    each client starts anew through a node that lives, sends and receives;
# 2. all clients at once with a producer, a simple and a push consumer each; the leader is killed with SIGKILL meanwhile;
# 3. the same, and all six processes are killed at once and started again.
# Prints what failed; writes the matrix to MATRIX when that is set (make matrices: docs/reference/compatibility.md).
# Environment: COMPAT_CLIENTS  which clients (default: python node java go rust)
#              COMPAT_SKIP_FAILOVER=1  without parts 2 and 3
#              COMPAT_KILLS=N  part 2 N times, each with the leader of the time (default 1)
#              COMPAT_SECONDS, COMPAT_RATE  how long and how many messages a second each client sends in parts 2 and 3
# The clients are installed into COMPAT_CACHE (default ~/.cache/rocketmq-compat), outside of the checkout.
set -euo pipefail
bin=${1:?usage: tests/compat/test.sh BINARIES [CELLS]}
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cells=${2:-}
read -ra clients <<<"${COMPAT_CLIENTS:-python node java go rust}"
# shellcheck source-path=SCRIPTDIR
. "$here/on-cluster.sh"
install_clients
authority
up --port-base auto --set "tls.certificate=$work/node.pem" --set "tls.key=$work/node.key"
run_id=${COMPAT_RUN_ID:-$(date +%s)}
export COMPAT_SECONDS=${COMPAT_SECONDS:-30} COMPAT_RATE=${COMPAT_RATE:-20}

leader() {
  "$bin/mqadmin" --namesrv "$names" status --json |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["broker_groups"][0]["leader"])'
}

if [ "$cells" != none ]; then
  at=0
  for client in "${clients[@]}"; do
    COMPAT_RUN_ID=$run_id run_client "$client" "${nodes[at++ % ${#nodes[@]}]}" "$cells" cells
  done
  wait_for_clients
  if [ "$(leader)" = b3 ]; then down=b2 living=("${nodes[0]}" "${nodes[2]}"); else down=b3 living=("${nodes[0]}" "${nodes[1]}"); fi
  "$cluster" kill "$down" --dir "$dir" >/dev/null
  echo "killed $down, which followed"
  # Its 10 s pass beside the cells with TLS.
  sleep 10 &
  running+=($!)
  for client in "${clients[@]}"; do
    case $client in python | node) TLS=1 COMPAT_RUN_ID=$run_id-tls run_client "$client" "${nodes[0]}" send_sync,push,tx_commit tls ;; esac
  done
  wait_for_clients
  for client in "${clients[@]}"; do
    COMPAT_RUN_ID=$run_id-down run_client "$client" "${living[at++ % 2]}" send_sync node-down
  done
  wait_for_clients
  "$cluster" start "$down" --dir "$dir" >/dev/null
fi

# confirming FILE CLIENT: waits until it is at its work.
confirming() {
  local began=$SECONDS
  until grep -q confirmed "$work/$1-$2.jsonl" || [ $((SECONDS - began)) -gt 30 ]; do sleep 0.1; done
}

# senders FILE NODE...: each client through one of the nodes; returns when all of them are at it. All send equally long, so
# the one that needs seconds to start begins.
senders() {
  local file=$1 at=0 client
  shift
  for client in $(printf '%s\n' "${clients[@]}" | sort -u | grep -x java) $(printf '%s\n' "${clients[@]}" | grep -vx java); do
    COMPAT_RUN_ID=$run_id-$file run_client "$client" "${@:at++ % $# + 1:1}" failover "$file"
    [ "$client" != java ] || confirming "$file" java
  done
  for client in "${clients[@]}"; do confirming "$file" "$client"; done
  sleep 2
}

# strike FILE NODE|all: kills, and notes how many messages of each client were confirmed until then.
strike() {
  local client
  for client in "${clients[@]}"; do grep -c confirmed "$work/$1-$client.jsonl" >"$work/$1-$client.before" || true; done
  "$cluster" kill "$2" --dir "$dir" >/dev/null
}

kill_the_leader() {
  local leader number survivors=()
  leader=$(leader)
  # A node that survives knows the way: each client is given one access point, not the killed one.
  for number in "${!nodes[@]}"; do
    [ "b$((number + 1))" = "$leader" ] || survivors+=("${nodes[number]}")
  done
  senders "$1" "${survivors[@]}"
  strike "$1" "$leader"
  echo "killed $leader, which led"
  sleep 2
  "$cluster" start "$leader" --dir "$dir" >/dev/null
  wait_for_clients
}

if [ "${COMPAT_SKIP_FAILOVER:-}" != 1 ]; then
  for turn in $(seq "${COMPAT_KILLS:-1}"); do kill_the_leader "failover$turn"; done
  senders all-killed "${nodes[@]}"
  strike all-killed all
  echo "killed all nodes"
  sleep 1
  "$cluster" start all --dir "$dir" >/dev/null
  wait_for_clients
fi
python3 "$here/matrix.py" "$work" ${cells:+--cells "$cells"} ${MATRIX:+--write "$MATRIX"}
