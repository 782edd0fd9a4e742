{{- $name := include "raftmq.name" . }}
{{- $zones := (.Values.zones).enabled }}
{{- $zoneLabel := (.Values.zones).label | default "topology.kubernetes.io/zone" }}
{{- $restore := (.Values.restore).url }}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec }}
{{- $claim := (first .volumeClaimTemplates).spec }}
{{- if lt (include "raftmq.bytes" $.Values.persistence.size | int64) (include "raftmq.bytes" $claim.resources.requests.storage | int64) }}
{{- fail (printf "persistence.size is %s now, and volumes cannot shrink" $claim.resources.requests.storage) }}
{{- end }}
{{- if ne ($claim.storageClassName | default "") ($.Values.persistence.storageClass | default "") }}
{{- fail "persistence.storageClass cannot be changed" }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # A new cluster forms only when all of its nodes are up.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod while a lower one is down, so the job in rollout.yaml restarts the pods.
  updateStrategy: {type: OnDelete}
  minReadySeconds: {{ dig "minReadySeconds" 30 .Values.AsMap }}
  selector:
    matchLabels: {{- include "raftmq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "raftmq.labels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        # Nodes read their configuration only at start, so a change must restart them.
        checksum/config: {{ include "raftmq.configChecksum" . | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      {{- include "raftmq.podSettings" . | nindent 6 }}
      # A node transfers its leaderships within timeouts.shutdown_timeout_ms.
      terminationGracePeriodSeconds: 30
      {{- if $zones }}
      topologySpreadConstraints:
        - topologyKey: {{ $zoneLabel }}
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "raftmq.selector" . | nindent 14 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "raftmq.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list (dict "weight" 100 "podAffinityTerm" $term)) | nindent 12 }}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $term) | nindent 12 }}
          {{- end }}
      {{- if or $zones $restore }}
      initContainers:
        {{- if $zones }}
        - name: zone
          {{- include "raftmq.container" . | nindent 10 }}
          command: [python3, /etc/raftmq/config/zone.py, $(MACHINE), {{ $zoneLabel | quote }}, /etc/raftmq/zone/name]
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            - {name: zone, mountPath: /etc/raftmq/zone}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- end }}
        {{- if $restore }}
        - name: restore
          {{- include "raftmq.container" . | nindent 10 }}
          command: [python3, -u, /etc/raftmq/config/restore.py]
          {{- if (.Values.bucket).keySecret }}
          args: [--key-file, /etc/raftmq/backup-key/key]
          {{- end }}
          {{- include "raftmq.bucketEnv" . | nindent 10 }}
          env:
            - {name: RAFTMQ_CONFIG, value: /etc/raftmq/config/cluster.yml}
            - {name: RELEASE, value: {{ $name | quote }}}
            - {name: RESTORE_URL, value: {{ include "raftmq.literal" $restore }}}
            {{- range .Values.extraEnv }}
            {{- /* The keys for tiered storage must not replace those for the backup's bucket, as env would envFrom. */}}
            {{- $isForBucket := and ($.Values.bucket).existingSecret (hasPrefix "AWS_" .name) }}
            {{- if not (or $isForBucket (has .name (list "RAFTMQ_CONFIG" "RELEASE" "RESTORE_URL"))) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq/data}
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- if (.Values.bucket).keySecret }}
            - {name: backup-key, mountPath: /etc/raftmq/backup-key, readOnly: true}
            {{- end }}
        {{- end }}
      {{- end }}
      containers:
        - name: raftmq
          {{- include "raftmq.container" . | nindent 10 }}
          # The pod's host name selects its node.
          {{- if $zones }}
          command: [sh, -c, 'read -r zone < /etc/raftmq/zone/name; export RAFTMQ_CFG_NODES_RACK="$zone"; exec raftmq serve']
          {{- else }}
          args: [serve]
          {{- end }}
          env:
            - {name: RAFTMQ_CONFIG, value: /etc/raftmq/config/cluster.yml}
            # These two let 'kubectl exec POD -- raftmq ...' log in.
            - {name: RAFTMQ_USER, value: admin}
            - {name: RAFTMQ_PASSWORD_FILE, value: /etc/raftmq/admin/password}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 9401}
            - {name: peer, containerPort: 9501}
            - {name: console, containerPort: 9601}
            {{- range untilStep 1 (int .Values.nodeConfig.processes) 1 }}
            - {name: console-{{ . }}, containerPort: {{ mul . ($.Values.nodeConfig.port_step | default 1) | add 9601 }}}
            {{- end }}
            - {name: kafka, containerPort: 9092}
            - {name: amqp, containerPort: 5672}
            - {name: sqs, containerPort: 9324}
          # The other probes begin once the node answers. Recovering a slow disk after a crash can delay that.
          startupProbe:
            httpGet: {path: /healthz, port: console, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # A node without a quorum is not ready, but a restart would not help it.
          livenessProbe:
            httpGet: {path: /healthz, port: console, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: console, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq/data}
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            - {name: tls, mountPath: /etc/raftmq/tls, readOnly: true}
            - {name: admin, mountPath: /etc/raftmq/admin, readOnly: true}
            {{- if include "raftmq.metricsSecret" . }}
            - {name: metrics, mountPath: /etc/raftmq/metrics, readOnly: true}
            {{- end }}
            {{- if $zones }}
            - {name: zone, mountPath: /etc/raftmq/zone, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: tls
          {{- if (.Values.tls.certManager).enabled }}
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "raftmq.tlsSecret" . }}
                  items: [{key: ca.pem, path: ca.pem}, {key: access.seed, path: access.seed}]
              {{- range $id := untilStep 1 (add1 .Values.replicas | int) 1 }}
              - secret:
                  name: {{ $name }}-node-{{ $id }}
                  items: [{key: tls.crt, path: node-{{ $id }}.pem}, {key: tls.key, path: node-{{ $id }}.key}]
              {{- end }}
          {{- else }}
          secret: {secretName: {{ include "raftmq.tlsSecret" . }}, defaultMode: 0440}
          {{- end }}
        - name: admin
          secret: {secretName: {{ include "raftmq.adminSecret" . }}, defaultMode: 0440}
        {{- with include "raftmq.metricsSecret" . }}
        - name: metrics
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- if $zones }}
        - name: zone
          emptyDir: {}
        {{- end }}
        {{- if or $zones $restore }}
        # Only the init containers mount the token for the Kubernetes API.
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- end }}
        {{- if and $restore (.Values.bucket).keySecret }}
        - name: backup-key
          secret: {secretName: {{ .Values.bucket.keySecret }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
