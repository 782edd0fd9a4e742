"""Backlog limits: the leader decides whether a batch fits in a partition before appending it. This module does no I/O.

    log        | trimmed |  read by all groups  |   depth: what counts   | the batch |
                         ^ log start            ^ low                    ^ end

The depth is the range from *low* to the end of the leader's log, committed or not. Low is the log start, or the
position of the slowest group (``ConsumedPositions``). So without groups a limit bounds what is kept, like retention but
enforced at each append. With groups it bounds consumer lag. Transaction markers and aborted records do not count,
nor does the compacted part of the log.

A queue group may have its own limit on its backlog (``QueueGroupDepth``). A batch must fit within that limit too.

A limit is strict. The log start that the leader knows is never later than that of its followers, and the leader appends
nothing that would exceed the limit. So with policies that reject, the log from its start on is within the limit then in
force, on every replica and after each entry.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from heapq import merge
from itertools import chain, islice
from zlib import crc32

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset, QueueId, Term, Tick
from raftmq.core.consumer_groups.retention_offsets import NOBODY, ConsumerProgress
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.command_handlers import SWEPT_TO_PARK_MAX
from raftmq.core.partition.queues.commands import Settle
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.offset_set import WIDTH, OffsetSet
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import BASIC_PRIORITY_MAX, CheckedBatch
from raftmq.core.records.log_entry import ROW_BYTES
from raftmq.errors import MessageTooLarge, OverflowDropped, QueueFull
from raftmq.node.partition.leader.backlog_size import SPARE, Depth, measure_depth, start_offset_within_limit
from raftmq.node.partition.leader.payload_size_tracker import AppendedValueSizes, value_bytes_of
from raftmq.node.partition.leader.queue_full import NamedGroup, build_queue_full_error, slowest_group_metadata
from raftmq.node.replica.interfaces import ReplicaState
from raftmq.node.replica.log import Extents
from raftmq.settings import DepthLimit, Overflow

_SHARE_BASE, _SHARE_WHOLE = BASIC_PRIORITY_MAX + 2, 2 * (BASIC_PRIORITY_MAX + 1)
"""A batch of priority p is accepted up to (p + 11) / 20 of the limit. With priority 9 or higher, or in an empty
partition, it may use the whole limit."""
SAMPLED_UP_TO = 2
"""Under the sampling overflow policy, the backlog may grow to this multiple of the limit."""


class Overflows:
    """Counts the records that this node has rejected or dropped since it started because a backlog limit was
    exceeded."""

    def __init__(self) -> None:
        self.refused: Counter[tuple[GroupId, Overflow]] = Counter()
        """Records rejected with QUEUE_FULL, counted at each attempt."""
        self.dropped: Counter[tuple[GroupId, Overflow]] = Counter()
        """Records dropped with OVERFLOW_DROPPED, or removed to make space for new ones."""
        self._listener: Callable[[GroupId, Overflow, str, int, str], None] = lambda *_: None

    def listen(self, listener: Callable[[GroupId, Overflow, str, int, str], None]) -> None:
        """Call `listener` on each overflow with the partition's Raft group, the policy, "refused" or "dropped", the
        number of records, and the name of the full work queue (queue group) or "".
        """
        self._listener = listener

    def refuse(self, group: GroupId, overflow: Overflow, records: int, queue: str = "") -> None:
        """Count rejected records. `queue` names the full work queue (queue group), or is empty if the partition itself
        is full.
        """
        self.refused[group, overflow] += records
        self._listener(group, overflow, "refused", records, queue)

    def drop(self, group: GroupId, overflow: Overflow, records: int) -> None:
        self.dropped[group, overflow] += records
        self._listener(group, overflow, "dropped", records, "")

    def note_dropped(self, group: GroupId, overflow: Overflow, queue: str, records: int) -> None:
        """Notify the overflow listener that a work queue (queue group) dropped records to stay within its backlog
        limit. They are not counted here, because the queue counts them itself and the partition still has them.
        """
        self._listener(group, overflow, "dropped", records, queue)

    def forget(self, group: GroupId) -> None:
        """Drop the counters of a deleted Raft group."""
        for counter in (self.refused, self.dropped):
            for overflow in Overflow:
                counter.pop((group, overflow), None)


@frozen
class DepthContext:
    """The backlog limits and consumer positions that an incoming batch is checked against."""

    limit: DepthLimit
    low: Offset | None
    """The position of the slowest group (``ConsumedPositions.lowest_unconsumed``)."""
    overflows: Overflows
    kept_from: Offset | None = None
    """Records from here on may not be dropped (``ConsumedPositions.first_offset_to_keep``)."""
    is_known: bool = True
    """Whether `low` covers all groups. If not, nothing is dropped, because a retry may find that the batch fits."""
    groups: Sequence[QueueGroupDepth] = ()
    """Queue groups with a backlog limit of their own."""
    settled: int = 0
    """Messages of the partition that are acknowledged in the same entry as the batch, for whatever group."""
    behind: Callable[[], NamedGroup | None] = lambda: None
    """Returns the group that is furthest behind. It is called only to build an error."""


class DepthLimiter:
    """Enforces a partition's backlog limits on incoming batches during one leader term."""

    def __init__(self, group: GroupId) -> None:
        self._group = group
        self._in_flight: deque[tuple[LogIndex, int]] = deque()
        self._in_flight_bytes = 0
        self.start = Offset(0)
        """The latest log start set by a trim of this term, which may not be applied yet."""
        self._sampling_counter = 0
        self._appended_value_sizes = AppendedValueSizes()
        self._batch_being_admitted: tuple[Offset, int] | None = None
        """The offset and the value size of the batch that is being admitted, if a group counts values."""

    def note_appended(self, index: LogIndex, batch: CheckedBatch) -> None:
        """Record that `batch` was admitted and appended."""
        self._in_flight.append((index, _stored_size(batch)))
        self._in_flight_bytes += _stored_size(batch)
        if self._batch_being_admitted is not None:
            self._appended_value_sizes.add(self._batch_being_admitted[0], batch.count, self._batch_being_admitted[1])

    def admit(
        self,
        batch: CheckedBatch,
        room: DepthContext,
        extents: Extents,
        log_start: Offset,
        end: Offset,
        applied: LogIndex,
        wall_ms: int,
    ) -> Offset | None:
        """Check `batch` against the backlog limits. Return the offset before which old records must first be removed to
        make space, or None. `end` is the end of the log without the batch.

        Raises QueueFull or OverflowDropped, or MessageTooLarge if the batch would not fit even in an empty partition.
        """
        limit = room.limit
        while self._in_flight and self._in_flight[0][0] <= applied:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        low = min(end, max(log_start, self.start, room.low or Offset(0)))
        size = _stored_size(batch)
        frontiers = [group.state.frontier for group in room.groups if group.values_only]
        values = value_bytes_of(batch) if frontiers else 0
        self._appended_value_sizes.forget(min(frontiers, default=end))
        self._batch_being_admitted = (end, values) if frontiers else None
        # Let work in progress finish. Otherwise a group that is over its limit (after a redrive or a seek) could stay
        # there forever, if its workers acknowledge messages only together with a result.
        for group in room.groups if batch.count > room.settled else ():
            before = group.depth(extents, end, self._in_flight_bytes, wall_ms)
            after_batch = before.with_batch(batch.count, size)
            if group.values_only:
                noted_from, noted = self._appended_value_sizes.since(group.state.frontier, end)
                after_batch = replace(after_batch, bytes=group.value_bytes(extents, noted_from) + noted + values)
            if before.records and (excess := after_batch.exceeded_limit(group.limit)):
                room.overflows.refuse(self._group, group.limit.overflow, batch.count, group.name)
                raise build_queue_full_error(_limit_metadata(group.limit, excess) | {"queue_group": group.name})
        alone = Depth(batch.count, size, 0).exceeded_limit(limit)
        if alone is not None:
            raise MessageTooLarge(
                f"the batch has {alone[1]} {alone[0]}, but the topic's backlog limit per partition is {alone[2]}",
                field="batch",
            )
        depth = measure_depth(extents, low, end, self._in_flight_bytes, wall_ms).with_batch(batch.count, size)
        if limit.overflow is Overflow.DROP_LOWEST_PRIORITY:
            self._admit_by_priority(batch, room, depth)
        elif (full := depth.exceeded_limit(limit)) is None:
            return None
        elif not room.is_known:
            raise self._queue_full_error(batch, room, full)
        elif limit.overflow is Overflow.DROP_OLDEST:
            after = Offset(end + batch.count)
            in_flight = self._in_flight_bytes + size
            start = min(end, start_offset_within_limit(limit, extents, low, after, in_flight, wall_ms))
            if room.kept_from is not None and start > max(room.kept_from, log_start):
                raise self._queue_full_error(batch, room, full)  # the oldest records may not be dropped
            room.overflows.drop(self._group, limit.overflow, extents.hidden.visible(low, start))
            self.start = start
            return start
        elif limit.overflow is Overflow.SAMPLE and depth.exceeded_limit(limit, SAMPLED_UP_TO) is None:
            self._admit_by_sampling(batch, room, full)
        else:
            raise self._queue_full_error(batch, room, full)
        return None

    def _admit_by_sampling(self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int]) -> None:
        self._sampling_counter += 1
        if self._sampling_counter % room.limit.sample_one_in:
            raise self._overflow_dropped_error(
                batch, room, full, f"only one in {room.limit.sample_one_in} batches is accepted"
            )

    def _admit_by_priority(self, batch: CheckedBatch, room: DepthContext, depth: Depth) -> None:
        # Without this, a batch larger than its share (with a small limit, even one record) would never be accepted.
        is_first = depth.records == batch.count
        share = _SHARE_WHOLE if is_first else min(_SHARE_WHOLE, batch.priority + _SHARE_BASE)
        full = depth.exceeded_limit(room.limit, share, _SHARE_WHOLE)
        if full is None:
            return
        if batch.priority >= BASIC_PRIORITY_MAX or not room.is_known:
            raise self._queue_full_error(batch, room, full)
        raise self._overflow_dropped_error(
            batch, room, full, f"its priority {batch.priority} is too low to be accepted"
        )

    def _queue_full_error(self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int]) -> QueueFull:
        room.overflows.refuse(self._group, room.limit.overflow, batch.count)
        return build_queue_full_error(_limit_metadata(room.limit, full) | slowest_group_metadata(room.behind()))

    def _overflow_dropped_error(
        self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int], why: str
    ) -> OverflowDropped:
        room.overflows.drop(self._group, room.limit.overflow, batch.count)
        measure, depth, limit = full
        return OverflowDropped(
            f"the topic's overflow policy dropped the batch: {why} at a partition depth of {depth} "
            f"{measure} (limit {limit})",
            metadata=_limit_metadata(room.limit, full),
        )


def _stored_size(batch: CheckedBatch) -> int:
    """Return the size of `batch` in the log."""
    return batch.size + ROW_BYTES


def _limit_metadata(of: DepthLimit, full: tuple[str, int, int]) -> dict[str, str]:
    measure, depth, limit = full
    return {"measure": measure, "depth": str(depth), "limit": str(limit), "overflow": of.overflow.name}


DROPPED_AT_ONCE = 20_000
"""Maximum number of tracked records that a group drops in one entry. Every replica visits each of them on apply."""
CHOSEN_AMONG = 100_000
"""Records of low priority, or outside the sample, are chosen among this number of the oldest unleased records."""


@frozen
class QueueGroupDepth:
    """Computes the backlog of a work queue (queue group) that has a backlog limit, and chooses the records to drop when
    the limit is exceeded. This class does no I/O.

    The backlog consists of the records that are ready, waiting behind their key, leased to workers, or not yet tracked
    by the group. Delayed records wait for a time and parked records wait for an operator, not for a worker. They may be
    far behind and say nothing about the group's progress, so they do not count.

    A group drops only records that are not leased. They stay in the log for all other groups.
    """

    queue: QueueId
    name: str
    limit: DepthLimit
    state: QueueGroup
    acked: int = 0
    """Number of records that are acknowledged in the same entry as the incoming batch."""
    counts_leased: bool = True
    """Whether leased records count towards the depth."""
    values_only: bool = False
    """Whether the depth in bytes is the size of the values, and not the size in the log."""

    @property
    def max_drops_per_entry(self) -> int:
        """Maximum number of records that one log entry may drop from those that the work queue (queue group) tracks for
        delivery, when its backlog limit is exceeded.
        """
        return min(DROPPED_AT_ONCE, SWEPT_TO_PARK_MAX) if self.state.settings.parks_overflowed else DROPPED_AT_ONCE

    @property
    def drops_selectively(self) -> bool:
        """Whether the overflow policy drops records by priority or by sampling, rather than oldest first. The work
        queue (queue group) must then read them from the log before it can choose.
        """
        return self.limit.overflow in (Overflow.SAMPLE, Overflow.DROP_LOWEST_PRIORITY)

    @property
    def tracked_count(self) -> int:
        """Number of records in the backlog that the work queue (queue group) has already read from the log and tracks
        for delivery.
        """
        leased = self.state.leases.outstanding - self.acked if self.counts_leased else 0
        return self.state.ready + len(self.state.waiting) + leased

    def depth(self, extents: Extents, end: Offset, in_flight: int, wall_ms: int) -> Depth:
        """Return the record count, size and age of the work queue's backlog. The size is estimated from the queue's
        share of the records in the log.
        """
        state = self.state
        records = max(0, self.tracked_count + extents.hidden.visible(state.frontier, end))
        if not records:
            return Depth(0, 0, 0)
        if self.counts_leased:
            low = position(state, state.parked.offsets, state.delayed)
        else:
            low = Offset(next(state.idle_offsets(0, state.frontier, delayed=False), state.frontier))
        in_log = measure_depth(extents, low, end, in_flight, wall_ms)
        if self.values_only:
            return Depth(records, self.value_bytes(extents, end), in_log.age_ms)
        return Depth(records, in_log.bytes * min(records, in_log.records) // max(1, in_log.records), in_log.age_ms)

    def value_bytes(self, extents: Extents, end: int) -> int:
        """Return the total size of the record values in the backlog before offset `end`. Records that the work queue
        (queue group) has not read from the log yet are assumed to be of average size.
        """
        state = self.state
        size = state.value_bytes(state.frontier, leased=self.counts_leased)
        return size + size * extents.hidden.visible(state.frontier, end) // max(1, self.tracked_count)

    def count_within_limits(self, extents: Extents, end: Offset) -> int | None:
        """Return how many records the work queue (queue group) can keep without exceeding its count and size limits, or
        None if its whole backlog fits.
        """
        records = self.tracked_count + extents.hidden.visible(self.state.frontier, end)
        most = min(records, self.limit.max_records or records)
        if self.limit.max_bytes and (size := self.depth(extents, end, 0, 0).bytes):
            most = min(most, records * self.limit.max_bytes // size)
        return most if most < records else None

    def drop_boundary_offset(self, extents: Extents, end: Offset, wall_ms: int) -> Offset | None:
        """Return the offset below which all records that are not in flight should be dropped to meet the backlog limit,
        or None if none should be.
        """
        limit = _drop_oldest_limit(self.limit)
        depth = self.depth(extents, end, 0, wall_ms)
        if depth.exceeded_limit(limit) is None:
            return None
        by_age = replace(limit, max_records=0, max_bytes=0)
        too_old = start_offset_within_limit(by_age, extents, Offset(0), end, 0, wall_ms)
        excess = depth.records - _count_within_limit(limit, depth)
        if self.state.ready + len(self.state.waiting) <= self.max_drops_per_entry:
            below = min(end, max(self._nth_unleased_offset(excess), too_old))
        else:
            below = min(
                self._nth_unleased_offset(self.max_drops_per_entry),
                max(self._nth_unleased_offset(min(excess, self.max_drops_per_entry)), too_old),
            )
        return Offset(below) if below > self._nth_unleased_offset(0) else None

    def offsets_to_drop(self, extents: Extents, end: Offset, wall_ms: int) -> list[int]:
        """Return the offsets of the records that a full work queue (queue group) should drop under the lowest-priority
        or sampling overflow policy. These are as many as exceed the limit, or all candidates if there are fewer.
        """
        depth = self.depth(extents, end, 0, wall_ms)
        count = min(self.tracked_count - _count_within_limit(self.limit, depth), self.max_drops_per_entry)
        if depth.exceeded_limit(self.limit) is None or count <= 0:
            return []
        state = self.state
        idle = islice(merge(state.dispatch.ready, state.waiting), CHOSEN_AMONG)
        if self.limit.overflow is Overflow.SAMPLE:
            return list(islice((at for at in idle if not _is_sampled(at, self.limit.sample_one_in)), count))
        by_priority = defaultdict[int, list[int]](list)
        for offset in idle:
            by_priority[state.records.priorities[offset]].append(offset)
            if len(by_priority[0]) == count:
                break
        return sorted(islice(chain.from_iterable(map(by_priority.__getitem__, sorted(by_priority))), count))

    def _nth_unleased_offset(self, number: int) -> int:
        """Return the offset of the n-th oldest record in the backlog that is not leased to a worker, counting `number`
        from 0.
        """
        state = self.state
        unseen = number - state.ready - len(state.waiting)
        if unseen >= 0:
            return state.frontier + unseen
        return next(islice(merge(state.dispatch.ready, state.waiting), number, None))


def depth_calculators(
    queues: Queues, groups: Sequence[QueueGroupRecord], settles: Sequence[Settle] = (), *, drops: bool = False
) -> list[QueueGroupDepth]:
    """Return a backlog calculator for each work queue (queue group) whose backlog limit blocks or rejects producers.
    With `drops`, return one for each queue whose limit drops records instead.

    A new group is left out until the leader has registered it in the partition. For a limit that is enforced exactly,
    only the age is handled here, and ``queues.expiry_sweeper`` handles the rest.
    """
    depths: list[QueueGroupDepth] = []
    for group in groups:
        queue, limit = QueueId(group.id), group.settings.depth
        state = queues.groups.get(queue)
        if group.settings.drops_exactly:
            limit = replace(limit, max_records=0, max_bytes=0)
        if limit and state is not None and limit.holds_back is not drops:
            acked = sum(len(settle.offsets) for settle in settles if settle.group == queue)
            leased = group.settings.depth_counts_leased
            values_only = bool(group.settings.max_value_bytes)
            depths.append(QueueGroupDepth(queue, group.name, limit, state, acked, leased, values_only))
    return depths


def _drop_oldest_limit(limit: DepthLimit) -> DepthLimit:
    """Return the backlog limit beyond which a work queue (queue group) drops its oldest records, whatever its overflow
    policy.

    Policies that drop by priority or by sampling need this too. Only dropping the oldest records reduces the backlog's
    age, and even a sampled backlog may be too large.
    """
    match limit.overflow:
        case Overflow.SAMPLE:
            most = SAMPLED_UP_TO * limit.max_records, SAMPLED_UP_TO * limit.max_bytes
            return replace(limit, max_records=most[0], max_bytes=most[1])
        case Overflow.DROP_LOWEST_PRIORITY:
            return replace(limit, max_records=0, max_bytes=0)
        case _:
            return limit


def _count_within_limit(limit: DepthLimit, depth: Depth) -> int:
    """Return how many records of the backlog `depth` fit within the count and size of `limit`, with some headroom."""
    most = depth.records
    if limit.max_records:
        most = min(most, limit.max_records - limit.max_records // SPARE)
    if limit.max_bytes and depth.bytes:
        most = min(most, depth.records * (limit.max_bytes - limit.max_bytes // SPARE) // depth.bytes)
    return most


def _is_sampled(offset: int, one_in: int) -> bool:
    """Return whether the sampling overflow policy keeps the record at `offset`. The choice is stable, so a sample is
    not sampled again. It uses a hash, because every n-th record might come from the same source."""
    return crc32(offset.to_bytes(8)) % one_in == 0


FRESH_MS = 10_000
"""How long the consumers' positions, once received, may decide which records are removed."""


Starts = Mapping[GroupId, tuple[Term, Offset]]
"""The start offsets for new groups, each with the term that announced it. It does not bind the next leader."""


class ConsumedPositions:
    """Tracks how far consumer groups and work queues (queue groups) have read each partition. This determines the
    partition's backlog and which old records must be kept.

    Queue groups keep their positions in the partition itself. Consumer groups keep theirs with their coordinators,
    often on other nodes, and this node receives them periodically. They are slightly stale, which is safe for known
    groups because positions only grow. To be safe for new groups too, records are removed in three steps:

    1. Announce: new groups, which all request a start offset, are directed past the records.
    2. Poll: the coordinators list their groups once more, so every group that started within the records is listed.
    3. Remove the records.

    A group commits its start offset before it receives any record. Otherwise a member that takes over a partition might
    be directed past what its predecessor had begun to read.
    """

    def __init__(
        self, find: Callable[[GroupId], ReplicaState | None], removes_acked: Callable[[GroupId], bool] = lambda _: True
    ) -> None:
        """Start without knowing the consumer groups' committed offsets.

        `removes_acked` returns whether a partition's topic lets queue groups remove acknowledged records.
        """
        self._find_replica = find
        self._removes_acked = removes_acked
        self._consumers: Mapping[GroupId, ConsumerProgress] = {}
        self._polled_at: Tick | None = None
        """When the positions were polled. It is None if none were ever received, because nothing sends them and there
        are no consumer groups."""
        self._announced_start_offsets: Starts = {}
        self._confirmed_start_offsets: Starts = {}
        self.expired_below: dict[GroupId, Offset] = {}
        """How far retention is about to remove records, in partitions where an acknowledgement removes none."""

    def announce_start_offsets(self, groups: Collection[GroupId], now: Tick) -> Starts:
        """Set the offset at which new consumer groups start to just after the finished records that are about to be
        deleted, and return it for each partition in `groups`. This is the first step of deleting those records safely.
        """
        self.expired_below = {group: self.expired_below[group] for group in groups if group in self.expired_below}
        starts: dict[GroupId, tuple[Term, Offset]] = {}
        for group in groups:
            replica = self._find_replica(group)
            if (done_below := self.acknowledged_below(group, now)) is None:
                done_below = self.expired_below.get(group)
            # A candidate's announcement would count for the term that it may win, but new groups only query leaders.
            if replica is not None and replica.is_leader and done_below is not None:
                start = replica.node.term, done_below
                starts[group] = max(self._announced_start_offsets.get(group, start), start)
        self._announced_start_offsets = starts
        return starts

    def update(self, consumers: Mapping[GroupId, ConsumerProgress], as_of: Tick, starts: Starts) -> None:
        """Store the committed offsets of each partition's consumer groups, as polled from the coordinators at time
        `as_of`.

        The positions of a partition that is not listed are unknown. `starts` are the start offsets for new groups that
        ``announce_start_offsets`` had set at the time of the poll.
        """
        self._consumers = consumers
        self._polled_at = as_of
        self._confirmed_start_offsets = starts

    def is_known(self, group: GroupId, now: Tick) -> bool:
        """Whether the positions of the partition's consumer groups have been received and are still recent, so that
        ``lowest_unconsumed`` covers all readers."""
        return self._consumers_of(group) is not None and not self._is_stale(now)

    def lowest_unconsumed(self, group: GroupId) -> Offset | None:
        """Return the lowest offset that some consumer group or work queue (queue group) with a position in the
        partition has not finished consuming.

        The result is None if there is no such group, and beyond the end of the log if all former groups now read other
        topics. Parked records wait for an operator and do not count, or one bad record would block the partition.
        """
        queues = self.queues(group)
        positions = (
            [] if queues is None else [position(group, group.parked.offsets) for group in queues.groups.values()]
        )
        consumers = self._consumers_of(group)
        if consumers is not None and consumers.slowest_offset is not None:
            positions.append(consumers.slowest_offset)
        return min(positions, default=None)

    def furthest_behind(self, group: GroupId) -> str | QueueId | None:
        """Return the name of the consumer group, or the id of the work queue (queue group), that is furthest behind in
        a partition, or None if there is none.
        """
        queues = self.queues(group)
        consumers = self._consumers_of(group)
        of_queues = (
            []
            if queues is None
            else sorted((position(group, group.parked.offsets), queue) for queue, group in queues.groups.items())
        )
        lowest = None if consumers is None else consumers.slowest_offset
        if of_queues and (lowest is None or of_queues[0][0] < lowest):
            return of_queues[0][1]
        return None if consumers is None or lowest is None else consumers.lowest_group

    def first_offset_to_keep(self, group: GroupId, now: Tick) -> Offset | None:
        """Return the offset from which a partition's records must be kept despite retention, because they are not
        acknowledged yet. Return None if no work queue (queue group) is configured to retain such records.

        A queue group retains the records that it, or optionally any other group, has not finished. The result is 0 if
        records are retained for all groups and their positions are unknown.
        """
        queues = self.queues(group)
        needed = None if queues is None else queues.first_needed_offset()
        return None if queues is None or needed is None else self._limit_to_consumers(group, queues, needed, now)

    def acknowledged_below(self, group: GroupId, now: Tick) -> Offset | None:
        """Return the offset below which a partition's records are acknowledged and no longer needed, so that they may
        be deleted before retention expires.

        Return None if no queue group is configured to delete acknowledged records, or if the topic does not allow it.
        The result never exceeds ``first_offset_to_keep``.
        """
        queues = self.queues(group)
        if queues is None or queues.first_needed_offset() is None or not self._removes_acked(group):
            return None
        return self._limit_to_consumers(group, queues, queues.finished_below_offset(), now)

    def _limit_to_consumers(self, group: GroupId, queues: Queues, needed: Offset, now: Tick) -> Offset:
        """Return the first offset to keep: `needed` or, if records are also retained for consumer groups, the position
        of the slowest one if that is lower. In that case, return 0 while their positions are unknown.
        """
        if not queues.retains_for_all_groups():
            return needed
        consumers = self._consumers_of(group)
        if consumers is None or consumers.is_awaited or self._is_stale(now):
            return Offset(0)
        return needed if consumers.lowest is None else min(needed, consumers.lowest)

    def safe_deletion_offset(self, group: GroupId, term: Term, done_below: Offset) -> Offset:
        """Return the offset below which the leader of `term` may delete finished records without affecting a
        consumer group that has just been created.

        This is `done_below`. If records are retained for all groups, it is capped at the start offset for new groups as
        of the last poll of the coordinators.
        """
        queues = self.queues(group)
        if self._polled_at is None or queues is None or not queues.retains_for_all_groups():
            return done_below
        return min(done_below, _new_group_start(self._confirmed_start_offsets, group, term))

    def start(self, group: GroupId, term: Term) -> Offset:
        """Return the offset at which new consumer groups start in a partition, as set by the leader of `term`, or 0 if
        it has set none.
        """
        return _new_group_start(self._announced_start_offsets, group, term)

    def _consumers_of(self, group: GroupId) -> ConsumerProgress | None:
        return NOBODY if self._polled_at is None else self._consumers.get(group)

    def _is_stale(self, now: Tick) -> bool:
        return self._polled_at is not None and now - self._polled_at > FRESH_MS

    def queues(self, group: GroupId) -> Queues | None:
        """Return the work queues (queue groups) of a partition, or None if it is not on this node or `group` is an
        internal Raft group.
        """
        replica = self._find_replica(group)
        machine = None if replica is None else replica.machine
        return machine.queues if isinstance(machine, PartitionMachine) else None


def _new_group_start(starts: Starts, group: GroupId, term: Term) -> Offset:
    """Return the offset at which new consumer groups start in a partition, as set by the leader of `term`, or 0 if it
    set none.
    """
    since, start = starts.get(group, (term, Offset(0)))
    return start if since == term else Offset(0)


def position(group: QueueGroup, *aside: OffsetSet) -> Offset:
    """Return the offset of the work queue's oldest unacknowledged record, ignoring the offsets in `aside`."""
    for page in group.open.pages():  # by page, because this runs for every batch and many may be parked
        left = group.open.page(page)
        for offsets in aside:
            left &= ~offsets.page(page)
        if left:
            return Offset(page * WIDTH + (left & -left).bit_length() - 1)
    return Offset(group.frontier)
