{{/* The name of the cluster and the prefix of all resources. It leaves room for suffixes within a DNS label. */}}
{{- define "raftmq.name" -}}
{{- ternary .Release.Name (printf "%s-raftmq" .Release.Name) (contains "raftmq" .Release.Name) | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "raftmq.selector" -}}
app.kubernetes.io/name: raftmq
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "raftmq.labels" -}}
{{ include "raftmq.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The domain of the pods. Node 1 is the pod NAME-0 in it. */}}
{{- define "raftmq.podDomain" -}}
{{ include "raftmq.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "raftmq.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "raftmq.name" .)) }}
{{- end }}

{{- define "raftmq.adminSecret" -}}
{{ .Values.admin.existingSecret | default (printf "%s-admin" (include "raftmq.name" .)) }}
{{- end }}

{{- define "raftmq.clusterYml" -}}
{{- $name := include "raftmq.name" . }}
{{- $hosts := .Values.external.hosts }}
{{- if and $hosts (ne (len $hosts) (int .Values.replicas)) }}
{{- fail "external.hosts needs exactly one entry for each node" }}
{{- end }}
{{- $nodes := list }}
{{- range $index := until (int .Values.replicas) }}
{{- $node := dict "id" (add1 $index) "host" (printf "%s-%d.%s" $name $index (include "raftmq.podDomain" $)) "bind" "::" "data" "/var/lib/raftmq/data/node" }}
{{- $node = merge $node (dict "client_port" 9401 "peer_port" 9501 "http_port" 9601 "kafka_port" 9092 "amqp_port" 5672 "sqs_port" 9324) }}
{{- if $hosts }}
{{- $listener := dict "advertised_host" (index $hosts $index) "client_port" 19401 "advertised_client_port" 9401 "kafka_port" 19092 "advertised_kafka_port" 9092 }}
{{- $_ := set $node "listeners" (dict "external" $listener) }}
{{- end }}
{{- $nodes = append $nodes (mergeOverwrite $node (deepCopy $.Values.nodeConfig)) }}
{{- end }}
{{- $tls := dict "ca" "/etc/raftmq/tls/ca.pem" "certificate" "/etc/raftmq/tls/node-{id}.pem" "key" "/etc/raftmq/tls/node-{id}.key" "client_certificates" false }}
{{- $config := dict "cluster" $name "nodes" $nodes "tls" $tls "permissions" (dict "administrators" (list "admin")) "console" true "definitions" "definitions.yml" }}
{{- toYaml (mergeOverwrite $config (deepCopy .Values.config)) }}
{{- end }}

{{- define "raftmq.definitionsYml" -}}
{{- $admin := dict "users" (dict "admin" (dict "password_file" "/etc/raftmq/admin/password")) }}
{{- toYaml (merge (deepCopy .Values.definitions) $admin) }}
{{- end }}
