{{- if .Values.networkPolicy.enabled }}
{{- range $server, $own := (include "raftmq.layout" . | fromYaml).servers }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: {{ $server }}, namespace: {{ quote $.Release.Namespace }} }
spec:
  podSelector:
    matchLabels: {{ include "raftmq.labels" $server }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: raftmq }
    {{- range $users, $ports := $own.ports }}
    {{- with get $.Values.networkPolicy $users }}
    - from: {{ toJson . }}
      ports:
        {{- range $ports }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
