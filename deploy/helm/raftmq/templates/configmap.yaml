apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftmq.name" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
data:
  cluster.yml: | {{- include "raftmq.clusterYml" . | nindent 4 }}
  definitions.yml: | {{- include "raftmq.definitionsYml" . | nindent 4 }}
