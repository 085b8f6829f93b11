#!/usr/bin/env bash
# Runs RocketMQ's remoting clients and tools against a new cluster with three broker groups and host names.
#   test.sh BIN_DIR [quick|full] [PEER...]   default: quick, all peers
#   test.sh --install [PEER...]              only installs the peers
# PEER is a directory (java), a directory and a version (java-4.9.8), or dev: Java 4.9.8 against `mqbroker dev`.
# Environment: MATRIX=FILE        with `full` and all peers: rewrites the result tables in FILE
#              REMOTING_PEER_JOBS number of peers that run at the same time (default: 4 for quick, 2 for full)
#              REMOTING_SECURE=1  a secure cluster; each client is a user that may use only its own topics and groups
# Exit status: 0 every case passed, 1 a case failed or was skipped, 2 invalid usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/timing/timers.sh
. "$here/../timing/timers.sh"
readonly PEERS=(java-5.5.1 java-5.5.0 java-4.9.8 spring-2.3.6 go-2.1.2 go-master tools-5.5.1 tools-5.5.0 tools-4.9.8 java-4.9.4 dev)
readonly PEER_SECONDS_MAX=1200
readonly CLUSTER=$here/../../deploy/cluster.sh

usage() { echo "error: $*" >&2; sed -n '2,9s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# select_peers PEER...: sets `peers`
select_peers() {
  local wanted peer
  for wanted in "$@"; do
    [[ " ${PEERS[*]} ${PEERS[*]%%-*} " == *" $wanted "* ]] || usage "no peer '$wanted'; available: ${PEERS[*]}"
  done
  peers=()
  for peer in "${PEERS[@]}"; do
    if [[ $# -eq 0 || " $* " == *" $peer "* || " $* " == *" ${peer%%-*} "* ]]; then peers+=("$peer"); fi
  done
}

install_peers() {
  local peer
  for peer in "${peers[@]/#dev/java-4.9.8}"; do "$here/${peer%%-*}/run.sh" "${peer#*-}" --install >/dev/null; done
}

finish() {
  local status=$? running
  running=$(jobs -pr)
  # shellcheck disable=SC2086 # a list of process ids
  if [ -n "$running" ]; then kill $running 2>/dev/null || true; fi
  if [ -n "$dev_pid" ]; then kill -KILL "$dev_pid" 2>/dev/null || true; fi
  # On SIGTERM a broker would keep serving any client that is still connected.
  "$CLUSTER" kill all --dir "$work/cluster" >/dev/null 2>&1 || true
  "$CLUSTER" down --dir "$work/cluster" >/dev/null 2>&1 || true
  if [ $status -eq 0 ]; then rm -rf "$work"; else echo "kept: $work" >&2; fi
}

start_cluster() {
  local endpoints security=()
  if [ "$secure" = 1 ]; then
    security=(--secure)
    if [[ " ${peers[*]} " == *" go-2.1.2 "* ]]; then security+=(--allow-plaintext); fi
  fi
  "$CLUSTER" up --dir "$work/cluster" --bin "$bin" --groups 3 --hosts localhost --port-base auto --timers "$(stable_timers)" "${security[@]}" \
    --set auto_create_topics=true --set remoting.vip_channel=true \
    --set limits.transaction_check_after_ms=2000 --set limits.transaction_check_interval_ms=3000 \
    --set limits.transaction_checks_max=100 >"$work/up.log" || { cat "$work/up.log" >&2; exit 1; }
  endpoints=$("$CLUSTER" endpoints --dir "$work/cluster")
  namesrv=$(sed -n 's/^NAMES=//p' <<<"$endpoints" | tr , ';')
  grpc=$(sed -n 's/^CLIENTS=\([^,]*\).*/\1/p' <<<"$endpoints")
  if [ "$secure" = 1 ]; then create_users >>"$work/up.log"; fi
  mqadmin topic create --topic RMQ_SYS_TRACE_TOPIC >>"$work/up.log"
}

mqadmin() { "$bin/mqadmin" --namesrv "${namesrv//;/,}" "$@"; }

# The peers set up their topics and groups as the administrator, whose credentials stay in the environment.
create_users() {
  local user
  # shellcheck source=/dev/null
  . "$work/cluster/security/admin.env"
  unset NAMESRV_ADDR
  secret=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
  for user in java spring go; do
    printf %s "$secret" | mqadmin createUser -u $user --password-file -
    mqadmin createAcl -s User:$user -r "Topic:$user-*,Topic:tenant%$user-*,Topic:RMQ_SYS_TRACE_TOPIC" -a Pub,Sub -d Allow
    mqadmin createAcl -s User:$user -r "Group:$user-*,Group:tenant%$user-*,Topic:%DLQ%$user-*" -a Sub -d Allow
    mqadmin createAcl -s User:$user -r Topic:local_REPLY_TOPIC -a Pub -d Allow
  done
  # The documented time until every broker knows a change.
  sleep 5
}

# An election on a busy machine passes; a crashed server stays down.
await_healthy() {
  local end=$((SECONDS + 60))
  until "$CLUSTER" status --dir "$work/cluster" >"$work/status.log" 2>&1; do
    [ $SECONDS -lt $end ] || return 1
    sleep 0.5
  done
}

# use_credentials PEER: exports what the peer needs for the secure cluster
use_credentials() {
  if [ "$1" = dev ]; then
    unset MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY MQADMIN_TLS_CA
    return 0
  fi
  export REMOTING_ACCESS_KEY=${1%%-*} REMOTING_SECRET_KEY=$secret
  export JDK_JAVA_OPTIONS="-Dtls.enable=true -Dtls.test.mode.enable=false -Dtls.client.authServer=true \"-Dtls.client.trustCertPath=$MQADMIN_TLS_CA\""
}

start_dev() {
  local end=$((SECONDS + 60))
  "$bin/mqbroker" dev --data "$work/dev-data" --{namesrv,client,api,raft,metrics,admin}-listen=127.0.0.1:0 >"$work/dev-broker.log" 2>&1 &
  dev_pid=$!
  # It is no job, so that `wait` waits for the peers only.
  disown
  until dev_namesrv=$(awk '$1 == "namesrv" { print $2 }' "$work/dev-broker.log" 2>/dev/null) && [ -n "$dev_namesrv" ]; do
    if [ $SECONDS -ge $end ] || ! kill -0 $dev_pid 2>/dev/null; then
      echo "error: mqbroker dev did not start:" >&2
      tail -n 15 "$work/dev-broker.log" >&2
      exit 1
    fi
    sleep 0.1
  done
}

# run_peer PEER [CASE...]: appends to PEER.jsonl, PEER.log and PEER.status, which holds the exit status and the seconds
run_peer() {
  local peer=$1 start=$SECONDS status=0 command=("$here/${1%%-*}/run.sh" "${1#*-}" "$namesrv" "${@:2}")
  if [ "$peer" = dev ]; then
    command=("$here/java/run.sh" 4.9.8 "$dev_namesrv" send_sync push auto_create_topic)
  elif [ "$mode" = quick ]; then
    command+=(quick)
  fi
  mkdir -p "$work/$peer"
  if [ "$secure" = 1 ]; then use_credentials "$peer"; fi
  GRPC_ENDPOINT=$grpc MQ_BIN=$bin TMPDIR=$work/$peer timeout --kill-after 10 $PEER_SECONDS_MAX "${command[@]}" \
    >>"$work/$peer.jsonl" 2>>"$work/$peer.log" &
  trap 'kill $!' TERM
  wait $! || status=$?
  echo "$status $((SECONDS - start))" >>"$work/$peer.status"
}

[ $# -ge 1 ] || usage "BIN_DIR is missing"
if [ "$1" = --install ]; then
  select_peers "${@:2}"
  install_peers
  exit 0
fi
[ -x "$1/mqbroker" ] || usage "no mqbroker in '$1'"
bin=$(cd "$1" && pwd) mode=quick
shift
case ${1:-} in quick | full) mode=$1; shift ;; esac
select_peers "$@"
if [ "$mode" = quick ]; then jobs_max=${REMOTING_PEER_JOBS:-4}; else jobs_max=${REMOTING_PEER_JOBS:-2}; fi
[[ $jobs_max =~ ^[1-9][0-9]?$ ]] || usage "REMOTING_PEER_JOBS must be a number from 1 to 99, not '$jobs_max'"
secure=${REMOTING_SECURE:-0}
[[ $secure == [01] ]] || usage "REMOTING_SECURE must be 0 or 1, not '$secure'"
unset MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY MQADMIN_TLS MQADMIN_TLS_CA REMOTING_ACCESS_KEY REMOTING_SECRET_KEY
if [ -n "${MATRIX:-}" ]; then
  [[ $mode == full && ${#peers[@]} -eq ${#PEERS[@]} ]] || usage "MATRIX needs a full run of all peers"
  [ -w "$MATRIX" ] || usage "MATRIX: cannot write '$MATRIX'"
fi

install_peers
work=$(mktemp -d -t remoting.XXXXXX) dev_pid=""
trap finish EXIT
start_cluster
if [[ " ${peers[*]} " == *" dev "* ]]; then start_dev; fi
for peer in "${peers[@]}"; do
  while [ "$(jobs -pr | wc -l)" -ge "$jobs_max" ]; do wait -n; done
  # Concurrent cases saturate the CPUs.
  MQ_SPEED_BOUNDS=0 run_peer "$peer" &
done
wait
# These cases run alone: one makes a whole broker group read-only, and the other has a speed bound.
for peer in "${peers[@]}"; do
  if [[ $mode == full && $peer == tools-* ]]; then (run_peer "$peer" write_permission); fi
  if [[ $mode == full && ${MQ_SPEED_BOUNDS:-} == 1 && $peer == java-* && $peer != java-4.9.4 ]]; then (run_peer "$peer" rebalance_at_start); fi
done

status=0
python3 "$here/report.py" "$work" "${peers[@]}" ${MATRIX:+--write "$MATRIX"} || status=1
# Clients retry on other nodes, which could hide a server that crashed.
if ! await_healthy; then
  echo "not passed: the cluster is unhealthy after the run:"
  cat "$work/status.log"
  status=1
fi
if grep -a 'panicked at' "$work"/cluster/*/log ${dev_pid:+"$work/dev-broker.log"}; then status=1; fi
[ $status -eq 0 ]
