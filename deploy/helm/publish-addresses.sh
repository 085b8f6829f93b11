#!/usr/bin/env bash
# Waits for the name servers, and publishes the Service of each broker group that has no stable address.
#   [NAMESPACE=raftmq] [POD=namesrv-0] [WAIT=600] publish-addresses.sh
# It is not a Helm hook, because apply.sh must succeed while the servers are down.
set -euo pipefail
readonly WAIT=${WAIT:-600}
[[ $WAIT =~ ^[1-9][0-9]{0,6}$ ]] || { echo "error: WAIT must be a positive number of seconds, not '$WAIT'" >&2; exit 2; }
[ $# -eq 0 ] || { echo "usage: publish-addresses.sh" >&2; exit 2; }

reported=""
until output=$(kubectl --namespace "${NAMESPACE:-raftmq}" --request-timeout 30s exec "${POD:-namesrv-0}" -- \
  sh /etc/raftmq/settings/publish-addresses.sh 2>&1); do
  [ $SECONDS -lt "$WAIT" ] || { echo "error: the stable addresses were not published within $WAIT s: $output" >&2; exit 1; }
  [ "$output" = "$reported" ] || echo "waiting for the name servers: $output" >&2
  reported=$output
  sleep 2
done
echo "$output"
