{{- range $server, $own := (include "raftmq.layout" . | fromYaml).servers }}
{{- $values := get $.Values $server }}
{{- $labels := include "raftmq.labels" $server }}
{{- $isLive := printf "test -e /tmp/maintenance || curl -fsS --max-time 4 http://127.0.0.1:%v/livez" $own.probePort }}
---
apiVersion: v1
kind: Service
metadata: { name: {{ $server }}, namespace: {{ quote $.Release.Namespace }}, labels: {{ $labels }} }
spec:
  clusterIP: None
  # The members must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    {{- range $own.ports }}{{ range $name, $port := . }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}{{ end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: {{ $server }}, namespace: {{ quote $.Release.Namespace }} }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: {{ $server }}, namespace: {{ quote $.Release.Namespace }} }
spec:
  replicas: {{ len $values.members }}
  serviceName: {{ $server }}
  # A group forms only once all its members run.
  podManagementPolicy: Parallel
  # A ready member may still be catching up, so rolling-restart.sh replaces the pods, guided by /restartz.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $.Values.image.pullSecrets }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      volumes:
        - name: settings
          configMap: { name: {{ $server }} }
        - name: tls
          # Mode 0440: the files belong to root and to fsGroup.
          secret: { secretName: {{ $server }}-tls, defaultMode: 288 }
        - name: tmp
          emptyDir: {}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
      containers:
        - name: {{ $server }}
          image: {{ printf "%s:%s" $.Values.image.repository ($.Values.image.tag | default $.Chart.AppVersion) | quote }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          command: [sh, /etc/raftmq/settings/start.sh]
          args: [mq{{ $server }}, -c, /etc/raftmq/settings/$(POD_NAME).toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # The Secret is mounted whole, because Kubernetes does not update a subPath when a certificate is renewed.
            - { name: MQ_TLS_CERTIFICATE, value: /etc/raftmq/tls/$(POD_NAME).pem }
            - { name: MQ_TLS_KEY, value: /etc/raftmq/tls/$(POD_NAME).key }
            - { name: MQ_NODE_TLS_CERTIFICATE, value: /etc/raftmq/tls/$(POD_NAME).pem }
            - { name: MQ_NODE_TLS_KEY, value: /etc/raftmq/tls/$(POD_NAME).key }
          ports:
            {{- range $own.ports }}{{ range $name, $port := . }}
            - { name: {{ $name }}, containerPort: {{ $port }} }
            {{- end }}{{ end }}
          startupProbe:
            exec: { command: [sh, -c, {{ quote $isLive }}] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            exec: { command: [sh, -c, {{ quote $isLive }}] }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            periodSeconds: 2
            {{- if eq $server "broker" }}
            exec: { command: [sh, /etc/raftmq/settings/ready.sh] }
            # The sum of the script's timeouts, and time to start it.
            timeoutSeconds: {{ len $values.members | mul 2 | add 5 }}
            {{- else }}
            httpGet: { path: /readyz, port: {{ $own.probePort }} }
            timeoutSeconds: 2
            {{- end }}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftmq }
            - { name: settings, mountPath: /etc/raftmq/settings, readOnly: true }
            - { name: tls, mountPath: /etc/raftmq/tls, readOnly: true }
            - { name: tmp, mountPath: /tmp }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote $values.storage }} }
{{- end }}
