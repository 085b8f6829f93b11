#!/usr/bin/env bash
# Writes the settings and certificates that kustomization.yaml reads:  init.sh [OPTION OF mqadmin init...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

name_servers=(namesrv-{0,1,2}.namesrv.raftmq.svc)
IFS=,
# localhost is for `kubectl port-forward`.
exec mqadmin init --dir raftmq-cluster --client-name raftmq.raftmq.svc --client-name localhost --client-name 127.0.0.1 \
  --name-servers "${name_servers[*]}" "$@" broker-{0,1,2}.broker.raftmq.svc
