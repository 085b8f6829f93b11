#!/usr/bin/env bash
# Deletes pods whatever their groups' state, and waits until their successors have started:  [NAMESPACE=raftmq] [WAIT=600] restart-now.sh POD...
set -euo pipefail
readonly WAIT=${WAIT:-600}
[[ $WAIT =~ ^[1-9][0-9]{0,6}$ ]] || { echo "error: WAIT must be a positive number of seconds, not '$WAIT'" >&2; exit 2; }
[ $# -gt 0 ] || { echo "usage: restart-now.sh POD..." >&2; exit 2; }
kube() { kubectl --namespace "${NAMESPACE:-raftmq}" --request-timeout 30s "$@"; }

# kubectl's own wait can mistake a successor, which has the same name, for the deleted pod.
kube delete pod "$@" --wait=false
for pod in "$@"; do
  until [ "$(kube get pod "$pod" --ignore-not-found --output 'jsonpath={.metadata.deletionTimestamp}{.status.containerStatuses[0].started}')" = true ]; do
    [ $SECONDS -lt "$WAIT" ] || { echo "error: $pod has not started within $WAIT s" >&2; exit 1; }
    sleep 2
  done
done
