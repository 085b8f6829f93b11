#!/usr/bin/env bash
# Runs seeded sequences of client and admin calls against RaftMQ and compares the results with Apache RocketMQ's.
#   run.sh BIN_DIR [quick]   a few seeds, compared with the recorded results of RocketMQ
#   run.sh BIN_DIR full      all seeds, compared with a running RocketMQ; also verifies the recording
#   run.sh BIN_DIR record    only rewrites the recording
#   run.sh BIN_DIR serve     starts both systems, prints a command that uses them, and waits for a signal
#   run.sh --install         only installs the client and compiles
# Environment: SEED              runs only these seeds (7 or 7,12) and prints their steps
#              RECORDING         a file with all seeds, which `record` writes and `quick` replays
#              RAFTMQ_NAMESRV    uses this disposable cluster instead of starting one
#              ROCKETMQ_NAMESRV  likewise
# Exit status: 0 every difference is accepted, 1 otherwise, 2 invalid usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../../.." && pwd)
# shellcheck source=tests/timing/timers.sh
. "$root/tests/timing/timers.sh"
readonly CLUSTER=$root/deploy/cluster.sh JVM=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData)

usage() { echo "error: $*" >&2; sed -n '2,12s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# Sets `classpath`.
install_client() {
  local lib classes
  lib=$("$here/../tools/run.sh" 5.5.0 --install)
  # Named after its inputs, so that checkouts with different sources can share the cache.
  classes=${lib%/*}/differential-$(cat "$here"/src/*.java <(echo "$lib") | sha256sum | cut -c1-16)
  (
    flock --wait 900 9
    if [ ! -d "$classes" ]; then
      rm -rf "$classes.new"
      # The path and classfile warnings are about the libraries' manifests and annotations.
      javac "${JVM[@]/#/-J}" -Xlint:all,-path,-classfile -Werror -proc:none -encoding UTF-8 -cp "$lib/*" -d "$classes.new" "$here"/src/*.java
      mv "$classes.new" "$classes"
    fi
  ) 9>"${lib%/*}/differential.lock" >&2
  classpath="$classes:$lib/*"
}

finish() {
  local status=$? running
  # A second signal must not leave the cluster running.
  trap '' INT TERM
  running=$(jobs -pr)
  # shellcheck disable=SC2086 # a list of process ids
  if [ -n "$running" ]; then { kill -KILL $running; wait; } 2>/dev/null || true; fi
  if [ -d "$work/cluster" ]; then
    "$CLUSTER" kill all --dir "$work/cluster" >/dev/null 2>&1 || true
    "$CLUSTER" down --dir "$work/cluster" >/dev/null 2>&1 || true
  fi
  if mountpoint -q "$work/stores"; then umount --lazy "$work/stores"; fi
  if [ $status -eq 0 ]; then rm -rf "$work"; else echo "kept: $work" >&2; fi
}

start_raftmq() {
  "$CLUSTER" up --dir "$work/cluster" --bin "$bin" --groups 2 --port-base auto --timers "$(stable_timers)" --rocketmq-defaults \
    --set balance_leaders=false >"$work/up.log" || { cat "$work/up.log" >&2; exit 1; }
  RAFTMQ_NAMESRV=$("$CLUSTER" endpoints --dir "$work/cluster" | sed -n 's/^NAMES=//p' | tr , ';')
  "$bin/mqadmin" --namesrv "${RAFTMQ_NAMESRV//;/,}" topic create --topic RMQ_SYS_TRACE_TOPIC --queues 1 >>"$work/up.log"
}

# start_server NAME HEAP CLASS SETTING...
start_server() {
  local home=$work/$1 packages=(java.nio java.lang sun.nio.ch jdk.internal.misc jdk.internal.ref)
  packages=("${packages[@]/%/=ALL-UNNAMED}")
  mkdir "$home"
  printf '%s\n' bindAddress=127.0.0.1 "${@:4}" >"$home/settings"
  ROCKETMQ_HOME=$home java "${JVM[@]}" "-Xmx$2" "${packages[@]/#/--add-opens=java.base/}" "-Duser.home=$home" "-Djava.io.tmpdir=$home" \
    -cp "$server/lib/*" "org.apache.rocketmq.$3" -c "$home/settings" >"$home/log" 2>&1 &
}

await_server() {
  local end=$((SECONDS + 300))
  until grep -qs 'boot success' "$work/$1/log"; do
    [ $SECONDS -lt $end ] || { echo "error: RocketMQ's $1 did not start:" >&2; tail -n 15 "$work/$1/log" >&2; exit 1; }
    sleep 0.2
  done
}

# The network namespace is empty, so these ports are free.
start_rocketmq() {
  local name port=10911
  ROCKETMQ_NAMESRV=127.0.0.1:9876
  # A broker rewrites and syncs a file for every new topic or group, one at a time.
  mkdir "$work/stores"
  mount -t tmpfs -o size=2g stores "$work/stores"
  start_server namesrv 256m namesrv.NamesrvStartup listenPort=9876 orderMessageEnable=true
  await_server namesrv
  for name in broker-a broker-b; do
    # By line: addresses; what is always on in RaftMQ; small files; tolerance of a busy machine, and less background work.
    start_server $name 768m broker.BrokerStartup \
      brokerName=$name brokerIP1=127.0.0.1 brokerIP2=127.0.0.1 listenPort=$port namesrvAddr=$ROCKETMQ_NAMESRV \
      traceTopicEnable=true enablePropertyFilter=true recallMessageEnable=true slaveReadEnable=true \
      "storePathRootDir=$work/stores/$name" mappedFileSizeCommitLog=67108864 mappedFileSizeConsumeQueue=200000 maxHashSlotNum=50000 maxIndexNum=400000 \
      brokerFastFailureEnable=false osPageCacheBusyTimeOutMills=60000 timerFlushIntervalMs=60000
    port=$((port + 10))
  done
  await_server broker-a
  await_server broker-b
}

if [ "${1:-}" = --install ]; then install_client; exit 0; fi
[[ $# -ge 1 && $# -le 2 ]] || usage "expected BIN_DIR and at most a mode"
[ -x "$1/mqbroker" ] || usage "no mqbroker in '$1'"
bin=$(cd "$1" && pwd) mode=${2:-quick}
[[ $mode =~ ^(quick|full|record|serve)$ ]] || usage "no mode '$mode'"
[[ ${SEED:-0} =~ ^[0-9]{1,4}(,[0-9]{1,4})*$ ]] || usage "SEED takes numbers up to 9999, not '$SEED'"
[[ -z ${SEED:-} || $mode != record ]] || usage "the mode record takes no SEED"
install_client

server=""
if [[ $mode != quick && -z ${ROCKETMQ_NAMESRV:-} ]]; then
  [ -z "${RAFTMQ_NAMESRV:-}" ] || usage "with the mode $mode, RAFTMQ_NAMESRV needs ROCKETMQ_NAMESRV"
  server=$("$root/bench/install.sh" rocketmq)
  # RocketMQ's replication port listens on all interfaces, so everything runs in a network that has only loopback.
  if [ -z "${DIFFERENTIAL_ISOLATED:-}" ]; then DIFFERENTIAL_ISOLATED=1 exec unshare --map-root-user --net --mount "$here/run.sh" "$bin" "$mode"; fi
  ip link set lo up
fi

work=$(mktemp -d -t differential.XXXXXX)
trap finish EXIT
if [[ $mode != record && -z ${RAFTMQ_NAMESRV:-} ]]; then start_raftmq; fi
if [ -n "$server" ]; then start_rocketmq; fi
if [ "$mode" = serve ]; then
  echo "RAFTMQ_NAMESRV='$RAFTMQ_NAMESRV' ROCKETMQ_NAMESRV=$ROCKETMQ_NAMESRV nsenter -t $$ -U -n --preserve-credentials $here/run.sh $bin full"
  trap 'exit 0' INT TERM
  wait
  exit 1
fi

status=0
java "${JVM[@]}" -Xmx1g -Dfile.encoding=UTF-8 "-Duser.home=$work" "-Djava.io.tmpdir=$work" -Drocketmq.log.level=OFF -cp "$classpath" \
  Main "$mode" "$root" "${RAFTMQ_NAMESRV:-}" "${ROCKETMQ_NAMESRV:-}" "${SEED:-}" &
wait $! || status=1
if [ -d "$work/cluster" ] && grep -a 'panicked at' "$work"/cluster/*/log; then status=1; fi
[ $status -eq 0 ]
