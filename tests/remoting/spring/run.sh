#!/usr/bin/env bash
# Runs test cases in a Spring Boot application with rocketmq-spring-boot-starter against RaftMQ or RocketMQ.
#   run.sh VERSION --install           build only, and print the directory; VERSION: 2.3.6
#   run.sh VERSION NAMESRV [CASE...]   print one JSON line per case; all cases by default, `quick` for a subset
# Environment: REMOTING_CACHE          directory for installed clients
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 2 ]; then sed -n '2,5s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
version=$1
[ "$version" = 2.3.6 ] || { echo "error: VERSION must be 2.3.6, not '$version'" >&2; exit 2; }
work=${REMOTING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting}/spring-$version

# build NAME COMMAND FILE...: runs the command, which fills the directory NAME, if the files have changed
build() {
  local key
  key=$(cat "${@:3}" | sha256sum)
  [ "$(cat "$work/$1.stamp" 2>/dev/null)" != "$key" ] || return 0
  rm -rf "${work:?}/$1" "$work/$1.stamp"
  "$2" >&2
  echo "$key" >"$work/$1.stamp"
}
download() { mvn -q -B -f "$here/pom.xml" "-Dstarter.version=$version" dependency:copy-dependencies "-DoutputDirectory=$work/lib"; }
compile() {
  javac -Xlint:all,-path -Werror -proc:none -encoding UTF-8 -cp "$work/lib/*" -d "$work/classes" "$here"/src/*.java
  cp "$here/src/logback.xml" "$work/classes/"
}

mkdir -p "$work"
(
  flock 9
  build lib download "$here/pom.xml"
  build classes compile "$here/pom.xml" "$here"/src/*
) 9>"$work/lock"
if [ "$2" = --install ]; then echo "$work"; exit 0; fi

# The client writes its logs and broadcast offsets to the home directory.
home=$(mktemp -d)
trap 'rm -rf "$home"' EXIT
java -Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Dfile.encoding=UTF-8 "-Duser.home=$home" -cp "$work/classes:$work/lib/*" \
  peer.Application "spring-$version" "${@:2}"
