{{- $groups := (include "raftmq.layout" . | fromYaml).groups }}
{{- /* The address for gRPC clients, and a stable address for each broker group. Every broker forwards to the leader. */}}
{{- range $service, $ports := merge (dict "raftmq" (dict "grpc" 8081)) $groups }}
---
apiVersion: v1
kind: Service
metadata: { name: {{ $service }}, namespace: {{ quote $.Release.Namespace }} }
spec:
  selector: {{ include "raftmq.labels" "broker" }}
  ports:
    {{- range $name, $port := $ports }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
{{- end }}
