#!/usr/bin/env bash
# Measures what remoting clients see when brokers fail. It starts clusters of its own.
#   run.sh --install              only build the workload programs
#   run.sh BIN_DIR quick          one leader kill; does not assert on times
#   run.sh BIN_DIR [OPTION...]    the measurement; `run.sh BIN_DIR --help` lists the options
# Environment: REMOTING_CACHE     directory for installed clients
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 1 ]; then sed -n '2,6s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
work=${REMOTING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting}/failover
programs=()

# add_java PEER VERSION MAIN_CLASS
add_java() {
  local lib key classes=$work/$1-$2 sources=("$here/src/Workload.java" "$here/src/$3.java")
  lib=$("$here/../$1/run.sh" "$2" --install)/lib
  key=$(cat "${sources[@]}" <(ls "$lib") | sha256sum)
  if [ "$(cat "$classes/stamp" 2>/dev/null)" != "$key" ]; then
    rm -rf "$classes"
    javac -Xlint:all,-path,-classfile -Werror -proc:none -cp "$lib/*" -d "$classes" "${sources[@]}" >&2
    if [ "$1" = spring ]; then cp "$here/../spring/src/logback.xml" "$classes/"; fi
    echo "$key" >"$classes/stamp"
  fi
  programs+=(--program "$1-$2" "$classes:$lib/*")
}

mkdir -p "$work"
{
  flock 9
  add_java java 4.9.8 ClientWorkload
  add_java java 5.5.0 ClientWorkload
  add_java spring 2.3.6 SpringWorkload
} 9>"$work/lock"
for version in 2.1.2 master; do
  directory=$("$here/../go/run.sh" "$version" --install)
  programs+=(--program "go-$version" "$directory/peer")
done
[ "$1" != --install ] || exit 0
(cd "$here" && python3 -B -m unittest -q test_results)
exec python3 -B "$here/main.py" "${programs[@]}" "$@"
