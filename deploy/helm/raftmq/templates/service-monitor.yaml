{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftmq
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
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
        - { targetLabel: cluster, replacement: {{ quote (include "raftmq.layout" . | fromYaml).cluster }} }
      basicAuth:
        username: { name: raftmq-metrics, key: username }
        password: { name: raftmq-metrics, key: password }
      tlsConfig:
        # Prometheus connects to pod addresses, so it verifies a name that every node's certificate has.
        serverName: raftmq.{{ .Release.Namespace }}.svc
        ca:
          secret: { name: raftmq-metrics, key: ca.pem }
{{- end }}
