# Needs the Prometheus Operator and the Secret raftmq-metrics (docs/operations/containers.md).
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftmq
  namespace: raftmq
spec:
  # The alert rules expect job="raftmq".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: { app.kubernetes.io/name: raftmq }
  endpoints:
    - port: metrics
      scheme: https
      interval: 15s
      # The rocketmq_* metrics have their own label `cluster`. The relabeling gives it to all others.
      honorLabels: true
      relabelings:
        - { targetLabel: cluster, replacement: DefaultCluster }
      basicAuth:
        username: { name: raftmq-metrics, key: username }
        password: { name: raftmq-metrics, key: password }
      tlsConfig:
        # Prometheus connects to pod addresses, so it verifies a name that every node's certificate has.
        serverName: raftmq.raftmq.svc
        ca:
          secret: { name: raftmq-metrics, key: ca.pem }
