#!/usr/bin/env bash
# All cells of the official clients while the leader dies again and again:
#   tests/compat/kills-test.sh BINARIES [CELLS]
# The leader of each broker group in turn is killed with SIGKILL every COMPAT_KILL_EVERY seconds (default 7) and started again; all
# clients come through a node that lives on. A cell counts when it passed and the leader died in its middle: cells that no kill
# met run again, at most COMPAT_ROUNDS times (default 50). Prints what failed; kills.py judges.
# Environment: COMPAT_CLIENTS  which clients (default: python node java go rust)
#              COMPAT_SECURE=1  on a secure cluster, each client as a user of its own
#              COMPAT_LAYOUT=ip  one broker group on IP addresses, instead of three with host names
#              MATRIX          file for the matrix of a run of all clients and cells (make matrices: docs/reference/compatibility-failover.md)
set -euo pipefail
bin=${1:?usage: tests/compat/kills-test.sh BINARIES [CELLS]}
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cells=${2:-}
read -ra clients <<<"${COMPAT_CLIENTS:-python node java go rust}"
# shellcheck source-path=SCRIPTDIR
. "$here/on-cluster.sh"
install_clients
up --port-base auto
run_id=${COMPAT_RUN_ID:-$(date +%s)}
readonly EVERY=${COMPAT_KILL_EVERY:-7} ROUNDS=${COMPAT_ROUNDS:-50} ACCESS=b1
# What a message may come later when an answer that held it died with its leader: its invisible time.
export COMPAT_EXTRA_S=45
: >"$work/kills"

# Kills the leader of one broker group after the other, until told to end: never the clients' access point, which hands its leadership over before.
killer() {
  local group now next turn=0 all
  while [ ! -e "$work/enough" ]; do
    next=$((SECONDS + EVERY))
    mapfile -t all < <(leaders)
    [ ${#all[@]} -gt 0 ] || { sleep 0.2; continue; }
    read -r group now <<<"${all[turn % ${#all[@]}]}"
    case $now in
      "$ACCESS") "$bin/mqadmin" --namesrv "$names" transfer --broker-group "$group" >/dev/null 2>&1 || true; sleep 0.5; continue ;;
      b*) ;;
      *) sleep 0.2; continue ;;
    esac
    turn=$((turn + 1))
    echo "$EPOCHREALTIME $now" >>"$work/kills"
    "$cluster" kill "$now" --dir "$dir" >/dev/null
    sleep 1.5
    "$cluster" start "$now" --dir "$dir" >/dev/null 2>&1 || { echo "$now does not start again" >>"$work/killer.log"; return 1; }
    while [ $SECONDS -lt $next ] && [ ! -e "$work/enough" ]; do sleep 0.2; done
  done
}

# A client's cells, round by round, each line with its time.
rounds() {
  local client=$1 left=$cells round jobs=${COMPAT_JOBS:-6}
  # Of a client that says nothing there is no result.
  : >"$work/cells-$client.txt"
  for round in $(seq "$ROUNDS"); do
    COMPAT_JOBS=$jobs COMPAT_RUN_ID=$run_id-$round client_program "$client" "${nodes[0]}" "$left" 2>>"$work/cells-$client.log" |
      while IFS= read -r line; do printf '%s %s\n' "$EPOCHREALTIME" "$line"; done >>"$work/cells-$client.txt" || true
    left=$(python3 "$here/kills.py" "$work" --left "$client" ${cells:+--cells "$cells"})
    [ -n "$left" ] || break
    # Once in a round: what a run left behind must be foreign to the next. Short ones in a row, so that one meets a kill.
    if [ "$round" -gt 1 ]; then jobs=1; fi
  done
}

killer &
killing=$!
for client in "${clients[@]}"; do
  rounds "$client" &
  running+=($!)
done
wait_for_clients
touch "$work/enough"
wait $killing || { cat "$work/killer.log"; exit 1; }
python3 "$here/kills.py" "$work" ${cells:+--cells "$cells"} ${MATRIX:+--write "$MATRIX"}
