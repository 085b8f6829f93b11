#!/usr/bin/env bash
# Runs mqadmin in a pod, with that node's certificate:  [NAMESPACE=raftmq] [POD=namesrv-0] mqadmin.sh ARGUMENT...
set -euo pipefail
exec kubectl --namespace "${NAMESPACE:-raftmq}" exec --stdin "${POD:-namesrv-0}" -- sh /etc/raftmq/settings/mqadmin.sh "$@"
