#!/usr/bin/env bash
# Runs acceptance cases of `mqadmin migrate` against a real RocketMQ, in a private network.
#   run.sh BIN_DIR [--rocketmq 5.5.0|4.9.7] [--fast] [--keep] CASE...
#   run.sh --install [--rocketmq VERSION] CASE...   only installs what the cases need
#   run.sh --list [--rocketmq VERSION]              prints the cases that apply
# Exit status: 0 every case passed, 1 a case failed, 2 invalid usage.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
if [ $# -lt 1 ]; then sed -n '2,6s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2; exit 2; fi
export PYTHONPATH=$here/../../bench:$here/../remoting/failover PATH=$PATH:/usr/sbin:/sbin
unset NAMESRV_ADDR "${!MQADMIN_@}"
main=(python3 -B -u "$here/main.py")
case $1 in --install | --list | --help | -h) exec "${main[@]}" "$@" ;; esac

"${main[@]}" --install "$@"
# As the first process of its namespace, main.py takes the servers with it.
namespaces=(--net --uts --pid --fork --kill-child --mount-proc)
if [ $EUID -ne 0 ]; then namespaces+=(--map-root-user); fi
exec unshare "${namespaces[@]}" -- "${main[@]}" "$@"
