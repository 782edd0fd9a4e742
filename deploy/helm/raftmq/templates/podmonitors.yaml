{{- if ((.Values.metrics).podMonitor).enabled }}
{{- $name := include "raftmq.name" . }}
{{- $labels := merge (include "raftmq.labels" . | fromYaml) (.Values.metrics.podMonitor.labels | default dict) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  # The jobs are then named raftmq and raftmq-backup, as the alert rules expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "raftmq.selector" . | nindent 6 }}
  podMetricsEndpoints:
    {{- range until (int (.Values.nodeConfig.processes | default 1)) }}
    - port: console{{ if . }}-{{ . }}{{ end }}
      path: /metrics
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca: {secret: {name: {{ include "raftmq.tlsSecret" $ }}, key: ca.pem}}
      basicAuth:
        username: {name: {{ include "raftmq.metricsSecret" $ }}, key: username}
        password: {name: {{ include "raftmq.metricsSecret" $ }}, key: password}
    {{- end }}
{{- if (.Values.backup).url }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-backup
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "raftmq.partSelector" (list . "backup") | nindent 6 }}
  podMetricsEndpoints:
    - {port: metrics, path: /metrics}
{{- end }}
{{- end }}
