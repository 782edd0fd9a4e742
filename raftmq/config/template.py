"""Generates the text of a new cluster.yml, with a comment for every key. ``raftmq init`` writes it.

The cluster.yml at the top of the source tree is the generated text for three nodes on loopback; a test compares them.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence

import yaml

from raftmq.common.frozen_dataclass import frozen
from raftmq.config.address import is_loopback

FIRST_PORT = 9401
PEER_PORTS_FROM = 100
HTTP_PORTS_FROM = 200
KAFKA_PORTS_FROM = 300
AMQP_PORTS_FROM = 400
SQS_PORTS_FROM = 500
"""A node's other ports are this much higher than its client port. The distance exceeds the number of nodes
that a machine can have."""


@frozen
class Layout:
    cluster: str
    hosts: Sequence[str]
    """A host for each node, in the order of their ids."""
    first_port: int = FIRST_PORT
    """The client port of the first node on each host. Each further node on the host has the next port."""
    data: str = "data"
    """The data directory of a node that is alone on its host. Nodes that share a host have subdirectories of it."""
    tls: bool = False
    """Whether the nodes use TLS, with the certificates that ``raftmq certs create`` issues."""

    @property
    def is_local(self) -> bool:
        """Whether all nodes are on loopback, so that no other machine can connect to them."""
        return all(is_loopback(host) for host in self.hosts)

    @property
    def has_all_ports(self) -> bool:
        """Whether the generated file enables the Kafka, AMQP and SQS ports, which it does only on loopback or with TLS.

        Otherwise anyone on the network could use them.
        """
        return self.is_local or self.tls


def render(layout: Layout) -> str:
    """Generate the text of the file. It is not checked here; ``parse`` checks it."""
    nodes = "\n".join("\n".join(lines) + "\n" for lines in _node_lines(layout))
    return "\n".join(
        (
            _header_text(layout),
            nodes,
            _defaults_text(len(layout.hosts)),
            _SETTINGS + _console_text(layout),
            _access_text(layout),
        )
    )


def _header_text(layout: Layout) -> str:
    count = len(layout.hosts)
    nodes = "one node" if count == 1 else f"{count} nodes"
    if layout.is_local:
        summary = f"# A cluster of {nodes} on this machine. `raftmq up` starts all of them; `raftmq down` stops them."
    else:
        summary = f"# A cluster of {nodes}. `raftmq serve --node ID` starts one of them, on its host."
    return f"""\
{summary}
#
# The same file goes to every node of a cluster. It bootstraps the cluster once, when all nodes are empty. After
# that, the cluster itself stores its membership. Times are in milliseconds and sizes in bytes. Commented-out timeouts
# and limits show their defaults. `raftmq config check` looks for mistakes.

{_with_comment(f"cluster: {_scalar(layout.cluster)}", "permanent; nodes with another cluster name are rejected")}

nodes:"""


def _node_lines(layout: Layout) -> Iterator[list[str]]:
    """Yield the lines of each node. The lines of the first node have comments that explain the keys."""
    sharing = Counter(layout.hosts)
    seen = Counter[str]()
    for number, host in enumerate(layout.hosts, start=1):
        port = layout.first_port + seen[host]
        seen[host] += 1
        data = layout.data if sharing[host] == 1 and not layout.is_local else f"{layout.data.rstrip('/')}/n{number}"
        keys = [
            (f"id: {number}", "permanent, and never reused for another machine: 1 to 2147483647"),
            (f"host: {_scalar(host)}", "the address at which clients and other nodes reach this node"),
            (f"client_port: {port}", "listener for clients (gRPC)"),
            (f"peer_port: {port + PEER_PORTS_FROM}", "listener for the other nodes (gRPC)"),
            (f"http_port: {port + HTTP_PORTS_FROM}", "the console, the HTTP API, /metrics and health checks"),
            (f"data: {_scalar(data)}", "this node's data directory, relative to this file"),
        ]
        kafka = f"kafka_port: {port + KAFKA_PORTS_FROM}"
        rack = f"rack: {'abc'[(number - 1) % 3]}"
        amqp = f"amqp_port: {port + AMQP_PORTS_FROM}"
        sqs = f"sqs_port: {port + SQS_PORTS_FROM}"
        if layout.has_all_ports:
            keys.insert(-1, (kafka, "listener for Kafka clients; omit to disable"))
            if port + AMQP_PORTS_FROM <= 65535:
                keys.insert(-1, (amqp, "listener for RabbitMQ clients (AMQP 0-9-1); omit to disable"))
            if port + SQS_PORTS_FROM <= 65535:
                keys.insert(-1, (sqs, "listener for Amazon SQS clients (HTTP); omit to disable"))
        if layout.is_local:
            keys.append((rack, "replicas of a partition go into different racks where possible"))
        lines = [f"{'    ' if i else '  - '}{key}" for i, (key, _) in enumerate(keys)]
        if number == 1:
            lines = [_with_comment(line, comment) for line, (_, comment) in zip(lines, keys, strict=True)]
            if not layout.is_local:
                lines.append(_with_comment(f"    # {rack}", "replicas go into different racks"))
            if not layout.has_all_ports:
                lines.append(_with_comment(f"    # {kafka}", "listener for Kafka clients"))
                lines.append(_with_comment(f"    # {amqp}", "listener for RabbitMQ clients (AMQP 0-9-1)"))
                lines.append(_with_comment(f"    # {sqs}", "listener for Amazon SQS clients (HTTP)"))
            lines += _MORE_OF_A_NODE
        yield lines


_MORE_OF_A_NODE = (
    "    # bind: 0.0.0.0            # listen here instead of on `host` (needs `tls` or `insecure: true`)",
    "    # advertised_client_host: broker-1.example.org    # advertise this instead of `host` ...",
    "    # advertised_client_port: 9401                    # ... and this instead of `client_port`",
    "    # advertised_kafka_port: 9701                     # ... and this instead of `kafka_port`",
    '    # peer_overrides: {2: "127.0.0.1:19502"}          # reach node 2 here, e.g. through a proxy in experiments',
)


def _defaults_text(nodes: int) -> str:
    unset = "# " if nodes < 3 else ""  # so that the defaults grow with the cluster
    return f"""\
# Defaults for new topics.
defaults:
  partitions: 3
  {unset}replication_factor: 3        # at most the number of nodes
  {unset}min_in_sync_replicas: 2      # from a majority to all replicas; writes fail while fewer are in sync
"""


_SETTINGS = """\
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
"""


def _console_text(layout: Layout) -> str:
    return "console: true\n" if layout.tls else "# console: true\n"


def _access_text(layout: Layout) -> str:
    off = "" if layout.tls else "# "
    word = "# insecure: true" if layout.is_local or layout.tls else "insecure: true"
    return f"""\
# TLS encryption, with authentication by certificate. `raftmq certs create` makes the certificates.
{off}tls:
  # ca: certs/ca.pem                 # trusted certificate authorities
  # certificate: certs/node-{{id}}.pem # {{id}} is replaced by the node id
  # key: certs/node-{{id}}.key
  # access_seed: certs/access.seed   # the same on all nodes; access key secrets are derived from it
  # client_certificates: true        # false: clients need no certificate; see `permissions`
  # allow_plain_text: false          # true: also accept plain text, while a running cluster migrates to TLS

# Access control lists (ACLs). Without this section, any client that can connect may do everything.
{off}permissions:
  {off}administrators: [admin]          # users, or common names of certificates, that may do everything

# Without certificates, this is required to listen on any address other than loopback.
{word}
"""


def _with_comment(text: str, comment: str) -> str:
    return f"{text:<30} # {comment}"


def _scalar(text: str) -> str:
    """Format `text` so that YAML reads it as the same text: in quotes if YAML would read a number, for example."""
    try:
        is_plain = yaml.safe_load(text) == text
    except yaml.YAMLError, ValueError:
        is_plain = False
    return text if is_plain else json.dumps(text, ensure_ascii=False)
