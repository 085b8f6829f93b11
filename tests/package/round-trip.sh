# shellcheck shell=bash
# Sourced after sandbox.sh: runs a name server and a broker with the default ports.

# write_settings DIR DATA_DIR
write_settings() {
  cat >"$1/namesrv.toml" <<EOF
cluster = "packaged"
node = "n1"
data = "$2/namesrv"
name.members = [{ node = "n1", raft = "127.0.0.1:9878", api = "127.0.0.1:9876" }]
EOF
  cat >"$1/broker.toml" <<EOF
cluster = "packaged"
node = "b1"
data = "$2/broker"
name.members = ["127.0.0.1:9876"]
[[broker.group]]
name = "broker-a"
members = [{ node = "b1", raft = "127.0.0.1:10912", api = "127.0.0.1:10911", client = "127.0.0.1:8081" }]
EOF
}

# with_servers LAUNCHER COMMAND...: starts `LAUNCHER namesrv` and `LAUNCHER broker`, runs the command once the cluster is
# healthy, and expects both servers to exit with 0 on SIGTERM. Uses the mqadmin on the PATH.
with_servers() {
  local namesrv broker deadline=$((SECONDS + 60))
  "$1" namesrv &
  namesrv=$!
  "$1" broker &
  broker=$!
  until [[ $(admin status 2>&1 && echo :healthy) == *broker-a*:healthy ]]; do
    if ! kill -0 $namesrv || ! kill -0 $broker; then fail "a server exited"; fi
    [ $SECONDS -lt $deadline ] || fail "the cluster is not healthy after 60 s: $(admin status 2>&1)"
    sleep 0.2
  done
  "${@:2}"
  kill $broker && wait $broker
  kill $namesrv && wait $namesrv
}

admin() { timeout 60 mqadmin -n 127.0.0.1:9876 "$@"; }

send_message() {
  admin topic create --topic orders
  echo "packaged message" | admin send --topic orders
}

receive_message() {
  local received
  received=$(admin receive --topic orders --group readers --max 1 --wait 30s)
  [[ $received == *"packaged message"* ]] || fail "received '$received'"
}

round_trip() { send_message; receive_message; }
