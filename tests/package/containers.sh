#!/usr/bin/env bash
# Validates the Dockerfile, the compose file and the Kubernetes manifests without a container engine.
#   tests/package/containers.sh BIN_DIR
set -euo pipefail
bin=$(realpath "${1:?usage: tests/package/containers.sh BIN_DIR}")
top=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# The sandbox has no network.
[ -n "${RAFTMQ_SANDBOX:-}" ] || cargo fetch --quiet --locked --target host-tuple --manifest-path "$top/Cargo.toml"
# shellcheck source=tests/package/sandbox.sh
. "$top/tests/package/sandbox.sh"
cd "$top"
. deploy/build-env.sh
PATH=$RAFTMQ_CONTAINER_TOOLS/conda/bin:$RAFTMQ_CONTAINER_TOOLS/venv/bin:$PATH

hadolint deploy/docker/Dockerfile

# The files of the image.
bash deploy/package/stage.sh "$bin" "$work/tree"
"$work/tree/install.sh" /usr
PATH=/usr/bin:$PATH
version=$(mqbroker --version | cut -d' ' -f2)

docker-compose --file deploy/docker/compose.yaml --profile tools config --format json >"$work/compose.json"

mkdir "$work/kubernetes"
cp deploy/kubernetes/*.{yaml,sh} "$work/kubernetes"
"$work/kubernetes/init.sh" >/dev/null
kustomize build "$work/kubernetes" >"$work/kubernetes.yaml"
kubernetes-validate --strict --quiet --kubernetes-version 1.30 "$work/kubernetes.yaml"

"$RAFTMQ_CONTAINER_TOOLS/venv/bin/python" -B tests/package/containers.py "$work" "raftmq:$version" deploy/kubernetes/service-monitor.yaml
