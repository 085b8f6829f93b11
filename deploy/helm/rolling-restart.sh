#!/usr/bin/env bash
# Replaces the pods one at a time, each once its /restartz reports that its groups can spare it.
#   rolling-restart.sh [namesrv|broker]...     default: both
# WAIT=SECONDS limits each wait (default 600), and NAMESPACE defaults to raftmq.
set -euo pipefail
readonly WAIT=${WAIT:-600}
declare -rA PROBE_PORT=([namesrv]=9879 [broker]=8082)

usage() { echo "error: $1; usage: [WAIT=SECONDS] rolling-restart.sh [namesrv|broker]..." >&2; exit 2; }
kube() { kubectl --namespace "${NAMESPACE:-raftmq}" "$@"; }

# wait_until_restartable POD PORT
wait_until_restartable() {
  local deadline=$((SECONDS + WAIT)) reason
  until reason=$(kube --request-timeout 30s exec "$1" -- \
    curl --silent --show-error --fail-with-body --max-time 10 "http://127.0.0.1:$2/restartz" 2>&1); do
    if [ $SECONDS -ge $deadline ]; then
      echo "error: stopping, because /restartz of $1 did not succeed within $WAIT s: $reason" >&2
      exit 1
    fi
    sleep 2
  done
}

[[ $WAIT =~ ^[1-9][0-9]{0,6}$ ]] || usage "WAIT must be a positive number of seconds, not '$WAIT'"
[ $# -gt 0 ] || set -- namesrv broker
for set in "$@"; do
  [[ $set =~ ^(namesrv|broker)$ ]] || usage "no StatefulSet '$set'"
done
for set in "$@"; do
  replicas=$(kube --request-timeout 30s get statefulset "$set" --output 'jsonpath={.spec.replicas}')
  for ((ordinal = replicas - 1; ordinal >= 0; ordinal--)); do
    pod=$set-$ordinal
    wait_until_restartable "$pod" "${PROBE_PORT[$set]}"
    # A broken image or setting stops the restart here.
    "$(dirname "${BASH_SOURCE[0]}")/restart-now.sh" "$pod"
    wait_until_restartable "$pod" "${PROBE_PORT[$set]}"
    echo "restarted $pod"
  done
  # /restartz judges the other members, so only another pod knows that the last one has caught up.
  wait_until_restartable "$set-$((replicas - 1))" "${PROBE_PORT[$set]}"
done
