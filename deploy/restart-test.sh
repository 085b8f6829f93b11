#!/usr/bin/env bash
# Client-visible state exists only in the log: after every kind of call all six processes are killed at once and
# started again, and every queue and every family of the state has the digest that it had before. (The log itself goes
# on: elections and the digests' own marks are entries.) What was handed out before a restart is good after it, at every node.
#   [EXAMPLES=DIR] deploy/restart-test.sh BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=${1:?usage: deploy/restart-test.sh BIN}
. deploy/test-cluster.sh
admin() { "$bin/mqadmin" "$@"; }
# Calls that mqadmin does not make, each at the next node.
calls=0
raw() {
  local -a nodes
  IFS=, read -ra nodes <<<"$CLIENTS"
  "${EXAMPLES:-$bin/examples}/raw_calls" "${nodes[calls % ${#nodes[@]}]}" "$@"
}
next() { calls=$((calls + 1)); }
says() { [ "$2" = "$3" ] || { echo "not ok - $1: $2 instead of $3"; exit 1; }; }

digest() { admin digest --broker-group broker-a --no-name-servers --json --parts >"$work/$1"; }

# Both files: [{"equal": true, "members": [{"parts": [{"name", "count", "digest"}]}]}]
compare() {
  python3 - "$1" "$work/before" "$work/after" <<'PY'
import json
import sys

def parts(path):
    (group,) = json.load(open(path))
    assert group["equal"], group
    assert len(group["members"]) == 3, group
    return {p["name"]: (p["count"], p["digest"]) for p in group["members"][0]["parts"] if p["name"].partition("/")[0] != "log"}

call, before, after = sys.argv[1], parts(sys.argv[2]), parts(sys.argv[3])
assert before, "no parts to compare"
differ = sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
print(f"{'not ok' if differ else 'ok'} - {call}: {len(before)} parts equal after a restart of all" + f", but {differ}" * bool(differ))
sys.exit(bool(differ))
PY
}

restarted() {
  digest before
  local node jobs=()
  for node in b1 b2 b3 n1 n2 n3; do
    cluster kill "$node" >/dev/null &
    jobs+=($!)
  done
  wait "${jobs[@]}"
  cluster start all >/dev/null
  digest after
  compare "$1"
}

cluster up --port-base auto --timers test --bin "$bin" >/dev/null
NAMESRV_ADDR=$(cluster endpoints | sed -n 's/^NAMES=//p')
CLIENTS=$(cluster endpoints | sed -n 's/^CLIENTS=//p')
export NAMESRV_ADDR
admin topic create --topic orders --queues 4 >/dev/null; restarted "topic created"
admin group create --group readers >/dev/null; restarted "group created"
seq 1 200 | admin send --topic orders >/dev/null; restarted "sent"
admin receive --topic orders --group readers --max 50 --no-ack --invisible 60s >/dev/null; restarted "received"
admin receive --topic orders --group readers --max 50 >/dev/null; restarted "received and acknowledged"
admin resetOffsetByTime -t orders -g readers -s 0 >/dev/null; restarted "reset by time"
again=$(admin receive --topic orders --group readers --max 200 --no-ack | wc -l)
[ "$again" -eq 200 ] || { echo "not ok - $again of 200 came again after the reset"; exit 1; }
admin topic create --topic orders --queues 8 >/dev/null; restarted "topic changed"
for type in FIFO DELAY TRANSACTION PRIORITY; do admin topic create --topic "typed-$type" --type $type --queues 2 >/dev/null; done
admin topic create --topic typed --queues 2 >/dev/null
admin group create --group held >/dev/null
restarted "topics of each type created"
handle=$(raw delay typed-DELAY 3600); restarted "delayed send"
next; raw recall typed-DELAY "$handle"; restarted "recalled"
next; half=$(raw half typed-TRANSACTION); restarted "half message sent"
next; raw end typed-TRANSACTION "$half" commit; restarted "committed"
next; raw end typed-TRANSACTION "$half" commit
half=$(raw half typed-TRANSACTION); next; raw end typed-TRANSACTION "$half" rollback; restarted "rolled back"
says "the committed message alone" "$(admin receive --topic typed-TRANSACTION --group readers --max 9 | wc -l)" 1
seq 1 8 | admin send --topic typed >/dev/null
read -r -d '' handle id < <(raw receive held typed; printf '\0'); restarted "one received"
next; handle=$(raw change held typed "$handle" 1800); restarted "invisible time changed"
next; raw dead-letter held typed "$handle" "$id"; restarted "dead letter"
next; raw dead-letter held typed "$handle" "$id"
says "one dead letter" "$(admin receive --topic %DLQ%held --group readers --max 9 | wc -l)" 1
next; end=$(raw query-offset typed 0)
next; raw update-offset held typed 0 "$end"; restarted "offset updated"
says "pulled" "$(raw pull held typed 0 0)" "$end"
next; says "the offset" "$(raw get-offset held typed 0)" "$end"; restarted "pulled, offsets read"
admin group create --group set --ordered true --max-attempts 5 --retry-pauses 1s,7s --from-latest --consume-enabled false >/dev/null
restarted "group created with each attribute"
admin group create --group set --exponential-pauses 1s,9s,3 >/dev/null; restarted "group changed"
admin topic create --topic gone >/dev/null; admin topic delete --topic gone >/dev/null; restarted "topic deleted"
admin group delete --group readers >/dev/null; restarted "group deleted"
