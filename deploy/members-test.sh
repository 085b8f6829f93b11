#!/usr/bin/env bash
# RB-27: groups of five, brokers and name servers, made of three by adding two each; with two of five down, the leaders among
# them, everything works, and all five are equal in the end. Then a node that was lost and is started without --join.
#   deploy/members-test.sh BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=${1:?usage: deploy/members-test.sh BIN}
. deploy/test-cluster.sh
admin() { "$bin/mqadmin" "$@"; }
check() { if "${@:2}"; then echo "ok - $1"; else echo "not ok - $1"; exit 1; fi; }
refused() { local code=0; "$@" >"$work/out" 2>&1 || code=$?; printf '%s' $code; }

cluster up --port-base auto --timers test --bin "$bin" >/dev/null
export NAMESRV_ADDR
names() { NAMESRV_ADDR=$(cluster endpoints | sed -n 's/^NAMES=//p'); }
names
admin topic create --topic orders --queues 4 >/dev/null
admin group create --group readers >/dev/null
seq 1 200 | admin send --topic orders >/dev/null
for node in b4 n4 b5 n5; do cluster add-node $node >/dev/null; done
names
voters() { admin memberList "$@" | awk 'NR > 1 && $3 == "yes"' | wc -l; }
check "five brokers have a vote" test "$(voters)" -eq 5
check "five name servers have a vote" test "$(voters --nameServers)" -eq 5

broker=$(admin memberList | awk '$4 == "yes" { print $2 }')
name=$(admin memberList --nameServers | awk '$4 == "yes" { print $2 }')
other() { if [ "$1" = "$2" ]; then printf '%s' "$3"; else printf '%s' "$2"; fi; }
for node in "$broker" "$(other "$broker" b5 b4)" "$name" "$(other "$name" n5 n4)"; do cluster kill "$node" >/dev/null; done
check "with two of five down a topic is created" test "$(refused admin --timeout 20s topic create --topic later --queues 1)" -eq 0
check "and messages are sent" test "$(seq 201 400 | admin --timeout 20s send --topic orders 2>&1 | grep -c '200 confirmed')" -eq 1
admin receive --topic orders --group readers >"$work/got"
awk '{ print $NF }' "$work/got" | sort -n >"$work/received"
check "and received, each once" cmp <(seq 1 400) "$work/received"
check "a third one is not taken away: a majority would be at risk (exit code 5)" test \
  "$(refused admin removeMember --member "$(admin memberList | awk 'NR > 1 && $4 == "no" && $5 == 0 { print $1; exit }')")" -eq 5
cluster start all >/dev/null
check "all five are equal again" test "$(refused admin verify)" -eq 0

# A broker that came later loses its folder and is started without `join`.
cluster kill b5 >/dev/null
rm -rf "$work/cluster/b5/data"
sed -i 's/^join = true$/join = false/' "$work/cluster/b5/config.toml"
check "it stops (exit code 72) and forms no group of its own" test \
  "$(refused timeout 20 "$bin/mqbroker" --config "$work/cluster/b5/config.toml")" -eq 72
