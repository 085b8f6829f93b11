# The address for gRPC clients. Every broker forwards requests to the leader.
apiVersion: v1
kind: Service
metadata:
  name: raftmq
spec:
  selector: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
  ports:
    - { name: grpc, port: 8081 }
---
apiVersion: v1
kind: Service
metadata:
  name: broker
  labels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
spec:
  clusterIP: None
  # The members must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
  ports:
    - { name: grpc, port: 8081 }
    - { name: api, port: 10911 }
    - { name: remoting-b, port: 10921 }
    - { name: remoting-c, port: 10931 }
    - { name: raft, port: 10912 }
    - { name: metrics, port: 5557 }
    - { name: probes, port: 8082 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: broker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: broker
spec:
  # The members are listed in the settings. Changing this number adds or removes none.
  replicas: 3
  serviceName: broker
  # A group forms only once all its members run.
  podManagementPolicy: Parallel
  # A ready member may still be catching up, so rolling-restart.sh replaces the pods, guided by /restartz.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
  template:
    metadata:
      labels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
    spec:
      terminationGracePeriodSeconds: 70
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
                matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker }
      containers:
        - name: broker
          image: raftmq
          command: [mqbroker, -c, /etc/raftmq/settings/$(POD_NAME).toml]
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
            - { name: grpc, containerPort: 8081 }
            - { name: api, containerPort: 10911 }
            - { name: remoting-b, containerPort: 10921 }
            - { name: remoting-c, containerPort: 10931 }
            - { name: raft, containerPort: 10912 }
            - { name: metrics, containerPort: 5557 }
            - { name: probes, containerPort: 8082 }
          startupProbe:
            httpGet: { path: /livez, port: probes }
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: { path: /livez, port: probes }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: probes }
            periodSeconds: 2
            timeoutSeconds: 2
          # No CPU limit: a throttled leader loses its leadership.
          resources:
            requests: { cpu: "1", memory: 2Gi }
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
          configMap: { name: broker }
        - name: tls
          # Mode 0440: the files belong to root and to fsGroup.
          secret: { secretName: broker-tls, defaultMode: 288 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
