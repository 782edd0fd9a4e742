{{- range $name, $push := .Values.push }}
{{- $part := list $ (print "push-" $name) }}
{{- $timeout := $push.timeoutSeconds | default 15 | int }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "raftmq.name" $ }}-push-{{ $name }}
  labels: {{- include "raftmq.labels" $ | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 1 $push }}
  selector:
    matchLabels: {{- include "raftmq.partSelector" $part | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftmq.partLabels" $part | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # On SIGTERM, the worker finishes its requests.
      terminationGracePeriodSeconds: {{ add $timeout 30 }}
      {{- include "raftmq.podSettings" $ | nindent 6 }}
      containers:
        - name: push
          {{- include "raftmq.container" $ | nindent 10 }}
          args:
            - queue
            - push
            - --secret-file=/etc/raftmq/push/secrets
            - --timeout={{ $timeout }}s
            {{- with $push.concurrency }}
            - --concurrency={{ . }}
            {{- end }}
            {{- with $push.contentType }}
            - {{ print "--content-type=" . | include "raftmq.literal" }}
            {{- end }}
            {{- if $push.privateCa }}
            - --ca-file=/etc/raftmq/push/ca.pem
            {{- end }}
            {{- if $push.authorization }}
            - --authorization-file=/etc/raftmq/push/authorization
            {{- end }}
            {{- if $push.clientCertificate }}
            - --client-cert-file=/etc/raftmq/push/client.pem
            {{- end }}
            {{- with $push.proxy }}
            - {{ print "--proxy=" . | include "raftmq.literal" }}
            {{- end }}
            - --
            {{- range list $push.topic $push.group $push.url }}
            - {{ include "raftmq.literal" . }}
            {{- end }}
          # The worker calls other hosts, so it has its own user and never gets the password of "admin".
          env:
            {{- include "raftmq.connectionEnv" $ | nindent 12 }}
            - {name: RAFTMQ_USER, value: {{ include "raftmq.literal" $push.user }}}
            - {name: RAFTMQ_PASSWORD_FILE, value: /etc/raftmq/push/password}
          resources: {{- toYaml ($push.resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi"))) | nindent 12 }}
          volumeMounts:
            {{- include "raftmq.loginMount" $ | nindent 12 }}
            - {name: push, mountPath: /etc/raftmq/push, readOnly: true}
      volumes:
        - name: login
          secret: {secretName: {{ include "raftmq.tlsSecret" $ }}, defaultMode: 0440, items: [{key: ca.pem, path: ca.pem}]}
        - name: push
          secret: {secretName: {{ quote $push.existingSecret }}, defaultMode: 0440}
{{- end }}
