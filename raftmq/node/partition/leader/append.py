"""Append requests, their pending acknowledgements, and the counters of acknowledged and fetched records."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.histogram import SECONDS, Histogram
from raftmq.common.ids import GroupId, LogIndex, NodeId, Offset, Term, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Settle
from raftmq.core.records.batch import CheckedBatch, PlainRecords, Sized
from raftmq.errors import DeadlineExceeded, LeadershipLost, Outcome, RaftmqError
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.leader.transactions import Enlistment
from raftmq.settings import NO_LIMIT, DepthLimit, Overflow

PERSISTED_NOTES = 4096


class Acks(IntEnum):
    """The durability that an entry must reach before it is acknowledged. The values match ``raftmq.v1.Acks``.

        LEADER   the leader's own disk holds the entry
        QUORUM   the entry is committed and applied
        ALL      QUORUM, and every replica in sync holds it durably

    A request completes exactly once: when its condition holds, at its deadline, or when leadership is lost.
    """

    ALL = 1
    QUORUM = 2
    LEADER = 3
    NONE = 4


class RecordPlacement(NamedTuple):
    """The result for one record or part with a deduplication id: its offset and append time, or those of the original
    if it is a duplicate.
    """

    offset: Offset
    is_duplicate: bool
    wall_ms: int
    term: int = 0
    log_index: int = 0
    """This field and the one before it are set only for a duplicate part."""


@frozen
class Ack:
    """The acknowledgement of an append. ``base_offset`` is None for a duplicate whose offset is no longer known."""

    base_offset: Offset | None
    count: int
    term: Term
    index: LogIndex
    wall_ms: int
    replicas: tuple[NodeId, ...]
    duplicate: bool
    queue_ms: int
    sync_ms: int
    replication_ms: int
    places: Sequence[RecordPlacement] = ()
    """One place for each record id or part that was sent. `count` includes only the appended records."""


@dataclass(slots=True)
class PendingAck:
    """A request that is waiting for its acknowledgement. ``done`` is called once, with the ``Ack`` or an error."""

    index: LogIndex
    term: Term
    base_offset: Offset | None
    count: int
    acks: Acks
    deadline: Tick
    done: Callable[[Ack | RaftmqError], None]
    proposed_at: Tick
    duplicate: bool = False
    wall_ms: int = 0
    queue_ms: int = 0
    """How long the records waited for the append."""
    places: Sequence[RecordPlacement] = ()
    ended: bool = False

    def end(self, answer: Ack | RaftmqError) -> None:
        if not self.ended:
            self.ended = True
            self.done(answer)

    def deadline_error(self, applied: LogIndex) -> DeadlineExceeded:
        """Return the DeadlineExceeded error for this request. Its outcome is APPLIED if the request's entry is at or
        below index `applied`, and UNKNOWN otherwise."""
        if self.index <= applied:
            where = "" if self.base_offset is None else f" at offset {self.base_offset}"
            return DeadlineExceeded(
                f"the batch was committed{where}, but not every in-sync replica confirmed it in time",
                outcome=Outcome.APPLIED,
                metadata={} if self.base_offset is None else {"base_offset": str(self.base_offset)},
            )
        return DeadlineExceeded(
            f"the batch was appended at log index {self.index}, but not committed in time: it may still be committed",
            outcome=Outcome.UNKNOWN,
            metadata={"log_index": str(self.index)},
        )


Waiting = list[tuple[LogIndex, int, PendingAck]]
"""A heap of the requests at one acks level, ordered by log index and then by arrival."""


class PendingAcks:
    """The pending acknowledgements of one partition, kept by its leader."""

    def __init__(self) -> None:
        self._sequence_numbers = count()
        self.for_leader: Waiting = []
        self.for_quorum: Waiting = []
        self.for_all: Waiting = []
        self._heaps_by_acks = {Acks.LEADER: self.for_leader, Acks.QUORUM: self.for_quorum, Acks.ALL: self.for_all}
        self.size = 0
        """The number of requests in the heaps. It includes expired ones until their entry is reached."""
        self._deadlines: list[tuple[Tick, int, PendingAck]] = []
        self._persist_times: deque[tuple[LogIndex, Tick]] = deque(maxlen=PERSISTED_NOTES)
        """Pairs of an index and the time when the leader persisted it, newest last. Receipts take their timings from
        it."""

    def __len__(self) -> int:
        return self.size

    def add(self, pending: PendingAck) -> None:
        number = next(self._sequence_numbers)
        heappush(self._heaps_by_acks[pending.acks], (pending.index, number, pending))
        self.size += 1
        if len(self._deadlines) > 64 and len(self._deadlines) > 4 * self.size:
            # Most were acknowledged long before their deadline, so drop those from the heap.
            self._deadlines = [item for item in self._deadlines if not item[2].ended]
            heapify(self._deadlines)
        heappush(self._deadlines, (pending.deadline, number, pending))

    def deadline(self) -> Tick | None:
        """Return the earliest deadline of the pending requests."""
        while self._deadlines and self._deadlines[0][2].ended:
            heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def pop_up_to(self, acks: Acks, index: LogIndex) -> list[PendingAck]:
        """Remove and return the produce requests that wait for the level `acks` and whose entries are at or below
        `index`, in log order. The caller acknowledges them.
        """
        heap = self._heaps_by_acks[acks]
        taken: list[PendingAck] = []
        while heap and heap[0][0] <= index:
            pending = heappop(heap)[2]
            self.size -= 1
            if not pending.ended:
                taken.append(pending)
        return taken

    def on_persisted(self, index: LogIndex, now: Tick) -> None:
        """Record that the leader has persisted all entries up to `index`."""
        if not self._persist_times or self._persist_times[-1][0] < index:
            self._persist_times.append((index, now))

    def persisted_at(self, index: LogIndex, now: Tick) -> Tick:
        """Return when the leader persisted `index`, or `now` if that is not known."""
        position = bisect_left(self._persist_times, (index,))
        return self._persist_times[position][1] if position < len(self._persist_times) else now

    def expire(self, now: Tick, applied: LogIndex) -> None:
        """Fail every request whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now:
            pending = heappop(self._deadlines)[2]
            if not pending.ended:
                pending.end(pending.deadline_error(applied))

    def lose_leadership(self, hint: str, applied: LogIndex) -> None:
        """Fail all requests. Entries up to `applied` are committed; the next leader may or may not keep the later
        ones."""
        for heap in self._heaps_by_acks.values():
            for _, _, pending in heap:
                error: RaftmqError = LeadershipLost(
                    f"leadership was lost before the batch was acknowledged ({hint})",
                    outcome=Outcome.APPLIED if pending.index <= applied else Outcome.UNKNOWN,
                )
                pending.end(error)
            heap.clear()
        self.size = 0
        self._deadlines.clear()


Done = Callable[[Ack | RaftmqError], None]
"""Called once, with the acknowledgement or the error. It may be called in the middle of a round, so it only records the
result."""


@dataclass(frozen=True)
class TopicLimits:
    """The limits that the settings of a topic and its work queues (queue groups) place on each append."""

    min_in_sync: int
    max_batch_bytes: int
    """Maximum size of a shared entry. The size of a client's batch is checked when it is parsed."""
    depth: DepthLimit = NO_LIMIT
    """The depth limit of the partition."""
    queue_groups: Sequence[QueueGroupRecord] = ()
    """The queue groups that apply backpressure to producers."""

    @cached_property
    def is_bounded(self) -> bool:
        """Whether the partition or one of its work queues (queue groups) has a backlog limit."""
        return bool(self.depth or self.queue_groups)

    @cached_property
    def may_block(self) -> bool:
        """Whether an append waits for space if the partition is full."""
        depths = (self.depth, *(group.settings.depth for group in self.queue_groups))
        return any(depth and depth.overflow is Overflow.BLOCK for depth in depths)


@frozen
class AppendRequest:
    """Records for one partition, with the conditions for appending them."""

    records: CheckedBatch | PlainRecords
    """A batch gets an entry of its own; plain records may share one with those of other requests."""
    acks: Acks
    limits: TopicLimits
    expected_offset: Offset | None = None
    """For a batch, append only if its first record gets this offset, and otherwise raise UnexpectedOffset."""
    settled: Sequence[Settle] = ()
    """Queue messages that are settled atomically with this batch, in the same entry."""
    enlistment: Enlistment | None = None
    """Set for the first batch of a transaction. See ``transactions.Enlistments``."""


@frozen
class PendingAppend:
    """A request that has reached the leader. Its result is passed to ``done``."""

    request: AppendRequest
    arrived: Tick
    deadline: Tick
    done: Done


@dataclass(slots=True)
class Flow:
    """Traffic counters of one Raft group while this node leads it, since the process started. They are updated per
    batch, never per record."""

    batches: int = 0
    records: int = 0
    bytes: int = 0
    """Payload bytes after compression."""


class Traffic:
    """Traffic counters by Raft group. They outlive the local replica, so that their sums never decrease."""

    def __init__(self) -> None:
        self.produced: defaultdict[GroupId, Flow] = defaultdict(Flow)
        """Acknowledged batches, not counting duplicates."""
        self.fetched: defaultdict[GroupId, Flow] = defaultdict(Flow)
        self.stages = {name: Histogram(SECONDS[2:]) for name in ("queue", "sync", "replication")}
        """Latency per stage of batches with acks QUORUM or ALL, in seconds, to the millisecond as in their receipts."""
        self.acknowledgement = Histogram(SECONDS[2:])
        """The total latency of all stages."""

    def count_acknowledged(self, group: GroupId, batch: Sized, acks: Acks, ack: Ack) -> None:
        if ack.duplicate:
            return
        flow = self.produced[group]
        flow.batches += 1
        flow.records += ack.count
        flow.bytes += len(batch.payload) * ack.count // batch.count  # duplicates among its records are left out
        if acks in (Acks.ALL, Acks.QUORUM):
            self.stages["queue"].add(ack.queue_ms / 1000)
            self.stages["sync"].add(ack.sync_ms / 1000)
            self.stages["replication"].add(ack.replication_ms / 1000)
            self.acknowledgement.add((ack.queue_ms + ack.sync_ms + ack.replication_ms) / 1000)

    def read(self, group: GroupId, rows: Iterable[BatchRow]) -> None:
        flow = self.fetched[group]
        for row in rows:
            flow.batches += 1
            flow.records += row.count
            flow.bytes += len(row.payload)

    def forget(self, group: GroupId) -> None:
        """Drop the counters of a deleted Raft group. Its id is never used again."""
        self.produced.pop(group, None)
        self.fetched.pop(group, None)
