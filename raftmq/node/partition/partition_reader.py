"""Async reads from the partitions that have a replica on this node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from enum import IntEnum
from functools import partial
from itertools import islice
from operator import attrgetter
from weakref import WeakValueDictionary

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, Offset, Term, Tick
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import AbortedHistory, AbortedTransaction, BatchFilter, Transactions
from raftmq.core.records.batch import FLAG_CONTROL, decode_records_lazily
from raftmq.core.records.manifest import RemoteSegment
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.errors import (
    DataLoss,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
)
from raftmq.node.background_tasks import complete_future
from raftmq.node.io_interfaces import BatchRow, Clock
from raftmq.node.partition.compaction.segment import first_offset_since, read_records
from raftmq.node.partition.leader.append import Traffic
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.partition.lost_markers import with_abort_markers
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.tiers.remote_log import RemoteLog, raise_no_tiered_storage
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, await_with_priority, current_flow, is_budget_exhausted, pause
from raftmq.v1 import types_pb2


class Visibility(IntEnum):
    """The isolation level of a read, which determines what the reader sees of transactions."""

    COMMITTED = 0
    """No open or aborted transactions, and no markers."""
    DECIDED = 1
    """Every batch before the first open transaction, with a list of aborted transactions for the reader to filter."""
    ALL = 2
    """Every batch that Raft has committed."""


@frozen
class OffsetBounds:
    """The offsets of a partition as its leader knows them. ``high_watermark`` is the first offset that Raft has not
    committed."""

    log_start_offset: Offset
    high_watermark: Offset
    term: Term
    group_start_offset: Offset
    """Where a new consumer group starts: after the records that are about to be removed (``ConsumedPositions``)."""
    last_stable_offset: Offset
    """The offset at which the first open transaction begins, or else the high watermark. Consumers read up to this
    offset."""

    def out_of_range_error(self, text: str, field: str) -> OffsetOutOfRange:
        """Return the error for an offset outside the bounds, with both bounds in its metadata."""
        bounds = {"log_start_offset": str(self.log_start_offset), "high_watermark": str(self.high_watermark)}
        return OffsetOutOfRange(text, field=field, metadata=bounds)


@frozen
class FetchResult:
    """The result of a fetch: batches, and the partition's bounds at that time."""

    batches: list[BatchRow]
    bounds: OffsetBounds
    next_offset: Offset
    """The offset to fetch next, which is also past any filtered batches."""
    aborted: Sequence[AbortedTransaction] = ()
    """The aborted transactions that may have records in `batches`, unless those were filtered out."""


Offsets = tuple[Offset, Offset, Offset]
"""The log start offset, the last stable offset and the high watermark."""

CONFIRM_MS = 1_000
"""How long a leader waits for a quorum to confirm it before reporting that an offset does not exist."""
BEHIND_MS = 1_000
"""The minimum time that a follower waits to catch up with an offset that its reader has already seen."""
DISK_READS_MAX = 2
"""How many of one connection's reads the reader threads get at a time, because they serve them in order of arrival."""


class PartitionReader:
    """Fetches records and offsets from local replicas.

    Every method runs on the event loop, and errors are ``RaftmqError`` with their outcome. NotLeader is raised if this
    node does not lead the group; routing is the caller's job.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        maintenance: LogMaintenance,
        reader: LogReader,
        clock: Clock,
        budget: MemoryBudget,
        remote: RemoteLog | None = None,
    ) -> None:
        self._replicas = replicas
        self.maintenance = maintenance
        self.budget = budget
        """The memory budget of the whole node."""
        self.traffic = Traffic()
        self.reader = reader
        self.remote = remote
        self._clock = clock
        self._waiting_fetches: dict[asyncio.Timeout, GroupId] = {}
        """The timeouts of the calls that are waiting for records."""
        self._disk_read_semaphores: WeakValueDictionary[Flow, asyncio.Semaphore] = WeakValueDictionary()

    def _require_leader(self, group_id: GroupId) -> Replica:
        return self._replicas.expect_leader(group_id)

    # -- reading ---------------------------------------------------------------------------------------------------

    async def fetch(
        self,
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        max_wait_ms: int,
        observation: Visibility = Visibility.COMMITTED,
        is_traffic: bool = True,
        memory: Reservation | None = None,
    ) -> FetchResult:
        """Return batches from `offset` on: at least one if any becomes visible within `max_wait_ms`, and otherwise
        none. With `is_traffic` they count as records sent to clients, which the node's own reads do not.

        When memory is short, the read is smaller or later. `memory` is left with the size of the batches.
        """
        deadline = Tick(self._clock.tick() + max_wait_ms)
        await self._replicas.wait_until_serving(group_id, Tick(max(deadline, self._clock.tick() + 1000)))
        with Reservation(self.budget, Purpose.READS) as reservation:
            fetched = await self._read_batches(
                self._require_leader,
                group_id,
                offset,
                max_bytes,
                min_bytes,
                deadline,
                observation,
                memory or reservation,
            )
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
        observation: Visibility = Visibility.COMMITTED,
        memory: Reservation | None = None,
    ) -> FetchResult:
        """Fetch batches from `offset` on from the local follower replica, up to the high watermark that it knows.

        Raises NotLeader if the replica is not in sync, and NotReady if its high watermark does not reach `offset` and
        `min_offset` in time.
        """
        deadline = Tick(self._clock.tick() + max_wait_ms)
        replica = self._require_readable_replica(group_id)
        least = max(offset, min_offset)
        if least > replica.machine.next_offset:
            await self._wait_until_visible(replica, Offset(least - 1), max(max_wait_ms, BEHIND_MS), stable=False)
        if least > self._require_readable_replica(group_id).machine.next_offset:
            raise NotReady(
                f"this replica is behind: its high watermark is {replica.machine.next_offset}, but "
                f"the read needs {least}"
            )
        with Reservation(self.budget, Purpose.READS) as reservation:
            fetched = await self._read_batches(
                self._require_readable_replica,
                group_id,
                offset,
                max_bytes,
                min_bytes,
                deadline,
                observation,
                memory or reservation,
            )
        self.traffic.read(group_id, fetched.batches)
        return fetched

    def offsets(self, group_id: GroupId) -> Offsets | None:
        """Return a partition's offsets without waiting, or None unless this node can serve it as the leader."""
        replica = self._replicas.group(group_id)
        if replica is None or not replica.can_serve():
            return None
        machine = replica.machine
        return machine.log_start_offset, machine.last_stable_offset, machine.next_offset

    def fetch_cached(
        self, group_id: GroupId, offset: Offset, max_bytes: int, observation: Visibility
    ) -> FetchResult | None:
        """Return what ``fetch`` would if the batches are in memory, and otherwise None. They are not counted as
        traffic. The caller must have just seen from ``offsets`` that `offset` is in the log and visible.
        """
        assert observation is not Visibility.COMMITTED, "filtering may take several reads"
        replica = self._require_leader(group_id)
        machine = replica.machine
        if offset < replica.compaction_state.readable_before or not isinstance(machine, PartitionMachine):
            return None
        held = replica.tail.batches(offset, _visible_end_offset(replica, observation), max_bytes)
        if not held:
            return None
        rows = [BatchRow.of(entry) for entry in held]
        part = _UnfilteredRead.of(rows, offset, machine.transactions.began, machine.transactions.aborted_history)
        aborted = part.aborted_transactions()
        return FetchResult(with_abort_markers(rows, aborted), self._bounds(replica), part.next_offset, aborted)

    def watch(self, group_id: GroupId, offset: Offset, observation: Visibility, done: Callable[[bool], None]) -> int:
        """Call ``done`` with True when the record at `offset` becomes visible, or with False when this node stops
        leading. It is called in the middle of a round. Return the number to pass to ``unwatch_offset``.
        """
        return self._replicas.barriers.watch(
            self._require_leader(group_id), offset, done, stable=observation is not Visibility.ALL
        )

    def unwatch_offset(self, group_id: GroupId, number: int) -> None:
        self._replicas.barriers.unwatch_offset(group_id, number)

    def is_in_sync_follower(self, group_id: GroupId) -> bool:
        """Return whether the local replica follows a leader, and is in sync according to that leader's last
        announcement."""
        replica = self._replicas.group(group_id)
        notice = self._replicas.leaders.get(group_id)
        return (
            replica is not None
            and replica.status.is_running
            and replica.node.leader not in (None, replica.me)
            and notice is not None
            and notice.term == replica.node.term
            and replica.me.node in notice.in_sync
        )

    def _require_readable_replica(self, group_id: GroupId) -> Replica:
        group = self._replicas.group(group_id)
        if group is None or not (self.is_in_sync_follower(group_id) or group.can_serve()):
            raise NotLeader("the replica on this node is not in sync")
        self._replicas.catch_up(group)
        return group

    async def _read_batches(
        self,
        hold: Callable[[GroupId], Replica],
        group_id: GroupId,
        offset: Offset,
        max_bytes: int,
        min_bytes: int,
        deadline: Tick,
        observation: Visibility,
        memory: Reservation,
    ) -> FetchResult:
        """Read batches until there are `min_bytes`, the next batch exceeds `max_bytes`, or `deadline` has passed. The
        callback ``hold`` returns the replica, and raises if it must not serve the read.

        Filtered batches do not count. The reader gets what follows them, or nothing if nothing does.
        """
        group = hold(group_id)
        batches = list[BatchRow]()
        aborted = dict[AbortedTransaction, None]()
        size = 0
        while True:
            if not batches and offset < _visible_end_offset(group, observation):
                max_bytes = memory.affordable_bytes(max_bytes)
                await memory.acquire(max(max_bytes, memory.size, group.extents.entry_bytes_at(offset)))
                group = hold(group_id)
            await self._check_in_bounds(group, offset)
            part = await self._read(
                group, offset, max_bytes, hold, observation
            )  # one batch at least, whatever its size
            size += sum(len(batch.payload) for batch in part.batches)
            if not memory.try_resize(size):  # that batch is larger than what was reserved
                if batches:
                    break
                del part
                await memory.acquire(size)
                size = 0
                continue
            if is_budget_exhausted():
                await pause()
            group = hold(group_id)
            if batches and part.batches and part.batches[0].base_offset < offset:
                break  # its first part was returned compacted, and the reader expects the rest as a whole batch
            more = part.committed_batches() if observation is Visibility.COMMITTED else part.batches
            max_bytes -= sum(len(batch.header) + len(batch.payload) for batch in more)
            if batches and max_bytes < 0:
                break
            batches += more
            size = size if batches else 0
            aborted.update(dict.fromkeys(() if observation is Visibility.COMMITTED else part.aborted_transactions()))
            min_bytes -= sum(len(batch.payload) for batch in more)
            is_all = part.next_offset in (offset, _visible_end_offset(group, observation))
            offset = part.next_offset
            if not is_all and not batches:
                continue
            remaining = deadline - self._clock.tick()
            if remaining <= 0 or min_bytes <= 0:
                break
            if is_all and not await self._wait_until_visible(
                group, offset, remaining, stable=observation is not Visibility.ALL
            ):
                break
        group = hold(group_id)
        by_beginning = sorted(aborted, key=attrgetter("first_offset"))
        return FetchResult(with_abort_markers(batches, by_beginning), self._bounds(group), offset, by_beginning)

    async def _check_in_bounds(self, replica: Replica, offset: Offset) -> None:
        """Raise OffsetOutOfRange, with both bounds, if `offset` is outside the log.

        Only a leader confirmed by a quorum may report that an offset does not exist. One that was deposed without
        knowing it would otherwise stop readers that have read further elsewhere.
        """
        if offset > replica.machine.next_offset:
            await self._replicas.barrier(replica.id, CONFIRM_MS)
        bounds = self._bounds(replica)
        if not bounds.log_start_offset <= offset <= bounds.high_watermark:
            text = f"offset {offset} is outside [{bounds.log_start_offset}, {bounds.high_watermark}]"
            raise bounds.out_of_range_error(text, "offset")

    async def wait_for_offset(self, group_id: GroupId, offset: Offset, wait_ms: int) -> None:
        """Wait until the high watermark reaches `offset`. Raises NotReady if it does not within `wait_ms`."""
        replica = await self._replicas.wait_until_serving(group_id, Tick(self._clock.tick() + wait_ms))
        if offset > replica.machine.next_offset and not await self._wait_until_visible(
            replica, Offset(offset - 1), wait_ms, stable=False
        ):
            raise NotReady(
                f"the high watermark is {replica.machine.next_offset} and has not reached offset {offset} yet",
                field="min_offset",
            )

    async def _read(
        self,
        replica: Replica,
        offset: Offset,
        max_bytes: int,
        hold: Callable[[GroupId], Replica],
        observation: Visibility,
    ) -> _UnfilteredRead:
        end = _visible_end_offset(replica, observation)
        # Take this before reading the log: aborted transactions that move into the segment meanwhile are forgotten.
        transactions = replica.machine.transactions if isinstance(replica.machine, PartitionMachine) else Transactions()
        began = transactions.began
        aborted = transactions.aborted_history
        if offset >= end:
            return _UnfilteredRead([], offset, began, aborted)
        if offset >= replica.compaction_state.readable_before:
            held = replica.tail.batches(offset, end, max_bytes)
            if held is not None:
                return _UnfilteredRead.of([BatchRow.of(entry) for entry in held], offset, began, aborted)
        generation = replica.generation
        for is_last in (False, True):  # try twice: damage persists, but a transient bit flip does not
            if segments := _evicted_segments(replica, offset):
                batches = await self.remote_log().batches(replica.id, segments, offset, end, max_bytes)
                return _UnfilteredRead.of(batches, offset, began, aborted)
            try:
                if not replica.is_compacted:
                    batches = await self._run_limited_disk_read(
                        partial(self.reader.read_batches, generation, offset, end, max_bytes)
                    )
                    if not batches and _evicted_segments(replica, offset):
                        return await self._read(replica, offset, max_bytes, hold, observation)
                    return _UnfilteredRead.of(batches, offset, began, aborted)
                compaction = self.maintenance.compactor.settings.get(replica.id)
                work = partial(
                    read_records, generation=generation, offset=offset, end=end, max_bytes=max_bytes,
                    term=replica.row.anchor.term, exact_times=compaction is None or compaction.has_moved_keys,
                )  # fmt: skip
                segment_read = await self._run_limited_disk_read(
                    partial(self.reader.read, work, generation, f"the records at offset {offset}")
                )
                return _UnfilteredRead(segment_read.batches, segment_read.next_offset, began, aborted)
            except DataLoss as loss:
                if replica.generation != generation:
                    raise NotReady("this replica was replaced by a snapshot during the read") from None
                # The topic may have been deleted under the read, or trimmed.
                await self._check_in_bounds(hold(replica.id), offset)
                if _evicted_segments(replica, offset):
                    return await self._read(replica, offset, max_bytes, hold, observation)
                if is_last:
                    if self._replicas.group(replica.id) is replica:
                        self._replicas.on_damage_found(replica, loss.message)
                    if self._replicas.damage.unlocated_damage_of(replica) and len(replica.voters()) > 1:
                        raise NotReady("the records are damaged here: another replica will serve them") from loss
                    raise
        raise AssertionError("unreachable: the last attempt must return or raise")

    async def _run_limited_disk_read[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Run `read` when the connection has few enough others. The caller continues without waiting for a turn, so
        that it counts the result's memory at once."""
        if (flow := current_flow()) is None:
            return await read()
        if (slots := self._disk_read_semaphores.get(flow)) is None:
            slots = self._disk_read_semaphores[flow] = asyncio.Semaphore(DISK_READS_MAX)
        await await_with_priority(slots.acquire())
        try:
            return await await_with_priority(read())
        finally:
            slots.release()

    def evicted_at(self, group_id: GroupId, offset: Offset) -> int | None:
        """Estimate the append time of a record that is only in the object store, without reading it. Return None for
        any other record."""
        for segment in _evicted_segments(self._require_leader(group_id), offset)[:1]:
            span_ms = segment.last_wall_ms - segment.first_wall_ms
            return segment.first_wall_ms + span_ms * (offset - segment.first_offset) // (
                segment.next_offset - segment.first_offset
            )
        return None

    def remote_log(self) -> RemoteLog:
        """Raises NotReady if this node has no object store."""
        return self.remote or raise_no_tiered_storage()

    async def _wait_until_visible(self, replica: Replica, offset: Offset, wait_ms: int, *, stable: bool) -> bool:
        """Wait until the record at `offset` is committed and, with `stable`, no transaction before it is open. Return
        False on timeout. Raises NotLeader."""
        seen: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        number = self._replicas.barriers.watch(replica, offset, partial(complete_future, seen), stable=stable)
        wait = asyncio.timeout(wait_ms / 1000)
        try:
            async with wait:
                self._waiting_fetches[wait] = replica.id
                if not await seen:
                    raise NotLeader("leadership of the partition was lost while waiting for records")
        except TimeoutError:
            return False
        finally:
            del self._waiting_fetches[wait]
            self._replicas.barriers.unwatch_offset(replica.id, number)
        return True

    def end_waiting_fetches(self, group_ids: Collection[GroupId]) -> None:
        """End the fetches that are waiting in these partitions. Call this when their topic has gained partitions, which
        readers learn from a response."""
        for wait, group_id in self._waiting_fetches.items() if group_ids else ():
            if group_id in group_ids and not wait.expired():
                wait.reschedule(asyncio.get_running_loop().time())

    def _bounds(self, replica: Replica) -> OffsetBounds:
        machine = replica.machine
        term = replica.node.term
        start = machine.log_start_offset
        begin = max(start, self.maintenance.consumed_positions.start(replica.id, term))
        return OffsetBounds(start, machine.next_offset, term, begin, machine.last_stable_offset)

    async def bounds(self, group_id: GroupId, timeout_ms: int) -> OffsetBounds:
        """Return the partition's bounds. The read is linearizable: it covers everything acknowledged before the
        call."""
        await self._replicas.barrier(group_id, timeout_ms)
        return self._bounds(self._require_leader(group_id))

    async def offset_at(self, group_id: GroupId, wall_ms: int) -> Offset:
        """Return the first visible offset appended at `wall_ms` or later, or the high watermark if there is none.

        This reads the leader's local state. Call ``bounds`` first if the result must cover all earlier
        acknowledgements.
        """
        group = self._require_leader(group_id)
        oldest = group.tail.first_offset
        offset = group.tail.offset_at(wall_ms)
        if offset is None:
            # Entries that are not in the cache are on disk. Those in neither have not been appended.
            work = partial(first_offset_since, generation=group.generation, wall_ms=wall_ms)
            offset = await self.reader.read(work, group.generation, "the time index")
            offset = oldest if offset is None else offset
        start = group.machine.log_start_offset
        if group.manifest is not None and start < group.evicted_below and wall_ms <= group.row.anchor.wall_ms:
            segment = group.manifest.first_segment_since(wall_ms)
            offset = start
            if segment is not None and segment.next_offset > start:
                offset = await self.remote_log().offset_at(group_id, segment, wall_ms)
        bounds = self._bounds(self._require_leader(group_id))
        wanted = bounds.high_watermark if offset is None else offset
        return max(bounds.log_start_offset, min(wanted, bounds.high_watermark))

    async def offset_at_source_time(self, group_id: GroupId, wall_ms: int) -> Offset:
        """Return what ``offset_at`` does, but judge mirrored records by their append time in the source cluster.

        That is the time that clients see. The log does not index it, so this is a binary search.
        """
        # A record is appended in the source before it is copied, so all records before `low` are too old.
        machine = self._require_leader(group_id).machine
        low = await self.offset_at(group_id, wall_ms)
        high = machine.mirror.end_offset if isinstance(machine, PartitionMachine) else 0
        while (low := max(low, machine.log_start_offset)) < high:
            middle = Offset((low + high) // 2)
            older = [offset for offset, at_ms in await self._source_times(group_id, middle) if at_ms < wall_ms]
            low, high = (Offset(older[-1] + 1), high) if older else (low, middle)
        return low

    async def _source_times(self, group_id: GroupId, offset: Offset) -> list[tuple[int, int]]:
        """Return the offsets and original append times of the next records from `offset` on, out of one batch."""
        while (fetched := await self.fetch(group_id, offset, 1, 1, 0, is_traffic=False)).batches:
            if times := [
                offset_and_time for offset_and_time in _append_times(fetched.batches[0]) if offset_and_time[0] >= offset
            ]:
                return times
            offset = fetched.batches[0].next_offset
        return []

    def wall_ms(self) -> int:
        """Return this node's wall-clock time, in milliseconds since the Unix epoch."""
        return self._clock.wall_ms()


def _evicted_segments(replica: Replica, offset: Offset) -> list[RemoteSegment]:
    """If the record at `offset` has left this replica's disk, return its segment, and the next if that has left too."""
    if offset >= replica.row.anchor.offset or replica.manifest is None:
        return []
    segments = [
        segment
        for segment in islice(replica.manifest.segments_after_offset(offset), 2)
        if segment.first_index < replica.row.raft_start
    ]
    return segments if segments and segments[0].first_offset <= offset else []


_span_of = attrgetter("span")


def _append_times(row: BatchRow) -> list[tuple[int, int]]:
    """Return the offset and the original append time of each record of a batch. Raises CorruptBatch."""
    header = types_pb2.BatchHeader.FromString(row.header)
    records = [] if header.flags & FLAG_CONTROL else decode_records_lazily(header, row.payload)
    times = (record.source_append_time_ms or row.wall_ms for record in records)
    return list(zip(record_offsets(header, records, row.base_offset), times, strict=True))


def _visible_end_offset(replica: Replica, observation: Visibility) -> Offset:
    return replica.machine.next_offset if observation is Visibility.ALL else replica.machine.last_stable_offset


@frozen
class _UnfilteredRead:
    """The batches of one log read, with the aborted transactions known before the read, for filtering them."""

    batches: list[BatchRow]
    next_offset: Offset
    began: Offset | None
    """The first offset that ever belonged to a transaction, if any. See ``Transactions.began``."""
    known: AbortedHistory
    """The partition's aborted transactions. See ``Transactions.aborted_history``."""

    @classmethod
    def of(
        cls, batches: list[BatchRow], offset: Offset, began: Offset | None, aborted_history: AbortedHistory
    ) -> _UnfilteredRead:
        """Build the result of a read that started at `offset`."""
        return cls(batches, batches[-1].next_offset if batches else offset, began, aborted_history)

    def aborted_transactions(self) -> Sequence[AbortedTransaction]:
        """Return the aborted transactions that may have records in these batches."""
        if not self.batches or self.began is None or self.next_offset <= self.began:
            return ()
        return self.known.between(self.batches[0].base_offset, self.next_offset)

    def committed_batches(self) -> list[BatchRow]:
        """Return the batches without markers, gaps and aborted transactions."""
        if (self.began is None or self.next_offset <= self.began) and not any(map(_span_of, self.batches)):
            return self.batches
        return list(filter(BatchFilter(self.aborted_transactions()).is_stored_batch_visible, self.batches))
