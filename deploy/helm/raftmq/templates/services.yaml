{{- $name := include "raftmq.name" . }}
# Gives each pod its DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The nodes must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {{- include "raftmq.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 9501}
---
# The address that clients are given. It leads to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" . | nindent 4 }}
spec:
  selector: {{- include "raftmq.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 9401, appProtocol: tcp}
    - {name: console, port: 9601, appProtocol: https}
    - {name: kafka, port: 9092, appProtocol: tcp}
    - {name: amqp, port: 5672, appProtocol: tcp}
    - {name: sqs, port: 9324, appProtocol: https}
{{- range $index, $host := .Values.external.hosts }}
---
# Point {{ $host }} at this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $index }}-external
  labels: {{- include "raftmq.labels" $ | nindent 4 }}
  {{- with $.Values.external.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.external.serviceType }}
  {{- if ne $.Values.external.serviceType "ClusterIP" }}
  # Keeps the clients' addresses, which quotas, login limits and the audit log use.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $.Values.external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  # A node that is catching up is unready, but may lead partitions that Kafka clients can reach only here.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $index }}
  ports:
    - {name: client, port: 9401, targetPort: 19401}
    - {name: kafka, port: 9092, targetPort: 19092}
    {{- range untilStep 1 (int $.Values.nodeConfig.processes) 1 }}
    - {name: client-{{ . }}, port: {{ add 9401 . }}, targetPort: {{ add 19401 . }}}
    - {name: kafka-{{ . }}, port: {{ add 9092 . }}, targetPort: {{ add 19092 . }}}
    {{- end }}
    - {name: amqp, port: 5672}
    - {name: sqs, port: 9324}
{{- end }}
