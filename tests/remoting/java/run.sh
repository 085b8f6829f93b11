#!/usr/bin/env bash
# Runs test cases with the Java remoting client (rocketmq-client) and prints one JSON line for each.
#   run.sh VERSION NAMESRV [CASE...]   VERSION: 4.9.4, 4.9.8, 5.5.0 or 5.5.1. Default: all cases; `quick` selects a subset.
#   run.sh VERSION --install           only installs; prints a directory whose lib/ holds the client's jars
#   run.sh VERSION --list              prints the cases
# Environment: GRPC_ENDPOINT  host:port for the cases with a gRPC client, which are skipped without it
#              REMOTING_JOBS  number of cases that run at the same time (default 12)
#              REMOTING_CACHE directory for installed clients (default ${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting)
# Exit status: 0 no case failed, 1 a case failed, 2 invalid usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 2 ]; then sed -n '2,9s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
version=$1
shift
case $version in
  4.9.4 | 4.9.8 | 5.5.0 | 5.5.1) ;;
  *) echo "error: VERSION must be 4.9.4, 4.9.8, 5.5.0 or 5.5.1, not '$version'" >&2; exit 2 ;;
esac
work=${REMOTING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting}/java-$version
sources=("$here"/src/*.java "$here/v${version%%.*}"/*.java)
jvm=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx512m)
stamp() { cat "$@" | sha256sum | cut -c1-16; }
# Directories are named after their inputs, so that checkouts with different sources can share the cache.
jars=$work/jars-$(stamp "$here/pom.xml")
lib=$jars/lib
classes=$work/classes-$(stamp "$here/pom.xml" "${sources[@]}")

mkdir -p "$work"
(
  flock --wait 900 9
  if [ ! -d "$lib" ]; then
    rm -rf "$work/new"
    MAVEN_OPTS="${jvm[*]} ${MAVEN_OPTS:-}" mvn -q -B -f "$here/pom.xml" "-Drocketmq.version=$version" "-Pv${version%%.*}" \
      dependency:copy-dependencies "-DoutputDirectory=$work/new/lib"
    mv "$work/new" "$jars"
  fi
  if [ ! -d "$classes" ]; then
    rm -rf "$work/new"
    # The path and classfile warnings are about the libraries' manifests and annotations.
    javac "${jvm[@]/#/-J}" -Xlint:all,-path,-classfile -Werror -proc:none -encoding UTF-8 -cp "$lib/*" -d "$work/new" "${sources[@]}"
    mv "$work/new" "$classes"
  fi
) 9>"$work/lock" >&2
if [ "$1" = --install ]; then echo "$jars"; exit 0; fi

# The client writes logs and broadcast offsets below the home directory.
home=$(mktemp -d -t remoting-java.XXXXXX)
java "${jvm[@]}" -Dfile.encoding=UTF-8 "-Duser.home=$home" "-Djava.io.tmpdir=$home" -cp "$classes:$lib/*" Main "$version" "$@" &
trap 'kill $!' INT TERM
status=0
wait $! || status=$?
if [ $status -eq 1 ]; then echo "client logs: $home/logs" >&2; else rm -rf "$home"; fi
exit $status
