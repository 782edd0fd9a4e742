image:
  # No image is published. Build deploy/Dockerfile, push it to your registry, and name it here.
  repository: ""
  tag: latest
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes. Raising it later starts more pods, which you then add with 'raftmq cluster add-node'.
replicas: 3
clusterDomain: cluster.local

# These apply to a pod: multiply them by nodeConfig.processes if you set it. A process uses about one core at most.
# A CPU limit would delay its heartbeats, so there is none.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

persistence:
  size: 100Gi
  storageClass: ""

# "required" keeps the nodes on different Kubernetes nodes. Use "preferred" only for tests.
antiAffinity: required
nodeSelector: {}
tolerations: []
podAnnotations: {}

tls:
  # A Secret with ca.pem, access.seed, and node-ID.pem and node-ID.key for each node. Without it, the chart creates a
  # certificate authority, and issues new node certificates at each upgrade. Tools that only render the chart, such as
  # Argo CD, cannot keep generated secrets: with them, set this and admin.existingSecret.
  existingSecret: ""
  validForDays: 365

admin:
  # A Secret whose key "password" is the first password of the user "admin". Without it, the chart creates one.
  existingSecret: ""

# Access from outside Kubernetes, with one Service for each node.
external:
  # One DNS name or IP address for each node, in order. An empty list turns this off.
  hosts: []
  serviceType: LoadBalancer
  annotations: {}
  loadBalancerSourceRanges: []

# Further keys of cluster.yml. Keep limits.memory_bytes well below resources.limits.memory.
config:
  limits:
    memory_bytes: 1610612736
# Further keys of each entry in "nodes", such as "listeners" or "processes".
nodeConfig: {}
# Topics, queues, exchanges, users and ACLs to create at start.
definitions: {}
# Further environment variables of the nodes, for example the passwords that "definitions" names.
extraEnv: []
