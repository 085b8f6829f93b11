#!/usr/bin/env bash
# Writes the settings and certificates of a new cluster to ./raftmq-cluster:  [NAMESPACE=raftmq] init.sh [OPTION OF mqadmin init...]
set -euo pipefail
fail() { echo "error: $*" >&2; exit 2; }
for option in "$@"; do
  case ${option%%=*} in
    --load-balancer | --virtual-ips | --interface)
      fail "${option%%=*} does not apply to Kubernetes, where each broker group's Service is its stable address" ;;
    --insecure) fail "--insecure does not apply to the chart; for clients without credentials or TLS, use --allow-anonymous" ;;
  esac
done
domain=${NAMESPACE:-raftmq}.svc
name_servers=(namesrv-{0,1,2}."namesrv.$domain")
IFS=,
# The wildcard covers the Services of the broker groups, and localhost is for `kubectl port-forward`.
mqadmin init --dir raftmq-cluster --client-name "raftmq.$domain,*.$domain,localhost,127.0.0.1" \
  --name-servers "${name_servers[*]}" "$@" broker-{0,1,2}."broker.$domain" >/dev/null

# mqadmin init has found the directory absent or empty.
discard() { rm -r raftmq-cluster; fail "$@"; }
for host in raftmq-cluster/hosts/*; do
  [[ $host == *".$domain" ]] || discard "${host##*/} is not a pod; pass only options, without hosts"
done
host=raftmq-cluster/hosts/broker-0.broker.$domain
group=$(sed -n '/^group = /{s/^group = "\(.*\)"/\1/p;q;}' "$host/broker.toml")
[[ $group =~ ^[[:lower:]][-[:lower:][:digit:]]*$ ]] ||
  discard "--group-prefix ${group%-a} cannot name a Service: expected lowercase letters, digits or '-', starting with a letter"
if ! command -v mqbroker >/dev/null; then
  echo "warning: mqbroker is not installed, so the settings were not checked" >&2
elif ! report=$(MQ_TLS_CERTIFICATE=$host/tls/node.pem MQ_TLS_KEY=$host/tls/node.key MQ_NODE_TLS_CA=$host/tls/ca.pem \
  MQ_NODE_TLS_CERTIFICATE=$host/tls/node.pem MQ_NODE_TLS_KEY=$host/tls/node.key mqbroker config check -c "$host/broker.toml" 2>&1); then
  discard "the settings are invalid: $report"
fi
echo "Wrote raftmq-cluster. Keep it private and back it up: it holds the CA's key and the administrator's password."
