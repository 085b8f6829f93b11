#!/usr/bin/env bash
# Follows Backup, Recovery, Scaling and the single steps of Membership on a cluster with virtual IPs and a stopped consumer.
set -euo pipefail
# shellcheck source=tests/hosts/steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# expect_intact GROUPS: no message is lost, and each of that many broker groups has a stable address that works
expect_intact() {
  local deadline=$((SECONDS + 60))
  await_health
  expect lag 300 "$(mqadmin consumerProgress -g billing --json | jq .lag)"
  expect "stable addresses" "$1" "$(mqadmin kv list --namespace CLASSIC_ADDRESS | grep -c $NETWORK)"
  until mqadmin status --json | jq -e '.warnings == []'; do
    [ $SECONDS -lt $deadline ] || fail "status still warns: $(mqadmin status 2>&1)"
    sleep 1
  done
}

configure() {
  follow deploy Configure >/dev/null
  widen_timers
}

change_members_in_single_steps() {
  rename_host h2 h2.example.net
  mqadmin host prepare h2.example.net --renames h2
  await_node h2.example.net
  follow membership "Change an address"
  export NAMESRV_ADDR=h1:9876
  expect_members 1 2 3
  mqadmin host swap h2.example.net
  mqadmin host prepare h4 --replaces h3 --package raftmq_*.deb
  await_node h4
  follow membership "Replace a node"
  expect_members 1 2 4
}

# await_node HOST: until its servers have opened their groups
await_node() {
  until curl -s "http://$1:8082/readyz" | jq -en 'input | .groups // .reason | length == 3 and all(.waiting_for | test("recovery") | not)' &&
    curl -sf "http://$1:9879/livez"; do sleep 1; done
}

lose_cluster() {
  step "every host loses its disk"
  rename_host h2.example.net h2
  for host in h1 h2 h3 h4; do
    cut_power $host
    ssh $host 'systemctl disable --now raftmq-keepalived; rm -r /var/lib/raftmq/*; find /etc/raftmq -type f -delete'
    connect $host
  done
  mv raftmq-cluster source-cluster
}

create_machines
follow deploy Install
configure
follow deploy Start
mqadmin topic create --topic orders
mqadmin group create --group billing
mqadmin resetOffsetByTime -g billing -t orders -s now
seq 300 | mqadmin send --topic orders
follow backup "Take a backup"
follow backup "Check a backup"
follow backup "Restore one broker group"
expect_members 1 2 3
expect_intact 3

for host in h1 h2 h3; do ssh $host 'systemctl kill raftmq-namesrv && find /var/lib/raftmq/namesrv -mindepth 1 -delete'; done
follow recovery "Lost name servers"
expect_intact 3
change_members_in_single_steps
expect_intact 3

lose_cluster
configure
follow backup "Restore into a new cluster"
expect_members 1 2 3
expect_intact 3

follow scaling "Configure it"
follow deploy "Rolling restart"
follow scaling "Publish its stable address"
follow scaling "Give it topics"
expect_intact 4
diff <(seq 300) <(mqadmin receive --topic orders --group billing --max 300 --wait 30s | sort -n) || fail "messages are lost or duplicated"
follow scaling "Drain a broker group"
follow scaling "Retire a broker group"
seq 300 | mqadmin send --topic orders
expect_intact 3
mqadmin verify
step "done"
