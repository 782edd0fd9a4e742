apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raftmq.name" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftmq.selector" . | nindent 6 }}
