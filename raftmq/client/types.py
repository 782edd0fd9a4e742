"""Value objects that programs give to the client and get from it. None of them is a protobuf message.

Objects that are made once per record are NamedTuples, which are three times cheaper to make than frozen dataclasses.
All others are frozen dataclasses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from itertools import repeat
from typing import Any, NamedTuple, TypeVar, cast

from raftmq.survey.types import ClusterDescription as ClusterDescription
from raftmq.survey.types import ClusterNodeDescription as ClusterNodeDescription
from raftmq.survey.types import ClusterVersion as ClusterVersion
from raftmq.survey.types import NodeDescription as NodeDescription
from raftmq.survey.types import NodeLink as NodeLink
from raftmq.survey.types import NodeShare as NodeShare
from raftmq.survey.types import NodeView as NodeView
from raftmq.survey.types import OperationDescription as OperationDescription
from raftmq.survey.types import OperationPlan as OperationPlan
from raftmq.survey.types import PartitionDescription as PartitionDescription
from raftmq.survey.types import PlannedMove as PlannedMove
from raftmq.survey.types import ReplicaDescription as ReplicaDescription
from raftmq.survey.types import Restraint as Restraint
from raftmq.survey.types import ServerDescription as ServerDescription
from raftmq.survey.types import TopicDescription as TopicDescription
from raftmq.survey.types import VersionHold as VersionHold
from raftmq.v1 import types_pb2

Headers = Sequence[tuple[str, bytes]]

Row = TypeVar("Row", bound=tuple[Any, ...])


def make_rows(kind: type[Row], *columns: Iterable[Any]) -> Iterator[Row]:
    """``map(kind, *columns)`` for a NamedTuple, in a third of the time: no Python function is called for a row."""
    return cast("Iterator[Row]", map(tuple.__new__, repeat(kind), zip(*columns, strict=False)))


class Acks(Enum):
    """When the leader acknowledges a batch."""

    ALL = types_pb2.ACKS_ALL
    """The batch is committed, and durable on every replica that is in sync. The default."""
    QUORUM = types_pb2.ACKS_QUORUM
    """The batch is committed: durable on a majority of the replicas."""
    LEADER = types_pb2.ACKS_LEADER
    """The batch is durable on the leader only. It may be lost with the leader."""
    NONE = types_pb2.ACKS_NONE
    """The leader does not wait until the batch is durable. It may be lost."""


class Compression(Enum):
    """How a producer compresses a batch. Consumers find the codec in the batch, and decompress it."""

    NONE = types_pb2.CODEC_UNSPECIFIED
    ZSTD = types_pb2.CODEC_ZSTD
    LZ4 = types_pb2.CODEC_LZ4


class Isolation(Enum):
    """Which records a consumer may read. Both levels are equal until there are transactions."""

    COMMITTED = types_pb2.ISOLATION_LEVEL_UNSPECIFIED
    READ_COMMITTED = types_pb2.ISOLATION_LEVEL_READ_COMMITTED


class NewRecord(NamedTuple):
    """A record to be sent. An empty key or value differs from ``None``."""

    value: bytes | None
    key: bytes | None = None
    headers: Headers = ()
    timestamp_ms: int | None = None
    """Milliseconds since the Unix epoch; None: the record has no timestamp."""
    deliver_at_ms: int = 0
    expires_at_ms: int = 0
    priority: int = 0
    deliver_after_ms: int = 0
    """This field and the three above are for queues; see `Producer.send`."""


@dataclass(frozen=True, slots=True)
class BatchReceipt:
    """Proof of an accepted batch."""

    topic: str
    partition: int
    base_offset: int | None
    """Offset of the first record. None with acks NONE; and for a duplicate whose offset is no longer known, which a
    `Producer` never meets."""
    count: int
    leader_epoch: int
    log_index: int
    append_time_ms: int
    """When the leader appended the batch, in milliseconds since the Unix epoch, by the leader's clock."""
    replicas: tuple[int, ...]
    """Nodes that were known to have the batch on disk when it was acknowledged."""
    duplicate: bool
    """The batch was a retry, and had been accepted before; the receipt is that of the first time."""
    queue_us: int
    sync_us: int
    replication_us: int
    """This field and the two above: how the leader's time was spent, in microseconds."""
    latency_us: int
    """From the batch's first record entering the producer to the answer, in microseconds of the client's clock."""
    attempts: int
    """How many times the batch was sent, at least 1."""
    topic_id: int = 0
    """The id of the topic, which differs from that of any earlier or later topic with its name. 0 if it is unknown."""


class RecordReceipt(NamedTuple):
    """Proof of an accepted record: the receipt of its batch, and its position in the batch."""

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
        """The record's offset. None only with acks NONE: with any other, a producer always learns it."""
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


class ConsumedRecord(NamedTuple):
    """A record as a consumer reads it."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None
    """The producer's time in milliseconds since the Unix epoch; None: the producer set none. See `time_ms`."""
    append_time_ms: int
    leader_epoch: int

    @property
    def time_ms(self) -> int:
        """The producer's time, or when the record was appended where the producer set none; since the Unix epoch. That
        is the time which Kafka's clients see."""
        return self.timestamp_ms or self.append_time_ms

    @property
    def topic_id(self) -> int:
        """The id of the topic that the record was read from. It is 0 for a record that was built by hand or unpickled.
        It is not a field of the tuple, and does not affect equality."""
        return 0


@lru_cache(1024)
def record_class(topic_id: int) -> type[ConsumedRecord]:
    """Return the class for the records of one topic. Keeping the id in the class costs nothing per record, and programs
    can still unpack a record into its nine fields."""

    def reduce(record: ConsumedRecord) -> tuple[object, ...]:
        return ConsumedRecord, tuple(record)

    members = {"__slots__": (), "__reduce__": reduce, "topic_id": topic_id}
    return type(ConsumedRecord.__name__, (ConsumedRecord,), members)


@dataclass(frozen=True, slots=True)
class ConsumedBatch:
    """Consecutive records of one partition. Never empty."""

    topic: str
    partition: int
    records: tuple[ConsumedRecord, ...]
    next_offset: int
    """The offset at which to continue reading after the batch."""
    high_watermark: int
    """First offset that could not be read yet when the batch was fetched. Minus `next_offset`: the lag."""


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """Bounds of a partition: records can be read in [log_start_offset, high_watermark)."""

    partition: int
    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    offset_appended_at: int | None = None
    """First offset that was appended at the requested time or later; the high watermark where there is no such record
    yet. None: no time was requested."""
    group_start_offset: int = 0
    """Where a consumer group begins that has committed nothing: behind records that are about to be removed."""


@dataclass(frozen=True, slots=True)
class ProducerDescription:
    """What a partition stores about an idempotent producer."""

    partition: int
    producer_id: int
    producer_epoch: int
    first_sequence: int
    """If a batch with this sequence or a later one is sent again, the partition answers with its offset. Of earlier
    batches it only knows that they were accepted."""
    last_sequence: int
    last_offset: int
    """Offset of the producer's last record."""
    last_append_time_ms: int
    """When the last batch was appended, in milliseconds since the Unix epoch, by the leader's clock."""
    expires_in_ms: int
    """The partition forgets the producer after this time without an append, as long as it has a leader."""


@dataclass(frozen=True, slots=True)
class QuotaDescription:
    """The limits of a client per second, over all nodes; 0: no limit."""

    client_id: str
    """Empty: the limits of each client that has no quota of its own."""
    produce_bytes_per_s: int
    fetch_bytes_per_s: int
    requests_per_s: int
