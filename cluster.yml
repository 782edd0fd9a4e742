# A cluster of 3 nodes on this machine. `raftmq up` starts all of them; `raftmq down` stops them.
#
# The same file goes to every node of a cluster. It seeds the cluster once, when all nodes are empty; from then on
# who belongs to it is kept in the cluster itself. Times are in milliseconds, sizes in bytes. What is commented out
# has the value that is shown. `raftmq config check` looks for mistakes.

cluster: local                 # chosen once: nodes with another name here are never talked to

nodes:
  - id: 1                      # chosen once, never given to another machine: 1 to 2147483647
    host: 127.0.0.1            # where clients and the other nodes reach it
    client_port: 9401          # clients (gRPC)
    peer_port: 9501            # the other nodes (gRPC)
    http_port: 9601            # /metrics for Prometheus, /healthz and /readyz
    kafka_port: 9701           # clients that speak Kafka's protocol; without it: none
    amqp_port: 9801            # RabbitMQ's clients (AMQP 0-9-1); without it: none
    sqs_port: 9901             # clients of Amazon SQS (HTTP); without it: none
    data: data/n1              # this node's directory, relative to this file
    rack: a                    # replicas of a partition are put into different racks, if there are enough
    # bind: 0.0.0.0            # listen here instead of on `host` (needs `insecure: true`, see below)
    # advertised_client_host: broker-1.example.org    # tell clients this instead of `host` ...
    # advertised_client_port: 9401                    # ... and this instead of `client_port`
    # advertised_kafka_port: 9701                     # ... and this instead of `kafka_port`
    # peer_overrides: {2: "127.0.0.1:19502"}          # dial node 2 here; experiments put a proxy there

  - id: 2
    host: 127.0.0.1
    client_port: 9402
    peer_port: 9502
    http_port: 9602
    kafka_port: 9702
    amqp_port: 9802
    sqs_port: 9902
    data: data/n2
    rack: b

  - id: 3
    host: 127.0.0.1
    client_port: 9403
    peer_port: 9503
    http_port: 9603
    kafka_port: 9703
    amqp_port: 9803
    sqs_port: 9903
    data: data/n3
    rack: c

# Of topics that do not say otherwise.
defaults:
  partitions: 3
  replication_factor: 3        # at most the number of nodes
  min_in_sync_replicas: 2      # from the majority to the replication factor; fewer in sync: produce is refused

timeouts:
  # heartbeat_interval_ms: 100
  # election_timeout_ms: 1000  # at least ten heartbeats; a silent leader is replaced after once to twice this time
  # replica_lag_max_ms: 2000   # a replica further behind than this no longer counts as in sync
  # session_timeout_ms: 6000   # a node silent for so long gets no new replicas or leaders
  # produce_timeout_ms: 30000  # of produce calls that name none
  # offsets_retention_ms: 604800000 # a consumer group without members is forgotten then; 0: never
  # downgrade_window_ms: 259200000 # after an upgrade nodes can be put back for so long; 0: until an operator ends it
  # shutdown_timeout_ms: 10000 # for handing leadership over before a node stops

limits:
  # max_batch_bytes: 1048576        # of topics that do not say otherwise; at most 8388608
  # max_message_bytes: 16777216     # largest gRPC message
  # memory_bytes: 0                 # of a process in all; 0: no limit
  # produce_memory_bytes: 268435456 # batches waiting for their acknowledgement, per node
  # peer_queue_bytes: 33554432      # frames waiting for one other node
  # snapshot_bytes_per_s: 67108864  # sent to a node that was away for too long
  # tail_cache_bytes: 67108864      # newest entries kept in memory for followers and consumers
  # free_space_percent: 5           # with less free space than the smaller of these two ...
  # free_space_bytes: 1073741824    # ... a node takes no records; 0: it never refuses
  # queue_cache_bytes: 67108864     # messages of queues, decoded for whoever is given them next
  # queue_held_bytes: 67108864      # of a partition: what queues need of a log that is trimmed
  # temporary_queue_bytes: 268435456 # messages of RabbitMQ's clients in queues that do not last, per node
  # max_topics: 10000               # of the cluster; one more is refused
  # max_partitions: 20000           # of all topics together

# Describe the API to anybody who asks at the client port, for tools like grpcurl.
# reflection: true

# A topic that a Kafka client asks for is created, unless it says otherwise. false: it has to be there.
# kafka_create_topics: true

# A console for the browser at each http_port. It is on where that port is one of this machine alone.
# console: true

# Encrypted connections, for those who have a certificate. `raftmq certs create` makes them.
# tls:
  # ca: certs/ca.pem                 # authorities whose certificates are accepted
  # certificate: certs/node-{id}.pem # {id} is the node's
  # key: certs/node-{id}.key
  # access_seed: certs/access.seed   # the same at all nodes: the secrets of access keys follow from it
  # client_certificates: true        # false: clients need none; see `permissions` for who may then do what
  # allow_plain_text: false          # true: beside TLS, while a running cluster moves to it

# What users may do. Without this section, whoever can connect may do everything.
# permissions:
  # administrators: [admin]          # users, or common names of certificates, that may do everything

# Without certificates, listening on anything but loopback takes this word:
# insecure: true
