"""The interfaces through which a node reaches the outside world: disk, network and clocks.

- ``Store`` is the node's disk. Writes are ordered, and a write is durable only after ``sync`` has returned. Both
  implementations must pass the same conformance test suite.
- ``Transport`` sends frames to other nodes. It may lose, delay, reorder and duplicate frames, but it never blocks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Protocol

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, Generation, GroupId, LogIndex, NodeId, Offset, StoreId, Term, Tick
from raftmq.core.raft.messages import Message
from raftmq.core.raft.types import HardState, Membership, SnapshotMeta
from raftmq.core.records.batch import FLAG_SPARSE, MIRRORED_VERSION
from raftmq.core.records.log_entry import CHAIN_START, LogEntry
from raftmq.core.records.state_machine import StateKind as StateKind
from raftmq.core.records.state_machine import TopicKind
from raftmq.v1 import types_pb2


class StorageError(Exception):
    """A write, sync or read failed: the node must stop (fail-stop), and must not retry."""


class SegmentDamaged(StorageError):
    """A read met damage in a segment file, which can be repaired without replacing the whole replica.

    `number` identifies the file among those of `generation`, and the next file begins with entry `next_index`.
    """

    def __init__(self, message: str, generation: Generation, number: int, next_index: LogIndex) -> None:
        super().__init__(message)
        self.generation = generation
        self.number = number
        self.next_index = next_index


class StorageRepaired(StorageError):
    """The database has met damage and must be closed. The damage has been repaired, so a new process may continue."""


class StorageExhausted(Exception):
    """The node's storage has run out of disk space, inodes, a quota, open files or memory, or lacks a permission. If a
    write or sync raises this, the process must stop, as after a StorageError. But no data is damaged, and a new process
    may continue.
    """


class StorageStalled(Exception):
    """Storage cannot accept a write now, because RocksDB is throttling writes or the disk is full. No part of the batch
    was applied: the caller must build the batch again after ``pause_s`` seconds.
    """

    def __init__(self, reason: str, pause_s: float = 0.005) -> None:
        super().__init__(reason)
        self.pause_s = pause_s


class StorageRefused(Exception):
    """The data directory must not be opened: it is locked, belongs to another node, or has another format. The text
    says what to do."""


@frozen
class LogAnchor:
    """The term, checksum, offset and timestamps of the entry just before the start of a log. They are kept because that
    entry itself may have been removed.
    """

    term: Term = Term(0)
    chain: bytes = CHAIN_START
    offset: Offset = Offset(0)
    log_tick: int = 0
    wall_ms: int = 0

    @classmethod
    def after(cls, entry: LogEntry) -> LogAnchor:
        return cls(entry.term, entry.chain, entry.next_offset, entry.log_tick, entry.wall_ms)


@frozen
class ReplicaRow:
    """The stored metadata of a replica, such as its Raft hard state and configurations, in the ``raft`` column family.
    A node reads it before it reads the replica's log."""

    group: GroupId
    generation: Generation
    hard_state: HardState
    memberships: tuple[tuple[LogIndex, Membership], ...]
    commit_index: LogIndex = LogIndex(0)
    raft_start: LogIndex = LogIndex(1)
    anchor: LogAnchor = LogAnchor()
    log_start_offset: Offset = Offset(0)
    suspect: bool = False
    installing: Generation | None = None
    """The generation to which a snapshot is being written, which will replace `generation`. A new process cannot
    continue the snapshot, and drops this generation at its start."""
    damaged: Generation | None = None
    """The replica's former generation, which was found damaged; the replica was then rebuilt. It is kept until the
    replica is no longer suspect, which means that it has all entries again."""
    kind: TopicKind = TopicKind.RECORDS
    """Selects the state machine that the log is applied to."""


# -- write operations: a batch is a sequence of operations, applied in order, all or none ------------------------


@frozen
class PutEntries:
    """A write operation that appends contiguous entries to a replica's log, with their payloads and offset index
    entries.
    """

    generation: Generation
    entries: tuple[LogEntry, ...]


@frozen
class TruncateFrom:
    """A write operation that removes every log entry at or after ``index``. ``offset`` is the offset of the first
    removed record."""

    generation: Generation
    index: LogIndex
    offset: Offset


@frozen
class TrimPoint:
    """The start of a log: the index of its first entry, the offset of its first record, and the wall-clock timestamp of
    the entry before (0 if there was none)."""

    index: LogIndex
    offset: Offset
    wall_ms: int


@frozen
class TrimBefore:
    """A write operation that removes the oldest entries of a log, from its current start ``begin`` up to its new start
    ``end``.

    Entries that the same batch writes must be at or after ``end``. If the log ends before ``end``, it continues there.
    """

    generation: Generation
    begin: TrimPoint
    end: TrimPoint


@frozen
class PutReplica:
    """A write operation that stores a replica's metadata (``ReplicaRow``)."""

    row: ReplicaRow


@frozen
class DropReplica:
    """A write operation that deletes a replica's data. A disk can hold several copies of a replica, for example while
    it installs a snapshot, and ``generation`` selects one. The replica's metadata is deleted too if it refers to that
    copy.
    """

    group: GroupId
    generation: Generation


class LogRowKind(IntEnum):
    """The type tags of rows that describe a replica's stored log. They are stored beside the state machine's rows, but
    are no part of its state, and never leave this disk. The numbers are on disk: never change or reuse one."""

    SUMMARY = 253
    SEGMENT = 254


RowKind = StateKind | LogRowKind


@frozen
class PutState:
    """A write operation that stores one key-value pair of a state machine's persisted state, or removes it if ``value``
    is None.
    """

    generation: Generation
    kind: RowKind
    key: bytes
    value: bytes | None


@frozen
class DropState:
    """A write operation that removes the keys in [``begin``, ``end``) of one kind of a state machine's persisted state.
    Its cost does not depend on their number, but each one slows later reads a little, so use it only for large ranges.
    """

    generation: Generation
    kind: StateKind
    begin: bytes
    end: bytes | None
    """None means the end of this kind's keys."""


@frozen
class PutCompacted:
    """A write operation that stores key-value pairs of a replica's compacted segment, which holds the records that
    survived log compaction. A value of ``None`` deletes the key. ``records.compacted_segment`` defines the keys.
    """

    generation: Generation
    rows: tuple[tuple[bytes, bytes | None], ...]


@frozen
class PutNodeValue:
    """A write operation that stores a node-wide value, such as the cluster id, in the ``node`` column family."""

    name: str
    value: bytes


WriteOp = (
    PutEntries
    | TruncateFrom
    | TrimBefore
    | PutReplica
    | DropReplica
    | PutState
    | DropState
    | PutCompacted
    | PutNodeValue
)


@frozen
class BatchRow:
    """A batch of records, as `Store.read_batches` returns it."""

    base_offset: Offset
    count: int
    index: LogIndex
    term: Term
    wall_ms: int
    header: bytes
    """Serialised ``raftmq.v1.BatchHeader``."""
    payload: bytes
    span: int = 0
    """Number of offsets that the batch covers if it has gaps, or 0 if it covers exactly `count`."""

    @classmethod
    def of(cls, entry: LogEntry) -> BatchRow:
        row = cls(entry.base_offset, entry.count, entry.index, entry.term, entry.wall_ms, entry.inline, entry.payload)
        return row.with_gaps() if entry.version == MIRRORED_VERSION else row

    def with_gaps(self) -> BatchRow:
        """Return this batch with its true record count if its offsets have gaps. Use it for a batch built from a log
        entry, whose `count` includes the gaps."""
        try:
            header = types_pb2.BatchHeader.FromString(self.header)
        except DecodeError:
            return self  # its reader reports the damage
        return replace(self, count=header.count, span=self.count) if header.flags & FLAG_SPARSE else self

    @property
    def next_offset(self) -> Offset:
        return Offset(self.base_offset + (self.span or self.count))


@frozen
class LostWritesRecord:
    """A permanent record that this disk once lost synced writes, so it may have forgotten whole replicas and their Raft
    votes. By contrast, the ``suspect`` flag, which marks one replica as possibly missing data, is temporary.

    If a Raft group with an id up to ``group`` has no replica on this disk, a lost replica may have voted in it. A new
    replica of that group must therefore be created as suspect, in ``term``.
    """

    group: GroupId
    term: Term


@frozen
class StoreIdentity:
    """The id and boot count of a node's disk. ``suspect`` means that synced writes were found missing when this process
    opened the disk.
    """

    store_id: StoreId
    boot_count: BootCount
    suspect: bool
    lost: LostWritesRecord | None = None


class StoreReader(Protocol):
    """Reads the logs and the persisted state machine state on one node's disk, on any thread."""

    def scan_headers(self, generation: Generation, first: LogIndex) -> Iterator[LogEntry]:
        """Yield log entries from index `first` on, without their payloads. Checks that they are contiguous, and
        verifies each entry's CRC and the running checksum that links it to the previous entry.
        """

    def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Return the entries `first` to `last` with payloads, checked. If they exceed `max_bytes`, return fewer
        entries, but at least one. Raises StorageError, also if one of them is missing. Damage in a segment file only
        ends the result, unless it affects the first entry."""

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        """Return batches from the batch that contains `offset` up to `end` (exclusive). Returns at least one batch, if
        there is any, even if it exceeds `max_bytes`. Raises StorageError if batches follow but none holds `offset`."""

    def offset_at(self, generation: Generation, wall_ms: int) -> Offset | None:
        """Return the base offset of the first batch appended at or after `wall_ms`, or None if there is none."""

    def state(
        self, generation: Generation, kind: RowKind, begin: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the stored keys in [`begin`, `end`) and their values for one kind of state machine state, sorted by key
        and as of this call."""

    def state_values(self, generation: Generation, kind: RowKind, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each of these keys of the state machine's state, or None for a missing key."""

    def scan_compacted(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs of a replica's compacted segment (the records that survived log compaction) in the
        key range [`begin`, `end`), sorted by key. They reflect the time of the call, except that pairs after a long run
        of deleted keys may be read later.
        """

    def compacted_values(self, generation: Generation, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each of these keys in the compacted segment, or None for a missing key."""


class Store(StoreReader, Protocol):
    """One node's disk: every replica's log, Raft hard state and persisted state machine state.

    ``write``, ``sync`` and ``close`` are called by one thread at a time; reads may come from other threads at any
    moment and see what was written, synced or not.
    """

    @property
    def identity(self) -> StoreIdentity: ...

    def node_value(self, name: str) -> bytes | None:
        """Return the value of a key in the ``node`` column family, or None if it does not exist."""

    def replicas(self) -> list[ReplicaRow]:
        """Return the stored metadata of all replicas on this disk, sorted by Raft group.

        If the disk's identity is suspect, each row is suspect and has a raised term.
        """

    def write(self, ops: Sequence[WriteOp]) -> None:
        """Apply `ops` in order, all or none. Readers see the changes at once; they are durable after the next ``sync``.
        Ops that break a log's order are a bug and fail an assertion.

        Raises StorageStalled (nothing was applied, the caller tries again later), StorageError or StorageExhausted (the
        node must stop).
        """

    def sync(self) -> None:
        """Make every write before this call durable. Releases the GIL. Raises StorageError."""

    def settle(self) -> None:
        """Sync the checkpoint file that records how much data was synced, which is used to detect lost writes at
        start-up. The next ``sync`` does this too, so call this only after about 50 ms without writes. Like ``sync``, it
        must be called by one thread at a time. Raises StorageError.
        """

    def mark_all_suspect(self, term: Term, boot_count: BootCount, ops: Sequence[PutNodeValue]) -> None:
        """Mark every replica as possibly having lost writes (``suspect``). Use this when the disk has forgotten Raft
        votes or acknowledgements in terms up to `term`. The replicas move to a term above `term`, and the next boot
        count will exceed `boot_count`. These changes and `ops` are durable when the method returns.

        Call this before any other write, and reopen the store afterwards. Raises StorageError.
        """

    def close(self) -> None:
        """Flush and close. Idempotent."""


# -- snapshots: a stream of parts from one replica to another ----------------------------------------------------------


@frozen
class SnapshotHead:
    """The header of a snapshot stream. It is followed by the records that survived log compaction, the log entries from
    ``first_index`` to ``meta.index``, the state machine's state at ``meta.index``, and ``SnapshotEnd``.
    """

    meta: SnapshotMeta
    chain: bytes
    """The running checksum of all log entries up to ``meta.index``."""
    raft_start: LogIndex
    """The index of the first entry in the sender's log, which follows ``anchor``."""
    anchor: LogAnchor
    first_index: LogIndex
    base: bytes = b""
    """The summary of the sender's compacted segment: what remains of the entries before ``raft_start``. It is
    empty if nothing readable remains."""


@frozen
class SnapshotSegment:
    """A snapshot part with records that survived log compaction, in offset order. These parts precede the log entries,
    and are sent only if the snapshot begins at the start of the log (``first_index`` equals ``raft_start`` in its
    ``SnapshotHead``).
    """

    records: tuple[tuple[Offset, bytes], ...]
    """Pairs of an offset and the record's stored value."""


@frozen
class SnapshotEntries:
    """A snapshot part with consecutive log entries."""

    entries: tuple[LogEntry, ...]


@frozen
class SnapshotState:
    """A snapshot part with the state machine's keys and values at ``meta.index``, sorted by kind and key."""

    rows: tuple[tuple[StateKind, bytes, bytes], ...]


@frozen
class SnapshotEnd:
    """The last part of a snapshot. ``digest`` is a checksum of the state machine's keys and values
    (``replica.stored_state.StateDigest``). Log entries have separate checksums."""

    digest: bytes


SnapshotPart = SnapshotHead | SnapshotSegment | SnapshotEntries | SnapshotState | SnapshotEnd


# -- transport -----------------------------------------------------------------------------------------------------


class Channel(IntEnum):
    """Identifies one of the streams from one node to another. Each stream has a separate connection."""

    RAFT = 1
    BULK = 2


class DiskSpaceLevel(IntEnum):
    """How much free space the file system with a node's data has."""

    AMPLE = 0
    LOW = 1
    """The node accepts no records from producers, and its replicas do not count as in sync."""
    FULL = 2
    """The node accepts no records from other leaders either."""


@frozen
class LedGroupList:
    """The part of a node heartbeat that lists, with their terms, the Raft groups that the sender leads and the receiver
    replicates.
    """

    version: int
    terms: dict[GroupId, Term]
    since: int = 0
    """If not 0, `terms` is a delta with only the groups that changed since this version. Removed groups have term 0."""


ListenerAddresses = tuple[tuple[str, str, int], ...]
"""The key, host and port of each address that named listeners advertise. A key looks like ``outside.kafka_port``."""


@frozen
class NodeHeartbeat:
    """A single heartbeat for all Raft groups that two nodes share. ``led`` lists the groups that the sender leads, and
    is None if the receiver has already acknowledged version ``led_version`` of that list.
    """

    sequence: int
    led_version: int
    led: LedGroupList | None
    disk: DiskSpaceLevel = DiskSpaceLevel.AMPLE
    """How much free disk space the sender has."""
    wall_ms: int = 0
    """The sender's wall clock, or 0 if it was not sent."""
    is_leaving: bool = False
    """Whether the sender is about to stop."""
    downgrade_window_ms: int = 0
    """How long the sender wants the cluster version unchanged after an upgrade. 0 means until an operator raises it."""
    lateness_ms: int = 0
    """The sender's expected event loop delay, in milliseconds."""
    kafka_address: tuple[str, int] | None = None
    """The sender's address for Kafka clients. It is sent only together with ``led``."""
    listener_addresses: ListenerAddresses = ()
    """The addresses of the sender's named listeners. They are sent only together with ``led``."""
    is_backlogged: bool = False
    """Whether so many entries wait for the sender's disk that it should be sent only small appends."""
    waiting_ms: int = 0
    """How long clients' work has recently waited on the sender, beyond `lateness_ms`."""
    has_read_errors: bool = False
    """Whether the sender's disk refuses reads."""


@frozen
class NodeHeartbeatAck:
    """Acknowledges a heartbeat. ``disputed`` lists the Raft groups that the heartbeat's sender claims to lead, but in
    which the acknowledging node does not follow it in the claimed term. Each group maps to the acknowledging node's
    term, or to 0 if that node has no replica."""

    sequence: int
    led_version: int
    disputed: dict[GroupId, Term]


@frozen
class LeaderNotice:
    """A leader's announcement to all nodes of its leadership and of the in-sync replicas."""

    group: GroupId
    term: Term
    leader: NodeId
    in_sync: tuple[NodeId, ...]
    sequence: int = 0
    """Orders the notices of one term: later ones have higher numbers. It is 0 from releases that do not number them."""


@frozen
class GroupMessage:
    """A Raft message and the Raft group that it belongs to. Entries in an ``AppendEntries`` have a ``LogEntry`` as
    payload.
    """

    group: GroupId
    message: Message


@frozen
class Frame:
    """A batch of heartbeats and Raft messages that one node sends to another. Heartbeats and votes precede appends."""

    heartbeat: NodeHeartbeat | None = None
    heartbeat_ack: NodeHeartbeatAck | None = None
    messages: tuple[GroupMessage, ...] = ()
    notices: tuple[LeaderNotice, ...] = ()

    @property
    def is_one_message(self) -> bool:
        """Whether the frame holds a single Raft message and nothing else."""
        return len(self.messages) == 1 and self.heartbeat is None and self.heartbeat_ack is None and not self.notices


@frozen
class PeerInfo:
    """The identity of the peer that sent a frame, taken from the first message of its stream."""

    node: NodeId
    store: StoreId
    boot: BootCount


class Receiver(Protocol):
    """The callbacks of a transport, which it calls on the event loop's thread."""

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        """Handle a frame from a peer. This must not block."""

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        """Handle a new or re-established stream *to* `node`. Frames that were sent before it may be lost."""

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        """Handle the end of `node`'s process: a live stream ended, and a new connection was refused or was closed
        before the handshake.

        Called at most once per accepted stream. A proxy or firewall can cause a false report, which may cost an
        election but never safety; the same boot can then be reported again.
        """


class Transport(Protocol):
    """Sends frames to other nodes. ``send`` never blocks and never fails. When a peer's bounded queue is full or the
    peer is not connected, the transport drops the frame, and calls ``on_peer_up`` when the sender should start over.
    Only the newest queued heartbeat and the newest queued heartbeat acknowledgement are sent."""

    def send(self, node: NodeId, channel: Channel, frame: Frame) -> None: ...

    def has_room(self, node: NodeId, channel: Channel, more: int) -> bool:
        """Return whether the send queue to `node` would still be well below its limit with `more` additional bytes, so
        that further log entries may be sent. This is always true for a peer that is not connected.
        """


class Duplex(Protocol):
    """One end of a stream of messages between two nodes. What arrives is a prefix of what was sent."""

    @property
    def has_room(self) -> bool:
        """Whether nothing waits to be sent."""

    def send(self, message: bytes) -> None:
        """Send or queue a message. This never blocks, and does nothing once the stream is closed."""

    def close(self) -> None: ...


class DuplexReceiver(Protocol):
    def on_message(self, message: bytes) -> None: ...

    def on_closed(self) -> None:
        """Called once, last, whichever end has closed the stream and whyever."""


AcceptDuplex = Callable[[Duplex], DuplexReceiver]

Forward = Callable[[NodeId, str, bytes, int], Awaitable[bytes]]
"""Forwards a call, given the node, method, request and remaining milliseconds, and returns the response. Raises
RaftmqError."""


class Clock(Protocol):
    """The node's only source of time."""

    def tick(self) -> Tick:
        """Return monotonic milliseconds."""

    def wall_ms(self) -> int:
        """Return the milliseconds since the Unix epoch. This clock may jump."""
