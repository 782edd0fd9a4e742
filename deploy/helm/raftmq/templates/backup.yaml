{{- if (.Values.backup).url }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "raftmq.name" . }}-backup
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "raftmq.partSelector" (list . "backup") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftmq.partLabels" (list . "backup") | nindent 8 }}
    spec:
      serviceAccountName: {{ include "raftmq.name" . }}
      automountServiceAccountToken: false
      {{- include "raftmq.podSettings" . | nindent 6 }}
      containers:
        - name: backup
          {{- include "raftmq.container" . | nindent 10 }}
          args:
            - backup
            - {{ include "raftmq.literal" .Values.backup.url }}
            - --every={{ .Values.backup.every | default "1m" }}
            - --keep={{ .Values.backup.keep | default "7d" }}
            - --metrics=0.0.0.0:9602
            {{- if (.Values.bucket).keySecret }}
            - --key-file=/etc/raftmq/backup-key/key
            {{- end }}
          {{- include "raftmq.bucketEnv" . | nindent 10 }}
          env:
            - {name: RAFTMQ_CLIENT_ID, value: backup}
            {{- include "raftmq.loginEnv" . | nindent 12 }}
          ports:
            - {name: metrics, containerPort: 9602}
          # The port opens once the bucket has accepted a write, so "helm upgrade --wait" fails for a wrong one.
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml (.Values.backup.resources | default dict) | nindent 12 }}
          volumeMounts:
            {{- include "raftmq.loginMount" . | nindent 12 }}
            {{- if (.Values.bucket).keySecret }}
            - {name: backup-key, mountPath: /etc/raftmq/backup-key, readOnly: true}
            {{- end }}
      volumes:
        {{- include "raftmq.loginVolume" . | nindent 8 }}
        {{- with (.Values.bucket).keySecret }}
        - name: backup-key
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
{{- end }}
