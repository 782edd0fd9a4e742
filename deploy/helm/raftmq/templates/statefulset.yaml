{{- $name := include "raftmq.name" . }}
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
  # Gives a restarted node time to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "raftmq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftmq.labels" . | nindent 8 }}
      annotations:
        # Nodes read their configuration only at start, so a change must restart them.
        checksum/config: {{ print (include "raftmq.clusterYml" .) (include "raftmq.definitionsYml" .) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # A node transfers its leaderships within timeouts.shutdown_timeout_ms.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "raftmq.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list (dict "weight" 100 "podAffinityTerm" $term)) | nindent 12 }}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $term) | nindent 12 }}
          {{- end }}
      containers:
        - name: raftmq
          image: {{ printf "%s:%v" (required "set image.repository to an image built from deploy/Dockerfile" .Values.image.repository) .Values.image.tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # The pod's host name selects its node.
          args: [serve]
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq/data}
            - {name: config, mountPath: /etc/raftmq/config, readOnly: true}
            - {name: tls, mountPath: /etc/raftmq/tls, readOnly: true}
            - {name: admin, mountPath: /etc/raftmq/admin, readOnly: true}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: tls
          secret: {secretName: {{ include "raftmq.tlsSecret" . }}, defaultMode: 0440}
        - name: admin
          secret: {secretName: {{ include "raftmq.adminSecret" . }}, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
