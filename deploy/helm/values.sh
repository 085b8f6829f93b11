#!/usr/bin/env bash
# Prints the settings, certificates and private keys of the pods in ./raftmq-cluster as values of the chart.
set -euo pipefail

for server in namesrv broker; do
  printf '%s:\n  members:\n' $server
  for dir in raftmq-cluster/hosts/"$server"-*; do
    [ -d "$dir" ] || { echo "error: $PWD has no $dir; run init.sh first" >&2; exit 2; }
    echo "    - host: ${dir##*/}"
    for file in settings=$server.toml ca=tls/ca.pem certificate=tls/node.pem key=tls/node.key; do
      content=$(base64 <"$dir/${file#*=}" | tr -d '\n')
      echo "      ${file%%=*}: $content"
    done
  done
done
