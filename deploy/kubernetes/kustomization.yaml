# Run ./init.sh first, then `kubectl apply -k .` (docs/operations/containers.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The namespace is part of the host names in the settings and the certificates.
namespace: raftmq
resources: [namespace.yaml, namesrv.yaml, broker.yaml]

images:
  # Set newName to the image in your registry.
  - { name: raftmq, newName: raftmq, newTag: 0.1.2 }

# With stable names, running pods receive renewed certificates.
generatorOptions:
  disableNameSuffixHash: true

configMapGenerator:
  - name: namesrv
    files:
      - namesrv-0.toml=raftmq-cluster/hosts/namesrv-0.namesrv.raftmq.svc/namesrv.toml
      - namesrv-1.toml=raftmq-cluster/hosts/namesrv-1.namesrv.raftmq.svc/namesrv.toml
      - namesrv-2.toml=raftmq-cluster/hosts/namesrv-2.namesrv.raftmq.svc/namesrv.toml
  - name: broker
    files:
      - broker-0.toml=raftmq-cluster/hosts/broker-0.broker.raftmq.svc/broker.toml
      - broker-1.toml=raftmq-cluster/hosts/broker-1.broker.raftmq.svc/broker.toml
      - broker-2.toml=raftmq-cluster/hosts/broker-2.broker.raftmq.svc/broker.toml

secretGenerator:
  - name: namesrv-tls
    files:
      - ca.pem=raftmq-cluster/hosts/namesrv-0.namesrv.raftmq.svc/tls/ca.pem
      - namesrv-0.pem=raftmq-cluster/hosts/namesrv-0.namesrv.raftmq.svc/tls/node.pem
      - namesrv-0.key=raftmq-cluster/hosts/namesrv-0.namesrv.raftmq.svc/tls/node.key
      - namesrv-1.pem=raftmq-cluster/hosts/namesrv-1.namesrv.raftmq.svc/tls/node.pem
      - namesrv-1.key=raftmq-cluster/hosts/namesrv-1.namesrv.raftmq.svc/tls/node.key
      - namesrv-2.pem=raftmq-cluster/hosts/namesrv-2.namesrv.raftmq.svc/tls/node.pem
      - namesrv-2.key=raftmq-cluster/hosts/namesrv-2.namesrv.raftmq.svc/tls/node.key
  - name: broker-tls
    files:
      - ca.pem=raftmq-cluster/hosts/broker-0.broker.raftmq.svc/tls/ca.pem
      - broker-0.pem=raftmq-cluster/hosts/broker-0.broker.raftmq.svc/tls/node.pem
      - broker-0.key=raftmq-cluster/hosts/broker-0.broker.raftmq.svc/tls/node.key
      - broker-1.pem=raftmq-cluster/hosts/broker-1.broker.raftmq.svc/tls/node.pem
      - broker-1.key=raftmq-cluster/hosts/broker-1.broker.raftmq.svc/tls/node.key
      - broker-2.pem=raftmq-cluster/hosts/broker-2.broker.raftmq.svc/tls/node.pem
      - broker-2.key=raftmq-cluster/hosts/broker-2.broker.raftmq.svc/tls/node.key
