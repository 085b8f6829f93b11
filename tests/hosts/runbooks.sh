#!/usr/bin/env bash
# Follows the other procedures of Membership, and checks what `mqadmin host` rejects.
set -euo pipefail
# shellcheck source=tests/hosts/steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# rejected TEXT COMMAND...
rejected() {
  local output
  if output=$("${@:2}" 2>&1); then fail "'${*:2}' succeeded"; fi
  [[ $output == *"$1"* ]] || fail "'${*:2}': expected '$1' in: $output"
}

check_virtual_ip_guards() {
  step "mistaken virtual IPs are rejected"
  mqadmin init h1 h2 h3 --dir own --virtual-ips $NETWORK.1,$NETWORK.2,$NETWORK.3 >/dev/null
  rejected "use --package" mqadmin host install --dir own
  rejected "is an address of this host" mqadmin host install --dir own --package raftmq_*.deb
  mqadmin init h1 h2 h3 --dir typo --virtual-ips $NETWORK.101 --interface eth9 >/dev/null
  rejected "no interface eth9" mqadmin host install h1 --dir typo
  sed -i 's/eth9/eth0/; s/advert_int/advert/' typo/hosts/h1/keepalived.conf
  rejected "Unknown keyword 'advert'" mqadmin host install h1 --dir typo
  # A second address in the block, which the installed file mentions in another role.
  sed -i "s/advert/advert_int/; /^ *$NETWORK.101/a $NETWORK.1/24" typo/hosts/h1/keepalived.conf
  ssh h1 tee /etc/raftmq/keepalived.conf <<<"unicast_src_ip $NETWORK.1"
  rejected "$NETWORK.1 is an address of this host" mqadmin host install h1 --dir typo
  ssh h1 rm /etc/raftmq/keepalived.conf
  sed -i "s|$NETWORK.1/24|\$VIP|" typo/hosts/h1/keepalived.conf
  rejected "'\$VIP' in keepalived.conf is not an IP address" mqadmin host install h1 --dir typo
  ssh h1 test ! -e /etc/raftmq/broker.toml
}

check_overwrite_guards() {
  step "no installation replaces another member, another cluster's files or local changes"
  mqadmin init --cluster prod h1 h2 h3 --dir other >/dev/null
  rejected "ca.pem differs" mqadmin host install --dir other
  ln -s h1 /run/hosts/alias
  rejected "configured as n1, not n4" mqadmin host prepare alias --like h2
  rejected "alias is prepared already" mqadmin host prepare h4 --like h2
  rm -r raftmq-cluster/hosts/alias
  ssh h1 "echo '# local' >>/etc/raftmq/broker.toml"
  rejected "-# local" mqadmin host install
  mqadmin host install --overwrite
  ssh h1 grep -q local /etc/raftmq/broker.toml.old
  sed -i '1i colour = 1' raftmq-cluster/hosts/h1/broker.toml
  rejected "broker.toml is invalid" mqadmin host install
  if ssh h1 grep colour /etc/raftmq/broker.toml; then fail "invalid settings were installed"; fi
  sed -i 1d raftmq-cluster/hosts/h1/broker.toml
}

# A new member of broker-a then needs a snapshot, which takes long enough for a progress report.
purge_log() {
  step "retention purges the log of broker-a"
  mqadmin topic create --topic bulk --broker-group broker-a
  until mqadmin status --json | jq -e 'all(.broker_groups[0].members[]; .log_start > 0)'; do
    head -c 4M /dev/urandom | base64 --wrap 100000 | mqadmin send --topic bulk
    sleep 1
  done
}

create_machines
follow deploy Install
check_virtual_ip_guards
mqadmin init --cluster prod h1 h2 h3 --data-dir /var/mq --timers test >/dev/null
tee -a raftmq-cluster/hosts/*/broker.toml <<EOF
[log]
segment_size = $((16 << 20))
snapshot_bytes_per_second = $((3 << 20))
[retention]
log_bytes_max = $((48 << 20))
EOF
follow deploy Start
ssh h1 grep -q /var/mq/broker /etc/systemd/system/raftmq-broker.service.d/data.conf
check_overwrite_guards
# As in a directory of release 0.1.1.
rm raftmq-cluster/cluster.json
for host in h1 h2 h3; do ssh $host rm /etc/raftmq/.installed; done
mqadmin host install
purge_log
mqadmin topic create --topic orders
seq 300 | mqadmin send --topic orders
follow membership "List the members"
follow membership "Transfer leadership"

ssh h3 'systemctl kill raftmq-broker raftmq-namesrv && find /var/mq -mindepth 2 -delete'
follow membership "Replace a lost data directory"
expect_members 1 2 3
rename_host h2 h2.example.net
# The other members notice that the old name is gone.
sleep 10
follow membership "Rename a host"
expect_members 1 2 3
follow membership "Replace a host" 2>"$WORK/replace.log"
grep 'broker-a: .*b4 .* of .*MiB of a snapshot' "$WORK/replace.log" || fail "the replacement showed no progress in bytes"
ssh h3 systemctl disable --now raftmq-namesrv raftmq-broker
expect_members 1 2 4
follow membership "Add a host"
expect_members 1 2 4 5
follow membership "Remove a host"
expect_members 1 2 4
diff <(seq 300) <(mqadmin receive --topic orders --group billing --max 300 --wait 30s | sort -n) || fail "messages are lost or duplicated"
mqadmin verify
step "done"
