#!/usr/bin/env bash
# Upgrades a cluster from the previous release node by node, under load. See tests/README.md.
#   tests/upgrade.sh NEW_BIN_DIR [OLD_BIN_DIR]
set -euo pipefail

readonly RELEASE=b51986c OLD_LEVEL=1 NEW_LEVEL=2
readonly PROGRAMS=(mqnamesrv mqbroker mqadmin)
readonly NODES=(n1 n2 n3 b1 b2 b3) BROKER_GROUPS=(broker-a broker-b broker-c)
readonly INVISIBLE_SECONDS=10 WAIT_SECONDS=60

declare -A bin=()     # old or new -> directory of binaries
declare -A version=() # node -> old or new
declare -A pid=()     # node or client -> pid, while it is expected to run
topics=()
steps=0

pass() { echo "ok - $* ($SECONDS s)"; }
fail() { echo "not ok - $*" >&2; exit 1; }
usage() { printf '%s\n' "$@" "usage: tests/upgrade.sh NEW_BIN_DIR [OLD_BIN_DIR]" >&2; exit 2; }

# ---- binaries ----

use_binaries() {
  local program
  for program in "${PROGRAMS[@]}"; do
    [ -x "$2/$program" ] || usage "error: $2/$program is not an executable"
  done
  bin[$1]=$(realpath "$2")
}

# Builds the release in its own target directory, because its binaries would overwrite the ones under test.
build_release() {
  local root cache=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/release-$RELEASE
  root=$(dirname "${BASH_SOURCE[0]}")/..
  git -C "$root" cat-file -e "$RELEASE^{commit}" ||
    usage "error: commit $RELEASE is not in this checkout; fetch the full history or pass OLD_BIN_DIR"
  echo "# building $RELEASE in $cache"
  mkdir -p "$cache"
  (
    flock --wait 3600 9
    # The files get the commit's timestamp, so extracting them again triggers no rebuild.
    git -C "$root" archive "$RELEASE" | tar -x -C "$cache"
    cd "$cache"
    cargo build --locked --workspace --target-dir target "${PROGRAMS[@]/#/--bin=}"
  ) 9>"$cache/lock"
  use_binaries old "$cache/target/debug"
}

# ---- processes ----

cleanup() {
  local status=$? process log
  for process in "${pid[@]}"; do kill -KILL "$process" || true; done
  wait
  if [ "$status" -eq 0 ]; then
    rm -rf "$work"
  else
    for log in "$work"/*.log; do [ ! -s "$log" ] || tail -v -n 8 "$log"; done
    echo "# logs and data are kept in $work"
  fi
} 2>/dev/null

assert_running() {
  local name
  for name in "${!pid[@]}"; do
    kill -0 "${pid[$name]}" 2>/dev/null || { unset "pid[$name]"; fail "$name exited unexpectedly"; }
  done
}

# wait_until DESCRIPTION COMMAND...
wait_until() {
  local deadline=$((SECONDS + WAIT_SECONDS))
  until "${@:2}" >"$work/last-attempt.log" 2>&1; do
    assert_running
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out after $WAIT_SECONDS s waiting until $1"
    sleep 0.2
  done
}

# Waits for a process to exit and returns its status.
reap() {
  local process=${pid[$1]} deadline=$((SECONDS + WAIT_SECONDS))
  while kill -0 "$process"; do
    [ "$SECONDS" -lt "$deadline" ] || return 124
    sleep 0.05
  done
  unset "pid[$1]"
  wait "$process"
} 2>/dev/null

# ---- cluster ----

# Picks 30 unused ports between the range of deploy/cluster.sh and the ephemeral range.
choose_ports() {
  for _ in {1..50}; do
    port_base=$((31500 + RANDOM % 40 * 30))
    [ -n "$(ss -Htan "sport >= :$port_base and sport < :$((port_base + 30))")" ] || return 0
  done
  fail "no 30 consecutive free ports between 31500 and 32700"
}

# address NODE LISTENER
address() {
  local -A offset=([n]=0 [b]=5 [api]=0 [raft]=1 [metrics]=2 [client]=3 [admin]=4)
  echo "localhost:$((port_base + 10 * (${1:1} - 1) + ${offset[${1:0:1}]} + ${offset[$2]}))"
}

# members n|b LISTENER...
members() {
  local node listener
  echo "members = ["
  for node in "$1"{1,2,3}; do
    printf '  { node = "%s"' "$node"
    for listener in "${@:2}"; do printf ', %s = "%s"' "$listener" "$(address "$node" "$listener")"; done
    echo " },"
  done
  echo "]"
}

# Both versions run with the same configuration file.
config() {
  local node=$1 listener group listeners=(api raft metrics)
  [[ $node == n* ]] || listeners+=(client admin)
  printf 'cluster = "upgrade"\nnode = "%s"\ndata = "%s"\n' "$node" "$work/$node"
  for listener in "${listeners[@]}"; do echo "${listener}_listen = \"$(address "$node" "$listener")\""; done
  echo "[name]"
  if [[ $node == n* ]]; then
    members n raft api
    return
  fi
  echo "members = [\"${name_servers//,/\", \"}\"]"
  for group in "${BROKER_GROUPS[@]}"; do
    printf '[[broker.group]]\nname = "%s"\n' "$group"
    members b raft api client
  done
}

# admin old|new ARGUMENT...
admin() { timeout "$WAIT_SECONDS" "${bin[$1]}/mqadmin" --namesrv "$name_servers" "${@:2}"; }

# start NODE old|new
start() {
  local program=mqbroker
  [[ $1 == b* ]] || program=mqnamesrv
  echo "---- starting the $2 version" >>"$work/$1.log"
  "${bin[$2]}/$program" --config "$work/$1.toml" >>"$work/$1.log" 2>&1 &
  pid[$1]=$!
  version[$1]=$2
}

stop() {
  kill -TERM "${pid[$1]}"
  reap "$1" || fail "$1 did not shut down cleanly: status $?"
}

crash() {
  kill -KILL "${pid[$1]}"
  reap "$1" || [ $? -eq 137 ]
} 2>/dev/null

# True if the cluster is healthy and the jq condition holds for all four Raft groups.
all_groups() {
  admin old status --json | jq -e "[.name_group, .broker_groups[]] | length == 4 and all($1)"
}

wait_in_sync() { wait_until "all members have caught up" all_groups 'all(.members[]; .lag != null and .lag <= 64)'; }

# restart old|new NODE...: one node at a time
restart() {
  local node
  for node in "${@:2}"; do
    stop "$node"
    start "$node" "$1"
    wait_in_sync
  done
}

transfer_all() {
  local group
  # The release rejects a transfer to the current leader, so only the resulting state counts.
  admin old transferLeader --nameServers --member "n$1" || true
  for group in "${BROKER_GROUPS[@]}"; do admin old transfer --broker-group "$group" --to "b$1" || true; done
  all_groups ".leader[1:] == \"$1\""
}

# lead N: makes nN and bN the leaders of all groups
lead() { wait_until "n$1 and b$1 are the leaders" transfer_all "$1"; }

# Kills nN and bN while they are the leaders. The others must serve the load before they return.
kill_leaders() {
  local node
  lead "$1"
  for node in "n$1" "b$1"; do crash "$node"; done
  wait_for_progress
  wait_until "the name servers accept writes" admin old kv put --namespace failover --key node --value "$1"
  for node in "n$1" "b$1"; do start "$node" "${version[$node]}"; done
}

# ---- load ----

# Prints about ten consecutive numbers per second and records them.
numbers() {
  local number=0
  until [ -e "$work/stop-sending" ]; do
    echo $((++number))
    echo "$number" >>"$work/$1.sent"
    sleep 0.1
  done
}

# start_load TOPIC CONSUMER_GROUP PRODUCER_VERSION CONSUMER_VERSION [SEND_OPTION...]
start_load() {
  local topic=$1 common=(--namesrv "$name_servers" --topic "$1")
  topics+=("$topic")
  touch "$work/$topic".{sent,received}
  numbers "$topic" | "${bin[$3]}/mqadmin" send "${common[@]}" "${@:5}" >"$work/producer-$topic.log" 2>&1 &
  pid[producer-$topic]=$!
  "${bin[$4]}/mqadmin" receive "${common[@]}" --group "$2" --follow --invisible "${INVISIBLE_SECONDS}s" \
    >"$work/$topic.received" 2>"$work/consumer-$topic.log" &
  pid[consumer-$topic]=$!
}

# Waits until every consumer has received a message that is sent a second from now.
wait_for_progress() {
  local topic
  local -A target=()
  for topic in "${topics[@]}"; do target[$topic]=$(($(wc -l <"$work/$topic.sent") + 10)); done
  for topic in "${topics[@]}"; do
    wait_until "message ${target[$topic]} of $topic arrives" grep -qx "${target[$topic]}" "$work/$topic.received"
  done
}

# ---- assertions ----

verify() {
  local client
  for client in old new; do
    admin "$client" verify >"$work/verify.log" 2>&1 || fail "$1: the $client mqadmin verify failed"
  done
}

# Ends a step: the cluster is healthy, accepts metadata changes, carries the load and has identical replicas.
step() {
  wait_in_sync
  steps=$((steps + 1))
  wait_until "a key is written" admin old kv put --namespace steps --key "$steps" --value "$steps"
  wait_until "a topic is created" admin new topic create --topic "step-$steps" --queues 1
  wait_for_progress
  verify "$1"
  wait_until "the new mqadmin reports a healthy cluster" admin new status
  pass "$1"
}

at_level() { admin new feature-level show --json | jq -e ".groups | length == 4 and all(.level == $1)"; }

# assert_raise_rejected SITUATION PATTERN: exit status 5, a matching error, and no group changes its level
assert_raise_rejected() {
  local status=0
  admin new feature-level raise >"$work/raise.log" 2>&1 || status=$?
  [ "$status" -eq 5 ] || fail "feature-level raise exited with $status instead of 5 while $1"
  grep -q "$2" "$work/raise.log" || fail "the error of feature-level raise does not match '$2'"
  wait_until "all groups report feature level $OLD_LEVEL" at_level "$OLD_LEVEL"
  pass "raising the feature level is rejected while $1"
}

all_received() { [ "$(sort -u "$work/$1.received" | wc -l)" -ge "$(wc -l <"$work/$1.sent")" ]; }

# Every send and ack must succeed, so each message must be received exactly once.
assert_messages() {
  local topic
  touch "$work/stop-sending"
  for topic in "${topics[@]}"; do reap "producer-$topic" || fail "$topic: a send failed"; done
  for topic in "${topics[@]}"; do wait_until "all messages of $topic arrive" all_received "$topic"; done
  # A lost ack shows only after the invisible time.
  sleep $((INVISIBLE_SECONDS + 3))
  assert_running
  for topic in "${topics[@]}"; do
    crash "consumer-$topic"
    [ ! -s "$work/consumer-$topic.log" ] || fail "$topic: a receive or an ack failed"
    compare "$topic" received
    admin new receive --topic "$topic" --group audit --max "$(wc -l <"$work/$topic.sent")" --wait 15s >"$work/$topic.reread"
    compare "$topic" reread
    pass "$topic: all $(wc -l <"$work/$topic.sent") messages were received exactly once and are still stored"
  done
}

compare() {
  local sent=$work/$1.sent actual=$work/$1.$2
  sort -n "$actual" | diff "$sent" - >"$work/diff.log" || fail "$1 ($2): messages were lost or duplicated"
  [[ $1 != fifo-* ]] || diff "$sent" "$actual" >"$work/diff.log" || fail "$1 ($2): messages were reordered"
}

assert_metadata() {
  local number
  for ((number = 1; number <= steps; number++)); do
    [ "$(admin old kv get --namespace steps --key "$number")" = "$number" ] || fail "key $number was lost"
    admin old topic route --topic "step-$number" >/dev/null || fail "topic step-$number was lost"
  done
  pass "the keys and topics of all $steps steps exist"
}

# ---- scenario ----

[[ $# -ge 1 && $# -le 2 && $1 != -* ]] || usage
for tool in jq ss; do command -v "$tool" >/dev/null || usage "error: $tool is not installed"; done
use_binaries new "$1"
if [ $# -eq 2 ]; then use_binaries old "$2"; else build_release; fi

SECONDS=0
work=$(mktemp -d)
trap cleanup EXIT
trap 'exit 130' INT TERM
choose_ports
name_servers=$(address n1 api),$(address n2 api),$(address n3 api)
for node in "${NODES[@]}"; do
  config "$node" >"$work/$node.toml"
  start "$node" old
done
wait_in_sync
{
  for topic in normal-old normal-new; do admin old topic create --topic "$topic" --queues 4; done
  for group in "${BROKER_GROUPS[@]}"; do
    admin old topic create --topic "fifo-${group#broker-}" --type FIFO --queues 1 --broker-group "$group"
  done
  admin old group create --group workers
  admin old group create --group ordered --ordered
  admin old group create --group audit
} >/dev/null
start_load normal-old workers old old
start_load normal-new workers new new
start_load fifo-a ordered old old --message-group account
start_load fifo-b ordered old new --message-group account
start_load fifo-c ordered new old --message-group account
step "all nodes run $RELEASE"

lead 3
restart new n1 b1
lead 3
step "old leaders, one new follower"
kill_leaders 3
step "old leaders killed"
lead 1
step "new leaders, two old followers"
assert_raise_rejected "two old nodes remain in each group" "[nb][23] supports only level $OLD_LEVEL"
kill_leaders 1
step "new leaders killed, two old followers"

lead 1
restart old n1 b1
lead 1
step "n1 and b1 rolled back and leading"
restart new n1 b1 n2 b2
lead 3
step "old leaders, two new followers"
assert_raise_rejected "the leaders are old" "[nb]3 supports only level $OLD_LEVEL"
kill_leaders 2
lead 2
step "new leaders killed, one old follower"
restart new n3
assert_raise_rejected "one old broker remains" "b3 supports only level $OLD_LEVEL"
stop b3
assert_raise_rejected "the last old broker is down" b3
start b3 new
step "all nodes upgraded"

wait_until "all groups report feature level $OLD_LEVEL" at_level "$OLD_LEVEL"
admin new feature-level raise >"$work/raise.log" 2>&1 || fail "feature-level raise failed"
wait_until "all groups report feature level $NEW_LEVEL" at_level "$NEW_LEVEL"
kill_leaders 3
step "feature level raised, leaders killed"
wait_until "all groups still report feature level $NEW_LEVEL" at_level "$NEW_LEVEL"

stop n1
stop b1
for node in n1 b1; do
  start "$node" old
  status=0
  reap "$node" || status=$?
  [ "$status" -eq 1 ] || fail "the old $node exited with $status instead of 1 on level $NEW_LEVEL data"
  grep -q 'malformed role 1001' "$work/$node.log" || fail "the old $node failed for another reason"
  start "$node" new
done
step "the old version rejects level $NEW_LEVEL data and leaves it intact"

assert_messages
assert_metadata
verify "after the load"
for node in "${NODES[@]}"; do stop "$node"; done
if grep -H 'panicked at' "$work"/*.log; then fail "a process panicked"; fi
pass "upgrade from $RELEASE"
