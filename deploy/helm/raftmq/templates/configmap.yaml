apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftmq.name" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
data: {{- include "raftmq.files" . | nindent 2 }}
