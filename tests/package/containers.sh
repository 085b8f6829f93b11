#!/usr/bin/env bash
# Validates the Dockerfile and the compose file, and runs the pods of the Helm chart, without a container engine.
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
python=$RAFTMQ_CONTAINER_TOOLS/venv/bin/python
"$python" -B tests/package/containers.py "$work" "raftmq:$version"

cd "$work"
for option in --load-balancer=mq.example.net --virtual-ips; do
  [[ $("$top/deploy/helm/init.sh" "$option" 2>&1) == *"does not apply"* && ! -e raftmq-cluster ]] || fail "init.sh accepts $option"
done
NAMESPACE=queues "$top/deploy/helm/init.sh" --timers test
"$top/deploy/helm/values.sh" >members.yaml
render() { KUBECONFIG=/dev/null helm template raftmq "$top/deploy/helm/raftmq" --namespace queues --values members.yaml "$@"; }
# rejects TEXT OPTION...
rejects() { [[ $(render "${@:2}" 2>&1 >/dev/null) == *"$1"* ]] || fail "the chart does not reject ${*:2} with '$1'"; }
rejects "do not fit" --namespace other
rejects replicas --set broker.replicas=5
rejects broker-3 --set 'join={broker-3}'
rejects "missing property" --set networkPolicy=null
rejects stop_grace_ms --set broker.terminationGracePeriodSeconds=30
for option in data-dir config-dir; do
  mkdir "$option"
  (cd "$option" && NAMESPACE=queues "$top/deploy/helm/init.sh" "--$option" /tmp/elsewhere && "$top/deploy/helm/values.sh" >members.yaml)
  rejects /tmp/elsewhere --values "$option/members.yaml"
done
render >chart.yaml
render --set join=null,maintenance=null | cmp - chart.yaml
kubernetes-validate --strict --quiet --kubernetes-version 1.30 chart.yaml
render --set serviceMonitor.enabled=true >chart.yaml
PYTHONPATH=$top/tests/package "$python" -B "$top/tests/kubernetes/rendered.py" "$work" "raftmq:$version" chart.yaml ||
  { tail -n 15 ./*.log >&2; exit 1; }
