apiVersion: v1
kind: Namespace
metadata:
  name: raftmq
  labels:
    pod-security.kubernetes.io/enforce: restricted
