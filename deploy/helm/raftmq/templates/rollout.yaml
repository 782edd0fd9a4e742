{{- /* Runs scripts/rollout.py, which restarts the nodes' pods after a change, in place of the StatefulSet. */}}
{{- $name := include "raftmq.name" . }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}
{{- $pods = append $pods (printf "%s-%d" $name .) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-rollout
  labels: {{- include "raftmq.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-rollout
  labels: {{- include "raftmq.labels" . | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-rollout
  labels: {{- include "raftmq.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-rollout}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-rollout, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # Each upgrade needs a new Job. Tools that only render the chart always have revision 1.
  name: {{ $name }}-rollout-{{ print .Release.Revision .Chart.Version (toJson .Values) (include (print .Template.BasePath "/statefulset.yaml") .) | sha256sum | trunc 8 }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  # A node may take long to catch up, so the job does not give up.
  backoffLimit: 1000
  template:
    metadata:
      labels: {{- include "raftmq.partLabels" (list . "rollout") | nindent 8 }}
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ $name }}-rollout
      terminationGracePeriodSeconds: 1
      {{- include "raftmq.podSettings" . | nindent 6 }}
      containers:
        - name: rollout
          {{- include "raftmq.container" . | nindent 10 }}
          command: [python3, -u, /etc/raftmq/config/rollout.py]
          env:
            - {name: RELEASE, value: {{ $name | quote }}}
            {{- include "raftmq.loginEnv" . | nindent 12 }}
          resources: {{- include "raftmq.jobResources" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            {{- include "raftmq.loginMount" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- include "raftmq.loginVolume" . | nindent 8 }}
