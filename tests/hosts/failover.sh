#!/usr/bin/env bash
# Loses each host in turn and measures the pauses of Java clients:  failover.sh LAYOUT [FAULT...]
set -euo pipefail
# shellcheck source=tests/hosts/steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# Longer than the clients' route refresh.
readonly HOLD_S=35
layout=${1:-} faults=("${@:2}") options=() bounds=(4000 10000)
[ ${#faults[@]} -gt 0 ] || faults=(power-cut partition crash)
if [ "$*" = load-balancer ]; then faults+=(balancer-power-cut balancer-crash); fi
case $layout in
  virtual-ips) options=(--virtual-ips "$NETWORK.101,$NETWORK.102,$NETWORK.103") ;;
  load-balancer) options=(--load-balancer "$NETWORK.100") ;;
  tuned | default) bounds=() ;;
  *) fail "the layout '$layout' is not virtual-ips, load-balancer, tuned or default" ;;
esac

# start_balancer HOST
start_balancer() {
  local files=$PWD/raftmq-cluster
  # shellcheck disable=SC2029 # the paths expand here
  ssh "$1" "nft -f $files/haproxy.nft && haproxy -D -p /run/$1-haproxy.pid -f $files/haproxy.cfg &&
    setsid --fork keepalived -nlG --vrrp -p /run/$1-keepalived.pid -r /run/$1-vrrp.pid -f $files/haproxy-keepalived.conf" >>"$WORK/$1.log" 2>&1
}

# kill_balancer HOST PROCESS...
kill_balancer() {
  local name
  for name in "${@:2}"; do
    if [ -e "/run/$1-$name.pid" ]; then kill -KILL "$(<"/run/$1-$name.pid")" || true; fi
    rm -f "/run/$1-$name.pid"
  done
}

# recover HOST
recover() {
  if [[ $1 == h[45] ]]; then
    kill_balancer "$1" keepalived vrrp haproxy
    ssh "$1" ip address flush to $NETWORK.100
    connect "$1"
    start_balancer "$1"
  else
    connect "$1"
    ssh "$1" systemctl start raftmq-namesrv raftmq-broker
  fi
}

create_machines
follow deploy Install
mqadmin init h1 h2 h3 "${options[@]}" >init.txt
if [ "$layout" = default ]; then sed -i '/^Without/,$d' init.txt; fi
if [ "$layout" = load-balancer ]; then start_balancer h4; start_balancer h5; fi
follow deploy Start
start_load init.txt
sleep $HOLD_S
check_load "balancing"
for index in "${!faults[@]}"; do
  host=h$((index % 3 + 1)) fault=${faults[index]}
  if [ "$layout" = virtual-ips ]; then host=$(holder_of "$NETWORK.10${host#h}"); fi
  if [[ $fault == balancer-* ]]; then host=$(holder_of $NETWORK.100); fi
  step "$fault of $host, at $(date +%T)"
  mqadmin status | grep '\*'
  ssh "$host" ip -brief address show dev eth0
  case $fault in
    power-cut) cut_power "$host" ;;
    partition | balancer-power-cut) disconnect "$host" ;;
    crash) ssh "$host" systemctl kill raftmq-broker raftmq-namesrv ;;
    stop) ssh "$host" systemctl stop raftmq-broker raftmq-namesrv ;;
    balancer-crash) kill_balancer "$host" haproxy ;;
    *) fail "the fault '$fault' is not power-cut, partition, crash, stop, balancer-power-cut or balancer-crash" ;;
  esac
  sleep $HOLD_S
  check_load "$fault of $host" "${bounds[@]}"
  recover "$host"
  await_health
  sleep $HOLD_S
  check_load "return of $host" "${bounds[@]}"
done
stop_load
mqadmin verify
