#!/usr/bin/env bash
# Loses each host in turn and measures the pauses of Java clients:  failover.sh LAYOUT [FAULT...]
set -euo pipefail
# shellcheck source=tests/hosts/steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# Longer than the clients' route refresh.
readonly HOLD_S=35
layout=${1:-} faults=("${@:2}") options=() bounds=(4000 10000)
[ ${#faults[@]} -gt 0 ] || faults=(power-cut partition crash)
case $layout in
  virtual-ips) options=(--virtual-ips "$NETWORK.101,$NETWORK.102,$NETWORK.103") ;;
  load-balancer) options=(--load-balancer h4) ;;
  tuned | default) bounds=() ;;
  *) fail "the layout '$layout' is not virtual-ips, load-balancer, tuned or default" ;;
esac

create_machines
follow deploy Install
mqadmin init h1 h2 h3 "${options[@]}" >init.txt
if [ "$layout" = default ]; then sed -i '/^Without/,$d' init.txt; fi
if [ "$layout" = load-balancer ]; then
  ssh h4 nft -f "$PWD/raftmq-cluster/haproxy.nft"
  ssh h4 setsid haproxy -db -f "$PWD/raftmq-cluster/haproxy.cfg" >"$WORK/haproxy.log" 2>&1 &
fi
follow deploy Start
start_load init.txt
sleep $HOLD_S
check_load "balancing"
for index in "${!faults[@]}"; do
  host=h$((index % 3 + 1)) fault=${faults[index]}
  if [ "$layout" = virtual-ips ]; then host=$(holder_of "$NETWORK.10${host#h}"); fi
  step "$fault of $host, at $(date +%T)"
  mqadmin status | grep '\*'
  ssh "$host" ip -brief address show dev eth0
  case $fault in
    power-cut) cut_power "$host" ;;
    partition) disconnect "$host" ;;
    crash) ssh "$host" systemctl kill raftmq-broker raftmq-namesrv ;;
    stop) ssh "$host" systemctl stop raftmq-broker raftmq-namesrv ;;
    *) fail "the fault '$fault' is not power-cut, partition, crash or stop" ;;
  esac
  sleep $HOLD_S
  check_load "$fault of $host" "${bounds[@]}"
  connect "$host"
  ssh "$host" systemctl start raftmq-namesrv raftmq-broker
  await_health
  sleep $HOLD_S
  check_load "return of $host" "${bounds[@]}"
done
stop_load
mqadmin verify
