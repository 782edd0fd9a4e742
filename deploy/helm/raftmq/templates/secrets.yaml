{{- $name := include "raftmq.name" . }}
{{- /* The authority, the seed and the password outlive the release, as the volumes do. */}}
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
# No pod mounts this Secret, because its key can issue certificates.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-authority
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  ca.pem: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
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
  {{- $cluster := .Values.config.cluster | default $name | lower }}
  {{- $service := printf "%s.%s" $name .Release.Namespace }}
  {{- range $index := until (int .Values.replicas) }}
  {{- $id := add1 $index }}
  {{- $names := list (printf "node-%d.%s.raftmq.internal" $id $cluster) (printf "node.%s.raftmq.internal" $cluster) }}
  {{- $names = append $names (printf "%s-%d.%s" $name $index (include "raftmq.podDomain" $)) }}
  {{- $names = concat $names (list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service $.Values.clusterDomain) "localhost") }}
  {{- $addresses := list "127.0.0.1" "::1" }}
  {{- if lt $index (len $.Values.external.hosts) }}
  {{- $host := index $.Values.external.hosts $index }}
  {{- if regexMatch "^[0-9.]+$|:" $host }}
  {{- $addresses = append $addresses $host }}
  {{- else }}
  {{- $names = append $names $host }}
  {{- end }}
  {{- end }}
  {{- $issued := genSignedCert (printf "node %d" $id) $addresses $names (int $.Values.tls.validForDays) $authority }}
  node-{{ $id }}.pem: {{ $issued.Cert | b64enc }}
  node-{{ $id }}.key: {{ $issued.Key | b64enc }}
  {{- end }}
{{- end }}
