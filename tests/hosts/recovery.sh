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

# await_status TEXT
await_status() {
  local deadline=$((SECONDS + 60))
  until mqadmin status >/run/status 2>&1 || true; grep -q "$1" /run/status; do
    [ $SECONDS -lt $deadline ] || fail "status lacks '$1': $(</run/status)"
    sleep 0.5
  done
}

corrupt_every_copy() {
  local data=/var/lib/raftmq/broker host offset output
  step "one message is corrupt on every member"
  mqadmin topic create --topic later --queues 1 --broker-group broker-a
  for body in intact corrupted discarded; do mqadmin send --topic later --body $body; done
  mqadmin verify
  for host in h1 h2 h3; do
    ssh $host systemctl stop raftmq-broker
    # shellcheck disable=SC2029 # the path expands here
    ssh $host "cd $data/broker-a/commitlog && file=\$(grep -l corrupted *) &&
      printf X | dd of=\$file bs=1 conv=notrunc status=none seek=\$(grep -abo corrupted \$file | cut -d: -f1)"
  done
  for host in h1 h2 h3; do ssh $host systemctl start raftmq-broker; done
  mqadmin --timeout 20s queryMsgByOffset -t later -b broker-a -i 0 -o 1 || true
  await_status "is waiting for an intact copy"
  offset=$(sed -n 's/.*log offsets \([0-9]*\) to.*/\1/p' /run/status)
  host=$(sed -n 's/.* b\([123]\) is waiting for an intact copy.*/h\1/p' /run/status)
  ssh "$host" systemctl stop raftmq-broker
  if output=$(ssh "$host" mqbroker accept-data-loss --data $data --group broker-a --yes 2>&1); then fail "root discarded offset $offset"; fi
  [[ $output == *"run this command as its owner"* ]] || fail "$output"
  ssh "$host" systemctl start raftmq-broker
  await_status "b1 is waiting for an intact copy.*b2 is waiting for an intact copy.*b3 is waiting for an intact copy"
  follow recovery "Accept data loss"
  grep -q discarded lost-h1.txt || fail "the dump lacks the later message"
  await_health
  mqadmin group create --group audit
  expect "the remaining messages" intact "$(mqadmin receive --topic later --group audit --max 3 --wait 5s)"
  mqadmin deleteTopic -t later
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
corrupt_every_copy
expect_intact 3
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
