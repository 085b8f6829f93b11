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
---
apiVersion: batch/v1
kind: Job
metadata:
  name: publish-addresses
  namespace: {{ quote .Release.Namespace }}
  annotations:
    # Not after an upgrade, which must succeed during a recovery and keep an address that an operator has set.
    helm.sh/hook: post-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    metadata:
      labels: {{ include "raftmq.labels" "setup" }}
    spec:
      {{- include "raftmq.pod" (list . "namesrv") | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: mqadmin
          {{- include "raftmq.container" . | nindent 10 }}
          command: [sh, -ec]
          args:
            - |
              {{- range $group, $ports := $groups }}
              sh /etc/raftmq/settings/mqadmin.sh kv put --timeout 60s --namespace CLASSIC_ADDRESS \
                --key {{ $group }} --value {{ $group }}.{{ $.Release.Namespace }}.svc:{{ $ports.remoting }}
              {{- end }}
          env:
            # Selects the certificate.
            - { name: POD_NAME, value: namesrv-0 }
          resources: {{ toJson .Values.namesrv.resources }}
          volumeMounts:
            - { name: settings, mountPath: /etc/raftmq/settings, readOnly: true }
            - { name: tls, mountPath: /etc/raftmq/tls, readOnly: true }
