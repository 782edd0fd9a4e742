{{/*
"helm upgrade --reuse-values" takes the defaults from the installed chart, where newer values are missing. So the
templates read those as (.Values.section).key, which tolerates a missing section.
*/}}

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

{{- define "raftmq.metricsSecret" -}}
{{- if or (.Values.metrics).enabled ((.Values.metrics).podMonitor).enabled -}}
{{ .Values.metrics.existingSecret | default (printf "%s-metrics" (include "raftmq.name" .)) }}
{{- end }}
{{- end }}

{{/* The number of bytes in a quantity such as 1.5Gi. */}}
{{- define "raftmq.bytes" -}}
{{- $unit := regexFind "[kKMGTP]i?$" (toString .) }}
{{- $factors := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- mulf (trimSuffix $unit (toString .)) (get $factors $unit) | int64 }}
{{- end }}

{{/* The DNS names and IP addresses in the certificate of a node. The argument is (list $ index). */}}
{{- define "raftmq.certificateNames" -}}
{{- $index := last . }}
{{- with first . }}
{{- $name := include "raftmq.name" . }}
{{- $cluster := (.Values.config).cluster | default $name | lower }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list (printf "node-%d.%s.raftmq.internal" (add1 $index) $cluster) (printf "node.%s.raftmq.internal" $cluster) }}
{{- $names = append $names (printf "%s-%d.%s" $name $index (include "raftmq.podDomain" .)) }}
{{- $names = concat $names (list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost") }}
{{- $addresses := list "127.0.0.1" "::1" }}
{{- if lt $index (len .Values.external.hosts) }}
{{- $host := index .Values.external.hosts $index }}
{{- if regexMatch "^[0-9.]+$|:" $host }}
{{- $addresses = append $addresses $host }}
{{- else }}
{{- $names = append $names $host }}
{{- end }}
{{- end }}
{{- toYaml (dict "dnsNames" $names "ipAddresses" $addresses) }}
{{- end }}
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
{{- $config = mergeOverwrite $config (deepCopy (.Values.config | default dict)) }}
{{- with ((.Values.resources).limits).memory }}
{{- $share := div (include "raftmq.bytes" .) ($.Values.nodeConfig.processes | default 1) }}
{{- $limits := $config.limits | default dict }}
{{- /* The kernel would kill a process before it reached a limit above its share. */}}
{{- if or (kindIs "invalid" $limits.memory_bytes) (ge (int64 $limits.memory_bytes) $share) }}
{{- $_ := set $config "limits" (set $limits "memory_bytes" (div (mul $share 3) 4)) }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/*
The settings that nodes read only at start. Scaling restarts no node, because the others learn of new nodes from the
cluster. Only the first three count, because the default replication factor depends on them.
*/}}
{{- define "raftmq.configChecksum" -}}
{{- $config := include "raftmq.clusterYml" . | fromYaml }}
{{- $_ := set $config "nodes" (slice $config.nodes 0 (min 3 (len $config.nodes))) }}
{{- print (toYaml $config) (include "raftmq.definitionsYml" .) .Values.external.hosts | sha256sum }}
{{- end }}

{{- define "raftmq.definitionsYml" -}}
{{- $admin := dict "users" (dict "admin" (dict "password_file" "/etc/raftmq/admin/password")) }}
{{- $definitions := merge (deepCopy .Values.definitions) $admin }}
{{- if include "raftmq.metricsSecret" . }}
{{- $_ := set $definitions.users "prometheus" (dict "password_file" "/etc/raftmq/metrics/password") }}
{{- $_ := set $definitions "acls" (append ($definitions.acls | default list) (dict "user" "prometheus" "role" "monitoring")) }}
{{- end }}
{{- toYaml $definitions }}
{{- end }}

{{/* The content of /etc/raftmq/config. The scripts belong to the chart, so that it also works with older images. */}}
{{- define "raftmq.files" -}}
cluster.yml: | {{- include "raftmq.clusterYml" . | nindent 2 }}
definitions.yml: | {{- include "raftmq.definitionsYml" . | nindent 2 }}
{{ (.Files.Glob "scripts/*.py").AsConfig }}
{{- end }}
