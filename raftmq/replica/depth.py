"""How deep a partition is, and what that means for a batch that wants in: decided by its leader, before anything is
appended. Pure.

    log        | trimmed |  read by all groups  |   depth: what counts   | the batch |
                         ^ log start            ^ low                    ^ end

The depth is what lies between *low* and the end of the leader's log, committed or not. Low is the log's start, or where
the slowest group is (``ConsumedPositions``). So without groups a limit bounds what is kept, like retention, but at the
moment of each append; with groups it bounds how far consumers may fall behind. Transaction markers and aborted records
do not count (``hidden``), nor does the compacted part of the log.

A queue group may have a limit of its own, on what it has before it (``group_depth``): a batch needs room there, too.

A limit is strict: a leader knows no later start than its followers, and appends nothing that would exceed it. Hence on
every replica, after each entry, the log from its start on is within the limit of the time (with policies that refuse).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import merge
from itertools import chain, islice
from zlib import crc32

from raftmq.consumer_groups.positions import NOBODY, Consumers
from raftmq.errors import MessageTooLarge, OverflowDropped, QueueFull
from raftmq.frozen import frozen
from raftmq.ids import GroupId, LogIndex, Offset, QueueId, Term, Tick
from raftmq.metadata.queue_groups import QueueGroupRecord
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.queues.commands import Settle
from raftmq.partition.queues.group import QueueGroup
from raftmq.partition.queues.machine import Queues
from raftmq.partition.queues.offset_set import WIDTH, OffsetSet
from raftmq.partition.queues.ops import SWEPT_TO_PARK_MAX
from raftmq.records.batch import PRIORITY_MAX, CheckedBatch
from raftmq.records.entry import ROW_BYTES
from raftmq.replica.log import Extents
from raftmq.replica.measuring import SPARE, Depth, measured, start_that_fits
from raftmq.replica.replica import Replica
from raftmq.settings import DepthLimit, Overflow

RETRY_AFTER_MS = 100
_SHARE_BASE, _SHARE_WHOLE = PRIORITY_MAX + 2, 2 * (PRIORITY_MAX + 1)
"""Priority p is taken up to (p + 11) / 20 of the limit; where nothing waits, up to all of it."""
SAMPLED_UP_TO = 2
"""Samples are taken up to twice the limit."""


class Overflows:
    """What became of records that there was no room for, over all partitions of this node, since it started."""

    def __init__(self) -> None:
        self.refused: Counter[tuple[GroupId, Overflow]] = Counter()
        """Records refused with QUEUE_FULL, counted at each attempt."""
        self.dropped: Counter[tuple[GroupId, Overflow]] = Counter()
        """Records answered with OVERFLOW_DROPPED, or removed to make room."""
        self._listener: Callable[[GroupId, Overflow, str, int, str], None] = lambda *_: None

    def listen(self, listener: Callable[[GroupId, Overflow, str, int, str], None]) -> None:
        """From now on `listener` hears of each overflow: the group, its policy, "refused" or "dropped", how many
        records, and the queue group that has no room, or ""."""
        self._listener = listener

    def refuse(self, group: GroupId, overflow: Overflow, records: int, queue: str = "") -> None:
        """`queue`: the queue group that has no room; empty: the partition itself has none."""
        self.refused[group, overflow] += records
        self._listener(group, overflow, "refused", records, queue)

    def drop(self, group: GroupId, overflow: Overflow, records: int) -> None:
        self.dropped[group, overflow] += records
        self._listener(group, overflow, "dropped", records, "")

    def passed_over(self, group: GroupId, overflow: Overflow, queue: str, records: int) -> None:
        """A queue group lost records, and counts them itself: the partition has them still."""
        self._listener(group, overflow, "dropped", records, queue)

    def forget(self, group: GroupId) -> None:
        """The group is gone for good."""
        for counter in (self.refused, self.dropped):
            for key in [key for key in counter if key[0] == group]:
                del counter[key]


@frozen
class DepthContext:
    """What a batch is judged by, beside the log."""

    limit: DepthLimit
    low: Offset | None
    """Where the slowest group is (``ConsumedPositions.lowest_unconsumed``)."""
    overflows: Overflows
    kept_from: Offset | None = None
    """Records from here on may not be dropped (``ConsumedPositions.kept_from``)."""
    is_known: bool = True
    """`low` speaks for all groups. Otherwise nothing is dropped: who sends again may find room."""
    groups: Sequence[QueueGroupDepth] = ()
    """Queue groups that are to fall no further behind than so far."""
    settled: int = 0
    """Messages of the partition that are acknowledged in the same entry as the batch, for whatever group."""
    behind: Callable[[], str] = str
    """Names the group that is furthest behind, for error texts: called only where there is no room. Empty: none is."""


class DepthLimiter:
    """Admission by depth, of one term of leading one partition."""

    def __init__(self, group: GroupId) -> None:
        self._group = group
        self._in_flight: deque[tuple[LogIndex, int]] = deque()
        self._in_flight_bytes = 0
        self._start = Offset(0)
        """The latest start that a trim of this term brings; it is ahead of those that are applied."""
        self._turn = 0

    def appended(self, index: LogIndex, batch: CheckedBatch) -> None:
        """`batch` was admitted, and is in the log."""
        self._in_flight.append((index, _stored(batch)))
        self._in_flight_bytes += _stored(batch)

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
        """Let `batch` pass; the start that the log must be trimmed to before, or None. `end`: of the log without it.

        Raises QueueFull, OverflowDropped, or MessageTooLarge where it would not even fit an empty partition.
        """
        limit = room.limit
        while self._in_flight and self._in_flight[0][0] <= applied:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        low = min(end, max(log_start, self._start, room.low or Offset(0)))
        size = _stored(batch)
        # Work under way comes to its end: a group that is over its limit (by a redrive, or a seek) could else be so for
        # ever, where its workers acknowledge nothing without a result.
        for group in room.groups if batch.count > room.settled else ():
            before = group.depth(extents, end, self._in_flight_bytes, wall_ms)
            if before.records and (excess := before.with_batch(batch.count, size).beyond(group.limit)):
                room.overflows.refuse(self._group, group.limit.overflow, batch.count, group.name)
                raise _group_full(group, excess)
        alone = Depth(batch.count, size, 0).beyond(limit)
        if alone is not None:
            raise MessageTooLarge(
                f"the batch has {alone[1]} {alone[0]}, the topic allows a partition {alone[2]}", field="batch"
            )
        depth = measured(extents, low, end, self._in_flight_bytes, wall_ms).with_batch(batch.count, size)
        if limit.overflow is Overflow.DROP_LOWEST_PRIORITY:
            self._by_priority(batch, room, depth)
        elif (full := depth.beyond(limit)) is None:
            return None
        elif not room.is_known:
            raise self._full(batch, room, full)
        elif limit.overflow is Overflow.DROP_OLDEST:
            after, in_flight = Offset(end + batch.count), self._in_flight_bytes + size
            start = min(end, start_that_fits(limit, extents, low, after, in_flight, wall_ms))
            if room.kept_from is not None and start > max(room.kept_from, log_start):
                raise self._full(batch, room, full)  # the oldest may not go
            room.overflows.drop(self._group, limit.overflow, extents.hidden.visible(low, start))
            self._start = start
            return start
        elif limit.overflow is Overflow.SAMPLE and depth.beyond(limit, SAMPLED_UP_TO) is None:
            self._sample(batch, room, full)
        else:
            raise self._full(batch, room, full)
        return None

    def _sample(self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int]) -> None:
        self._turn += 1
        if self._turn % room.limit.sample_one_in:
            raise self._dropped(batch, room, full, f"of {room.limit.sample_one_in} batches one is taken")

    def _by_priority(self, batch: CheckedBatch, room: DepthContext, depth: Depth) -> None:
        # Else a batch larger than its share, of a small limit maybe a single record, would never be taken.
        is_first = depth.records == batch.count
        full = depth.beyond(room.limit, _SHARE_WHOLE if is_first else batch.priority + _SHARE_BASE, _SHARE_WHOLE)
        if full is None:
            return
        if batch.priority == PRIORITY_MAX or not room.is_known:
            raise self._full(batch, room, full)
        raise self._dropped(batch, room, full, f"priority {batch.priority} is too low")

    def _full(self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int]) -> QueueFull:
        room.overflows.refuse(self._group, room.limit.overflow, batch.count)
        measure, depth, limit = full
        behind = room.behind()
        return QueueFull(
            f"with this batch the partition would have {depth} {measure}, its topic allows {limit}"
            + (f"; {behind} is furthest behind" if behind else ""),
            retry_after_ms=RETRY_AFTER_MS,
            metadata=_described(room.limit, full) | ({"behind": behind} if behind else {}),
        )

    def _dropped(
        self, batch: CheckedBatch, room: DepthContext, full: tuple[str, int, int], why: str
    ) -> OverflowDropped:
        room.overflows.drop(self._group, room.limit.overflow, batch.count)
        measure, depth, limit = full
        return OverflowDropped(
            f"dropped, as the topic wants it: {why} where a partition has {depth} {measure} of {limit}",
            metadata=_described(room.limit, full),
        )


def _group_full(group: QueueGroupDepth, full: tuple[str, int, int]) -> QueueFull:
    measure, depth, limit = full
    return QueueFull(
        f"with this batch queue group {group.name} would have {depth} {measure} before it, its settings allow {limit}",
        retry_after_ms=RETRY_AFTER_MS,
        metadata=_described(group.limit, full) | {"queue_group": group.name},
    )


def _stored(batch: CheckedBatch) -> int:
    """What it takes in the log."""
    return batch.size + ROW_BYTES


def _described(of: DepthLimit, full: tuple[str, int, int]) -> dict[str, str]:
    measure, depth, limit = full
    return {"measure": measure, "depth": str(depth), "limit": str(limit), "overflow": of.overflow.name}


DROPPED_AT_ONCE = 20_000
"""Records that a group knows already, of one entry: each replica looks at each of them when it applies that."""
CHOSEN_AMONG = 100_000
"""Records of low priority, or outside the sample, are looked for among so many of the oldest without a lease."""


@frozen
class QueueGroupDepth:
    """How much a queue group has before it in a partition that knows it, where its own settings limit that, and what it
    loses. Pure.

    What counts is what it has yet to do: records that are ready, wait behind their key, are with workers, or are not
    known to it yet. Those that are delayed wait for a time and not for a worker, and what is parked waits for an
    operator: one of them may be far behind, and says nothing of how far the group is.

    A group that drops loses only records that no worker has. They stay in the log, for all other groups.
    """

    queue: QueueId
    name: str
    limit: DepthLimit
    state: QueueGroup
    acked: int = 0
    """Records that are acknowledged in the same entry as what wants in."""
    counts_leased: bool = True
    """False: records that are with workers do not count."""

    @property
    def at_once(self) -> int:
        """How many of the records that it knows it loses by one entry."""
        return min(DROPPED_AT_ONCE, SWEPT_TO_PARK_MAX) if self.state.settings.parks_overflowed else DROPPED_AT_ONCE

    @property
    def chooses(self) -> bool:
        """It has to know its records to say which of them go."""
        return self.limit.overflow in (Overflow.SAMPLE, Overflow.DROP_LOWEST_PRIORITY)

    @property
    def known(self) -> int:
        """Of what counts, the records that the group knows."""
        leased = self.state.leases.outstanding - self.acked if self.counts_leased else 0
        return self.state.ready + len(self.state.waiting) + leased

    def depth(self, extents: Extents, end: Offset, in_flight: int, wall_ms: int) -> Depth:
        """As ``measured``, of this group. Its bytes are those of the log there, by its share of the records."""
        state = self.state
        records = max(0, self.known + extents.hidden.visible(state.frontier, end))
        if not records:
            return Depth(0, 0, 0)
        if self.counts_leased:
            low = position(state, state.parked.offsets, state.delayed)
        else:
            low = Offset(next(state.idle(0, state.frontier, delayed=False), state.frontier))
        there = measured(extents, low, end, in_flight, wall_ms)
        return Depth(records, there.bytes * min(records, there.records) // max(1, there.records), there.age_ms)

    def fitting(self, extents: Extents, end: Offset) -> int | None:
        """How many records are within the limit by number and size, with nothing to spare; None: all that count."""
        records = self.known + extents.hidden.visible(self.state.frontier, end)
        most = min(records, self.limit.max_records or records)
        if self.limit.max_bytes and (size := self.depth(extents, end, 0, 0).bytes):
            most = min(most, records * self.limit.max_bytes // size)
        return most if most < records else None

    def drop_below(self, extents: Extents, end: Offset, wall_ms: int) -> Offset | None:
        """All records before this offset that no worker has are dropped; None: none are."""
        limit, depth = _of_the_oldest(self.limit), self.depth(extents, end, 0, wall_ms)
        if depth.beyond(limit) is None:
            return None
        by_age = replace(limit, max_records=0, max_bytes=0)
        too_old = start_that_fits(by_age, extents, Offset(0), end, 0, wall_ms)
        excess = depth.records - _fitting(limit, depth)
        if self.state.ready + len(self.state.waiting) <= self.at_once:
            below = min(end, max(self._idle(excess), too_old))
        else:
            below = min(self._idle(self.at_once), max(self._idle(min(excess, self.at_once)), too_old))
        return Offset(below) if below > self._idle(0) else None

    def least(self, extents: Extents, end: Offset, wall_ms: int) -> list[int]:
        """Of the records that the group knows, those that go for their priority, or because they are not in the sample:
        as many as are too much, or all of that kind."""
        depth = self.depth(extents, end, 0, wall_ms)
        count = min(self.known - _fitting(self.limit, depth), self.at_once)
        if depth.beyond(self.limit) is None or count <= 0:
            return []
        state = self.state
        idle = islice(merge(state.dispatch.ready, state.waiting), CHOSEN_AMONG)
        if self.limit.overflow is Overflow.SAMPLE:
            return list(islice((at for at in idle if not _is_sampled(at, self.limit.sample_one_in)), count))
        by_priority: list[list[int]] = [[] for _ in range(PRIORITY_MAX + 1)]
        for offset in idle:
            by_priority[state.records.priorities[offset]].append(offset)
            if len(by_priority[0]) == count:
                break
        return sorted(islice(chain.from_iterable(by_priority), count))

    def _idle(self, number: int) -> int:
        """The offset of record `number`, from 0, among those that no worker has."""
        state = self.state
        unseen = number - state.ready - len(state.waiting)
        if unseen >= 0:
            return state.frontier + unseen
        return next(islice(merge(state.dispatch.ready, state.waiting), number, None))


def rooms(
    queues: Queues, groups: Sequence[QueueGroupRecord], settles: Sequence[Settle] = (), *, drops: bool = False
) -> list[QueueGroupDepth]:
    """Those of `groups` that have a limit, and hold back who produces, or (`drops`) lose records. One that is new is
    not among them until the partition knows it: its leader sees to that. Of a limit that
    holds exactly only the age is left here: ``queues.sweeper`` sees to the rest."""
    found: list[QueueGroupDepth] = []
    for group in groups:
        queue, limit = QueueId(group.id), group.settings.depth
        state = queues.groups.get(queue)
        if group.settings.drops_exactly:
            limit = replace(limit, max_records=0, max_bytes=0)
        if limit and state is not None and limit.holds_back is not drops:
            acked = sum(len(settle.offsets) for settle in settles if settle.group == queue)
            found.append(QueueGroupDepth(queue, group.name, limit, state, acked, group.settings.depth_counts_leased))
    return found


def _of_the_oldest(limit: DepthLimit) -> DepthLimit:
    """Beyond this the oldest go under any policy: age has no other remedy, and a sample may be too large as well."""
    match limit.overflow:
        case Overflow.SAMPLE:
            most = SAMPLED_UP_TO * limit.max_records, SAMPLED_UP_TO * limit.max_bytes
            return replace(limit, max_records=most[0], max_bytes=most[1])
        case Overflow.DROP_LOWEST_PRIORITY:
            return replace(limit, max_records=0, max_bytes=0)
        case _:
            return limit


def _fitting(limit: DepthLimit, depth: Depth) -> int:
    """How many of the records of `depth` are within `limit` by number and size, with a little to spare."""
    most = depth.records
    if limit.max_records:
        most = min(most, limit.max_records - limit.max_records // SPARE)
    if limit.max_bytes and depth.bytes:
        most = min(most, depth.records * (limit.max_bytes - limit.max_bytes // SPARE) // depth.bytes)
    return most


def _is_sampled(offset: int, one_in: int) -> bool:
    """The same ones each time: a sample is not sampled again. Not every n-th, which may all be of one source."""
    return crc32(offset.to_bytes(8)) % one_in == 0


FRESH_MS = 10_000
"""How long the consumers' positions, once received, may decide which records are removed."""


Starts = Mapping[GroupId, tuple[Term, Offset]]
"""Where new groups are to begin, with the term of the leader that said so: the next leader has announced nothing."""


class ConsumedPositions:
    """How far the readers of a partition have come: what its depth is measured from, and what a trim must leave.

    Queue groups keep their positions in the partition itself. Those of consumer groups are with their coordinators, on
    other nodes as often as not, and this node is told of them now and then. What it was told is a little old. Positions
    only grow, so that is safe for groups that it has heard of. For those that are new, records go in three steps:

        announced    new groups, which all ask where to begin, are sent behind them
        asked        the coordinators list their groups once more: every group that began with these records is listed
        removed

    A group commits where it begins before it is given anything. Else a member that takes a partition over might be sent
    behind what the one before it had begun to read.
    """

    def __init__(
        self, find: Callable[[GroupId], Replica | None], removes_acked: Callable[[GroupId], bool] = lambda _: True
    ) -> None:
        """`removes_acked` returns whether a partition's topic lets queue groups remove acknowledged records."""
        self._find = find
        self._removes_acked = removes_acked
        self._consumers: Mapping[GroupId, Consumers] = {}
        self._as_of: Tick | None = None
        """None: no positions were ever received, because nothing sends them and there are no consumer groups."""
        self._starts: Starts = {}
        self._agreed: Starts = {}

    def announce(self, groups: Iterable[GroupId], now: Tick) -> Starts:
        """Send new groups behind what all others are done with, as far as this node knows. Returns where to."""
        starts: dict[GroupId, tuple[Term, Offset]] = {}
        for group in groups:
            found, done_below = self._find(group), self.done_below(group, now)
            # What a candidate announced would count as the word of the leader it may become; new groups ask leaders.
            if found is not None and found.is_leader and done_below is not None:
                start = found.node.term, done_below
                starts[group] = max(self._starts.get(group, start), start)
        self._starts = starts
        return starts

    def update(self, consumers: Mapping[GroupId, Consumers], as_of: Tick, starts: Starts) -> None:
        """The consumer groups of partitions, as of a moment; of those that are not named nothing is known. `starts`: as
        they were announced when that was asked."""
        self._consumers, self._as_of, self._agreed = consumers, as_of, starts

    def is_known(self, group: GroupId, now: Tick) -> bool:
        """Whether ``lowest_unconsumed`` covers all readers: their positions were received, and not too long ago."""
        return self._of(group) is not None and not self._is_stale(now)

    def lowest_unconsumed(self, group: GroupId) -> Offset | None:
        """First record that some group which keeps a position in the partition has yet to be done with; None: there is
        no such group; beyond the end: there were some, and all of them read other topics now. What is parked waits for
        an operator, not for a worker: it does not count, or one bad record would stop the partition."""
        queues = self.queues(group)
        positions = (
            [] if queues is None else [position(group, group.parked.offsets) for group in queues.groups.values()]
        )
        consumers = self._of(group)
        if consumers is not None and consumers.behind is not None:
            positions.append(consumers.behind)
        return min(positions, default=None)

    def furthest_behind(self, group: GroupId) -> str | QueueId | None:
        """The group that ``lowest_unconsumed`` is about: a consumer group's name or a queue group's id; None: none."""
        queues, consumers = self.queues(group), self._of(group)
        of_queues = (
            []
            if queues is None
            else sorted((position(group, group.parked.offsets), queue) for queue, group in queues.groups.items())
        )
        lowest = None if consumers is None else consumers.behind
        if of_queues and (lowest is None or of_queues[0][0] < lowest):
            return of_queues[0][1]
        return None if consumers is None or lowest is None else consumers.lowest_group

    def kept_from(self, group: GroupId, now: Tick) -> Offset | None:
        """Records from here on stay, because a queue group keeps what it has yet to do, or what any group has; None: no
        group says so. 0 where all groups count and their positions are not known."""
        queues = self.queues(group)
        needed = None if queues is None else queues.needed_from()
        return None if queues is None or needed is None else self._agreeable(group, queues, needed, now)

    def done_below(self, group: GroupId, now: Tick) -> Offset | None:
        """Records before this may go at once, because a queue group removes what is acknowledged, and no other one has
        yet to be given them; None: no group says so, or the topic does not allow it. Never behind ``kept_from``."""
        queues = self.queues(group)
        if queues is None or queues.needed_from() is None or not self._removes_acked(group):
            return None
        return self._agreeable(group, queues, queues.done_below(), now)

    def _agreeable(self, group: GroupId, queues: Queues, needed: Offset, now: Tick) -> Offset:
        """What is `needed` of the log, by consumer groups as well where they count."""
        if not queues.keeps_for_all():
            return needed
        consumers = self._of(group)
        if consumers is None or consumers.is_awaited or self._is_stale(now):
            return Offset(0)
        return needed if consumers.lowest is None else min(needed, consumers.lowest)

    def agreed(self, group: GroupId, term: Term, done_below: Offset) -> Offset:
        """How much of what is before ``done_below`` the leader of `term` may remove now."""
        queues = self.queues(group)
        if self._as_of is None or queues is None or not queues.keeps_for_all():
            return done_below
        return min(done_below, _said(self._agreed, group, term))

    def start(self, group: GroupId, term: Term) -> Offset:
        """Where new groups are to begin by the word of the leader of `term`; 0: it has said nothing."""
        return _said(self._starts, group, term)

    def _of(self, group: GroupId) -> Consumers | None:
        return NOBODY if self._as_of is None else self._consumers.get(group)

    def _is_stale(self, now: Tick) -> bool:
        return self._as_of is not None and now - self._as_of > FRESH_MS

    def queues(self, group: GroupId) -> Queues | None:
        """The queue groups of a partition; None: it is not on this node, or has no records."""
        found = self._find(group)
        machine = None if found is None else found.machine
        return machine.queues if isinstance(machine, PartitionMachine) else None


def _said(starts: Starts, group: GroupId, term: Term) -> Offset:
    """By the leader of `term`; 0: nothing."""
    since, start = starts.get(group, (term, Offset(0)))
    return start if since == term else Offset(0)


def position(group: QueueGroup, *aside: OffsetSet) -> Offset:
    """The first record that the group has yet to be done with, but for those that are put `aside`."""
    for page in group.open.pages():  # not offset by offset: every batch asks, and very many may be parked
        left = group.open.page(page)
        for offsets in aside:
            left &= ~offsets.page(page)
        if left:
            return Offset(page * WIDTH + (left & -left).bit_length() - 1)
    return Offset(group.frontier)
