{{- if (.Values.tls.certManager).enabled }}
{{- $name := include "raftmq.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if ne (empty $issuer) (empty .Values.tls.existingSecret) }}
{{- fail "tls.certManager.issuerRef and tls.existingSecret, with that issuer's ca.pem and an access.seed, must be set together" }}
{{- end }}
{{- if not $issuer }}
{{- $issuer = dict "kind" "Issuer" "name" $name }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-authority}
{{- end }}
{{- range $index := until (int .Values.replicas) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node-{{ add1 $index }}
  labels: {{- include "raftmq.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-node-{{ add1 $index }}
  issuerRef: {{- toYaml $issuer | nindent 4 }}
  commonName: node {{ add1 $index }}
  {{- include "raftmq.certificateNames" (list $ $index) | nindent 2 }}
  duration: {{ mul $.Values.tls.validForDays 24 }}h0m0s
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
{{- end }}
