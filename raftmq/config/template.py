"""Generates the text of a new cluster.yml, with a comment for every key. ``raftmq init`` writes it.

The cluster.yml at the top of the source tree is the generated text for three nodes on loopback; a test compares them.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence

import yaml

from raftmq.common.frozen import frozen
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
    """The nodes use the certificates that ``raftmq certs create`` makes."""

    @property
    def is_local(self) -> bool:
        """Whether all nodes are on loopback, so that no other machine can connect to them."""
        return all(is_loopback(host) for host in self.hosts)


def render(layout: Layout) -> str:
    """Generate the text of the file. It is not checked here; ``parse`` checks it."""
    nodes = "\n".join("\n".join(lines) + "\n" for lines in _nodes(layout))
    return "\n".join((_head(layout), nodes, _defaults(len(layout.hosts)), _SETTINGS, _access(layout)))


def _head(layout: Layout) -> str:
    count = len(layout.hosts)
    nodes = "one node" if count == 1 else f"{count} nodes"
    if layout.is_local:
        summary = f"# A cluster of {nodes} on this machine. `raftmq up` starts all of them; `raftmq down` stops them."
    else:
        summary = f"# A cluster of {nodes}. `raftmq serve --node ID` starts one of them, on its host."
    return f"""\
{summary}
#
# The same file goes to every node of a cluster. It seeds the cluster once, when all nodes are empty; from then on
# who belongs to it is kept in the cluster itself. Times are in milliseconds, sizes in bytes. What is commented out
# has the value that is shown. `raftmq config check` looks for mistakes.

{_commented(f"cluster: {_scalar(layout.cluster)}", "chosen once: nodes with another name here are never talked to")}

nodes:"""


def _nodes(layout: Layout) -> Iterator[list[str]]:
    """Yield the lines of each node. The lines of the first node have comments that explain the keys."""
    sharing, seen = Counter(layout.hosts), Counter[str]()
    for number, host in enumerate(layout.hosts, start=1):
        port = layout.first_port + seen[host]
        seen[host] += 1
        data = layout.data if sharing[host] == 1 and not layout.is_local else f"{layout.data.rstrip('/')}/n{number}"
        keys = [
            (f"id: {number}", "chosen once, never given to another machine: 1 to 2147483647"),
            (f"host: {_scalar(host)}", "where clients and the other nodes reach it"),
            (f"client_port: {port}", "clients (gRPC)"),
            (f"peer_port: {port + PEER_PORTS_FROM}", "the other nodes (gRPC)"),
            (f"http_port: {port + HTTP_PORTS_FROM}", "/metrics for Prometheus, /healthz and /readyz"),
            (f"data: {_scalar(data)}", "this node's directory, relative to this file"),
        ]
        kafka, rack = f"kafka_port: {port + KAFKA_PORTS_FROM}", f"rack: {'abc'[(number - 1) % 3]}"
        amqp = f"amqp_port: {port + AMQP_PORTS_FROM}"
        sqs = f"sqs_port: {port + SQS_PORTS_FROM}"
        if layout.is_local:
            keys.insert(-1, (kafka, "clients that speak Kafka's protocol; without it: none"))
            if port + AMQP_PORTS_FROM <= 65535:
                keys.insert(-1, (amqp, "RabbitMQ's clients (AMQP 0-9-1); without it: none"))
            if port + SQS_PORTS_FROM <= 65535:
                keys.insert(-1, (sqs, "clients of Amazon SQS (HTTP); without it: none"))
            keys.append((rack, "replicas of a partition are put into different racks, if there are enough"))
        lines = [f"{'    ' if i else '  - '}{key}" for i, (key, _) in enumerate(keys)]
        if number == 1:
            lines = [_commented(line, comment) for line, (_, comment) in zip(lines, keys, strict=True)]
            if not layout.is_local:
                lines.append(_commented(f"    # {rack}", "replicas go into different racks"))
                lines.append(_commented(f"    # {kafka}", "clients that speak Kafka's protocol"))
                lines.append(_commented(f"    # {amqp}", "RabbitMQ's clients (AMQP 0-9-1)"))
                lines.append(_commented(f"    # {sqs}", "clients of Amazon SQS (HTTP)"))
            lines += _MORE_OF_A_NODE
        yield lines


_MORE_OF_A_NODE = (
    "    # bind: 0.0.0.0            # listen here instead of on `host` (needs `insecure: true`, see below)",
    "    # advertised_client_host: broker-1.example.org    # tell clients this instead of `host` ...",
    "    # advertised_client_port: 9401                    # ... and this instead of `client_port`",
    "    # advertised_kafka_port: 9701                     # ... and this instead of `kafka_port`",
    '    # peer_overrides: {2: "127.0.0.1:19502"}          # dial node 2 here; experiments put a proxy there',
)


def _defaults(nodes: int) -> str:
    replicas = min(3, nodes)
    in_sync = replicas // 2 + 1
    return f"""\
# Of topics that do not say otherwise.
defaults:
  partitions: 3
  replication_factor: {replicas}        # at most the number of nodes
  min_in_sync_replicas: {in_sync}      # from the majority to the replication factor; fewer in sync: produce is refused
"""


_SETTINGS = """\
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
"""


def _access(layout: Layout) -> str:
    off = "" if layout.tls else "# "
    word = "# insecure: true" if layout.is_local or layout.tls else "insecure: true"
    return f"""\
# Encrypted connections, for those who have a certificate. `raftmq certs create` makes them.
{off}tls:
  # ca: certs/ca.pem                 # authorities whose certificates are accepted
  # certificate: certs/node-{{id}}.pem # {{id}} is the node's
  # key: certs/node-{{id}}.key
  # access_seed: certs/access.seed   # the same at all nodes: the secrets of access keys follow from it
  # client_certificates: true        # false: clients need none; see `permissions` for who may then do what
  # allow_plain_text: false          # true: beside TLS, while a running cluster moves to it

# What users may do. Without this section, whoever can connect may do everything.
{off}permissions:
  {off}administrators: [admin]          # users, or common names of certificates, that may do everything

# Without certificates, listening on anything but loopback takes this word:
{word}
"""


def _commented(text: str, comment: str) -> str:
    return f"{text:<30} # {comment}"


def _scalar(text: str) -> str:
    """Format `text` so that YAML reads it as the same text: in quotes if YAML would read a number, for example."""
    try:
        is_plain = yaml.safe_load(text) == text
    except (yaml.YAMLError, ValueError):
        is_plain = False
    return text if is_plain else json.dumps(text, ensure_ascii=False)
