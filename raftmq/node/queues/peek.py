"""Inspects the records of a queue group without leasing them, and redrives or drops dead letters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import islice

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import MarkDeadLettersRouted, Redrive, Redriven
from raftmq.core.partition.queues.delivery_state import QueueGroup, RecordState
from raftmq.core.partition.queues.leases import Lease
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.errors import OffsetOutOfRange, Outcome, RaftmqError
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.record_cache import ENQUEUE_MAX, DecodedBatch
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import pause
from raftmq.v1 import types_pb2

PEEK_BYTES = 1024 * 1024
"""Soft limit on the size of the records in one response."""
ENQUEUE_TIMEOUT_MS = 5_000
REDRIVE_STEP = 1_000
"""Maximum number of records redriven by one entry."""
SCAN_STEP = 2_000
"""Number of parked records that are scanned before yielding to the event loop. There may be a million."""
RESERVED, RESERVED_MAX_S = 0.1, 2.0
"""The last part of a redrive's timeout, in which no new entry is proposed. An entry that is not committed in time would
give the whole call an unknown outcome."""


@dataclass(slots=True)
class PeekedRecord:
    """A record with its delivery state in a queue group."""

    offset: int
    attempts: int
    failures: int
    redrives: int
    worker: str = ""
    remaining_ms: int | None = None
    """How long the record stays in this state, or None if no timer changes it."""
    reason: str = ""
    error: str = ""
    parked_ms: int = 0
    """The wall-clock time at which it was parked, or 0 if it is not parked."""
    parked_tick: int = 0
    """The log tick at which it was parked. Unlike the wall clock, it always advances while there is a leader."""
    record: types_pb2.Record | None = None
    """The record, or None if it cannot be read. An empty record could be mistaken for what was sent."""
    is_gone: bool = False
    """Whether the record cannot be read because a trim or compaction has removed it."""
    append_time_ms: int = 0
    is_waiting: bool = False
    """Whether it is ready except for an earlier record with the same key."""
    is_routed: bool = False
    """Whether it is parked and has been copied to the group's dead-letter topic."""


@frozen
class PeekRequest:
    """A request to list a queue group's records in one delivery state, in offset order."""

    state: RecordState
    """READY includes waiting records."""
    offset: int
    """The offset to start from."""
    messages: int
    """Maximum number of records to return."""
    unrouted: bool = False
    """Only parked records that are not in the dead-letter topic yet."""
    without: OffsetSet | None = None
    """With `unrouted`, offsets to leave out."""


@frozen
class ParkedFilter:
    """Selects dead letters. Every condition must hold; an empty or None condition matches all records."""

    offsets: frozenset[int] = frozenset()
    reason: str = ""
    error_contains: str = ""
    after_ms: int | None = None
    before_ms: int | None = None

    def matches(self, group: QueueGroup, offset: int) -> bool:
        """Return whether the record at `offset` is dead-lettered and matches the filter."""
        if self.offsets and offset not in self.offsets:
            return False
        record = group.parked.get(offset)
        return (
            record is not None
            and self.reason in ("", record.reason)
            and self.error_contains in record.error
            and (self.after_ms is None or record.wall_ms >= self.after_ms)
            and (self.before_ms is None or record.wall_ms < self.before_ms)
        )


@frozen
class RedriveRequest:
    """A request to deliver dead letters again."""

    filter: ParkedFilter
    messages: int
    """Maximum number of records to redrive."""
    timeout_ms: int
    per_s: int = 0
    """Maximum number of records per second, or 0 for no limit."""
    dry_run: bool = False
    """Whether to only count the matching records."""


@frozen
class RedriveCount:
    """The result of a redrive: how many dead letters matched, were made deliverable again, or had reached the redrive
    limit.
    """

    matched: int
    redriven: int
    looping: int
    """The number of records that stay parked because they have reached the group's redrive limit."""


# -- peek --------------------------------------------------------------------------------------------------------------


async def peek(group: GroupCalls, request: PeekRequest) -> tuple[list[PeekedRecord], Offset | None]:
    """List a queue group's records in one delivery state without leasing them. Also return the offset to continue from,
    or None if there are no more.

    A group enqueues records when a worker receives. If unseen records may be in this state, some are enqueued first,
    and the caller may have to continue even though it got none.
    """
    driver = group.driver
    state = group.state
    end = driver.next_offset
    most = request.messages
    if state is None:
        return [], None
    if request.unrouted:
        offsets = state.parked.unrouted_offsets(request.offset, most + 1, request.without)
    else:
        offsets = offsets_in_delivery_state(state, request.state, request.offset, most + 1)
    may_have_unknown = request.state in (RecordState.READY, RecordState.DELAYED)
    if may_have_unknown and state.frontier < end and len(offsets) <= most:
        await group.enqueue_through(Offset(min(end, state.frontier + ENQUEUE_MAX) - 1), ENQUEUE_TIMEOUT_MS)
        state = group.state or state  # a seek replaces it
        offsets = offsets_in_delivery_state(state, request.state, request.offset, most + 1)
    messages = await _add_record_contents(group, describe(state, request.state, offsets[:most], driver.stamp()))
    if len(messages) < len(offsets):
        return messages, Offset(offsets[len(messages)])
    return messages, Offset(max(request.offset, state.frontier)) if may_have_unknown and state.frontier < end else None


def routed_dead_letters(group: GroupCalls, most: int) -> list[PeekedRecord]:
    """Return up to `most` dead letters that have already been copied to the dead-letter topic, without their
    content.
    """
    state = group.state
    if state is None:
        return []
    return describe(state, RecordState.PARKED, list(islice(state.parked.routed, most)), group.driver.stamp())


async def _add_record_contents(group: GroupCalls, peeked: list[PeekedRecord]) -> list[PeekedRecord]:
    """Add the readable record contents to `peeked`, keeping the first record and as many more as fit in PEEK_BYTES."""
    with Reservation(group.driver.partitions.budget, Purpose.RESPONSES) as memory:
        await memory.acquire(min(PEEK_BYTES, len(peeked) * group.driver.records.mean_bytes))
        return await _read_records(group, peeked)


async def _read_records(group: GroupCalls, peeked: list[PeekedRecord]) -> list[PeekedRecord]:
    size = 0
    records = group.driver.records
    batch: DecodedBatch | RaftmqError | None = None
    for position, message in enumerate(peeked):
        if not isinstance(batch, DecodedBatch) or message.offset >= batch.next_offset or batch.is_compacted:
            batch = await records.try_batch_at(Offset(message.offset))
        if isinstance(batch, RaftmqError) or batch.lacks(message.offset):
            message.is_gone = isinstance(batch, DecodedBatch | OffsetOutOfRange)
        elif batch.is_readable:
            message.record = batch.records[message.offset - batch.base_offset]
            message.append_time_ms = batch.wall_ms
            size += message.record.ByteSize()
        size += len(message.error)
        if position and size > PEEK_BYTES:
            return peeked[:position]
    return peeked


def offsets_in_delivery_state(group: QueueGroup, state: RecordState, first: int, most: int) -> list[int]:
    """Return the offsets of up to `most` records in the delivery state `state`, ascending from `first`. Records that
    are blocked behind an earlier one with the same key count as ready.
    """
    offsets = group.offsets_in_state(state, first)
    if state is RecordState.READY:
        offsets = merge(offsets, group.offsets_in_state(RecordState.WAITING, first))
    return list(islice(offsets, most))


def describe(group: QueueGroup, state: RecordState, offsets: Sequence[int], now: tuple[int, int]) -> list[PeekedRecord]:
    """Return the delivery state of the records at `offsets`, which are in `state`."""
    leased: dict[int, Lease] = {}
    if state is RecordState.LEASED:
        leased = {offset: lease for _, lease in group.leases for offset in lease.in_flight_offsets()}
    return [_to_peeked_record(group, state, offset, now, leased.get(offset)) for offset in offsets]


def _to_peeked_record(
    group: QueueGroup, state: RecordState, offset: int, now: tuple[int, int], lease: Lease | None
) -> PeekedRecord:
    records = group.records
    peeked = PeekedRecord(offset, records.deliveries[offset], records.failures[offset], records.redrives[offset])
    if lease is not None:
        peeked.attempts += 1
        peeked.worker = lease.worker
        if not lease.producer_id:  # otherwise it ends with a transaction
            peeked.remaining_ms = max(0, lease.deadline - now[0])
    elif state is RecordState.READY:
        peeked.is_waiting = offset in group.waiting
    elif state is RecordState.DELAYED:
        due = records.due[offset]
        peeked.remaining_ms = max(0, (due >> 1) - now[0 if due & 1 else 1])
    elif state is RecordState.PARKED:
        parked = group.parked.get(offset)
        if parked is not None:
            peeked.reason, peeked.error, peeked.parked_ms = parked.reason, parked.error, parked.wall_ms
            peeked.parked_tick, peeked.is_routed = parked.log_tick, parked.routed
    return peeked


# -- redrive -----------------------------------------------------------------------------------------------------------


async def redrive(group: GroupCalls, request: RedriveRequest) -> RedriveCount:
    """Make dead letters deliverable again, as many as the time limit allows."""
    loop = asyncio.get_running_loop()
    time_s = request.timeout_ms / 1000
    ends = loop.time() + time_s
    redriven = 0
    last_begin = ends - min(time_s * RESERVED, RESERVED_MAX_S)
    chosen, matched, looping = await _select_redrive_offsets(
        group, request.filter, 0 if request.dry_run else request.messages
    )
    step = min(REDRIVE_STEP, max(1, request.per_s // 10)) if request.per_s else REDRIVE_STEP
    for first in range(0, len(chosen), step):
        offsets = chosen[first : first + step]
        if loop.time() >= last_begin:
            break
        try:
            op = Redrive(group.queue, offsets)
            (answer,) = await group.driver.execute([op], int((ends - loop.time()) * 1000))
        except RaftmqError as error:
            if first == 0 or error.outcome is not Outcome.NOT_APPLIED:
                raise
            break  # after this error a caller would repeat the whole call, and redrive as many again
        if isinstance(answer, Redriven):
            redriven += len(answer.offsets)
            looping += len(answer.looping)
        if request.per_s and first + step < len(chosen):
            await asyncio.sleep(min(len(offsets) / request.per_s, max(0.0, last_begin - loop.time())))
    return RedriveCount(matched, redriven, looping)


async def _select_redrive_offsets(group: GroupCalls, wanted: ParkedFilter, most: int) -> tuple[list[int], int, int]:
    """Return the offsets of the first `most` dead letters to redrive, the number of matches, and how many of those have
    been redriven too often. The latter are never chosen: they stay at the front, and every repeated call would choose
    them again.
    """
    chosen: list[int] = []
    matched = looping = 0
    async for state, offsets in _dead_letter_chunks(group, wanted):
        matched += len(offsets)
        limit = state.settings.redrives_max
        for offset in offsets:
            if limit and state.records.redrives[offset] >= limit:
                looping += 1
            elif len(chosen) < most:
                chosen.append(offset)
    return chosen, matched, looping


async def _dead_letter_chunks(group: GroupCalls, wanted: ParkedFilter) -> AsyncIterator[tuple[QueueGroup, list[int]]]:
    """Yield the matching dead letters in chunks, each with the queue group's current state."""
    first = 0
    while (state := group.state) is not None:
        scanned = offsets_in_delivery_state(state, RecordState.PARKED, first, SCAN_STEP)
        yield state, [offset for offset in scanned if wanted.matches(state, offset)]
        if len(scanned) < SCAN_STEP:
            return
        first = scanned[-1] + 1
        await pause()


# -- drop --------------------------------------------------------------------------------------------------------------


async def drop_parked(group: GroupCalls, wanted: ParkedFilter, most: int, timeout_ms: int) -> tuple[int, int]:
    """Remove up to `most` dead letters from the queue group, and return the numbers matched and removed."""
    loop = asyncio.get_running_loop()
    ends = loop.time() + timeout_ms / 1000
    matched = 0
    removed = 0
    async for state, chosen in _dead_letter_chunks(group, wanted):
        matched += len(chosen)
        if chosen := chosen[: most - removed]:
            parked = describe(state, RecordState.PARKED, chosen, group.driver.stamp())
            ticks = [record.parked_tick for record in parked]
            op = MarkDeadLettersRouted(
                group.queue, [Offset(offset) for offset in chosen], remove=True, parked_ticks=ticks
            )
            await group.execute(op, int((ends - loop.time()) * 1000))
            removed += len(chosen)
    return matched, removed
