# A cluster of 3 nodes on this machine. `raftmq up` starts all of them; `raftmq down` stops them.
#
# The same file goes to every node of a cluster. It bootstraps the cluster once, when all nodes are empty. After
# that, the cluster itself stores its membership. Times are in milliseconds and sizes in bytes. Commented-out timeouts
# and limits show their defaults. `raftmq config check` looks for mistakes.

cluster: local                 # permanent; nodes with another cluster name are rejected

nodes:
  - id: 1                      # permanent, and never reused for another machine: 1 to 2147483647
    host: 127.0.0.1            # the address at which clients and other nodes reach this node
    client_port: 9401          # listener for clients (gRPC)
    peer_port: 9501            # listener for the other nodes (gRPC)
    http_port: 9601            # the console, the HTTP API, /metrics and health checks
    kafka_port: 9701           # listener for Kafka clients; omit to disable
    amqp_port: 9801            # listener for RabbitMQ clients (AMQP 0-9-1); omit to disable
    sqs_port: 9901             # listener for Amazon SQS clients (HTTP); omit to disable
    data: data/n1              # this node's data directory, relative to this file
    rack: a                    # replicas of a partition go into different racks where possible
    # bind: 0.0.0.0            # listen here instead of on `host` (needs `tls` or `insecure: true`)
    # advertised_client_host: broker-1.example.org    # advertise this instead of `host` ...
    # advertised_client_port: 9401                    # ... and this instead of `client_port`
    # advertised_kafka_port: 9701                     # ... and this instead of `kafka_port`
    # peer_overrides: {2: "127.0.0.1:19502"}          # reach node 2 here, e.g. through a proxy in experiments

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

# Defaults for new topics.
defaults:
  partitions: 3
  replication_factor: 3        # at most the number of nodes
  min_in_sync_replicas: 2      # from a majority to all replicas; writes fail while fewer are in sync

timeouts:
  # heartbeat_interval_ms: 100
  # election_timeout_ms: 1000  # at least ten heartbeats; a silent leader is replaced after 1 to 2 times this
  # replica_lag_max_ms: 2000   # a replica further behind than this no longer counts as in sync
  # session_timeout_ms: 6000   # a node that is silent for this long is avoided for new replicas and leaders
  # produce_timeout_ms: 30000  # for produce requests that set no timeout
  # transaction_timeout_max_ms: 3600000 # longest timeout that a transaction may ask for
  # offsets_retention_ms: null # an empty consumer group expires after this time; null: it keeps its offsets
  # share_record_lock_ms: 30000     # the default lock duration of Kafka share groups
  # downgrade_window_ms: 259200000 # how long upgraded nodes can be downgraded; 0: until an operator ends it
  # consumer_timeout_ms: 1800000  # how long a consumer may hold an unfinished message; 0: no limit
  # client_keepalive_ms: 30000 # silence after which a node probes whether a client is still there
  # shutdown_timeout_ms: 10000 # time to transfer leadership before a node stops

limits:
  # max_batch_bytes: 1048576        # default for topics; at most 8388608
  # max_message_bytes: 16777216     # largest gRPC message
  # kafka_request_bytes: 104857600  # largest request of a Kafka client
  # memory_bytes: 0                 # total memory of a node's process; 0: follow the cgroup
  # produce_memory_bytes: 268435456 # batches waiting for their acknowledgement, per node
  # peer_queue_bytes: 33554432      # frames waiting to be sent, per peer
  # relayed_connections: 128        # relayed for nodes that cannot reach each other; 0: none
  # snapshot_bytes_per_s: 67108864  # snapshot rate to a replica that has fallen behind the log
  # checkpoint_bytes: 50331648      # written between two moves of records to segment files
  # verify_bytes_per_s: 4194304     # background verification of stored records; 0 disables it
  # tail_cache_bytes: 67108864      # newest entries kept in memory for followers and consumers
  # free_space_percent: 5           # with less free space than the smaller of these two ...
  # free_space_bytes: 1073741824    # ... a node rejects writes; 0: it never does
  # queue_cache_bytes: 67108864     # decoded queue messages, cached for their next delivery
  # queue_held_bytes: 67108864      # per partition: open queue messages kept when the log is trimmed
  # temporary_queue_bytes: 268435456 # messages in temporary AMQP queues, per node
  # max_topics: 10000               # in the whole cluster
  # max_partitions: 20000           # in all topics together

# Serve gRPC reflection to anyone on the client port, for tools like grpcurl. Default: only on loopback.
# reflection: true

# Create a missing topic when a Kafka client requests it, unless the client opts out.
# kafka_create_topics: true

# Add signature fields that never verify to SNS messages. Amazon's .NET library cannot parse a message without them.
# sns_placeholder_signatures: false

# Serve the web console on each http_port. By default, only nodes that listen on loopback do.
# console: true

# TLS encryption, with authentication by certificate. `raftmq certs create` makes the certificates.
# tls:
  # ca: certs/ca.pem                 # trusted certificate authorities
  # certificate: certs/node-{id}.pem # {id} is replaced by the node id
  # key: certs/node-{id}.key
  # access_seed: certs/access.seed   # the same on all nodes; access key secrets are derived from it
  # client_certificates: true        # false: clients need no certificate; see `permissions`
  # allow_plain_text: false          # true: also accept plain text, while a running cluster migrates to TLS

# Access control lists (ACLs). Without this section, any client that can connect may do everything.
# permissions:
  # administrators: [admin]          # users, or common names of certificates, that may do everything

# Without certificates, this is required to listen on any address other than loopback.
# insecure: true
