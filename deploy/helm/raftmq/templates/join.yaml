{{- /*
Adds new nodes to the cluster. This cannot be a hook: "helm upgrade --wait" runs those after the pods are ready, and a
new pod is ready only after it was added.
*/}}
{{- define "raftmq.joinSpec" -}}
# The cluster may take long to start, so the job does not give up.
backoffLimit: 1000
template:
  metadata:
    labels: {{- include "raftmq.partLabels" (list . "join") | nindent 6 }}
    annotations: {raftmq/replicas: {{ quote .Values.replicas }}}
  spec:
    restartPolicy: OnFailure
    automountServiceAccountToken: false
    {{- include "raftmq.podSettings" . | nindent 4 }}
    containers:
      - name: join
        {{- include "raftmq.container" . | nindent 8 }}
        command: [python3, -u, /etc/raftmq/config/membership.py]
        env:
          - {name: RAFTMQ_CONFIG, value: /etc/raftmq/config/cluster.yml}
          {{- include "raftmq.loginEnv" . | nindent 10 }}
        resources: {{- include "raftmq.jobResources" . | nindent 10 }}
        volumeMounts:
          - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
          {{- include "raftmq.loginMount" . | nindent 10 }}
    volumes:
      - name: config
        configMap: {name: {{ include "raftmq.name" . }}}
      {{- include "raftmq.loginVolume" . | nindent 6 }}
{{- end }}
{{- if gt (int .Values.replicas) 1 }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job is immutable, so each change needs a new one.
  name: {{ include "raftmq.name" . }}-join-{{ include "raftmq.joinSpec" . | sha256sum | trunc 8 }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec: {{- include "raftmq.joinSpec" . | nindent 2 }}
{{- end }}
