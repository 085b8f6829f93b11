#!/usr/bin/env bash
# The official clients against a three-node cluster:  tests/compat/test.sh BINARIES [CELLS]
# 1. all clients side by side, each through another node, Java and Go with TLS: the cells of the matrix. Then a node is killed, and
#    each client runs big_body through a mapped port, and Python and Node, which check the certificate, some cells with TLS. When
#    the node has been down for 10 s, each client starts anew through a node that lives, sends and receives;
# 2. all clients at once with a producer, a simple and a push consumer each; a leader is killed with SIGKILL meanwhile;
# 3. the same, and all six processes are killed at once and started again.
# Prints what failed; writes the matrix to MATRIX when that is set (make matrices: docs/reference/compatibility.md).
# Environment: COMPAT_CLIENTS  which clients (default: python node java go rust)
#              COMPAT_SECURE=1  on a secure cluster, each client as a user of its own
#              COMPAT_LAYOUT=ip  one broker group on IP addresses, instead of three with host names
#              COMPAT_SKIP_FAILOVER=1  without parts 2 and 3
#              COMPAT_KILLS=N  part 2 N times, each with a leader of the time (default 1)
#              COMPAT_SECONDS, COMPAT_RATE  at least how long and how many messages a second each client sends in parts 2 and 3
#              MQ_SPEED_BOUNDS=1  also limits start-up times and gaps
# The clients are installed into COMPAT_CACHE (default ~/.cache/rocketmq-compat), outside of the checkout.
set -euo pipefail
bin=${1:?usage: tests/compat/test.sh BINARIES [CELLS]}
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cells=${2:-}
read -ra clients <<<"${COMPAT_CLIENTS:-python node java go rust}"
# shellcheck source-path=SCRIPTDIR
. "$here/on-cluster.sh"
install_clients
if [ "${COMPAT_SKIP_FAILOVER:-}" = 1 ]; then timers=$(stable_timers); fi
if [ "$secure" = 1 ]; then
  up --port-base auto
else
  authority
  up --port-base auto --set "tls.certificate=$work/node.pem" --set "tls.key=$work/node.key"
fi
run_id=${COMPAT_RUN_ID:-$(date +%s)}
export COMPAT_SECONDS=${COMPAT_SECONDS:-30} COMPAT_RATE=${COMPAT_RATE:-20}

# led_without NODE: whether every broker group has another leader.
led_without() { leaders | awk -v node="$1" '$2 == node || $2 !~ /^b[0-9]/ { wrong = 1 } END { exit wrong || !NR }'; }

# leads NODE: whether it leads a broker group; otherwise hands it one.
leads() {
  [ "$(leaders | grep -c " $1\$")" -eq 0 ] || return 0
  "$bin/mqadmin" --namesrv "$names" transfer --broker-group broker-a --to "$1" >/dev/null 2>&1 || true
  return 1
}

# through_mapped_port CLIENT NODE: the forwarder's byte counts show whether the client stayed on the port.
through_mapped_port() {
  python3 "$here/forward.py" "$2" >"$work/mapped-$1.port" &
  forwarders+=($!)
  within 90 test -s "$work/mapped-$1.port"
  COMPAT_RUN_ID=$run_id-mapped run_client "$1" "${2%:*}:$(head -n 1 "$work/mapped-$1.port")" big_body mapped
}

if [ "$cells" != none ]; then
  at=0
  for client in "${clients[@]}"; do
    COMPAT_RUN_ID=$run_id run_client "$client" "${nodes[at++ % ${#nodes[@]}]}" "$cells" cells
  done
  wait_for_clients
  down=b3 living=("${nodes[0]}" "${nodes[1]}")
  "$cluster" kill "$down" --dir "$dir" >/dev/null
  echo "killed $down"
  # Its 10 s pass beside the cells with TLS and mapped ports.
  sleep 10 &
  running+=($!)
  within 90 led_without $down
  for client in "${clients[@]}"; do
    case $client in python | node) TLS=1 COMPAT_RUN_ID=$run_id-tls run_client "$client" "${nodes[0]}" send_sync,push,tx_commit tls ;; esac
    through_mapped_port "$client" "${living[at++ % 2]}"
  done
  wait_for_clients
  kill "${forwarders[@]}"
  wait "${forwarders[@]}"
  forwarders=()
  for client in "${clients[@]}"; do
    COMPAT_RUN_ID=$run_id-down run_client "$client" "${living[at++ % 2]}" send_sync node-down
  done
  wait_for_clients
  "$cluster" start "$down" --dir "$dir" >/dev/null
fi

# senders FILE NODE...: each client through one of the nodes; returns when all of them are at it. All send equally long, so
# the one that needs seconds to start begins.
senders() {
  local file=$1 at=0 client endpoint
  shift
  hold_senders
  for client in $(printf '%s\n' "${clients[@]}" | sort -u | grep -x java) $(printf '%s\n' "${clients[@]}" | grep -vx java); do
    endpoint=${*:at++ % $# + 1:1}
    [ "$client" != java ] || endpoint=${java_endpoint:-$endpoint}
    COMPAT_RUN_ID=$run_id-$file run_client "$client" "$endpoint" failover "$file"
    [ "$client" != java ] || within 90 has_sent "$file" java 1
  done
  for client in "${clients[@]}"; do within 90 has_sent "$file" "$client" 1; done
  sleep 2
}

# strike FILE NODE|all: kills, and notes how many messages of each client were confirmed until then.
strike() {
  local client
  for client in "${clients[@]}"; do acknowledged "$1" "$client" >"$work/$1-$client.before"; done
  "$cluster" kill "$2" --dir "$dir" >/dev/null
}

kill_the_leader() {
  local leader number survivors=()
  within 90 led_without none
  leader=$(leaders | awk '$1 == "broker-a" { print $2 }')
  # A node that survives knows the way: each client is given one access point, not the killed one.
  for number in "${!nodes[@]}"; do
    [ "b$((number + 1))" = "$leader" ] || survivors+=("${nodes[number]}")
  done
  # On IP addresses Java gets a list of all members, so it survives even its access point.
  if [ "$layout" = ip ]; then java_endpoint=${nodes[${leader#b} - 1]}; fi
  senders "$1" "${survivors[@]}"
  java_endpoint=""
  within 90 leads "$leader"
  strike "$1" "$leader"
  echo "killed $leader, which led"
  sleep 2
  "$cluster" start "$leader" --dir "$dir" >/dev/null
  release_senders "$1"
  wait_for_clients
}

if [ "${COMPAT_SKIP_FAILOVER:-}" != 1 ]; then
  for turn in $(seq "${COMPAT_KILLS:-1}"); do kill_the_leader "failover$turn"; done
  senders all-killed "${nodes[@]}"
  strike all-killed all
  echo "killed all nodes"
  sleep 1
  "$cluster" start all --dir "$dir" >/dev/null
  release_senders all-killed
  wait_for_clients
fi
python3 "$here/matrix.py" "$work" ${cells:+--cells "$cells"} ${MATRIX:+--write "$MATRIX"}
