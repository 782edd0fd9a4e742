{{- /* Runs scripts/renew.py, if the chart issues the node certificates. */}}
{{- define "raftmq.renewJob" }}
{{- $name := include "raftmq.name" . -}}
backoffLimit: 2
template:
  metadata:
    labels: {{- include "raftmq.partLabels" (list . "renew") | nindent 6 }}
  spec:
    restartPolicy: Never
    serviceAccountName: {{ $name }}-renew
    {{- include "raftmq.podSettings" . | nindent 4 }}
    containers:
      - name: renew
        {{- include "raftmq.container" . | nindent 8 }}
        command: [python3, -u, /etc/raftmq/config/renew.py]
        env:
          - {name: RELEASE, value: {{ $name | quote }}}
          - {name: VALID_FOR_DAYS, value: {{ int .Values.tls.validForDays | quote }}}
        resources: {{- include "raftmq.jobResources" . | nindent 10 }}
        volumeMounts:
          - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
    volumes:
      - name: config
        configMap: {name: {{ $name }}}
{{- end }}
{{- if not (or .Values.tls.existingSecret (.Values.tls.certManager).enabled) }}
{{- $name := include "raftmq.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-renew
  labels: {{- include "raftmq.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-renew
  labels: {{- include "raftmq.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-authority], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-tls], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-renew
  labels: {{- include "raftmq.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-renew}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-renew, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-renew
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  # A certificate is due after half of its lifetime, which is at least a day.
  schedule: "17 */6 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec: {{- include "raftmq.renewJob" . | nindent 6 }}
---
# A rollback brings back the certificates of its revision, which may have expired.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-renew-rollback
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec: {{- include "raftmq.renewJob" . | nindent 2 }}
{{- end }}
