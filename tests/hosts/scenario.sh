#!/usr/bin/env bash
# The steps of the test. run.sh starts it in new namespaces, with WORK and VENV set.
set -euo pipefail
# shellcheck source=tests/hosts/machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"

fail() { echo "error: $*" >&2; exit 1; }
step() { printf '\n==== %3d s  %s\n' $SECONDS "$*"; }

# follow PAGE HEADING: runs the `sh` blocks of that section of docs/operations/PAGE.md in this shell
follow() {
  step "$1.md: $2"
  awk -v heading="$2" '
    /^```/ { fenced = !fenced; run = fenced && level && $0 == "```sh"; next }
    !fenced && /^#+ / { if (length($1) <= level) exit; if (substr($0, length($1) + 2) == heading) level = length($1) }
    run' "$HERE/../../docs/operations/$1.md" >"$WORK/section.sh"
  [ -s "$WORK/section.sh" ] || fail "$1.md has no commands under '$2'"
  # shellcheck source=/dev/null
  . "$WORK/section.sh"
}

# The official client, for the manual's `python3 FILE`.
python3() { "$VENV/bin/python" -B "$HERE/../compat/python/loopback.py" "$@"; }

# expect WHAT EXPECTED ACTUAL
expect() { [ "$2" = "$3" ] || fail "$1: expected '$2', got '$3'"; }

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
  sed -i 's/h1:8081/h3:8081/; s/range(100)/range(100, 120)/' send.py
  GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=$MQADMIN_TLS_CA python3 send.py
  mqadmin receive --topic orders --group billing --max 110 --wait 10s >>received
  diff <(seq -f 'order %g' 0 119) <(grep '^order ' received | sort -k2n) || fail "messages are lost or duplicated"
  expect "lag at the end" 0 "$(lag)"
  mqadmin verify
  # Only three caught-up voters in every group make this pass.
  for host in h1 h2; do await_probe $host:8082; await_probe $host:9879; done
}

create_machines
follow deploy Install
follow deploy Configure
# The hosts share this machine with other tests.
sed -i 's/^profile = "lan"$/profile = "test"/' raftmq-cluster/hosts/*/*.toml
follow deploy Start
check_security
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
step "done"
