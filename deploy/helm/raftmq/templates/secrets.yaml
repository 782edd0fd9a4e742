{{- $name := include "raftmq.name" . }}
{{- /* The authority, the seed and the passwords outlive the release, as the volumes do. */}}
{{- if not .Values.admin.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (include "raftmq.adminSecret" .)).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "raftmq.adminSecret" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  password: {{ $stored.password | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
{{- if and (include "raftmq.metricsSecret" .) (not (.Values.metrics).existingSecret) }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (include "raftmq.metricsSecret" .)).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "raftmq.metricsSecret" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  username: {{ b64enc "prometheus" }}
  password: {{ $stored.password | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
{{- if not .Values.tls.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (printf "%s-authority" $name)).data | default dict }}
{{- $authority := dict }}
{{- if $stored }}
{{- $authority = buildCustomCert (get $stored "ca.pem") (get $stored "ca.key") }}
{{- else }}
{{- $authority = genCA (printf "%s authority" $name) 3650 }}
{{- end }}
{{- $seed := get $stored "access.seed" | default (randBytes 32 | sha256sum | b64enc) }}
---
# No pod mounts this Secret, because its key can issue certificates. Only the renewal job may read it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-authority
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  ca.pem: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
  {{- if (.Values.tls.certManager).enabled }}
  tls.crt: {{ $authority.Cert | b64enc }}
  tls.key: {{ $authority.Key | b64enc }}
  {{- end }}
  access.seed: {{ $seed }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "raftmq.tlsSecret" . }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
data:
  ca.pem: {{ $authority.Cert | b64enc }}
  access.seed: {{ $seed }}
  {{- range $index := until (int .Values.replicas) }}
  {{- $id := add1 $index }}
  {{- $names := include "raftmq.certificateNames" (list $ $index) | fromYaml }}
  {{- $issued := genSignedCert (printf "node %d" $id) $names.ipAddresses $names.dnsNames (int $.Values.tls.validForDays) $authority }}
  node-{{ $id }}.pem: {{ $issued.Cert | b64enc }}
  node-{{ $id }}.key: {{ $issued.Key | b64enc }}
  {{- end }}
{{- end }}
