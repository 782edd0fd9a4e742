{{- $mirror := .Values.mirror | default dict }}
{{- if and $mirror.fromRaftmq $mirror.fromKafka }}
{{- fail "set only one of mirror.fromRaftmq and mirror.fromKafka" }}
{{- end }}
{{- if and $mirror.user (not (and $mirror.fromRaftmq $mirror.existingSecret)) (or $mirror.fromRaftmq $mirror.fromKafka) }}
{{- fail "mirror.user needs mirror.fromRaftmq and mirror.existingSecret" }}
{{- end }}
{{- if and $mirror.include $mirror.fromKafka }}
{{- fail "mirror.include needs mirror.fromRaftmq" }}
{{- end }}
{{- if or $mirror.fromRaftmq $mirror.fromKafka }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "raftmq.name" . }}-mirror
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "raftmq.partSelector" (list . "mirror") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftmq.partLabels" (list . "mirror") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- include "raftmq.podSettings" . | nindent 6 }}
      containers:
        - name: mirror
          {{- include "raftmq.container" . | nindent 10 }}
          args:
            - mirror
            - run
            {{- if $mirror.fromKafka }}
            - {{ print "--from-kafka=" $mirror.fromKafka | include "raftmq.literal" }}
            {{- if $mirror.existingSecret }}
            - --kafka-config=/etc/raftmq/source/kafka.properties
            {{- end }}
            {{- else }}
            - {{ print "--from-raftmq=" $mirror.fromRaftmq | include "raftmq.literal" }}
            {{- if $mirror.existingSecret }}
            - --source-tls=/etc/raftmq/source/ca.pem
            {{- end }}
            {{- with $mirror.user }}
            - {{ print "--source-user=" . | include "raftmq.literal" }}
            - --source-password-file=/etc/raftmq/source/password
            {{- end }}
            {{- end }}
            {{- range $mirror.include }}
            - --include={{ . }}
            {{- end }}
            {{- range $mirror.exclude }}
            - {{ print "--exclude=" . | include "raftmq.literal" }}
            {{- end }}
            {{- if $mirror.skipDeleted }}
            - --skip-deleted
            {{- end }}
            - --
            {{- range $mirror.topics | default (list "*") }}
            - {{ include "raftmq.literal" . }}
            {{- end }}
          env: {{- include "raftmq.loginEnv" . | nindent 12 }}
          resources: {{- toYaml ($mirror.resources | default dict) | nindent 12 }}
          volumeMounts:
            {{- include "raftmq.loginMount" . | nindent 12 }}
            {{- if $mirror.existingSecret }}
            - {name: source, mountPath: /etc/raftmq/source, readOnly: true}
            {{- end }}
      volumes:
        {{- include "raftmq.loginVolume" . | nindent 8 }}
        {{- with $mirror.existingSecret }}
        - name: source
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
{{- end }}
