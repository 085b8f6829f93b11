#!/usr/bin/env bash
# Runs programs that were written for RocketMQ, unchanged, against a new cluster on RocketMQ's default ports.
#   run.sh BIN_DIR [quick|full] [PROGRAM...]      default: quick
#   run.sh --rocketmq [quick|full] [PROGRAM...]   the same against three RocketMQ brokers, to validate the cases
#   run.sh --install [quick|full] [PROGRAM...]    only installs; default: full
# PROGRAM is examples, stream, java4, cpp or proxy. `quick` selects a subset of the examples, and by default no other program.
# Environment: ECOSYSTEM_CASES  comma-separated cases to run (default: all)
# Exit status: 0 every case passed, 1 a case failed, 2 invalid usage.
set -euo pipefail
shopt -s inherit_errexit
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=tests/timing/timers.sh
. "$here/../timing/timers.sh"
readonly PROGRAMS=(examples stream java4 cpp proxy)
readonly PROGRAM_SECONDS_MAX=1200
readonly CLUSTER=$here/../../deploy/cluster.sh
readonly CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/ecosystem
# Without bytecode verification, a JVM starts sooner.
readonly JVM=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xmx512m -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote)
readonly REMOTING_SOURCES=$here/../remoting/java/src

usage() { echo "error: $*" >&2; sed -n '2,8s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

# ---- installation ----------------------------------------------------------------------------------------

# cached NAME INSTALLER INPUT...: prints a directory, which `INSTALLER DIRECTORY INPUT...` fills once.
# It is named after its inputs, so that checkouts with different sources can share the cache.
cached() {
  local directory
  directory=$CACHE/$1-$(cat "${@:3}" | sha256sum | cut -c1-16)
  mkdir -p "$CACHE"
  (
    flock --wait 900 9
    if [ ! -d "$directory" ]; then
      rm -rf "$directory.new"
      "$2" "$directory.new" "${@:3}"
      mv "$directory.new" "$directory"
    fi
  ) 9>"$CACHE/$1.lock" >&2
  echo "$directory"
}

# copy_jars DIRECTORY POM
copy_jars() {
  MAVEN_OPTS="${JVM[*]} ${MAVEN_OPTS:-}" mvn -q -B -f "$2" org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies \
    -DincludeScope=runtime "-DoutputDirectory=$1"
}

# compile DIRECTORY POM SOURCE...: compiles against the jars in `lib`, which POM lists
compile() {
  # The path and classfile warnings are about the libraries' manifests and annotations.
  javac "${JVM[@]/#/-J}" -Xlint:all,-path,-classfile -Werror -proc:none -encoding UTF-8 -cp "$lib/*" -d "$1" "${@:3}"
}

# copy_wheels DIRECTORY REQUIREMENTS
copy_wheels() {
  python3 -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: --target "$1/packages" -r "$2"
}

# Sets `path`: the class path or module path of each program, and of the classes that start and observe programs.
install_programs() {
  local program lib common=("$here/src/Cases.java" "$REMOTING_SOURCES/Check.java")
  lib=$("$here/../remoting/tools/run.sh" 5.5.0 --install)
  path[tools]=$(cached tools-classes compile "$here/../remoting/tools/pom.xml" "${common[@]}" \
    "$here"/src/{Admin,Launcher,Program}.java "$here"/{examples,proxy}/*.java):"$lib/*"
  for program in "${programs[@]}"; do
    if [ "$program" = cpp ]; then
      path[cpp]=$(cached cpp copy_wheels "$here/cpp/requirements.txt")/packages
      continue
    fi
    lib=$(cached "$program-jars" copy_jars "$here/$program/pom.xml")
    path[$program]="$lib/*"
    case $program in
      stream) path[stream]+=:$(cached stream-classes compile "$here/stream/pom.xml" "${common[@]}" "$here"/stream/*.java) ;;
      java4) path[java4]+=:$(cached java4-classes compile "$here/java4/pom.xml" "${common[@]}" "$REMOTING_SOURCES/Inbox.java" "$here"/java4/*.java) ;;
      proxy) "$here/../compat/run.sh" java --install >/dev/null ;;
    esac
  done
  if [ "$target" = --rocketmq ]; then path[rocketmq]=$("$here/../../bench/install.sh" rocketmq)"/lib/*"; fi
}

# ---- servers ---------------------------------------------------------------------------------------------

start_raftmq() {
  "$CLUSTER" up --dir "$work/cluster" --bin "$target" --groups 3 --rocketmq-defaults --timers "$(stable_timers)" \
    --set limits.transaction_check_after_ms=3000 --set limits.transaction_check_interval_ms=5000 --set limits.transaction_checks_max=100
}

# The cases wait for the brokers' registration.
start_rocketmq() {
  local name port=10911
  local java=(java "${JVM[@]}" -Xmx1g "-Duser.home=$work/rocketmq" "-Drocketmq.home.dir=$work/rocketmq" -cp "${path[rocketmq]}"
    --add-opens=java.base/{java.nio,sun.nio.ch,jdk.internal.ref}"=ALL-UNNAMED")
  "${java[@]}" org.apache.rocketmq.namesrv.NamesrvStartup &
  until true 2>/dev/null 3<>/dev/tcp/127.0.0.1/9876; do kill -0 $! && sleep 0.2 || return 1; done
  for name in broker-{a,b,c}; do
    printf 'brokerName = %s\nlistenPort = %s\nstorePathRootDir = %s\n' "$name" $port "$work/rocketmq/$name" |
      cat "$here/rocketmq.conf" - >"$work/$name.conf"
    "${java[@]}" org.apache.rocketmq.broker.BrokerStartup -c "$work/$name.conf" &
    port=$((port + 10))
  done
}

# Clients retry on other nodes, which could hide a server that crashed. An election on a busy machine passes.
check_raftmq() {
  local end=$((SECONDS + 60))
  if grep -a 'panicked at' "$work"/cluster/*/log; then return 1; fi
  until "$CLUSTER" status --dir "$work/cluster" >"$work/status.log" 2>&1; do
    if [ $SECONDS -ge $end ]; then
      echo "not passed: the cluster is unhealthy after the run:"
      cat "$work/status.log"
      return 1
    fi
    sleep 0.5
  done
}

# ---- programs --------------------------------------------------------------------------------------------

# start_program PROGRAM: prints one JSON line for each case. Logs and offset files go to the current directory.
start_program() {
  local limit=(timeout --kill-after 10 "$PROGRAM_SECONDS_MAX")
  local java=("${limit[@]}" java "${JVM[@]}" -Dfile.encoding=UTF-8 "-Duser.home=$PWD" "-Djava.io.tmpdir=$PWD")
  if [ -f "$here/$1/topics.txt" ]; then "${java[@]}" -cp "${path[tools]}" Admin "$here/$1/topics.txt" || return; fi
  case $1 in
    examples) "${java[@]}" -cp "${path[tools]}:${path[examples]}" Examples "$mode" ;;
    stream) "${java[@]}" -cp "${path[stream]}" StreamCases "--spring.config.location=file:$here/stream/application.properties" ;;
    java4) "${java[@]}" --add-opens=java.base/{java.nio,sun.nio.ch}=ALL-UNNAMED -cp "${path[java4]}" ClientCases ;;
    cpp) HOME=$PWD PYTHONPATH=${path[cpp]} "${limit[@]}" python3 -B "$here/cpp/cases.py" ;;
    proxy) "${java[@]}" -cp "${path[tools]}" Proxy "${path[proxy]}" "$here/proxy/proxy.json" "$here/../compat" ;;
  esac
}

# run_program PROGRAM: writes the files that report.py reads
run_program() {
  local start=$SECONDS status=0
  mkdir "$work/$1"
  (cd "$work/$1" && start_program "$1") >"$work/$1.jsonl" 2>"$work/$1.log" || status=$?
  echo "$status $((SECONDS - start))" >"$work/$1.status"
}

finish() {
  local status=$?
  # As the first process of its namespace, this shell takes the servers with it.
  if [ $status -ne 0 ]; then echo "kept: $work" >&2; return; fi
  if [ "$target" != --rocketmq ]; then "$CLUSTER" kill all --dir "$work/cluster" >/dev/null; fi
  rm -rf "$work"
}

[ $# -ge 1 ] || usage "BIN_DIR is missing"
target=$1 mode=quick
shift
case $target in
  --install) mode=full ;;
  --rocketmq) ;;
  *) [ -x "$target/mqbroker" ] || usage "no mqbroker in '$target'"; target=$(cd "$target" && pwd) ;;
esac
case ${1:-} in quick | full) mode=$1; shift ;; esac
if [ $# -eq 0 ]; then
  if [ "$mode" = quick ]; then set -- examples; else set -- "${PROGRAMS[@]}"; fi
fi
programs=()
for program in "$@"; do
  [[ $program =~ ^[a-z0-9]+$ && " ${PROGRAMS[*]} " == *" $program "* ]] || usage "no program '$program'; available: ${PROGRAMS[*]}"
  if [[ " ${programs[*]} " != *" $program "* ]]; then programs+=("$program"); fi
done

declare -A path
install_programs
[ "$target" != --install ] || exit 0
# Some programs hard-code 127.0.0.1:9876, and the default addresses of others must not leave the machine.
if [ $$ -ne 1 ] || [ "${ECOSYSTEM_INSIDE:-}" != 1 ]; then
  namespaces=(--net --uts --pid --fork --kill-child --mount-proc)
  if [ $EUID -ne 0 ]; then namespaces+=(--map-root-user); fi
  PATH=$PATH:/usr/sbin:/sbin ECOSYSTEM_INSIDE=1 exec unshare "${namespaces[@]}" -- bash "${BASH_SOURCE[0]}" "$target" "$mode" "${programs[@]}"
fi
ip link set lo up
# Clients resolve the machine's name, and there is no DNS here.
hostname localhost
unset MQADMIN_ACCESS_KEY MQADMIN_SECRET_KEY MQADMIN_TLS MQADMIN_TLS_CA
export NAMESRV_ADDR=127.0.0.1:9876

work=$(mktemp -d -t ecosystem.XXXXXX)
trap finish EXIT
trap 'exit 1' INT TERM
if [ "$target" = --rocketmq ]; then start_rocketmq; else start_raftmq; fi >"$work/up.log"
for program in "${programs[@]}"; do run_program "$program"; done
status=0
python3 "$here/../remoting/report.py" "$work" "${programs[@]}" || status=1
if [ "$target" != --rocketmq ]; then check_raftmq || status=1; fi
[ $status -eq 0 ]
