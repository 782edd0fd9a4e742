{{- /* A hook that runs scripts/prepare.py with the new image and configuration, before anything else changes. */}}
{{- define "raftmq.prepareMetadata" -}}
name: {{ include "raftmq.name" . }}-prepare
labels: {{- include "raftmq.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- $name := include "raftmq.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "raftmq.prepareMetadata" . | nindent 2 }}
    {{- with (.Values.serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "raftmq.prepareMetadata" . | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get, delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-restore], verbs: [get, create, patch]}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, patch]
    resourceNames: [{{ range until (int .Values.replicas) }}data-{{ $name }}-{{ . }}, {{ end }}]
  # Only the claims of surplus nodes may be deleted. A cluster has at most 100 nodes. The list is never empty, because
  # that would allow every name.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, delete]
    resourceNames: [{{ range untilStep (int .Values.replicas) 101 1 }}data-{{ $name }}-{{ . }}, {{ end }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "raftmq.prepareMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-prepare}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-prepare, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "raftmq.prepareMetadata" . | nindent 2 }}
data: {{- include "raftmq.files" . | nindent 2 }}
---
# scripts/restore.py creates this ConfigMap. The hook only deletes it, so that a later release does not inherit its plan.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-restore
  labels: {{- include "raftmq.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "raftmq.prepareMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "raftmq.partLabels" (list . "prepare") | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-prepare
      {{- include "raftmq.podSettings" . | nindent 6 }}
      containers:
        - name: prepare
          {{- include "raftmq.container" . | nindent 10 }}
          command: [python3, -u, /etc/raftmq/config/prepare.py]
          {{- if (.Values.restore).url }}
          {{- include "raftmq.bucketEnv" . | nindent 10 }}
          {{- end }}
          env:
            - {name: RAFTMQ_CONFIG, value: /etc/raftmq/config/cluster.yml}
            - {name: RELEASE, value: {{ $name | quote }}}
            - {name: VOLUME_SIZE, value: {{ toJson .Values.persistence.size | trimAll "\"" | quote }}}
            - {name: NODE_VARIABLES, value: "{{ range .Values.extraEnv }}{{ .name }} {{ end }}"}
            {{- range .Values.extraEnv }}
            {{- if and (hasPrefix "RAFTMQ_CFG_" .name) .value (not (contains "$(" .value)) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
            {{- if (.Values.restore).url }}
            {{- range $key, $value := .Values.restore }}
            {{- if $value }}
            - {name: RESTORE_{{ upper $key }}, value: {{ include "raftmq.literal" $value }}}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- include "raftmq.loginEnv" . | nindent 12 }}
          resources: {{- include "raftmq.jobResources" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            {{- include "raftmq.loginMount" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-prepare}
        {{- include "raftmq.loginVolume" . | nindent 8 }}
