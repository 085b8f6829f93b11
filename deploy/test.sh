#!/usr/bin/env bash
# Tests of deploy/cluster.sh against a real cluster:  deploy/test.sh BINARIES
set -euo pipefail
bin=${1:?usage: deploy/test.sh BINARIES}
script=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)/cluster.sh
work=$(mktemp -d)
dir=$work/cluster
passed=0
decoys=()
extra_brokers=()

cluster() { "$script" "$@" --dir "$dir"; }
finish() {
  local status=$?
  cluster down >/dev/null 2>&1 || true
  if [ ${#decoys[@]} -gt 0 ]; then kill "${decoys[@]}" 2>/dev/null || true; fi
  if [ ${#extra_brokers[@]} -gt 0 ]; then kill -KILL "${extra_brokers[@]}" 2>/dev/null || true; fi
  if [ $status -ne 0 ]; then
    echo "FAILED after $passed checks; kept: $work" >&2
    tail -n 8 "$dir"/*/log >&2 2>/dev/null || true
  else
    rm -rf "$work"
  fi
}
trap finish EXIT

ok() { passed=$((passed + 1)); echo "ok $passed - $*"; }
refuse() { echo "not ok - $*" >&2; exit 1; }

# expect CODE TEXT COMMAND...: the exit status, and a text somewhere in the output
expect() {
  local want=$1 text=$2 got=0 output
  shift 2
  output=$("$@" 2>&1) || got=$?
  [ "$got" -eq "$want" ] || refuse "exit status $got instead of $want from: $*"$'\n'"$output"
  case $output in *"$text"*) ;; *) refuse "no '$text' in the output of: $*"$'\n'"$output" ;; esac
}

pid_of() { cut -d' ' -f1 "$dir/$1/pid"; }
# By one look, for a zombie may be reaped at any moment: X when it is gone.
state_of() { sed 's/.*) //' "/proc/$1/stat" 2>/dev/null | cut -c1 || echo X; }

# ---- wrong use ----
expect 2 "unknown command 'upp'" cluster upp
expect 2 "unknown option '--nodez'" cluster up --nodez
expect 2 "--timers takes lan, wan or test" cluster up --timers fast
expect 0 "rolling-restart" "$script" --help
expect 2 "restart does not take --signal" cluster restart b1 --signal KILL
expect 2 "up does not take --purge" cluster up --purge
expect 2 "demo does not take --set" cluster demo --set a=1
expect 2 "--set takes KEY=VALUE" cluster prepare --set a
expect 2 "from 0 to 255" cluster prepare --network 127.0.300 --port-base 21000
expect 3 "no mqbroker in that directory" cluster prepare --bin "$work"
expect 2 "--port-base takes a number" cluster up --port-base x1
expect 2 "--signal takes KILL, STOP, CONT or TERM" cluster kill b1 --signal HUP
expect 2 "between 1024 and 65000" cluster prepare --port-base 99999999999999999999
expect 3 "no cluster in" cluster status
expect 0 "no cluster in" cluster down --purge
expect 3 "no binaries found" env -u CARGO_TARGET_DIR HOME="$work" XDG_CACHE_HOME="$work" \
  bash -c "cp '$script' '$work/' && '$work/cluster.sh' up --dir '$dir'"
[ ! -e "$dir" ] || refuse "wrong use left a folder"
mkdir "$work/foreign" && touch "$work/foreign/file"
expect 1 "neither empty nor the folder of a cluster" "$script" up --dir "$work/foreign" --bin "$bin"
ok "wrong use is named and changes nothing"

prepared=(--dir "$work/prepared" --bin "$bin")
expect 0 "" "$script" prepare "${prepared[@]}" --timers wan --port-base 021000 --set join=false
expect 0 'profile = "wan"' cat "$work/prepared/b1/config.toml"
expect 0 "CLIENTS=127.0.0.1:21000," "$script" endpoints "${prepared[@]}" --timers wan --set join=false
expect 2 "was created with wan" "$script" endpoints "${prepared[@]}" --timers lan
expect 2 "was created with 21000" "$script" endpoints "${prepared[@]}" --port-base 22000
expect 2 "was created with join=false" "$script" endpoints "${prepared[@]}" --set join=true
ok "options that contradict an existing cluster are rejected"

expect 3 "not created by a demo" "$script" demo "$script" "${prepared[@]}"
expect 0 'profile = "wan"' cat "$work/prepared/b1/config.toml"
ok "the demo does not erase an ordinary cluster"

seq 8 | XDG_CACHE_HOME=$work xargs -P 8 -I{} "$script" prepare --dir "$work/range{}" --bin "$bin" --port-base auto
[ "$(grep -h ^PORT_BASE= "$work"/range?/cluster.env | sort -u | wc -l)" -eq 8 ] || refuse "a port range was assigned twice"
ok "concurrent callers get different port ranges"

expect 64 "lan, wan, test" "$bin/mqjepsen" gaps --timers fast
expect 64 "from 1024 to 65000" "$bin/mqjepsen" gaps --port-base 80
expect 64 "chooses its own ports" "$bin/mqjepsen" power-cuts --timers wan --port-base 21000
expect 64 "at least 1ms" "$bin/mqjepsen" test --workload queue --interval 0s
ok "mqjepsen rejects options that it cannot honour"

# ---- decoys: processes of the same name, one of them on a recorded pid ----
cp "$(command -v sleep)" "$work/mqbroker"
"$work/mqbroker" 600 &
decoys+=($!)
cp "$(command -v sleep)" "$work/mqnamesrv"
"$work/mqnamesrv" 600 &
decoys+=($!)

# ---- life of a cluster ----
expect 0 "running" cluster up --bin "$bin" --port-base auto --timers test
ok "up: six processes, leaders, registered"
expect 0 "b3" cluster status
expect 0 '"state":"running"' cluster status --json
cluster status --json | python3 -c 'import json, sys
status = json.load(sys.stdin)
assert len(status["nodes"]) == 6 and status["cluster"], status'
ok "status: table and JSON"
names=$(sed -n 's/^api_listen *= *"\(.*\)"/\1/p' "$dir"/n?/*.toml | paste -sd ';')
admin() { "$bin/mqadmin" --namesrv "$names" "$@"; }
expect 0 "LOG OFFSET" admin listGivenUpTransactions
ok "transactions that were given up: a list, empty"
expect 0 "s/k: revision 1" admin kv put -s s -k k -v one --expect 0
expect 1 'has revision 1, value "one"' admin kv put -s s -k k -v two --expect 0
expect 0 "revision 2" admin updateKvConfig -s s -k k -v two
expect 0 "two" admin kv get -s s -k k
expect 0 '"revision":2' admin --json kv list
timeout 30 "$bin/mqadmin" --namesrv "$names" kv watch --after 1 >"$work/watched" &
watcher=$!
expect 0 "revision 3" admin deleteKvConfig -s s -k k --expect 2
expect 3 "no key k" admin kv get -s s -k k
for _ in $(seq 100); do [ "$(wc -l <"$work/watched")" -ge 2 ] && break; sleep 0.1; done
kill $watcher
[ "$(cat "$work/watched")" = $'2 s/k = two\n3 s/k deleted' ] || refuse "watched: $(cat "$work/watched")"
ok "settings: conditions, revisions, watch"
expect 0 "" admin topic create --topic watched
expect 0 "" admin group create --group watchers
timeout 30 "$bin/mqadmin" --namesrv "$names" receive --topic watched --group watchers --follow >/dev/null &
watcher=$!
for api in $(cluster endpoints | sed -n 's/^BROKERS=//p' | tr , ' '); do
  for _ in $(seq 100); do
    connected=$("$bin/mqadmin" --broker "$api" --json consumerConnection -g watchers)
    case $connected in *'"type":"SIMPLE_CONSUMER"'*) break ;; esac
    sleep 0.1
  done
  python3 -c 'import json, sys
shown = json.loads(sys.argv[1])
(client,) = shown["clients"]
assert len(client["connections"]) == 1 and client["subscriptions"][0]["topic"] == "watched", shown' "$connected"
done
kill $watcher
expect 3 "subscription group nobody" admin consumerConnection -g nobody
ok "a group's client is shown once, whichever broker is asked"
expect 0 "" admin send --topic watched --key order-7 --body "found again"
id=$(admin --json queryMsgByKey -t watched -k order-7 | grep -oE '"01[0-9A-F]{32}"' | sed -n '1s/"//gp')
expect 0 "order-7" admin queryMsgById -t watched -i "$id"
expect 0 '"messages":[]' admin --json queryMsgByKey -t watched -k order-8
offset_id=$(printf '7F00000100002A9F%016X' "$(admin --json queryMsgByKey -t watched -k order-7 | jq .messages[0].log_offset)")
expect 0 "order-7" admin queryMsgById -t watched -i "$offset_id"
expect 0 "" admin topic create --topic other
expect 3 "message $offset_id" admin queryMsgById -t other -i "$offset_id"
expect 3 "typo" admin queryMsgByKey -t watched -k order-7 --brokerName typo
ok "a message is found by its key and by its id"
b2_raft=$(sed -n 's/^raft_listen *= *"\(.*\)"/\1/p' "$dir/b2/config.toml")
expect 0 "nothing was removed" admin replaceMember --old 99 --node b2 --raftAddr "$b2_raft"
ok "replaceMember says when the old member does not exist"
expect 0 "log/00000000000000000000" admin verify --no-name-servers --parts --log-to 1
parts=$(admin verify --no-name-servers --parts --log-from $((1 << 40)))
case $parts in *log/*) refuse "segments below the range: $parts" ;; esac
expect 2 "is not above" admin verify --log-from 2 --log-to 1
ok "verify: a range of the log"
before=$(pid_of b1)
expect 0 "" cluster up
[ "$before" = "$(pid_of b1)" ] || refuse "a second up started b1 again"
ok "up again changes nothing"

expect 0 "b2: SIGSTOP sent" cluster kill b2 --signal STOP
for _ in $(seq 100); do [ "$(state_of "$(pid_of b2)")" = T ] && break; sleep 0.05; done
[ "$(state_of "$(pid_of b2)")" = T ] || refuse "b2 is not stopped"
expect 0 "b2: SIGCONT sent" cluster kill b2 --signal CONT
[ "$(state_of "$(pid_of b2)")" != T ] || refuse "b2 is still stopped"
ok "kill --signal STOP and CONT"

old=$(pid_of b3)
expect 0 "b3: SIGKILL sent" cluster kill b3
while [ -e "/proc/$old" ]; do sleep 0.05; done
expect 3 "b3 is not running" cluster kill b3
expect 10 "dead" cluster status
ok "kill: the node is gone, and status says 10"

# Its pid now belongs to somebody else, as the kernel may do it.
printf '%s %s\n' "${decoys[0]}" 1 >"$dir/b3/pid"
expect 3 "b3 is not running" cluster kill b3
kill -0 "${decoys[0]}" || refuse "the decoy was killed through a stale pid"
ok "a reused pid is not mistaken for the node"

expect 0 "" cluster start b3
[ "$(pid_of b3)" != "$old" ] || refuse "b3 was not started"
expect 0 "running" cluster status
expect 0 "" cluster restart n1
expect 0 "running" cluster status
ok "start and restart wait until the cluster is whole"
mkdir "$work/upgraded" && cp "$bin"/mq{namesrv,broker,admin} "$work/upgraded"
expect 0 "" cluster restart n1 --bin "$work/upgraded"
expect 0 "" cluster restart n1
expect 0 "$work/upgraded/mqnamesrv" readlink "/proc/$(pid_of n1)/exe"
ok "a node keeps the binaries that it was last given"
sed -i.original '/"n1"/s/api = "127.0.0.1/api = "localhost/' "$dir/n1/config.toml"
expect 0 "" cluster restart n1
expect 0 "updateMemberAddress" cat "$dir/n1/log"
mv "$dir/n1/config.toml.original" "$dir/n1/config.toml"
ok "a name server warns about a changed address"
expect 3 "no node 'b9'" cluster start b9
expect 0 "" cluster logs b1
ok "logs"

cluster kill b1 --signal STOP >/dev/null
pids=$(cat "$dir"/*/pid | cut -d' ' -f1)
expect 0 "" cluster down
for pid in $pids; do
  case $(state_of "$pid") in Z | X) ;; *) refuse "process $pid is left" ;; esac
done
ok "down: nothing is left, a stopped process included"
expect 0 "family=groups" "$bin/mqadmin" dump --data "$dir/n1/data" --no-frames
expect 0 "family=topics" "$bin/mqadmin" dump --data "$dir/b2/data" --no-frames
ok "dump: a stopped name server's folder, and a broker's"
expect 10 "dead" bash -c "'$script' status --dir '$dir'; s=\$?; [ \$s -eq 4 ] && exit 10; exit \$s"
expect 0 "running" cluster up
ok "up after down: the same data, leaders again"

# ---- -c and -b, with a second broker group and a second cluster on unused ports of the range ----
# start_broker CLUSTER PORT [OPTION...]: the single member of broker-b, with its API on PORT
start_broker() {
  local api=127.0.0.1:$2 raft=127.0.0.1:$(($2 + 1)) client=127.0.0.1:$(($2 + 2))
  MQ_CLUSTER=$1 MQ_NODE=x1 MQ_DATA=$work/$1 MQ_API_LISTEN=$api MQ_RAFT_LISTEN=$raft MQ_CLIENT_LISTEN=$client \
    MQ_METRICS_LISTEN=127.0.0.1:0 MQ_ADMIN_LISTEN=127.0.0.1:0 \
    MQ_BROKER_GROUP="[{name='broker-b',members=[{node='x1',raft='$raft',api='$api',client='$client'}]}]" \
    "$bin/mqbroker" "${@:3}" 2>"$work/$1.log" &
  extra_brokers+=($!)
  expect 0 "created" "$bin/mqadmin" --broker "$api" --timeout 30s topic create -t scoped --broker-group broker-b
}
base=$(sed -n 's/^PORT_BASE=//p' "$dir/cluster.env")
second=127.0.0.1:$((base + 100)) staging=127.0.0.1:$((base + 110))
start_broker local "${second#*:}" -n "$names"
start_broker staging "${staging#*:}"
for _ in $(seq 300); do [[ $(admin topicList) == *broker-b* ]] && break; sleep 0.1; done
expect 0 "scoped in broker-b" admin updateTopic -c local -t scoped
expect 0 "" admin updateSubGroup -c local -g scoped
expect 2 'belongs to cluster "local"' admin deleteTopic -c staging -t scoped
expect 2 'belongs to cluster "staging"' "$bin/mqadmin" deleteTopic -b "$staging" -c local -t scoped
expect 2 'belongs to cluster "staging"' admin --broker "$staging" topic delete -t scoped
expect 2 'belongs to cluster "staging"' "$bin/mqadmin" --broker "$staging" deleteTopic -b "$second" -t scoped
expect 2 "broker-a, broker-b" admin queryMsgByOffset -t scoped -i 0 -o 0
expect 0 "in broker-a" admin updateTopic -t fifo -a +message.type=FIFO --broker-group broker-a
admin bench -t fifo --in-flight 1 --warm-up 0s --duration 1ms >/dev/null 2>&1 || true
[[ $(admin topicRoute -t fifo) != *broker-b* ]] || refuse "bench extended an existing topic to another broker group"
only_second_group() {
  local output
  output=$(admin "$@" -c local)
  [[ $output == *broker-b* && $output != *broker-a* ]] || refuse "not limited to broker-b: $*"$'\n'"$output"
}
only_second_group getBrokerConfig -b "$second"
only_second_group deleteExpiredCommitLog -b "$second"
only_second_group resetOffsetByTime -b "$second" -g scoped -t scoped -s 0
only_second_group deleteSubGroup -b "$second" -g scoped
only_second_group topic delete --broker "$second" -t scoped
expect 0 "deleted in broker-a" admin deleteTopic -c local -t scoped
b2=$(cluster endpoints | sed -n 's/^BROKERS=//p' | cut -d, -f2)
[ "$(admin getBrokerConfig -b "$b2" | grep '^# ')" = "# b2" ] || refuse "getBrokerConfig -b shows other brokers"
kill "${extra_brokers[@]}"
wait "${extra_brokers[@]}"
extra_brokers=()
ok "-c is checked against the cluster's name; -b limits a command to one broker's groups"

expect 0 "" cluster down --purge
[ ! -e "$dir" ] || refuse "down --purge left the folder"
for decoy in "${decoys[@]}"; do kill -0 "$decoy" || refuse "a decoy of the same name was killed"; done
ok "down --purge; the decoys survive"
echo "deploy: $passed checks passed"
