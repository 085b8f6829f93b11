#!/usr/bin/env bash
# All links of clients are blocked for a while; their producers and consumers go on by themselves
# afterwards, and everything that was confirmed is received.
#   tests/compat/outage-test.sh BINARIES [SECONDS]    needs root: clients and nodes have networks of their own
# Environment: COMPAT_CLIENTS  which clients (default: python)
#              COMPAT_SECURE=1  on a secure cluster, each client as a user of its own
#              COMPAT_LAYOUT=ip  one broker group on IP addresses, instead of three with host names
#              MQ_SPEED_BOUNDS=1  sends must resume within 30 s
set -euo pipefail
bin=$(cd "${1:?usage: tests/compat/outage-test.sh BINARIES [SECONDS]}" && pwd)
seconds=${2:-8}
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ "${OUTAGE_INSIDE:-}" != 1 ]; then
  for client in ${COMPAT_CLIENTS:-python}; do "$here/run.sh" "$client" --install >/dev/null; done
  # Whatever ends this: with the first process of the namespace everything goes.
  PATH=$PATH:/usr/sbin:/sbin OUTAGE_INSIDE=1 exec unshare --net --pid --fork --kill-child --mount-proc -- \
    bash "${BASH_SOURCE[0]}" "$bin" "$seconds"
fi

readonly NETWORK=198.18.0
# Seconds of traffic before the outage, and at least after it: a lost ack shows after 30 s.
readonly BEFORE=6 AFTER=32
read -ra clients <<<"${COMPAT_CLIENTS:-python}"
host_pattern=node%.test
# shellcheck source-path=SCRIPTDIR
. "$here/on-cluster.sh"

# Only this mount namespace sees the names.
{ echo "127.0.0.1 localhost $HOSTNAME"; for node in 1 2 3; do echo "$NETWORK.$node node$node.test"; done; } >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts

ip link set lo up
ip link add client type veth peer name nodes
for node in 1 2 3; do ip address add $NETWORK.$node/24 dev nodes; done
ip link set nodes up
unshare --net sleep infinity &
outside=$!
until [ "$(readlink /proc/$outside/ns/net)" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.01; done
ip link set client netns $outside
in_client() { nsenter --net=/proc/$outside/ns/net -- "$@"; }
in_client ip link set lo up
in_client ip address add $NETWORK.100/24 dev client
in_client ip link set client up

timers=$(stable_timers)
up --network $NETWORK --port-base 20000
export COMPAT_RUN_ID=${COMPAT_RUN_ID:-$(date +%s)} COMPAT_SECONDS=$((BEFORE + seconds + AFTER)) COMPAT_RATE=20
hold_senders
# One at a time, because Java gives up if its first request takes more than 3 s.
for client in "${clients[@]}"; do
  run_client "$client" "${nodes[0]}" failover failover
  within 90 has_sent failover "$client" 1
done
sleep $BEFORE
# Nothing comes through, in either direction, and nobody says so.
in_client nft -f - <<'CUT'
table inet outage {
  chain in { type filter hook input priority 0; iifname client drop; }
  chain out { type filter hook output priority 0; oifname client drop; }
}
CUT
sleep "$seconds"
in_client nft delete table inet outage
# Each client counts COMPAT_SECONDS from its own start, so the first would end too early.
sleep $AFTER
release_senders failover
wait_for_clients

python3 - "$work" "$seconds" "${clients[@]}" <<'PYTHON'
import json
import os
import sys

work, seconds, clients = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
speed_bounds = os.environ.get("MQ_SPEED_BOUNDS") == "1"
failed = False
for client in clients:
    # Threads of a client may print two lines as one; its last one is alone.
    lines = [line for line in open(f"{work}/failover-{client}.jsonl", encoding="utf-8") if "longest_gap_s" in line]
    ends = [json.loads(line) for line in lines]
    problems = ["it did not come to its end"]
    if ends:
        end = ends[-1]
        gap, never, again = end["longest_gap_s"], end["never_received"], end["simple_acked_again"]
        never = sum(never.values()) if isinstance(never, dict) else never
        problems = [text for wrong, text in [
            (gap < seconds - 1, f"the longest gap is {gap} s: nothing was confirmed after the outage, or there was none"),
            (speed_bounds and gap > seconds + 30, f"the first send was confirmed {gap - seconds:.1f} s after the outage"),
            (never, f"{never} confirmed messages were never received"),
            (again, f"again after an ack that was OK: {again}"),
        ] if wrong]
        print(f"outage {client:7} {seconds} s, longest gap {gap} s, confirmed {end['confirmed']}, never received {end['never_received']}")
    for problem in problems:
        print(f"not passed: {client}: {problem}")
    failed = failed or bool(problems)
sys.exit(failed)
PYTHON
