#!/usr/bin/env bash
# RB-42: after the leading broker is killed, every name server and every broker that lives answers route queries with the
# new leader within 10 s, and never with the dead one again after it did.
#   deploy/routes-test.sh BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=${1:?usage: deploy/routes-test.sh BIN}
. deploy/test-cluster.sh
refuse() { echo "not ok - $*"; exit 1; }

readonly LIMIT_S=10
cluster up --port-base auto --timers test --bin "$bin" >/dev/null
names=$(cluster endpoints | sed -n 's/^NAMES=//p')
brokers=$(cluster endpoints | sed -n 's/^BROKERS=//p')
"$bin/mqadmin" -n "$names" topic create --topic t --queues 4 >/dev/null

# leader_at OPTION ADDRESS: the leader's address for clients, as the node there says; nothing when the query fails
leader_at() {
  "$bin/mqadmin" "$1" "$2" --timeout 1s --json topic route --topic t 2>/dev/null | sed -n 's/.*"leader":"\([^"]*\)".*/\1/p' || true
}
split() { tr ',;' '\n\n' <<<"$1"; }

for address in $(split "$names"); do
  for _ in $(seq 50); do if [ -n "$(leader_at -n "$address")" ]; then break; fi; sleep 0.1; done
done
old=$(leader_at -n "$names")
[ -n "$old" ] || refuse "no route before the kill"
dead=$("$bin/mqadmin" -n "$names" memberList | awk 'NR > 1 && $4 == "yes" { print $2 }')
# The brokers' addresses are in the order of their names.
living=$(split "$brokers" | sed "${dead#b}d")
cluster kill "$dead" >/dev/null
began=$(date +%s%N)
new=""
for asked in $(split "$names" | sed 's/^/-n=/') $(sed 's/^/--broker=/' <<<"$living"); do
  option=${asked%%=*} address=${asked#*=}
  while :; do
    now=$(leader_at "$option" "$address")
    passed=$(($(date +%s%N) - began))
    if [ -n "$now" ] && [ "$now" != "$old" ]; then break; fi
    [ $passed -lt $((LIMIT_S * 1000000000)) ] || refuse "$address names '$now' after $((passed / 1000000)) ms"
    sleep 0.1
  done
  [ -z "$new" ] || [ "$now" = "$new" ] || refuse "$address names $now, another one named $new"
  new=$now
  echo "ok - $address names the new leader $((passed / 1000000)) ms after the kill, at the latest"
done
for asked in $(split "$names" | sed 's/^/-n=/') $(sed 's/^/--broker=/' <<<"$living"); do
  [ "$(leader_at "${asked%%=*}" "${asked#*=}")" = "$new" ] || refuse "${asked#*=} has forgotten $new"
done
echo "ok - all five go on naming it"
