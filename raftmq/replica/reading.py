"""Reading partitions of which this node has a replica, for callers that await."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from enum import IntEnum
from functools import partial
from operator import attrgetter
from typing import TypeVar

from raftmq.errors import (
    DataLoss,
    DeadlineExceeded,
    NoLeader,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    Outcome,
    RaftmqError,
)
from raftmq.frozen import frozen
from raftmq.ids import GroupId, Offset, Term, Tick
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.transactions import Aborted, Transactions, aborted_in, is_seen
from raftmq.ports import BatchRow, Clock
from raftmq.replica.append import Traffic
from raftmq.replica.base import first_since, read_records
from raftmq.replica.manager import ReplicaManager
from raftmq.replica.replica import Replica
from raftmq.replica.snapshots import LogReader

T = TypeVar("T")


def complete_future(future: asyncio.Future[T], answer: T | RaftmqError) -> None:
    """End `future` with an answer, or an error; the one who waited may have gone."""
    if future.done():
        return
    if isinstance(answer, RaftmqError):
        future.set_exception(answer)
    else:
        future.set_result(answer)


def led(replicas: ReplicaManager, group_id: GroupId) -> Replica:
    """The replica here that leads the group. Raises NotLeader."""
    group = replicas.group(group_id)
    if group is None or not group.is_leader:
        raise NotLeader("this node does not lead the partition")
    return group


async def until_serving(replicas: ReplicaManager, clock: Clock, group_id: GroupId, deadline: Tick) -> Replica:
    """``led``, as soon as it serves: a leader that has only just been elected does not yet, and is waited for. Raises
    NoLeader where it does not until `deadline`."""
    while not (group := led(replicas, group_id)).can_serve():
        serving: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        replicas.barriers.when_serving(group, partial(complete_future, serving))
        try:
            async with asyncio.timeout(max(1, deadline - clock.tick()) / 1000):
                await serving
        except TimeoutError:
            raise NoLeader("the new leader has not committed its first entry yet: try again") from None
    return group


class Sight(IntEnum):
    """What a reader sees of transactions."""

    COMMITTED = 0
    """Nothing that is open or was aborted, and no markers."""
    DECIDED = 1
    """Every batch before the first open transaction, with a list of the aborted ones: for who leaves them out."""
    ALL = 2
    """Every batch that is in the log for good."""


@frozen
class OffsetBounds:
    """What a partition's leader knows of it: ``high_watermark`` is the first offset that is not committed by Raft."""

    log_start_offset: Offset
    high_watermark: Offset
    term: Term
    group_start_offset: Offset
    """Where a new consumer group begins: behind what is about to be removed (``ConsumedPositions``)."""
    last_stable_offset: Offset
    """Where the first open transaction begins, or the high watermark: consumers get this far."""

    def refusal(self, text: str, field: str) -> OffsetOutOfRange:
        """The error for an offset outside of them, which names both."""
        bounds = {"log_start_offset": str(self.log_start_offset), "high_watermark": str(self.high_watermark)}
        return OffsetOutOfRange(text, field=field, metadata=bounds)


@frozen
class Fetched:
    """Batches read, with the bounds as of then."""

    batches: list[BatchRow]
    bounds: OffsetBounds
    next_offset: Offset
    """Where to go on: behind what was left out, too."""
    aborted: Sequence[Aborted] = ()
    """The aborted transactions that may have records in `batches`, unless these are left out."""


CONFIRM_MS = 1_000
"""How long a leader asks for a quorum's word before it says that an offset does not exist."""
BEHIND_MS = 1_000
"""How long a replica that follows waits at least to hear of what its reader knows already."""


class PartitionReader:
    """Every method runs on the event loop. Errors are ``RaftmqError`` with their outcome.

    NotLeader is raised where this node does not lead the group: the caller routes.
    """

    def __init__(self, replicas: ReplicaManager, reader: LogReader, clock: Clock) -> None:
        self.replicas = replicas
        self.traffic = Traffic()
        self._reader = reader
        self._clock = clock
        self._waits: dict[asyncio.Timeout, GroupId] = {}
        """Of calls that wait for records."""

    def _led(self, group_id: GroupId) -> Replica:
        return led(self.replicas, group_id)

    # -- records out -----------------------------------------------------------------------------------------------

    async def fetch(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        sight: Sight = Sight.COMMITTED,
        is_traffic: bool = True,
    ) -> Fetched:
        """Batches from `offset` on, at least one if it is visible within `max_wait_ms`; else none. `is_traffic`: they
        are for a client, and count as records out; not so what the node only looks at."""
        deadline = Tick(self._clock.tick() + max_wait_ms)
        await until_serving(self.replicas, self._clock, group_id, Tick(max(deadline, self._clock.tick() + 1000)))
        fetched = await self._gather(self._led, group_id, offset, max_bytes, min_bytes, deadline, sight)
        if is_traffic:
            self.traffic.read(group_id, fetched.batches)
        return fetched

    async def fetch_replica(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        min_offset: Offset,
        sight: Sight = Sight.COMMITTED,
    ) -> Fetched:
        """As ``fetch``, from the replica on this node, which follows: what *it* knows to be committed.

        Raises NotLeader where the replica is not in sync, and NotReady where `offset` and `min_offset` do not come
        within its high watermark in time.
        """
        deadline = Tick(self._clock.tick() + max_wait_ms)
        group, least = self._followed(group_id), max(offset, min_offset)
        if least > group.machine.next_offset:
            await self._visible(group, Offset(least - 1), max(max_wait_ms, BEHIND_MS), stable=False)
        if least > self._followed(group_id).machine.next_offset:
            raise NotReady(f"this replica's high watermark is {group.machine.next_offset}, below {least}")
        fetched = await self._gather(self._followed, group_id, offset, max_bytes, min_bytes, deadline, sight)
        self.traffic.read(group_id, fetched.batches)
        return fetched

    def follows(self, group_id: GroupId) -> bool:
        """This node holds a replica that follows a leader, and is in sync by that leader's last notice."""
        group = self.replicas.group(group_id)
        notice = self.replicas.leaders.get(group_id)
        return (
            group is not None
            and not group.is_out_of_service
            and group.node.leader not in (None, group.me)
            and notice is not None
            and notice.term == group.node.term
            and group.me.node in notice.in_sync
        )

    def _followed(self, group_id: GroupId) -> Replica:
        group = self.replicas.group(group_id)
        if group is None or not (self.follows(group_id) or group.can_serve()):
            raise NotLeader("the replica on this node is not in sync")
        return group

    async def _gather(
        self,
        hold: Callable[[GroupId], Replica],
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        deadline: Tick,
        sight: Sight,
    ) -> Fetched:
        """Read until there is enough, there is no room for what comes next, or `deadline` has passed. ``hold`` raises
        where this replica must not answer.

        What is left out does not count: the reader gets what comes behind it, or nothing if that is all there is."""
        group, batches, aborted = hold(group_id), list[BatchRow](), dict[Aborted, None]()
        while True:
            await self._readable(group, offset)
            found = await self._read(group, offset, max_bytes, hold, sight)  # one batch at least, whatever its size
            group = hold(group_id)
            if batches and found.batches and found.batches[0].base_offset < offset:
                break  # half of it is compacted, and was told: who asks for the rest expects a whole batch
            more = found.committed() if sight is Sight.COMMITTED else found.batches
            max_bytes -= sum(len(batch.header) + len(batch.payload) for batch in more)
            if batches and max_bytes < 0:
                break
            batches += more
            aborted.update(dict.fromkeys(() if sight is Sight.COMMITTED else found.aborted()))
            min_bytes -= sum(len(batch.payload) for batch in more)
            is_all = found.next_offset in (offset, _end(group, sight))
            offset = found.next_offset
            if not is_all and not batches:
                continue
            remaining = deadline - self._clock.tick()
            if remaining <= 0 or min_bytes <= 0:
                break
            if is_all and not await self._visible(group, offset, remaining, stable=sight is not Sight.ALL):
                break
        group = hold(group_id)
        by_beginning = sorted(aborted, key=attrgetter("first_offset"))
        return Fetched(batches, self._bounds(group), offset, by_beginning)

    async def _readable(self, group: Replica, offset: Offset) -> None:
        """Raises OffsetOutOfRange, with both bounds.

        Only a leader whom a quorum confirms may say that an offset does not exist: one that was deposed without
        knowing it would end its readers, who have read further elsewhere.
        """
        if offset > group.machine.next_offset:
            await self.barrier(group.id, CONFIRM_MS)
        bounds = self._bounds(group)
        if not bounds.log_start_offset <= offset <= bounds.high_watermark:
            text = f"offset {offset} is outside [{bounds.log_start_offset}, {bounds.high_watermark}]"
            raise bounds.refusal(text, "offset")

    async def reached(self, group_id: GroupId, offset: Offset, wait_ms: int) -> None:
        """Return when the high watermark is at `offset` or above. Raises NotReady where it is not within `wait_ms`."""
        group = await until_serving(self.replicas, self._clock, group_id, Tick(self._clock.tick() + wait_ms))
        if offset > group.machine.next_offset and not await self._visible(
            group, Offset(offset - 1), wait_ms, stable=False
        ):
            raise NotReady(f"the high watermark is {group.machine.next_offset}, below {offset}", field="min_offset")

    async def _read(
        self, group: Replica, offset: Offset, max_bytes: int, hold: Callable[[GroupId], Replica], sight: Sight
    ) -> _Part:
        end = _end(group, sight)
        # Taken before the log is read: what moves into the base meanwhile is forgotten.
        known = group.machine.transactions if isinstance(group.machine, PartitionMachine) else Transactions()
        began, aborted = known.began, known.aborted
        if offset >= end:
            return _Part([], offset)
        if offset >= group.folding.readable_before:
            held = group.tail.batches(offset, end, max_bytes)
            if held is not None:
                return _Part.of([BatchRow.of(entry) for entry in held], offset, began, aborted)
        generation = group.generation
        for is_last in (False, True):  # what is damaged stays damaged; a bit that was flipped on its way does not
            try:
                if not group.is_compacted:
                    batches = await self._reader.read_batches(generation, offset, end, max_bytes)
                    return _Part.of(batches, offset, began, aborted)
                compaction = self.replicas.maintenance.compactor.settings.get(group.id)
                work = partial(
                    read_records, generation=generation, offset=offset, end=end, max_bytes=max_bytes,
                    term=group.row.anchor.term, exact_times=compaction is None or compaction.has_moved_keys,
                )  # fmt: skip
                found = await self._reader.read(work, generation, f"the records at offset {offset}")
                return _Part(found.batches, found.next_offset, began, aborted)
            except DataLoss as loss:
                if group.generation != generation:
                    raise NotReady("a snapshot took this replica's place under the read") from None
                # The topic may have been deleted under the read, or trimmed.
                await self._readable(hold(group.id), offset)
                if is_last:
                    if self.replicas.group(group.id) is group:
                        self.replicas.rebuilder.found(group, loss.message)
                    raise
        raise AssertionError("the last try answers or raises")

    async def _visible(self, group: Replica, offset: Offset, wait_ms: int, *, stable: bool) -> bool:
        """Wait until the record at `offset` is committed, and (`stable`) no transaction before it is open; False when
        the time is over. Raises NotLeader."""
        seen: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        number = self.replicas.barriers.watch(group, offset, partial(complete_future, seen), stable=stable)
        wait = asyncio.timeout(wait_ms / 1000)
        try:
            async with wait:
                self._waits[wait] = group.id
                if not await seen:
                    raise NotLeader("leadership of the partition was lost while waiting for records")
        except TimeoutError:
            return False
        finally:
            del self._waits[wait]
            self.replicas.barriers.unwatch(group.id, number)
        return True

    def end_waits(self, group_ids: Collection[GroupId]) -> None:
        """Let fetches that wait in these partitions return. To be called when their topic has got more partitions:
        readers learn that from an answer."""
        for wait, group_id in self._waits.items() if group_ids else ():
            if group_id in group_ids and not wait.expired():
                wait.reschedule(asyncio.get_running_loop().time())

    def _bounds(self, group: Replica) -> OffsetBounds:
        machine, term = group.machine, group.node.term
        start = machine.log_start_offset
        begin = max(start, self.replicas.maintenance.consumed_positions.start(group.id, term))
        return OffsetBounds(start, machine.next_offset, term, begin, machine.last_stable_offset)

    async def bounds(self, group_id: GroupId, timeout_ms: int) -> OffsetBounds:
        """Linearizable: covers everything that was acknowledged before the call."""
        await self.barrier(group_id, timeout_ms)
        return self._bounds(self._led(group_id))

    async def offset_at(self, group_id: GroupId, wall_ms: int) -> Offset:
        """First visible offset that was appended at `wall_ms` or later; the high watermark where there is none yet.

        As of now on this leader: ask for ``bounds`` first where it must cover what was acknowledged before.
        """
        group = self._led(group_id)
        oldest = group.tail.first_offset
        found = group.tail.offset_at(wall_ms)
        if found is None:
            # What the tail does not hold is on disk; what is on neither has not been appended.
            work = partial(first_since, generation=group.generation, wall_ms=wall_ms)
            found = await self._reader.read(work, group.generation, "the index of times")
            found = oldest if found is None else found
        bounds = self._bounds(self._led(group_id))
        wanted = bounds.high_watermark if found is None else found
        return max(bounds.log_start_offset, min(wanted, bounds.high_watermark))

    def wall_ms(self) -> int:
        """The time by this node's wall clock, in milliseconds since the Unix epoch."""
        return self._clock.wall_ms()

    async def barrier(self, group_id: GroupId, timeout_ms: int) -> None:
        """Return when this leader is confirmed by a quorum and has applied everything acknowledged before."""
        group = await until_serving(self.replicas, self._clock, group_id, Tick(self._clock.tick() + timeout_ms))
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.replicas.barriers.barrier(group, self._clock.tick(), partial(complete_future, confirmed))
        self.replicas.touch(group_id)
        if not await self._within(confirmed, timeout_ms, "no quorum confirmed the read in time", Outcome.NOT_APPLIED):
            raise NotLeader("leadership was lost before a quorum confirmed the read")

    # -- waiting ---------------------------------------------------------------------------------------------------

    async def _within(
        self, answer: asyncio.Future[T], timeout_ms: int, late: str, outcome: Outcome = Outcome.UNKNOWN
    ) -> T:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await answer
        except TimeoutError:
            raise DeadlineExceeded(late, outcome=outcome) from None


def _end(group: Replica, sight: Sight) -> Offset:
    return group.machine.next_offset if sight is Sight.ALL else group.machine.last_stable_offset


@frozen
class _Part:
    """What one read has brought, and what was known of transactions before it."""

    batches: list[BatchRow]
    next_offset: Offset
    began: Offset | None = None
    """As ``Transactions.began``."""
    known: Sequence[Aborted] = ()
    """As ``Transactions.aborted``."""

    @classmethod
    def of(cls, batches: list[BatchRow], offset: Offset, began: Offset | None, known: Sequence[Aborted]) -> _Part:
        """`offset`: where it was to begin."""
        return cls(batches, batches[-1].next_offset if batches else offset, began, known)

    def aborted(self) -> Sequence[Aborted]:
        """The aborted transactions that may have records in it."""
        if not self.batches or self.began is None or self.next_offset <= self.began:
            return ()
        return aborted_in(self.known, self.batches[0].base_offset, self.next_offset)

    def committed(self) -> list[BatchRow]:
        """Its batches without markers, and without those of transactions that were aborted."""
        if not self.batches or self.began is None or self.next_offset <= self.began:
            return self.batches
        aborted = self.aborted()
        return [batch for batch in self.batches if is_seen(batch, aborted)]
