#!/usr/bin/env bash
# Runs test cases with the Go client github.com/apache/rocketmq-client-go/v2 against RaftMQ or RocketMQ.
#   run.sh VERSION --install           build only, and print the directory; VERSION: 2.1.2 or master
#   run.sh VERSION NAMESRV [CASE...]   print one JSON line per case; all cases by default, `quick` for a subset
# Environment: REMOTING_CACHE          directory for installed clients
#              GRPC_ENDPOINT, MQ_BIN   RaftMQ's gRPC address and the directory of its mqadmin; they enable the cases that need RaftMQ
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 2 ]; then sed -n '2,6s/^# \{0,1\}//p' "$0" >&2; exit 2; fi
version=$1
case $version in
  2.1.2) options=() ;;
  master) options=(-modfile master.mod -tags master) ;;
  *) echo "error: VERSION must be 2.1.2 or master, not '$version'" >&2; exit 2 ;;
esac
work=${REMOTING_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/remoting}/go-$version

mkdir -p "$work"
(
  flock 9
  key=$(cat "$here"/*.go "$here"/*.mod "$here"/*.sum | sha256sum)
  if [ "$(cat "$work/stamp" 2>/dev/null)" != "$key" ]; then
    (cd "$here" && go build -mod=readonly "${options[@]}" -o "$work/peer" . >&2)
    echo "$key" >"$work/stamp"
  fi
) 9>"$work/lock"
if [ "$2" = --install ]; then echo "$work"; exit 0; fi

# Broadcast consumers store their offsets in the home directory.
home=$(mktemp -d)
trap 'rm -rf "$home"' EXIT
HOME=$home ROCKETMQ_GO_LOG_LEVEL=${ROCKETMQ_GO_LOG_LEVEL:-fatal} "$work/peer" cases "go-$version" "${@:2}"
