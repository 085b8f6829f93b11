#!/usr/bin/env bash
# Follows the manual from the package to a secure cluster, through a lost majority to a replaced host.
set -euo pipefail
# shellcheck source=tests/hosts/steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"

# The official client, for the manual's `python3 FILE`.
python3() { "$VENV/bin/python" -B "$HERE/../compat/python/loopback.py" "$@"; }

# expect_probe HOST:PORT STATUS TEXT
expect_probe() {
  local response
  response=$(curl -s --max-time 10 -w ' %{http_code}' "http://$1/restartz")
  [[ $response == *"$3"*" $2" ]] || fail "$1/restartz: expected $2 with '$3', got $response"
}

await_probe() { until curl -sf -o /dev/null "http://$1/restartz"; do sleep 0.2; done; }

lag() { mqadmin consumerProgress -g billing --json | "$VENV/bin/python" -c 'import json, sys; print(json.load(sys.stdin)["lag"])'; }

check_security() {
  local status=0
  step "requests without credentials or TLS are rejected"
  MQADMIN_ACCESS_KEY="" MQADMIN_SECRET_KEY="" mqadmin topic list || status=$?
  expect "exit code without credentials" 5 $status
  if MQADMIN_TLS_CA="" mqadmin --timeout 500ms topic list; then fail "plaintext was served"; fi
  expect "/metrics without credentials" 401 "$(curl -s -o /dev/null -w '%{http_code}' --cacert "$MQADMIN_TLS_CA" https://h2:5557/metrics)"
  expect "the console's page" 200 "$(curl -s -o /dev/null -w '%{http_code}' -u "admin:$MQADMIN_SECRET_KEY" --cacert "$MQADMIN_TLS_CA" https://h1:8082/)"
  expect "owner of the data" raftmq "$(ssh h1 stat -c %U /var/lib/raftmq/broker/broker-a)"
}

check_restart_probe() {
  step "/restartz notices a cut between the other two hosts, and a stopped host"
  await_probe h1:8082
  ssh h2 ip route add blackhole $NETWORK.3
  expect_probe h1:8082 503 broker-c
  ssh h2 ip route del blackhole $NETWORK.3
  await_probe h1:8082
  await_probe h1:9879
  ssh h3 systemctl stop raftmq-broker raftmq-namesrv
  for host in h1 h2; do
    expect_probe $host:8082 503 "b3 does not respond"
    expect_probe $host:9879 503 "n3 does not respond"
  done
  ssh h3 systemctl start raftmq-namesrv raftmq-broker
}

check_renewal() {
  local served
  until
    served=$(curl -s -o /dev/null -w '%{certs}' --cacert "$MQADMIN_TLS_CA" https://h3:8082/livez)
    [[ $served == *"$(<raftmq-cluster/pki/b3.pem)"* ]]
  do sleep 0.2; done
}

lose_disks() {
  step "h2 and h3 lose their disks"
  # Afterwards h1 has every entry, so the recovery may lose nothing.
  mqadmin verify
  for host in h2 h3; do ssh $host 'systemctl kill raftmq-broker raftmq-namesrv && find /var/lib/raftmq -mindepth 2 -delete'; done
  if mqadmin --timeout 500ms status; then fail "one host of three is healthy"; fi
}

check_messages() {
  step "every message is delivered once"
  expect "lag after the recovery" 90 "$(lag)"
  # The application's user and rule have survived too.
  sed -i 's/[0-9.]*:8081/h3:8081/; s/range(100)/range(100, 120)/' send.py
  GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=$MQADMIN_TLS_CA python3 send.py
  mqadmin receive --topic orders --group billing --max 110 --wait 10s >>received
  diff <(seq -f 'order %g' 0 119) <(grep '^order ' received | sort -k2n) || fail "messages are lost or duplicated"
  expect "lag at the end" 0 "$(lag)"
  mqadmin verify
  # Only three caught-up voters in every group make this pass.
  for host in h1 h2; do await_probe $host:8082; await_probe $host:9879; done
}

check_stable_addresses() {
  step "status warns of a stable address that is unreachable or missing"
  mqadmin kv put --namespace CLASSIC_ADDRESS --key broker-a --value h5:10911
  mqadmin kv delete --namespace CLASSIC_ADDRESS --key broker-b
  await_health
  grep "broker-a: its stable address h5:10911 is unreachable" /run/status
  grep "broker-b: it has no stable address" /run/status
  mqadmin host bootstrap
}

replace_lost_host() {
  for host in h1 h2; do ssh $host systemctl stop raftmq-keepalived; done
  for address in "$NETWORK".10{1,2,3}; do until [ "$(holder_of "$address")" = h3 ]; do sleep 0.5; done; done
  for host in h1 h2; do ssh $host systemctl start raftmq-keepalived; done
  start_load init.txt
  step "h3 loses power while it has all virtual IPs and leads a group"
  until mqadmin transferLeader --brokerName broker-a --member b3; do sleep 0.5; done
  # The other hosts' checks pass, and they take no address back.
  sleep 8
  expect "holder of the address that prefers h1" h3 "$(holder_of $NETWORK.101)"
  check_load "before the loss"
  exec 6<>"/dev/tcp/$NETWORK.101/10911"
  cut_power h3
  check_load "loss of h3" 4000 10000
  (printf a && printf b) >&6 || fail "the reset of an idle connection interrupted a burst of writes"
  [[ $(timeout 30 cat <&6 2>&1) == *reset* ]] || fail "an idle connection was not reset"
  follow membership "Replace a host"
  expect_members 1 2 4
  for host in h1 h2 h4; do ssh $host grep -q h4:9876 /etc/raftmq/broker.toml; done
  ssh h4 openssl x509 -in /etc/raftmq/tls/node.pem -noout -ext subjectAltName | grep "$NETWORK.103"
  check_load "replacement of h3" 4000 10000
  stop_load
  mqadmin verify
}

create_machines
if [ -d "$OLD_GLIBC" ]; then ssh h1 cp -a "$OLD_GLIBC" /usr/old-glibc; else echo "missing  hosts: no old glibc in $OLD_GLIBC"; fi
follow deploy Install
follow deploy Configure >init.txt
cat init.txt
[ "$MQ_SPEED_BOUNDS" = 1 ] || widen_timers
follow deploy Start
[ ! -d "$OLD_GLIBC" ] || grep -q old-glibc/libc "/proc/$(</run/units/h1-raftmq-broker)/maps" || fail "h1 does not use the old glibc"
check_security
check_stable_addresses
follow deploy "Send messages" >received
cat received
expect lag 90 "$(lag)"
follow security Renewal
check_renewal
check_restart_probe
follow deploy "Rolling restart"
lose_disks
follow recovery "Lost majority"
check_messages
replace_lost_host
step "done"
