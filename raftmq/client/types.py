"""Defines the value objects that applications exchange with the client. They are not protobuf messages.

Per-record objects are NamedTuples, which are three times cheaper to create than frozen dataclasses. All others are
frozen dataclasses.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import repeat
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar, cast
from uuid import UUID

from google.protobuf.message import Message

from raftmq.client.times import Duration, Time
from raftmq.health.types import ClusterDescription as ClusterDescription
from raftmq.health.types import ClusterNodeDescription as ClusterNodeDescription
from raftmq.health.types import ClusterVersion as ClusterVersion
from raftmq.health.types import DamageReport as DamageReport
from raftmq.health.types import NodeDescription as NodeDescription
from raftmq.health.types import NodeLink as NodeLink
from raftmq.health.types import NodeShare as NodeShare
from raftmq.health.types import NodeView as NodeView
from raftmq.health.types import OperationDescription as OperationDescription
from raftmq.health.types import OperationPlan as OperationPlan
from raftmq.health.types import PartitionDescription as PartitionDescription
from raftmq.health.types import PlannedMove as PlannedMove
from raftmq.health.types import ReplicaDescription as ReplicaDescription
from raftmq.health.types import Restraint as Restraint
from raftmq.health.types import Saturation as Saturation
from raftmq.health.types import ServerDescription as ServerDescription
from raftmq.health.types import TopicDescription as TopicDescription
from raftmq.health.types import UserLoad as UserLoad
from raftmq.health.types import VersionHold as VersionHold
from raftmq.v1 import types_pb2


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    def model_dump_json(self) -> str: ...


type _Scalar = int | float | Decimal | UUID | Enum | date | time | timedelta
type Value = bytes | str | _Dataclass | _PydanticModel | Message | _Scalar | Collection[object] | None
"""What can be sent without naming a type."""
type Key = bytes | str | None
type Headers = Mapping[str, bytes | str] | Sequence[tuple[str, bytes | str]]
type HeaderPairs = Sequence[tuple[str, bytes]]
"""Headers as they are stored."""

# Type checkers do not infer that a named tuple is covariant.
Sent = TypeVar("Sent", covariant=True, default=Value)
Read = TypeVar("Read", covariant=True, default=bytes | None)

MESSAGE_ID = "message-id"
"""The header that holds a record's id. AMQP clients see it as the property ``message_id``."""


def first_header(headers: HeaderPairs, name: str) -> bytes | None:
    return next((value for header_name, value in headers if header_name == name), None)


def id_in(headers: HeaderPairs) -> str | None:
    found = first_header(headers, MESSAGE_ID)
    return None if found is None else found.decode(errors="backslashreplace")


def make_rows[Row: tuple[Any, ...]](kind: type[Row], *columns: Iterable[Any]) -> Iterator[Row]:
    """Build instances of the NamedTuple `kind` from parallel `columns`.

    This makes no Python call per instance, so it is three times as fast as ``map(kind, *columns)``.
    """
    return cast("Iterator[Row]", map(tuple.__new__, repeat(kind), zip(*columns, strict=False)))


class Acks(Enum):
    """How durable a batch must be before the leader acknowledges it, like Kafka's ``acks`` setting."""

    ALL = types_pb2.ACKS_ALL
    """The batch is committed, and durable on every replica that is in sync. The default."""
    QUORUM = types_pb2.ACKS_QUORUM
    """The batch is committed: durable on a majority of the replicas."""
    LEADER = types_pb2.ACKS_LEADER
    """The batch is durable on the leader only. It may be lost with the leader."""
    NONE = types_pb2.ACKS_NONE
    """The leader does not wait until the batch is durable. It may be lost."""


class Compression(Enum):
    """The codec with which a producer compresses batches. Consumers detect it and decompress automatically."""

    NONE = types_pb2.CODEC_UNSPECIFIED
    ZSTD = types_pb2.CODEC_ZSTD
    LZ4 = types_pb2.CODEC_LZ4


class Isolation(Enum):
    """A consumer's isolation level. Both values mean read committed: open and aborted transactions are hidden."""

    COMMITTED = types_pb2.ISOLATION_LEVEL_UNSPECIFIED
    READ_COMMITTED = types_pb2.ISOLATION_LEVEL_READ_COMMITTED


class NewRecord(NamedTuple, Generic[Sent]):
    """A record to send. An empty key or value is different from ``None``."""

    value: Sent
    key: Key = None
    headers: Headers = ()
    timestamp_ms: Time | None = None
    """A datetime or milliseconds since the Unix epoch, or None for no timestamp."""
    deliver_at_ms: Time = 0
    expires_at_ms: Time = 0
    priority: int = 0
    deliver_after_ms: Duration = 0
    """This field and the three before it apply only to queue groups. See `Producer.send`."""
    id: str = ""
    """The id by which `Client.send_once` deduplicates this record, up to 256 bytes. Readers get it as ``id``."""


@dataclass(frozen=True, slots=True)
class BatchReceipt:
    """Confirms that the broker accepted a batch."""

    topic: str
    partition: int
    base_offset: int | None
    """The offset of the first record. It is None with acks NONE, and for a duplicate whose offset is no longer known,
    which cannot happen with a `Producer`."""
    count: int
    leader_epoch: int
    log_index: int
    append_time_ms: int
    """When the leader appended the batch, in milliseconds since the Unix epoch, by the leader's clock."""
    replicas: tuple[int, ...]
    """Nodes that were known to have the batch on disk when it was acknowledged."""
    duplicate: bool
    """Whether the batch was a retry that had already been accepted. The receipt is then that of the original."""
    queue_us: int
    sync_us: int
    replication_us: int
    """This field and the two before it break down the leader's time, in microseconds."""
    latency_us: int
    """The time from enqueueing the batch's first record to the response, in microseconds on the client's clock."""
    attempts: int
    """How many times the batch was sent, at least 1."""
    topic_id: int = 0
    """The id of the topic, which differs from that of any earlier or later topic with its name. 0 if it is unknown."""


class RecordReceipt(NamedTuple):
    """Confirms that the broker accepted a record. It holds the batch's receipt and the record's position in the
    batch."""

    batch: BatchReceipt
    position: int

    @property
    def topic(self) -> str:
        return self.batch.topic

    @property
    def topic_id(self) -> int:
        return self.batch.topic_id

    @property
    def partition(self) -> int:
        return self.batch.partition

    @property
    def offset(self) -> int | None:
        """The record's offset. It is None only with acks NONE."""
        return None if self.batch.base_offset is None else self.batch.base_offset + self.position

    @property
    def leader_epoch(self) -> int:
        return self.batch.leader_epoch

    @property
    def timestamp_ms(self) -> int:
        """When the leader appended the record, in milliseconds since the Unix epoch."""
        return self.batch.append_time_ms

    @property
    def replicas(self) -> tuple[int, ...]:
        return self.batch.replicas

    @property
    def duplicate(self) -> bool:
        return self.batch.duplicate


class ConsumedRecord(NamedTuple, Generic[Read]):
    """A record that a consumer has read."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: Read
    """If the consumer has a type and the value does not parse, reading this raises InvalidValue."""
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None
    """The producer's timestamp in milliseconds since the Unix epoch, or None if it set none. See `time_ms`."""
    append_time_ms: int
    """When the record was appended. For a record that was mirrored from raftmq, this is the time in the source."""
    leader_epoch: int

    @property
    def id(self) -> str | None:
        """The id that the sender gave the record, or None. See `NewRecord`."""
        return id_in(self.headers)

    @property
    def time_ms(self) -> int:
        """The producer's timestamp, or the append time if it set none, in milliseconds since the Unix epoch.

        Kafka clients see this as the record's timestamp.
        """
        return self.timestamp_ms or self.append_time_ms

    @property
    def topic_id(self) -> int:
        """The id of the topic that the record was read from. It is 0 for a record that was built by hand or unpickled.
        It is not a field of the tuple, and does not affect equality."""
        return 0


@lru_cache(1024)
def record_class(topic_id: int) -> type[ConsumedRecord]:
    """Create a subclass of `ConsumedRecord` that has `topic_id` as a class attribute.

    This costs no memory per record, and programs can still unpack a record into its nine fields.
    """

    def reduce(record: ConsumedRecord) -> tuple[object, ...]:
        return ConsumedRecord, tuple(record)

    members = {"__slots__": (), "__reduce__": reduce, "topic_id": topic_id}
    return type(ConsumedRecord.__name__, (ConsumedRecord,), members)


@dataclass(frozen=True, slots=True)
class ConsumedBatch[V = bytes | None]:
    """A non-empty run of consecutive records from one partition.

    Small stored batches are joined, up to 1,000 records or about a second of the application's work.
    """

    topic: str
    partition: int
    records: tuple[ConsumedRecord[V], ...]
    next_offset: int
    """The offset at which to continue reading after the batch."""
    high_watermark: int
    """The partition's high watermark when the batch was fetched. Subtract `next_offset` to get the lag."""


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """The offset bounds of a partition. Records can be read in [log_start_offset, high_watermark)."""

    partition: int
    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    offset_appended_at: int | None = None
    """The first offset appended at or after the requested time, or the high watermark if there is no such record yet.
    None if no time was requested."""
    group_start_offset: int = 0
    """Where a consumer group without a committed offset starts. This skips records that are about to be removed."""


@dataclass(frozen=True, slots=True)
class ProducerDescription:
    """The state that a partition keeps about an idempotent producer."""

    partition: int
    producer_id: int
    producer_epoch: int
    first_sequence: int
    """A retry of a batch with this sequence number or a later one gets its original offset. For earlier batches, the
    partition knows only that they were accepted.
    """
    last_sequence: int
    last_offset: int
    """Offset of the producer's last record."""
    last_append_time_ms: int
    """When the last batch was appended, in milliseconds since the Unix epoch, by the leader's clock."""
    expires_in_ms: int
    """The partition forgets the producer after this time without an append, as long as it has a leader."""


@dataclass(frozen=True, slots=True)
class QuotaDescription:
    """A client's cluster-wide rate limits. 0 means no limit."""

    client_id: str
    """The client id. It is empty for the default quota, which applies to each client without its own."""
    produce_bytes_per_s: int
    fetch_bytes_per_s: int
    requests_per_s: int
