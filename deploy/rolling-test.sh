#!/usr/bin/env bash
# RB-25: all six processes are restarted one after the other, leaders last, under load: no send fails, no receive and no
# acknowledgement of a consumer that runs meanwhile fails, every message is received exactly once by it and by one that
# acknowledged some before.
#   deploy/rolling-test.sh BIN
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin=${1:?usage: deploy/rolling-test.sh BIN}
# shellcheck source-path=SCRIPTDIR
. deploy/under-load.sh

readonly EARLY=200
pids() { cat "$work"/cluster/[nb]?/pid | sort; }
admin group create --group readers >/dev/null
seq 1 $EARLY | admin send --topic orders >/dev/null
admin receive --topic orders --group readers --max $EARLY >"$work/early"

leader() { admin status | awk -F '  +' -v l="$1" 'substr($2, 1, 1) == l && $3 ~ /\*/ { print $2 }'; }
name_leader=$(leader n) broker_leader=$(leader b)
pids >"$work/pids-before"
# 100 messages a second until the restarts are done, however long they take.
load $EARLY 10
consume 12s
cluster rolling-restart >"$work/restarts"
running "the restarts are done"
end_load
pids >"$work/pids-after"
check "six restarts" test "$(wc -l <"$work/restarts")" -eq 6
check "leaders last ($name_leader, $broker_leader)" test \
  "$(sed -n '3p;6p' "$work/restarts" | tr '\n' ' ')" = "$name_leader: restart $broker_leader: restart "
check "no old process is left" test -z "$(comm -12 "$work/pids-before" "$work/pids-after")"
end_consumer
admin receive --topic orders --group readers >"$work/late"
# The body is the last word of a line.
cat "$work/early" "$work/late" | awk '{ print $NF }' | sort -n >"$work/received"
{ seq 1 $EARLY; cat "$work/lines"; } >"$work/expected"
check "each of $(wc -l <"$work/expected") messages came exactly once" cmp "$work/expected" "$work/received"
awk '{ print $NF }' "$work/live" | sort -n >"$work/received-live"
check "and to the consumer that ran meanwhile" cmp "$work/expected" "$work/received-live"
cluster down >/dev/null
errors=$(grep -h ' ERROR ' "$work"/cluster/[nb]?/log || true)
check "clean stops log no error: $errors" test -z "$errors"
