#!/usr/bin/env bash
# RB-130, RB-23, RB-47: under load a broker comes back with an empty disk, the leading broker is replaced by another node, all
# three name servers are replaced; then no name server is left and the leading broker is killed. The sender and the
# brokers that are not touched run on: no send fails, every message comes exactly once, the replicas are equal.
#   deploy/replace-test.sh BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=${1:?usage: deploy/replace-test.sh BIN}
# shellcheck source-path=SCRIPTDIR
. deploy/under-load.sh
names() { cluster endpoints | sed -n 's/^NAMES=//p'; }
admin group create --group readers >/dev/null

# 150 messages a second until the end.
load 0 15
consume 12s
leader() { admin memberList | awk 'NR > 1 && $4 == "yes" { print $2 }'; }
pid_of() { cut -d' ' -f1 "$work/cluster/$1/pid"; }

# A broker that does not lead comes back with an empty disk.
old_leader=$(leader)
wiped=$(admin memberList | awk 'NR > 1 && $4 == "no" { print $2; exit }')
steady=$(printf 'b1\nb2\nb3\n' | grep -v -e "$old_leader" -e "$wiped")
steady_pid=$(pid_of "$steady")
cluster kill "$wiped" >/dev/null
rm -rf "$work/cluster/$wiped/data"
began=$SECONDS
cluster replace-node "$wiped" >"$work/steps" 2>&1
running "the wiped broker is back"
check "$wiped is back under a new number after $((SECONDS - began)) s" test "$(admin memberList | grep -c "$wiped")" -eq 1
check "it has the vote" test "$(admin memberList | awk -v n="$wiped" '$2 == n && $1 > 1000 && $3 == "yes"' | wc -l)" -eq 1

# The leading broker is replaced by another node.
began=$SECONDS
cluster replace-node "$old_leader" b4 >>"$work/steps" 2>&1
running "the leading broker is replaced"
check "b4 has the place of $old_leader after $((SECONDS - began)) s" test \
  "$(admin memberList | awk 'NR > 1 { print $2 }' | sort | tr '\n' ' ')" = "$(printf '%s\n' b4 "$steady" "$wiped" | sort | tr '\n' ' ')"

# All name servers, one after the other; brokers and the sender hear of the new ones from the answers of the others.
for pair in n1:n4 n2:n5 n3:n6; do
  cluster replace-node ${pair%:*} ${pair#*:} >>"$work/steps" 2>&1
  NAMESRV_ADDR=$(names)
  sleep 1.5
done
running "all name servers are replaced"
check "three other name servers" test "$(admin memberList --nameServers | awk 'NR > 1 && $3 == "yes" { printf "%s ", $2 }')" = "n4 n5 n6 "
admin topic create --topic later --queues 1 >/dev/null
for _ in $(seq 50); do if admin topic route --topic later >/dev/null 2>&1; then break; fi; sleep 0.1; done
check "the brokers report to them: the route of a new topic" test -n "$(admin topic route --topic later)"

# No name server, and the leading broker dies; the untouched one does not lead.
[ "$(leader)" = b4 ] || admin transferLeader --member b4 >/dev/null
for name in n4 n5 n6; do cluster kill $name >/dev/null; done
leading=$(admin --broker "$(cluster endpoints | sed -n 's/^BROKERS=//p')" memberList | awk 'NR > 1 && $4 == "yes" { print $2 }')
check "b4 leads" test "$leading" = b4
cluster kill "$leading" >/dev/null
sleep 2
running "no name server was there and $leading was killed"
end_load
check "a group of brokers without name servers has another leader" test "$leading" != \
  "$(admin --broker "$(cluster endpoints | sed -n 's/^BROKERS=//p')" memberList | awk 'NR > 1 && $4 == "yes" { print $2 }')"

end_consumer
awk '{ print $NF }' "$work/live" | sort -nu >"$work/received-live"
check "the consumer that ran meanwhile got everything" cmp "$work/lines" "$work/received-live"
cluster start all >/dev/null
check "$steady ran on all the time" test "$(pid_of "$steady")" = "$steady_pid"
admin receive --topic orders --group readers >"$work/got"
awk '{ print $NF }' "$work/got" | sort -n >"$work/received"
check "each of $(wc -l <"$work/lines") messages came exactly once" cmp "$work/lines" "$work/received"
check "the replicas are equal" admin verify
