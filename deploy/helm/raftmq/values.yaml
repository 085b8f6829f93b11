image:
  repository: raftmq
  # Empty: the chart's appVersion.
  tag: ""
  pullSecrets: []

broker:
  # The output of values.sh. It determines the pods, the broker groups and their ports.
  members: []
  # Kubernetes cannot change these two after the installation. An empty class is the default one.
  storage: 100Gi
  storageClass: ""
  # No CPU limit: a throttled leader loses its leadership.
  resources:
    requests: { cpu: "1", memory: 2Gi }
  # Must exceed the setting remoting.stop_grace_ms, with time left for the shutdown.
  terminationGracePeriodSeconds: 70
  nodeSelector: {}
  tolerations: []

namesrv:
  members: []
  storage: 5Gi
  storageClass: ""
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  terminationGracePeriodSeconds: 30
  nodeSelector: {}
  tolerations: []

# Pods that, on an empty volume, wait for `mqadmin joinNode` instead of founding a group.
join: []
# Pods that start with their volume but without their server.
maintenance: []

# Who may connect besides the members, as the `from` of a NetworkPolicy. An empty list admits nobody.
networkPolicy:
  enabled: true
  clients:
    - namespaceSelector: {}
  metrics:
    - namespaceSelector:
        matchLabels: { kubernetes.io/metadata.name: monitoring }
  console: []

# Needs the Prometheus Operator and the Secret raftmq-metrics.
serviceMonitor:
  enabled: false
  labels: {}
