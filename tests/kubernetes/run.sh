#!/usr/bin/env bash
# Follows the Kubernetes sections of docs/operations/containers.md, with a real control plane and emulated nodes. It needs root.
#   tests/kubernetes/run.sh BIN_DIR install    an installation, a rolling restart, a lost volume and a lost majority
#   tests/kubernetes/run.sh BIN_DIR recover    a failed installation, lost name servers and a broker that serves only one group
#   tests/kubernetes/run.sh BIN_DIR migrate    the move from the Kustomize manifests, which needs the Git history
set -euo pipefail
[[ $# -eq 2 && $2 =~ ^(install|recover|migrate)$ ]] || { echo "usage: tests/kubernetes/run.sh BIN_DIR install|recover|migrate" >&2; exit 2; }
bin=$(realpath "$1") here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
top=$(realpath "$here/../..")
# shellcheck source=deploy/build-env.sh
. "$top/deploy/build-env.sh"
readonly CONTROL_PLANE=$RAFTMQ_CACHE/control-plane LAST_KUSTOMIZE_COMMIT=b4e6418f
if [ -z "${RAFTMQ_SANDBOX:-}" ]; then
  bash "$top/tests/package/install-tools.sh"
  bash "$top/deploy/conda/install.sh" "$here/control-plane.lock" "$CONTROL_PLANE"
  cargo fetch --quiet --locked --target host-tuple --manifest-path "$top/Cargo.toml"
  JAVA_CLIENT=$("$top/tests/remoting/java/run.sh" 5.5.0 --install)
  export JAVA_CLIENT
fi
# shellcheck source=tests/package/sandbox.sh
. "$top/tests/package/sandbox.sh"
trap '[ $? -eq 0 ] || tail -n 15 "$work"/*.log >&2' EXIT
exec </dev/null

step() { printf '\n==== %3d s  %s\n' $SECONDS "$*"; }

# eventually COMMAND...
eventually() {
  local deadline=$((SECONDS + 300))
  until "$@" >"$work/attempt.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "not within 300 s: $*"
    sleep 2
  done
}

# follow HEADING: runs the `sh` blocks between that heading and the next
follow() {
  step "$1"
  awk -v heading="$1" '
    /^```/ { fenced = !fenced; run = found && $0 == "```sh"; next }
    !fenced && /^#+ / { found = substr($0, length($1) + 2) == heading }
    run' "$top/docs/operations/containers.md" >"$work/section.sh"
  [ -s "$work/section.sh" ] || fail "containers.md has no commands under '$1'"
  timeout 1200 bash -euo pipefail "$work/section.sh"
}

start_control_plane() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -addext subjectAltName=IP:127.0.0.1 \
    -keyout api.key -out api.pem 2>/dev/null
  echo test,admin,admin,system:masters >tokens.csv
  etcd --data-dir etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 &>etcd.log &
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address 192.0.2.1 \
    --tls-cert-file api.pem --tls-private-key-file api.key --token-auth-file tokens.csv --service-cluster-ip-range 198.51.100.0/24 \
    --service-account-issuer test --service-account-key-file api.pem --service-account-signing-key-file api.key &>api.log &
  kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority api.pem
  kubectl config set-credentials test --token test
  kubectl config set-context test --cluster test --user test
  kubectl config use-context test
  eventually kubectl get --raw /readyz
  kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --controllers statefulset,garbagecollector,pvc-protection,serviceaccount,disruption &>controllers.log &
  PYTHONPATH=$top/tests/package "$RAFTMQ_CONTAINER_TOOLS/venv/bin/python" -B "$here/kubelet.py" "$work" &
}

# Runs mqadmin as an application's pod does, with the administrator's password.
client() { ip netns exec client bash -c '. raftmq-cluster/admin.env && exec mqadmin --timeout 60s "$@"' bash "$@"; }

send_messages() {
  eventually client status
  client topic create -t orders
  seq 100 | client send -t orders
}

# expect_messages NEW_CONSUMER_GROUP
expect_messages() {
  eventually client status
  diff <(seq 100) <(client receive -t orders -g "$1" --max 100 --wait 60s | sort -n)
}

expect_addresses() {
  [ "$(client kv list --namespace CLASSIC_ADDRESS | grep -c 'broker-[abc].raftmq.svc:109[123]1')" = 3 ] || fail "a stable address is missing"
}

start_load() {
  client topic create -t load --queues 1
  client createUser -u load -p load-secret
  client createAcl -s User:load -r 'Topic:load,Group:*' -a Pub,Sub -d Allow
  coproc LOAD {
    NAMESRV_ADDR=$(printf 'namesrv-%s.namesrv.raftmq.svc:9876;' 0 1 2) LOAD_SECRET=load-secret ip netns exec client \
      java -XX:TieredStopAtLevel=1 -Duser.home="$work" -Dtls.enable=true -cp "$JAVA_CLIENT/lib/*" "$top/tests/hosts/Load.java" 3 "" 2>"$work/load.log"
  }
  check_load
  [ -n "$(ip netns exec client ss -Htn state established dst 198.51.100.0/24)" ] || fail "the Java clients do not use the Services"
}

check_load() {
  local report=""
  echo >&"${LOAD[1]}"
  until [[ $report =~ ^(ok|error) ]]; do read -r -t 300 report <&"${LOAD[0]}"; done
  [[ $report == ok* ]] || fail "Java clients: $report"
  echo "Java clients (longest pause of sends and of deliveries in ms, failed, acknowledged): $report"
}

evict() {
  kubectl create --raw "/api/v1/namespaces/raftmq/pods/$1/eviction" -f - \
    <<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}'
}

# probe POD PATH
probe() { kubectl -n raftmq exec "$1" -- curl -fsS "http://127.0.0.1:8082/$2"; }
is_ready() { kubectl -n raftmq exec "$1" -- sh /etc/raftmq/settings/ready.sh; }
not() { ! "$@"; }

scenario_install() {
  local input
  follow Install
  send_messages
  start_load
  follow "Restarts and upgrades"
  check_load
  follow "Lost volume"
  check_load
  client memberList -b broker-b | grep -E '\b[0-9]{4,}\b.*\bb3\b' || fail "b3 has kept its id"
  input=${LOAD[1]}
  exec {input}>&-
  expect_messages after-replacement

  follow Maintenance
  eventually client status
  step "the budget allows one eviction"
  ./apply.sh --set-json 'maintenance=["broker-1"]'
  eventually evict broker-1
  [[ $(evict broker-2 2>&1) == *"disruption budget"* ]] || fail "a second broker was evicted"
  eventually kubectl -n raftmq exec broker-1 -- test -e /tmp/maintenance
  follow "Lost majority"
  expect_messages after-recovery
}

scenario_recover() {
  step "a wrong image"
  ./init.sh
  kubectl create namespace raftmq
  ./apply.sh --set image.repository=missing.invalid/raftmq
  eventually kubectl -n raftmq get pod {namesrv,broker}-{0,1,2}
  if WAIT=1 ./publish-addresses.sh; then fail "publish-addresses.sh succeeded without name servers"; fi
  follow "Failed installation"
  send_messages
  expect_addresses

  follow "Lost majority of name servers"
  expect_messages after-recovery
  # The previous procedure has left two name servers in `join`.
  follow "Lost name servers"
  expect_messages after-rebuild
  expect_addresses

  step "the budget does not count a broker that serves one group"
  ./apply.sh --set-json 'join=["broker-2"]' --set-json 'maintenance=["broker-1"]'
  kubectl -n raftmq delete pvc data-broker-2 --wait=false
  ./restart-now.sh broker-2
  ./mqadmin.sh joinNode --brokerName broker-a --node b3 --raftAddr broker-2.broker.raftmq.svc:10912
  eventually probe broker-2 'readyz?any'
  eventually not is_ready broker-2
  not kubectl -n raftmq wait pod broker-2 --for condition=Ready --timeout 10s || fail "broker-2 is ready"
  [[ $(evict broker-1 2>&1) == *"disruption budget"* ]] || fail "a second broker was evicted"

  step "groups without a quorum do not empty the Services"
  ./restart-now.sh broker-1
  eventually not probe broker-0 readyz
  eventually is_ready broker-0
  kubectl -n raftmq wait pod broker-0 broker-2 --for condition=Ready --timeout 300s
}

scenario_migrate() {
  local claims=(kubectl -n raftmq get pvc -o 'jsonpath={..uid}') before
  step "the Kustomize manifests"
  (
    cd ../kubernetes && ./init.sh --timers test >/dev/null && kubectl apply -k .
    # shellcheck source=/dev/null
    . raftmq-cluster/admin.env
    eventually client createUser -u admin -t Super -p "$MQADMIN_SECRET_KEY" \
      --node-certificate raftmq-cluster/pki/b1.pem --node-key raftmq-cluster/pki/b1.key
    send_messages
  )
  before=$("${claims[@]}")
  follow "Move from the Kustomize manifests"
  [ "$("${claims[@]}")" = "$before" ] || fail "the volumes were replaced"
  expect_addresses
  expect_messages after-migration
}

bash "$top/deploy/package/stage.sh" "$bin" "$work/tree"
"$work/tree/install.sh" /usr
mkdir "$work"/deploy{,/helm}
cp -R "$top"/deploy/helm/{*.sh,raftmq} "$work/deploy/helm"
[ "$2" != migrate ] || git -C "$top" archive $LAST_KUSTOMIZE_COMMIT deploy/kubernetes | tar -C "$work" -x
# All nodes share one machine.
sed -i 's/^mqadmin init /&--timers test /' "$work/deploy/helm/init.sh"
export HOME=$work KUBECONFIG=$work/kubeconfig KUBECTL=$CONTROL_PLANE/bin/kubectl
export PATH=$here/bin:$CONTROL_PLANE/bin:$RAFTMQ_CONTAINER_TOOLS/conda/bin:/usr/bin:$PATH
cd "$work"
step "the control plane"
start_control_plane
cd deploy/helm
case $2 in
  install) scenario_install ;;
  recover) scenario_recover ;;
  migrate) scenario_migrate ;;
esac
step passed
