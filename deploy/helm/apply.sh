#!/usr/bin/env bash
# Installs or upgrades the chart from ./raftmq-cluster:  [NAMESPACE=raftmq] apply.sh [OPTION OF helm upgrade...]
# It keeps the values of earlier runs, and neither restarts a pod nor waits for one.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
members=$("$here/values.sh")
printf '%s\n' "$members" | helm upgrade --install raftmq "$here/raftmq" --namespace "${NAMESPACE:-raftmq}" \
  --reset-then-reuse-values --timeout 10m --values - "$@"
