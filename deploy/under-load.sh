# Sourced by tests that do something to a cluster while messages are sent and received; `bin` holds the binaries.
# Gives a folder `work`, a cluster of its own in it with the topic orders and the group live, and:
#   load FROM STEP    a sender of the numbers after FROM, STEP each tenth of a second, until end_load
#   consume WAIT      a consumer of the group live that ends when nothing came for WAIT
#   running WHAT      fails when the sender has ended
#   end_load, end_consumer    no call of theirs failed
. deploy/test-cluster.sh
admin() { "$bin/mqadmin" "$@"; }
check() { if "${@:2}"; then echo "ok - $1"; else echo "not ok - $1"; exit 1; fi; }

cluster up --port-base auto --timers test --bin "$bin" >/dev/null
NAMESRV_ADDR=$(cluster endpoints | sed -n 's/^NAMES=//p')
export NAMESRV_ADDR
admin topic create --topic orders --queues 4 >/dev/null
admin group create --group live >/dev/null

numbers() {
  local n=$1
  until [ -e "$work/stop" ] || [ ! -d "$work" ]; do
    for _ in $(seq "$2"); do n=$((n + 1)); echo $n; done
    sleep 0.1
  done
}

load() {
  numbers "$1" "$2" | tee "$work/lines" | admin send --topic orders >"$work/sent" 2>&1 &
  sending=$!
}

# A batch whose answer was lost comes again after the invisible time.
consume() {
  admin receive --topic orders --group live --invisible 10s --wait "$1" >"$work/live" 2>"$work/live-errors" &
  receiving=$!
}

running() { if ! kill -0 $sending 2>/dev/null; then echo "not ok - the load ended before: $*"; cat "$work/sent"; exit 1; fi; }

end_load() {
  local sent=0
  touch "$work/stop"
  wait $sending || sent=$?
  check "no send failed: $(tail -n 1 "$work/sent")" test $sent -eq 0
}

end_consumer() {
  local received=0
  wait $receiving || received=$?
  check "no receive and no acknowledgement failed meanwhile: $(head -n 1 "$work/live-errors")" test $received -eq 0
}
