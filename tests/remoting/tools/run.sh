#!/usr/bin/env bash
# Runs test cases with RocketMQ's admin tools (rocketmq-tools) and prints one JSON line for each.
#   run.sh VERSION NAMESRV [CASE...]   VERSION: 4.9.8, 5.5.0 or 5.5.1. Default: all cases; `quick` selects a subset.
#   run.sh VERSION --install           only installs; prints the directory
# The case write_permission runs only if named: it closes a broker group to sends, which would disturb other tests.
# Environment: MQ_BIN         directory with RaftMQ's mqadmin; without it the server is taken to be RocketMQ
#              REMOTING_CACHE directory for installed tools (default ${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting)
# Exit status: 0 no case failed, 1 a case failed, 2 invalid usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 2 ]; then sed -n '2,8s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
version=$1
shift
case $version in
  4.9.8 | 5.5.0 | 5.5.1) ;;
  *) echo "error: VERSION must be 4.9.8, 5.5.0 or 5.5.1, not '$version'" >&2; exit 2 ;;
esac
work=${REMOTING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting}/tools-$version
mkdir -p "$work"
work=$(realpath "$work")
sources=("$here"/src/*.java "$here/v${version%%.*}"/*.java)
jvm=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx512m)
stamp() { cat "$@" | sha256sum | cut -c1-16; }
# Directories are named after their inputs, so that checkouts with different sources can share the cache.
lib=$work/jars-$(stamp "$here/pom.xml")
classes=$work/classes-$(stamp "$here/pom.xml" "${sources[@]}")

(
  flock --wait 900 9
  if [ ! -d "$lib" ]; then
    rm -rf "$work/new"
    MAVEN_OPTS="${jvm[*]} ${MAVEN_OPTS:-}" mvn -q -B -f "$here/pom.xml" "-Drocketmq.version=$version" \
      dependency:copy-dependencies "-DoutputDirectory=$work/new"
    mv "$work/new" "$lib"
  fi
  if [ ! -d "$classes" ]; then
    rm -rf "$work/new"
    # The path and classfile warnings are about the libraries' manifests and annotations.
    javac "${jvm[@]/#/-J}" -Xlint:all,-path,-classfile -Werror -proc:none -encoding UTF-8 -cp "$lib/*" -d "$work/new" "${sources[@]}"
    mv "$work/new" "$classes"
  fi
) 9>"$work/lock" >&2
if [ "$1" = --install ]; then echo "$lib"; exit 0; fi

# The tools write below the home and the working directory. 4.9.8 does not start without a logging configuration.
if [ -n "${MQ_BIN:-}" ]; then MQ_BIN=$(realpath "$MQ_BIN"); fi
home=$(mktemp -d -t remoting-tools.XXXXXX)
mkdir "$home/conf"
echo '<configuration><root level="OFF"/></configuration>' >"$home/conf/logback_tools.xml"
cd "$home"
java "${jvm[@]}" -Dfile.encoding=UTF-8 "-Duser.home=$home" "-Djava.io.tmpdir=$home" "-Drocketmq.home.dir=$home" \
  -cp "$classes:$lib/*" Main "$version" "$@" &
trap 'kill $!' INT TERM
status=0
wait $! || status=$?
if [ $status -eq 1 ]; then echo "client logs: $home/logs" >&2; else rm -rf "$home"; fi
exit $status
