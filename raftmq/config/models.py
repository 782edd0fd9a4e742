"""The content of cluster.yml. ``ClusterConfig`` is the same on every node; ``NodeConfig`` is the view of a single node.

The docstrings of the fields are the manual's reference of all keys. Times are milliseconds and sizes are bytes; each
name ends with its unit. After loading, paths are absolute. All classes are frozen.

Environment variables and ``--set`` options can override every key: see ``raftmq.config.overrides``.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Self

from pydantic import (
    AfterValidator,
    Field,
    PlainSerializer,
    ValidationInfo,
    field_validator,
    model_validator,
)

from raftmq.common.auth.principals import AlternativeNameKind, user_name_problem
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.common.process_layout import PROCESSES_MAX, directory_name, process_ids
from raftmq.common.settings_schema import AGE_MAX_MS
from raftmq.common.tls import NodeTlsFiles
from raftmq.common.tls import Tls as ClientFiles
from raftmq.config.address import Address, is_loopback
from raftmq.config.default_paths import ConfigError
from raftmq.config.field_types import AddressText, Host, OptionalPath, PathText, Port, ReachableHost, beside_the_file
from raftmq.config.field_types import Model as Model
from raftmq.config.listeners import ADVERTISED_PORTS, ListenerEntry, ListenerName
from raftmq.config.token_issuers import TokenIssuer as TokenIssuer
from raftmq.config.token_issuers import conflicting_entries
from raftmq.core.raft.membership import majority

DEFAULT_REPLICAS = 3
CONTROLLER_VOTERS_MAX = 5
"""The first nodes of the file, up to this number, vote in the controller's group; the others are learners. More voters
would only slow the group down."""

ADMIN_FILE = "admin.pem"
"""The file with the administrator's key and certificate, in the directory of the certificate authority's files."""

NODE_ID_MAX = 2**31 - 1
KIB = 1024
MIB = 1024 * KIB
MESSAGE_OVERHEAD_BYTES = 64 * KIB
"""Space that a request may need in addition to its batch: for names, header and framing."""
MESSAGE_BYTES_MAX = 64 * MIB
"""The highest allowed ``limits.max_message_bytes``."""
TRANSACTION_TIMEOUT_MAX_MS = 2**31 - 1
"""The longest transaction timeout that Kafka's protocol can express, almost 25 days."""


def _check_name(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        raise ValueError(
            f"'{name}' is not a valid name: use 1 to 63 of a-z, A-Z, 0-9, '.', '_' and '-', starting with a letter or "
            "digit"
        )
    return name


Milliseconds = Annotated[int, Field(ge=1, le=24 * 3600 * 1000)]
Name = Annotated[str, AfterValidator(_check_name)]


class NodeEntry(Model):
    id: Annotated[int, Field(ge=1, le=NODE_ID_MAX)]
    """The node's permanent id."""
    host: ReachableHost = "127.0.0.1"
    """The address for clients and peers, which is also used for listening. A name is resolved for each new
    connection."""
    bind: Host | None = None
    """The listening address, by default `host`. `::` or `0.0.0.0` means all IPv4 and IPv6 addresses, which is the
    default if `host` resolves to 127.0.1.1, as a machine's own name does on Debian and Ubuntu."""
    client_port: Port
    """The port for gRPC clients."""
    peer_port: Port
    """The port for other nodes."""
    http_port: Port
    """The port for metrics, health checks and the console."""
    kafka_port: Port | None = None
    """The port for Kafka clients. Without it, the listener is disabled."""
    amqp_port: Port | None = None
    """The port for RabbitMQ clients. Without it, the listener is disabled."""
    sqs_port: Port | None = None
    """The port for SQS and SNS clients. Without it, the listener is disabled."""
    data: Annotated[Path, Field(strict=False), PlainSerializer(str)]
    """The data directory, relative to the file. It is private to the node's user, and no other node may use it. In a
    writable directory of another user, such as a volume's root, the node creates `data/`."""
    rack: str = ""
    """The failure domain. Replicas are spread over racks first."""
    advertised_client_host: ReachableHost | None = None
    """The address that is advertised to clients, by default `host`."""
    advertised_client_port: Port | None = None
    """The port that is advertised to gRPC clients, by default `client_port`."""
    advertised_kafka_port: Port | None = None
    """The port that is advertised to Kafka clients, by default `kafka_port`."""
    peer_overrides: dict[int, AddressText] = Field(default_factory=dict)
    """Other addresses at which this node dials its peers, such as those of a proxy, as `{ID: "HOST:PORT"}`."""
    listeners: dict[ListenerName, ListenerEntry] | None = None
    """Further listeners by name, each with its own ports, advertised address and security."""
    processes: Annotated[int, Field(ge=1, le=PROCESSES_MAX)] | None = None
    """The number of broker processes on this host, by default 1. Each uses one CPU core and has its own `limits`."""
    port_step: Annotated[int, Field(ge=1, le=65535)] | None = None
    """The amount by which all ports, including advertised ones, grow from one process to the next. The default is the
    number of nodes with the same `host`, which is usually 1."""

    @property
    def process_ids(self) -> range:
        """The node ids of this host's processes, starting with `id`."""
        return process_ids(self.id, self.processes or 1)

    def additional_process(self, node_id: int, port_step: int) -> NodeEntry:
        """Return the settings of one of the broker processes that this host runs besides its main process."""
        offset = self.process_ids.index(node_id) * port_step
        listeners = self.listeners and {
            name: listener.with_port_offset(offset) for name, listener in self.listeners.items()
        }
        overrides = {
            "id": node_id,
            "data": self.data / directory_name(node_id),
            "listeners": listeners,
            "processes": None,
        }
        return self.with_port_offset(offset).model_copy(update=overrides)

    @property
    def named_listeners(self) -> dict[str, ListenerEntry]:
        return self.listeners or {}

    @property
    def own_ports(self) -> dict[str, int]:
        """The ports on which the node listens, by configuration key, excluding the ports of named listeners."""
        return self._ports()

    @property
    def ports(self) -> dict[str, int]:
        """All ports on which the node listens, by the path of their key."""
        return self.own_ports | {
            f"listeners.{name}.{key}": port
            for name, listener in self.named_listeners.items()
            for key, port in listener.ports.items()
        }

    def has_port(self, key: str) -> bool:
        """Return whether the node, or one of its named listeners, has a port such as ``kafka_port``."""
        return any(getattr(part, key) for part in (self, *self.named_listeners.values()))

    @field_validator("data")
    @classmethod
    def _resolve_data(cls, value: Path, info: ValidationInfo) -> Path:
        if value == Path():
            raise ValueError("must name a directory")
        try:
            return beside_the_file(value, info).resolve()
        except RuntimeError as error:  # no home directory, no such user, or a cycle of symbolic links
            raise ValueError(f"'{value}' cannot be expanded ({str(error).rstrip('.')}): write the full path") from None

    @property
    def bind_host(self) -> str:
        return "::" if self.bind == "*" else self.bind or self.host

    def bind_host_of(self, listener: ListenerEntry) -> str:
        return "::" if listener.bind == "*" else listener.bind or self.bind_host


class Defaults(Model):
    partitions: Annotated[int, Field(ge=1, le=1024)] = 3
    """The number of partitions of a new topic."""
    replication_factor: Annotated[int, Field(ge=1, le=7)] | None = None
    """The replicas per partition, at most one per node. The default is 3, or all nodes if there are fewer."""
    min_in_sync_replicas: Annotated[int, Field(ge=1, le=7)] | None = None
    """The fewest in-sync replicas that accept writes, from the majority (the default) to the replication factor."""
    retention_ms: Annotated[int, Field(ge=0, le=AGE_MAX_MS)] | None = None
    """The retention of new topics that set none. It does not apply to queues or compacted topics. By default, records
    are kept forever."""


class Timeouts(Model):
    heartbeat_interval_ms: Milliseconds = 100
    """The time between heartbeats."""
    election_timeout_ms: Milliseconds = 1000
    """A silent leader is replaced after one to two times this, or up to tenfold on overloaded nodes. It must span at
    least ten heartbeats."""
    replica_lag_max_ms: Milliseconds = 2000
    """A replica stays in sync while it has all entries that the leader's log had this long ago, plus the time that the
    majority takes to write. A node that is silent for this long, or keeps falling behind, is left out."""
    session_timeout_ms: Milliseconds = 6000
    """A node that is silent for this long gets no leaderships, and new replicas only if too few other nodes are up.
    It must span two election timeouts."""
    produce_timeout_ms: Milliseconds = 30_000
    """The default timeout of a produce request."""
    transaction_timeout_max_ms: Annotated[int, Field(ge=60_000, le=TRANSACTION_TIMEOUT_MAX_MS)] = 3_600_000
    """The longest timeout that a transaction may ask for, by default one hour."""
    offsets_retention_ms: Annotated[int, Field(ge=0)] | None = None
    """An empty consumer group or share group expires after this long without use, and 0 means never. By default, a
    group keeps its offsets for as long as its topics exist, unless the cluster nears its limit of groups."""
    share_record_lock_ms: Annotated[int, Field(ge=1_000, le=43_200_000)] = 30_000
    """The lock duration that a Kafka share group gets for a new topic, unless it sets its own."""
    downgrade_window_ms: Annotated[int, Field(ge=0, le=2**53)] = 3 * 86_400_000
    """How long downgrades stay possible after an upgrade, by default 3 days. 0 means until `raftmq cluster upgrade`.
    The longest setting of all nodes applies."""
    consumer_timeout_ms: Annotated[int, Field(ge=0, le=2**53)] = 30 * 60_000
    """How long an AMQP or gRPC consumer may hold a message without finishing it, by default 30 minutes. The message is
    then redelivered. 0 means no limit."""
    client_keepalive_ms: Annotated[int, Field(ge=1_000, le=32_000_000)] = 30_000
    """A node probes a client's connection after this much silence, and closes it if the client's machine does not
    answer within a minute. Keep it below the idle limit of any firewall on the way."""
    shutdown_timeout_ms: Milliseconds = 10_000
    """The time for handing over leaderships at shutdown."""


class Limits(Model):
    max_batch_bytes: Annotated[int, Field(ge=KIB, le=8 * MIB)] = MIB
    """The default batch size limit of topics."""
    max_message_bytes: Annotated[int, Field(ge=64 * KIB, le=MESSAGE_BYTES_MAX)] = 16 * MIB
    """The largest gRPC request or AMQP message."""
    kafka_request_bytes: Annotated[int, Field(ge=64 * KIB, lt=2**31)] = 100 * MIB
    """The largest request of a Kafka client, by default as in Kafka. A node also limits it to a sixteenth of its
    memory, but not below 9 MiB. A larger produce request fails with `MESSAGE_TOO_LARGE`, and any other closes its
    connection."""
    memory_bytes: Annotated[int, Field(ge=0)] = 0
    """The memory of a node's process. Reads get smaller or wait to stay within it, and requests that cannot wait fail
    with `MEMORY_PRESSURE`. With 0, the limit is that of the node's cgroup, or else the machine's memory."""
    produce_memory_bytes: Annotated[int, Field(ge=MIB)] = 256 * MIB
    """A node's memory for unacknowledged batches. Produce calls beyond it fail with `OVERLOADED`."""
    peer_queue_bytes: Annotated[int, Field(ge=MIB)] = 32 * MIB
    """The send queue for each peer. Frames beyond it are dropped, and their entries are sent again from the log."""
    relayed_connections: Annotated[int, Field(ge=0, le=4096)] = 128
    """The most connections that a node relays for other nodes that cannot reach each other. 0 disables that."""
    snapshot_bytes_per_s: Annotated[int, Field(ge=KIB)] = 64 * MIB
    """The rate at which a node sends snapshots. It verifies replicas for a cluster operation at least as fast."""
    checkpoint_bytes: Annotated[int, Field(ge=16 * KIB, le=48 * MIB)] = 48 * MIB
    """How much a node writes to its write-ahead log before it moves the records to segment files. Less needs less
    memory, but more syncs."""
    verify_bytes_per_s: Annotated[int, Field(ge=0)] = 4 * MIB
    """The rate at which a node verifies its stored records in the background. 0 disables that."""
    tail_cache_bytes: Annotated[int, Field(ge=0)] = 64 * MIB
    """The memory for caching the newest log entries. The default is at most a sixteenth of the node's memory."""
    free_space_percent: Annotated[int, Field(ge=0, le=90)] = 5
    """A node rejects records if its free space is below both this share of the disk and `free_space_bytes`, or if it
    has fewer than 64 free inodes. 0 disables the check."""
    free_space_bytes: Annotated[int, Field(ge=0)] = 1024 * MIB
    """The absolute counterpart of `free_space_percent`. The smaller of the two applies."""
    queue_cache_bytes: Annotated[int, Field(ge=0)] = 64 * MIB
    """The cache of decoded queue messages. The default is at most a sixteenth of the node's memory."""
    queue_held_bytes: Annotated[int, Field(ge=0)] = 64 * MIB
    """Each partition's space for leased, delayed and dead-lettered records that outlive retention. When it is full,
    retention pauses."""
    temporary_queue_bytes: Annotated[int, Field(ge=MIB)] = 256 * MIB
    """A node's memory for transient AMQP queues. When it is full, their publishers are blocked."""
    max_topics: Annotated[int, Field(ge=1)] = 10_000
    """The most topics in the cluster."""
    max_partitions: Annotated[int, Field(ge=1)] = 20_000
    """The most partitions in the cluster. A large topic is rejected earlier if it would overload a node."""

    def scaled_to_memory(self, memory_bytes: int) -> Limits:
        """Return these limits with default cache sizes that suit a process with this much memory."""
        names = ("tail_cache_bytes", "queue_cache_bytes")
        caches = [name for name in names if getattr(self, name) == Limits.model_fields[name].default]
        return self.model_copy(update={name: min(getattr(self, name), memory_bytes // 16) for name in caches})


class TieredStorage(Model):
    """The object store of tiered topics. Nodes read its keys from ``AWS_ACCESS_KEY_ID`` and
    ``AWS_SECRET_ACCESS_KEY``."""

    url: Annotated[str, Field(pattern=r"^(s3://|file:///)")]
    """`s3://BUCKET/PREFIX`, or `file:///PATH` for a directory that all nodes share."""
    endpoint: str = ""
    """The URL of the server, unless it is Amazon S3. The default is `AWS_ENDPOINT_URL`."""
    region: str = ""
    """The region of the bucket. The default is `AWS_REGION`, or else `us-east-1`."""
    cloud_credentials: bool = False
    """Without keys, gets credentials from the cloud's metadata service."""
    request_timeout_ms: Milliseconds = 60_000
    """The deadline of each request to the store, including its retries."""
    segment_bytes: Annotated[int, Field(ge=1, le=64 * MIB)] = 16 * MIB
    """The size of an uploaded segment."""
    segment_ms: Milliseconds = 600_000
    """How old a record must be before it is uploaded in a segment that is not full."""
    cache_bytes: Annotated[int, Field(ge=0)] = 48 * MIB
    """Each process's memory for blocks that were read from the store."""
    read_bytes_per_s: Annotated[int, Field(ge=0)] = 0
    """Each process's limit on reads from the store. 0 means no limit."""
    delete_delay_ms: Annotated[int, Field(ge=1, le=365 * 86_400_000)] = 86_400_000
    """How long an object stays at least after its records have expired or its topic was deleted."""
    sweep_interval_ms: Annotated[int, Field(ge=10, le=86_400_000)] = 3_600_000
    """How often each process lists the cluster's objects, to delete those that are no longer needed."""


class Tls(Model):
    """Certificates for the connections on all ports. Paths are relative to the file; ``{id}`` stands for the id of each
    node. Nodes load changed files without a restart."""

    ca: PathText = Path("certs/ca.pem")
    """The trusted certificate authorities. All paths in this section are relative to the file."""
    certificate: PathText = Path("certs/node-{id}.pem")
    """The node's certificate. `{id}` stands for its id."""
    key: PathText = Path("certs/node-{id}.key")
    """The node's private key. `{id}` stands for its id."""
    client_certificates: bool = True
    """If false, clients need no certificate. Without `permissions`, anyone may then do everything."""
    allow_plain_text: bool = False
    """Also accepts plain text on all ports, while you secure a running cluster."""
    access_seed: OptionalPath = None
    """The seed for access keys, which must be equal on all nodes. The default is `access.seed` beside `ca`."""
    user_name_from: AlternativeNameKind | None = None
    """The subject alternative name that identifies a client whose certificate has no common name: `dns`, `uri` or
    `email`. The user name has this word as a prefix, as in `dns:billing.example.com`."""

    @property
    def seed_file(self) -> Path:
        """The file with the master secrets (seeds) from which the secrets of SQS access keys are derived."""
        return self.access_seed or self.ca.with_name("access.seed")

    def files(self, node_id: int) -> NodeTlsFiles:
        certificate, key = (Path(str(path).replace("{id}", str(node_id))) for path in (self.certificate, self.key))
        return NodeTlsFiles(self.ca, certificate, key)


def _check_user(name: str) -> str:
    if problem := user_name_problem(name):
        raise ValueError(f"'{name}': {problem}")
    return name


class Permissions(Model):
    """The ``permissions`` section, which turns on ACLs: users may do only what the rules allow."""

    administrators: Annotated[
        tuple[Annotated[str, AfterValidator(_check_user)], ...], Field(strict=False, max_length=1000)
    ] = ()
    """The users or certificate common names that may do everything."""
    tokens: Annotated[tuple[TokenIssuer, ...], Field(strict=False, max_length=20)] = ()
    """The issuers whose JSON Web Tokens are accepted."""
    contact: Annotated[str, Field(min_length=1, max_length=200)] | None = None
    """Whom the console tells a user without permissions to ask. The default is the names of the administrators."""


class ClusterConfig(Model):
    """The checked content of cluster.yml. ``load`` and ``parse`` return it."""

    cluster: Name
    """The permanent name. Nodes reject peers and data directories with another name."""
    nodes: Annotated[tuple[NodeEntry, ...], Field(max_length=100, strict=False)]
    """The list of nodes."""
    defaults: Defaults = Defaults()
    """The defaults for new topics."""
    definitions: OptionalPath = None
    """A file of topics, queues, exchanges, users and ACLs, or a RabbitMQ export. When a node starts, it creates
    those that the cluster has never had."""
    timeouts: Timeouts = Timeouts()
    """The timeouts of nodes and requests."""
    limits: Limits = Limits()
    """The limits on memory, disk space and sizes."""
    reflection: bool | None = None
    """Enables gRPC reflection for tools such as grpcurl. By default, only nodes that listen on loopback serve it."""
    kafka_create_topics: bool = True
    """Creates the topics that Kafka clients request, unless they opt out."""
    sns_placeholder_signatures: bool = False
    """Adds signature fields that never verify to SNS's JSON envelope, because Amazon's .NET library requires them."""
    console: bool | None = None
    """Enables or disables the console on each `http_port`. By default, only nodes that listen on loopback serve it."""
    tls: Tls | None = None
    """Enables mutual TLS. The line `tls:` is enough. Without it, connections are not encrypted."""
    permissions: Permissions | None = None
    """Enables authentication and ACLs, and requires `tls`. Without it, every client may do everything."""
    tiered_storage: TieredStorage | None = None
    """The object store to which tiered topics move their old records."""
    insecure: bool = False
    """Allows listening beyond loopback without client certificates."""

    @field_validator("defaults", "timeouts", "limits", "tls", "permissions", mode="before")
    @classmethod
    def _accept_empty_section(cls, value: object) -> object:
        """Treat a null ``tls`` or ``permissions`` section as enabled with the default settings.

        In YAML, a section is null if all its lines are commented out.
        """
        return {} if value is None else value

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        if problems := list(_problems(self)):
            raise ValueError("\n".join(problems))
        return self

    @property
    def is_closed(self) -> bool:
        """Whether the client port rejects all unauthenticated clients, by enforcing ACLs or requiring client
        certificates.
        """
        if self.tls is None:
            return False
        return self.permissions is not None or (self.tls.client_certificates and not self.tls.allow_plain_text)

    @property
    def requires_client_certificates(self) -> bool:
        """Whether certificates are the only way to authenticate, so that clients without one are rejected.

        This is False while plain text is accepted, so that clients with a login can move to TLS before permissions are
        turned on.
        """
        if self.tls is None or self.accepts_both:
            return False
        return self.tls.client_certificates and self.permissions is None

    @property
    def accepts_both(self) -> bool:
        """Whether all ports accept TLS and plain text, because the cluster moves from one to the other."""
        return self.tls is not None and self.tls.allow_plain_text

    @property
    def client_tls(self) -> Path | ClientFiles | None:
        """The `tls` argument with which local commands call ``raftmq.connect``, or None if the cluster has no TLS.

        It is the administrator's certificate if that file is next to the CA certificate, and otherwise only the CA
        certificate.
        """
        if self.tls is None:
            return None
        admin = self.tls.ca.with_name(ADMIN_FILE)
        return admin if admin.exists() else ClientFiles(ca=self.tls.ca)

    @property
    def replication_factor(self) -> int:
        """The replication factor for topics that are created without one."""
        return self.defaults.replication_factor or min(DEFAULT_REPLICAS, len(self.nodes))

    @property
    def min_in_sync_replicas(self) -> int:
        """The minimum number of in-sync replicas for topics that specify neither this nor a replication factor."""
        return self.defaults.min_in_sync_replicas or majority(self.replication_factor)

    @property
    def initial_voters(self) -> tuple[NodeId, ...]:
        """The nodes that form the cluster and vote in the controller's Raft group: the first `CONTROLLER_VOTERS_MAX`
        nodes of the file, sorted by id.
        """
        return tuple(NodeId(node.id) for node in self._seed_nodes())

    @property
    def seed_digest(self) -> bytes:
        """A SHA-256 fingerprint of the initial cluster membership: the cluster name, and the voters' ids and peer
        addresses.

        Nodes form a cluster only with nodes that have the same digest. So a node with the file of another cluster, or
        with an old copy of this file, cannot take part. The digest does not cover keys that may change later.
        """
        voters = [[node.id, node.host, node.peer_port] for node in self._seed_nodes()]
        text = json.dumps([self.cluster, voters], separators=(",", ":"), ensure_ascii=True)
        return hashlib.sha256(text.encode("ascii")).digest()

    def node(self, node_id: int) -> NodeConfig:
        """Return the configuration of a node or an additional process. Raises ConfigError if the file has neither."""
        node_config = self.find(node_id)
        if node_config is None:
            node_ids = ", ".join(map(str, self.process_ids))
            raise ConfigError("the configuration", [f"nodes: there is no node {node_id}; there are {node_ids}"])
        return node_config

    def find(self, node_id: int) -> NodeConfig | None:
        """Return the configuration of a node or an additional process, or None if the file has neither."""
        entry = next((entry for entry in self.nodes if node_id in entry.process_ids), None)
        if entry is None:
            return None
        if entry.id == node_id:
            return NodeConfig(self, entry)
        return NodeConfig(self, entry.additional_process(node_id, self.port_step(entry)), NodeId(entry.id))

    def host(self, node_id: int) -> NodeConfig:
        """Return a node's configuration. Raises ConfigError if `node_id` names an additional process of a node."""
        node = self.node(node_id)
        if node.parent:
            problem = f"{node_id} is a process of node {node.parent}; this command must be given node {node.parent}"
            raise ConfigError("the configuration", [f"nodes: {problem}"])
        return node

    @property
    def process_ids(self) -> tuple[NodeId, ...]:
        """The ids of all nodes, including additional processes, in ascending order."""
        return tuple(sorted(NodeId(number) for entry in self.nodes for number in entry.process_ids))

    def port_step(self, entry: NodeEntry) -> int:
        return entry.port_step or sum(other.host == entry.host for other in self.nodes)

    def _seed_nodes(self) -> list[NodeEntry]:
        return sorted(self.nodes[:CONTROLLER_VOTERS_MAX], key=lambda node: node.id)


@frozen
class NodeConfig:
    """The configuration from the view of a single node: the addresses on which it listens, those that it announces, and
    those to which it connects."""

    cluster: ClusterConfig
    entry: NodeEntry
    parent: NodeId = NodeId(0)
    """For an additional process of a host, the host's main process. Otherwise 0."""

    @property
    def node_id(self) -> NodeId:
        return NodeId(self.entry.id)

    @property
    def host_id(self) -> NodeId:
        """The id of the main process on this node's host."""
        return self.parent or self.node_id

    @property
    def additional_processes(self) -> tuple[NodeConfig, ...]:
        """The configurations of the additional broker processes that this node starts on its host."""
        return tuple(self.cluster.node(number) for number in self.entry.process_ids[1:])

    @property
    def siblings(self) -> tuple[NodeId, ...]:
        """The ids of the other processes on this node's host."""
        on_host = self.cluster.node(self.host_id).entry.process_ids
        return tuple(NodeId(number) for number in on_host if number != self.node_id)

    @property
    def rack(self) -> str:
        return self.entry.rack

    @property
    def data_directory(self) -> Path:
        """The data directory. The path is absolute if the configuration was loaded from a file."""
        return self.entry.data

    @property
    def tls_files(self) -> NodeTlsFiles | None:
        """The paths of the certificates that all processes of the host share, or None without TLS."""
        return None if self.cluster.tls is None else self.cluster.tls.files(self.host_id)

    @property
    def client_bind(self) -> Address:
        return Address(self.entry.bind_host, self.entry.client_port)

    @property
    def peer_bind(self) -> Address:
        return Address(self.entry.bind_host, self.entry.peer_port)

    @property
    def serves_console(self) -> bool:
        wanted = self.cluster.console
        return is_loopback(self.http_bind.host) if wanted is None else wanted

    @property
    def serves_reflection(self) -> bool:
        wanted = self.cluster.reflection
        return is_loopback(self.client_bind.host) if wanted is None else wanted

    @property
    def http_bind(self) -> Address:
        return Address(self.entry.bind_host, self.entry.http_port)

    @property
    def bind_addresses(self) -> tuple[Address, ...]:
        """Every address where the node listens."""
        entry = self.entry
        named = ((entry.bind_host_of(listener), listener.ports) for listener in entry.named_listeners.values())
        groups = ((entry.bind_host, entry.own_ports), *named)
        return tuple(Address(host, port) for host, ports in groups for port in ports.values())

    @property
    def client_address(self) -> Address:
        return Address(
            self.entry.advertised_client_host or self.entry.host,
            self.entry.advertised_client_port or self.entry.client_port,
        )

    @property
    def peer_address(self) -> Address:
        """The address to which other nodes connect, unless they have an override for this node."""
        return Address(self.entry.host, self.entry.peer_port)

    def dial(self, node_id: NodeId) -> Address:
        """Return the address at which this node connects to `node_id`.

        Raises ConfigError if the file has no such node.
        """
        peer = self.cluster.node(node_id)
        return self.entry.peer_overrides.get(node_id, peer.peer_address)

    def kafka_address(self, node_id: NodeId) -> tuple[str, int] | None:
        """Return the address at which Kafka clients reach a node, or None if the file configures none."""
        node = self.cluster.find(node_id)
        if node is None or (entry := node.entry).kafka_port is None:
            return None
        return entry.advertised_client_host or entry.host, entry.advertised_kafka_port or entry.kafka_port

    def advertised_address(self, listener: str, key: str, node_id: NodeId) -> Address | None:
        """Return the address that a node advertises for a port of a named listener, or None if it has no such port.

        `key` is one of `ADVERTISED_PORTS`.
        """
        node = self.cluster.find(node_id)
        if (
            node is None
            or (listener_entry := node.entry.named_listeners.get(listener)) is None
            or key not in listener_entry.ports
        ):
            return None
        return Address(
            listener_entry.advertised_host or node.entry.host,
            getattr(listener_entry, f"advertised_{key}") or listener_entry.ports[key],
        )

    @property
    def listener_addresses(self) -> tuple[tuple[str, str, int], ...]:
        """The key, host and port of each address that this node's named listeners advertise."""
        return tuple(
            (f"{name}.{key}", address.host, address.port)
            for name in self.entry.named_listeners
            for key in ADVERTISED_PORTS
            if (address := self.advertised_address(name, key, self.node_id))
        )

    @property
    def peers(self) -> tuple[NodeId, ...]:
        return tuple(number for number in self.cluster.process_ids if number != self.entry.id)


# -- relations between keys: the functions yield a line for each problem, which begins with the key's path in the file


def _problems(config: ClusterConfig) -> Iterator[str]:
    if not config.nodes:
        yield "nodes: there must be at least one"
        return
    yield from _duplicates(config.nodes)
    yield from _process_conflicts(config)
    yield from _unreachable_problems(config)
    yield from _listener_problems(config)
    if config.permissions is not None and config.tls is None:
        yield (
            "permissions: this section requires 'tls', because without certificates any client could claim to be any "
            "user. A listener with 'tls: false' then lets clients log in without TLS"
        )
    if config.permissions is not None:
        yield from conflicting_entries(config.permissions.tokens)
    yield from _impossible_defaults(config)
    yield from _unsafe_timeouts(config.timeouts)
    limits = config.limits
    least = 32 * limits.max_batch_bytes  # calls get a sixteenth of the memory, and each batch counts twice
    if 0 < limits.memory_bytes < least:
        yield f"limits.memory_bytes: {limits.memory_bytes} leaves no room for a batch; it must be 0 or at least {least}"
    room = limits.max_batch_bytes + MESSAGE_OVERHEAD_BYTES
    if limits.max_message_bytes < room:
        yield (
            f"limits.max_message_bytes: {limits.max_message_bytes} cannot carry a batch of "
            f"limits.max_batch_bytes; it must be at least {room}"
        )


def _duplicates(nodes: Sequence[NodeEntry]) -> Iterator[str]:
    """Report duplicates. Node ids must be unique in the cluster, and ports and directories on each host."""
    ids: set[int] = set()
    first_uses: dict[tuple[str, int | Path], tuple[int, str]] = {}
    for position, node in enumerate(nodes):
        if node.id in ids:
            yield f"nodes[{position}].id: {node.id} is already used by another node"
        ids.add(node.id)
        taken: dict[str, int | Path] = {**node.ports, "data": node.data}
        for key, value in taken.items():
            first = first_uses.setdefault((node.host, value), (position, key))
            if first != (position, key):
                yield f"nodes[{position}].{key}: {value} is already used by node {nodes[first[0]].id}"


def _process_conflicts(config: ClusterConfig) -> Iterator[str]:
    """Yield an error for each host whose additional processes need a node id or port that is taken or out of range."""
    owners = {resource: (node.id, node.id) for node in config.nodes for resource, _ in _resources(node)}

    def conflicts(node: NodeEntry) -> Iterator[str]:
        for number in node.process_ids[1:]:
            for resource, port in _resources(node.additional_process(number, config.port_step(node))):
                if port > 65535 or number > NODE_ID_MAX:
                    yield f"process {number} would need {resource}, which is too large"
                elif (owner := owners.setdefault(resource, (node.id, number))) != (node.id, number):
                    advice = "'port_step' must keep the ports apart" if port else "node ids must be unique"
                    yield f"process {number} would need {resource}, which node {owner[1]} uses; {advice}"

    for position, node in enumerate(config.nodes):
        if conflict := next(conflicts(node), None):
            yield f"nodes[{position}].processes: {conflict}"


def _resources(node: NodeEntry) -> Iterator[tuple[str, int]]:
    """Yield the node id and network addresses that a process needs exclusively, as (description, port or 0) pairs."""
    yield f"id {node.id}", 0
    addresses = [Address(node.host, port) for port in node.ports.values()]
    parts: list[tuple[NodeEntry | ListenerEntry, str | None]] = [(node, node.advertised_client_host)]
    parts += [(listener, listener.advertised_host) for listener in node.named_listeners.values()]
    for part, host in parts:
        ports = (getattr(part, f"advertised_{key}") or getattr(part, key) for key in ADVERTISED_PORTS)
        addresses += [Address(host or node.host, port) for port in ports if port]
    yield from ((f"the address {address}", address.port) for address in addresses)


def _unreachable_problems(config: ClusterConfig) -> Iterator[str]:
    ids = set[int](config.process_ids)
    for position, node in enumerate(config.nodes):
        for target in sorted(node.peer_overrides):
            if target not in ids or target == node.id:
                yield f"nodes[{position}].peer_overrides.{target}: there is no other node {target}"
        binds = {"bind" if node.bind else "host": node.bind_host}
        binds |= {
            f"listeners.{name}.bind": listener.bind for name, listener in node.named_listeners.items() if listener.bind
        }
        for key, host in binds.items():
            if not config.is_closed and not config.insecure and not is_loopback(host):
                yield (
                    f"nodes[{position}].{key}: {host} is open to the network, and anyone who reaches it has "
                    "full access. Enable 'tls' with certificates from 'raftmq certs create' or, if the network is "
                    "trusted, set 'insecure: true'"
                )


def _listener_problems(config: ClusterConfig) -> Iterator[str]:
    for position, node in enumerate(config.nodes):
        for name, listener in node.named_listeners.items():
            for key, text in listener.problems(
                has_tls=config.tls is not None,
                has_permissions=config.permissions is not None,
                is_closed=config.is_closed,
            ):
                yield f"nodes[{position}].listeners.{name}{key and '.'}{key}: {text}"


def _impossible_defaults(config: ClusterConfig) -> Iterator[str]:
    replicas = config.replication_factor
    if replicas > len(config.nodes):
        yield (
            f"defaults.replication_factor: {replicas} replicas need the same number of nodes, but there are "
            f"{len(config.nodes)}"
        )
    if not majority(replicas) <= config.min_in_sync_replicas <= replicas:
        yield (
            f"defaults.min_in_sync_replicas: {config.min_in_sync_replicas} must lie between the majority "
            f"({majority(replicas)}) and the number of replicas ({replicas})"
        )


def _unsafe_timeouts(timeouts: Timeouts) -> Iterator[str]:
    least = 10 * timeouts.heartbeat_interval_ms
    if timeouts.election_timeout_ms < least:
        yield (
            f"timeouts.election_timeout_ms: {timeouts.election_timeout_ms} must be at least ten times "
            f"heartbeat_interval_ms ({least}), or lost heartbeats will cause needless elections"
        )
    if timeouts.session_timeout_ms < 2 * timeouts.election_timeout_ms:
        yield (
            f"timeouts.session_timeout_ms: {timeouts.session_timeout_ms} must be at least twice "
            f"election_timeout_ms ({2 * timeouts.election_timeout_ms}), or every election will fence nodes"
        )
