#!/usr/bin/env bash
# The official clients under quotas, through a follower and a failover. Then the Java remoting client under quotas, with a
# burst of large messages, and with 2,300 consumer groups.
#   tests/compat/shared-test.sh BINARIES
# Environment: COMPAT_CLIENTS     which gRPC clients (default: java go python)
#              MQ_SPEED_BOUNDS=1  the rates must also reach 90 % of their quotas
set -euo pipefail
bin=$(cd "${1:?usage: tests/compat/shared-test.sh BINARIES}" && pwd)
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
read -ra clients <<<"${COMPAT_CLIENTS:-java go python}"
# A quota applies per broker group.
export COMPAT_LAYOUT=ip COMPAT_SECURE=0
# shellcheck source-path=SCRIPTDIR
. "$here/on-cluster.sh"

quota() { "$bin/mqadmin" --namesrv "$names" quota "$@" >>"$work/quotas.log"; }

# run PHASE CLIENT: offers five times the topic's quota, through a follower
run() {
  read -r _ leader < <(leaders)
  COMPAT_RUN_ID=$1 COMPAT_SENDERS=16 COMPAT_RATE=1000 COMPAT_SECONDS=10 run_client "$2" "${nodes[${leader#b} % 3]}" failover "$1"
}

install_clients
timers=$(stable_timers)
up --port-base auto
for client in "${clients[@]}"; do
  quota set --topic "compat-$client-failover" --messages 200
  quota set --topic "compat-$client-fifo" --messages 20
  for kind in simple push; do quota set --group "compat-$client-failover-$kind" --messages 100; done
  sleep 2
  run steady "$client"
  wait_for_clients
  for kind in simple push; do quota delete --group "compat-$client-failover-$kind"; done
  client_program "$client" "${nodes[0]}" fifo_simple >"$work/fifo-$client.log" 2>&1
  run killed "$client"
  within 90 has_sent killed "$client" 1000
  "$cluster" kill "$leader" --dir "$dir" >/dev/null
  wait_for_clients
  "$cluster" start "$leader" --dir "$dir" >/dev/null
done
python3 -B "$here/quotas.py" "$work" "${clients[@]}"

REMOTING_SHARED=1 REMOTING_JOBS=1 "$here/../remoting/java/run.sh" 5.5.0 "${names//,/;}"
if grep -h 'reached a limit' "$dir"/b?/log; then exit 1; fi
