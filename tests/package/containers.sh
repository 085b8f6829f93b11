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
# init_rejects TEXT ARGUMENT...
init_rejects() {
  [[ $("$top/deploy/helm/init.sh" "${@:2}" 2>&1) == *"$1"* && ! -e raftmq-cluster ]] || fail "init.sh does not reject ${*:2} with '$1'"
}
init_rejects "does not apply" --load-balancer=mq.example.net
init_rejects "does not apply" --virtual-ips
init_rejects --allow-anonymous --insecure
init_rejects "h1 is not a pod" h1
for prefix in Raftmq raft_mq 1mq; do init_rejects "$prefix cannot name a Service" --group-prefix "$prefix"; done
init_rejects colour --set limits.colour=1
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
# What `mqadmin migrate check` proposes, with the longest prefix.
mkdir proposed
(
  cd proposed
  NAMESPACE=queues "$top/deploy/helm/init.sh" -c raftmq --group-prefix "raftmq$(printf %026d 0)" --allow-anonymous --delay-levels '1s 50d' \
    --rocketmq-defaults --set limits.body_bytes_max=1048576 --set 'console.hosts=["a", "b"]'
  "$top/deploy/helm/values.sh" >members.yaml
  render >chart.yaml
  kubernetes-validate --strict --quiet --kubernetes-version 1.30 chart.yaml
  # The schema does not check the names of ports.
  names=$(sed -n 's/.*{ name: \([^,]*\), \(port\|containerPort\):.*/\1/p' chart.yaml)
  if [[ $names != *vip-10929* ]] || grep -vxE '[a-z][-a-z0-9]{0,14}' <<<"$names"; then fail "invalid port names: $names"; fi
  sed -i 's/"raftmq0*-b"/"Other"/' raftmq-cluster/hosts/broker-*/broker.toml
  "$top/deploy/helm/values.sh" >members.yaml
  rejects "cannot name a Service"
)
render >chart.yaml
render --set join=null,maintenance=null | cmp - chart.yaml
kubernetes-validate --strict --quiet --kubernetes-version 1.30 chart.yaml
render --set serviceMonitor.enabled=true >chart.yaml
PYTHONPATH=$top/tests/package "$python" -B "$top/tests/kubernetes/rendered.py" "$work" "raftmq:$version" chart.yaml ||
  { tail -n 15 ./*.log >&2; exit 1; }
