#!/usr/bin/env bash
# Writes the settings and certificates of a new cluster to ./raftmq-cluster:  [NAMESPACE=raftmq] init.sh [OPTION OF mqadmin init...]
set -euo pipefail
for option in "$@"; do
  case ${option%%=*} in --load-balancer | --virtual-ips | --interface)
    echo "error: ${option%%=*} does not apply to Kubernetes, where each broker group's Service is its stable address" >&2
    exit 2
  esac
done
domain=${NAMESPACE:-raftmq}.svc
name_servers=(namesrv-{0,1,2}."namesrv.$domain")
IFS=,
# The wildcard covers the Services of the broker groups, and localhost is for `kubectl port-forward`.
mqadmin init --dir raftmq-cluster --client-name "raftmq.$domain,*.$domain,localhost,127.0.0.1" \
  --name-servers "${name_servers[*]}" "$@" broker-{0,1,2}."broker.$domain" >/dev/null
echo "Wrote raftmq-cluster. Keep it private and back it up: it holds the CA's key and the administrator's password."
