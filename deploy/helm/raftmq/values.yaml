image:
  # No image is published. Build deploy/Dockerfile, push it to your registry, and name it here.
  repository: ""
  # Give each build its own tag. If the tag stays the same, an upgrade restarts no pod.
  tag: latest
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. When it changes, the chart adds nodes, or drains and removes them.
replicas: 3
clusterDomain: cluster.local
# How long an upgrade watches each ready pod before it stops the next one.
minReadySeconds: 30

# These apply to a pod: multiply them by nodeConfig.processes if you set it. A process uses about one core at most.
# A CPU limit would delay its heartbeats, so there is none. The nodes use three quarters of the memory limit.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

persistence:
  # It can be raised later if the storage class allows volume expansion.
  size: 100Gi
  storageClass: ""

# "required" keeps the nodes on different Kubernetes nodes. Use "preferred" only for tests.
antiAffinity: required
nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}

zones:
  # Spreads the pods evenly over zones, and makes each pod's zone the rack of its node. This creates a ClusterRole.
  enabled: false
  label: topology.kubernetes.io/zone

# On OpenShift, which assigns the ids, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

serviceAccount:
  # Annotations of the chart's service accounts, for example for a cloud role that may use the backup's bucket.
  annotations: {}

tls:
  # A Secret with ca.pem, access.seed, and node-ID.pem and node-ID.key for each node. Without it, the chart creates a
  # certificate authority, and a CronJob that renews the node certificates. Tools that only render the chart, such as
  # Argo CD, cannot keep generated secrets: with them, set this and admin.existingSecret.
  existingSecret: ""
  validForDays: 365
  certManager:
    # Lets cert-manager issue and renew the node certificates, by default from the chart's authority.
    enabled: false
    # Your own issuer, such as {kind: ClusterIssuer, name: company}. It needs existingSecret, with ca.pem and access.seed.
    issuerRef: {}

admin:
  # A Secret whose key "password" is the first password of the user "admin". Without it, the chart creates one.
  existingSecret: ""

metrics:
  # Creates the user "prometheus", which can see everything except records.
  enabled: false
  # A Secret with the keys "username" (which must be "prometheus") and "password". Without it, the chart creates one.
  existingSecret: ""
  podMonitor:
    # Tells the Prometheus Operator to scrape the nodes and the backup. It implies metrics.enabled.
    enabled: false
    labels: {}

# Access to the bucket, for "backup" and "restore".
bucket:
  # A Secret of environment variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.
  existingSecret: ""
  # A Secret whose key "key" encrypts the restore points: 64 hexadecimal digits.
  keySecret: ""

backup:
  # s3://BUCKET/PREFIX. An empty value turns backups off.
  url: ""
  every: 1m
  keep: 7d
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Fills the volumes of a new release from a backup.
restore:
  url: ""
  # A time such as 2026-01-31T08:00Z, or the id of a restore point. Without both, the newest one is restored.
  at: ""
  point: ""

# Copies topics from another cluster into this one. Set fromRaftmq or fromKafka to HOST:PORT[,...].
mirror:
  fromRaftmq: ""
  fromKafka: ""
  topics: ["*"]
  exclude: []
  # Any of users, acls and quotas.
  include: []
  skipDeleted: false
  # The user in a raftmq source.
  user: ""
  # A Secret for the source. For raftmq it has "ca.pem", and "password" if there is a user. For Kafka it has
  # "kafka.properties". All its files are in /etc/raftmq/source.
  existingSecret: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# Workers that deliver a queue to a URL, by name. Each becomes a Deployment that runs "raftmq queue push".
# Their queue groups must exist.
push: {}
#   billing:
#     topic: orders
#     group: billing
#     url: https://billing.example.com/orders
#     # A user that may read the topic and the group.
#     user: billing
#     # A Secret with the user's "password", and the signing "secrets", one per line.
#     existingSecret: billing-push
#     # The other keys are optional. With privateCa, the Secret's "ca.pem" verifies the endpoint.
#     privateCa: false
#     # With these, the endpoint gets the Secret's "authorization" as that header, and its "client.pem".
#     authorization: false
#     clientCertificate: false
#     proxy: http://proxy.example.com:3128
#     replicas: 1
#     concurrency: 8
#     timeoutSeconds: 15
#     contentType: application/octet-stream
#     resources: {requests: {cpu: 100m, memory: 128Mi}}

# Access from outside Kubernetes, with one Service for each node.
external:
  # One DNS name or IP address for each node, in order. An empty list turns this off.
  hosts: []
  serviceType: LoadBalancer
  annotations: {}
  loadBalancerSourceRanges: []

# Further keys of cluster.yml.
config: {}
# Further keys of each entry in "nodes", such as "listeners" or "processes".
nodeConfig: {}
# Topics, queues, exchanges, users and ACLs to create at start.
definitions: {}
# Further environment variables of the nodes and their restore, for example the passwords that "definitions" names, or the
# keys for tiered storage.
extraEnv: []
# Further volumes of the nodes, for example for a listener's certificate.
extraVolumes: []
extraVolumeMounts: []
