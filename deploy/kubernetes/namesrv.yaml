apiVersion: v1
kind: Service
metadata:
  name: namesrv
  labels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
spec:
  clusterIP: None
  # The members must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
  ports:
    - { name: api, port: 9876 }
    - { name: raft, port: 9878 }
    - { name: metrics, port: 9879 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: namesrv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: namesrv
spec:
  # The members are listed in the settings. Changing this number adds or removes none.
  replicas: 3
  serviceName: namesrv
  # A group forms only once all its members run.
  podManagementPolicy: Parallel
  # A ready member may still be catching up, so rolling-restart.sh replaces the pods, guided by /restartz.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
  template:
    metadata:
      labels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: namesrv }
      containers:
        - name: namesrv
          image: raftmq
          command: [mqnamesrv, -c, /etc/raftmq/settings/$(POD_NAME).toml]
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
            - { name: api, containerPort: 9876 }
            - { name: raft, containerPort: 9878 }
            - { name: metrics, containerPort: 9879 }
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
          # No CPU limit: a throttled leader loses its leadership.
          resources:
            requests: { cpu: 100m, memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftmq }
            - { name: settings, mountPath: /etc/raftmq/settings, readOnly: true }
            - { name: tls, mountPath: /etc/raftmq/tls, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: settings
          configMap: { name: namesrv }
        - name: tls
          # Mode 0440: the files belong to root and to fsGroup.
          secret: { secretName: namesrv-tls, defaultMode: 288 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 5Gi }
