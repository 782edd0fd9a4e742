"""Reads the records of a lease that was granted, and turns them into deliveries."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Granted, Settle, SettleKind
from raftmq.errors import NotLeader, NotReady, OffsetOutOfRange
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.node.queues.pending_receives import ReceiveLease
from raftmq.node.queues.record_cache import DecodedBatch, Records
from raftmq.node.queues.request_types import Delivery, first_deliveries
from raftmq.node.scheduling.scheduler import is_budget_exhausted, pause
from raftmq.v1 import types_pb2

UNREADABLE = "UNREADABLE"
"""The reason given for parking a record whose batch does not match its header."""


async def read_deliveries(group: GroupLeader, records: Records, leased: ReceiveLease, max_bytes: int) -> list[Delivery]:
    """Read the records of a newly granted lease, and return them as deliveries, in order.

    Messages beyond `max_bytes` are released. Those in an unreadable batch are parked, because redelivery would not
    help. A record that is no longer in the log has left the lease, through a seek or because the lease ended;
    otherwise it would be held outside the log. A record that compaction has removed since it was enqueued is finished.

    The lease may have records in the object store that the ``preloader`` did not foresee. Those that have not arrived
    after a quarter of the lease are released as undelivered, and in an ordered group all later ones too.
    """
    granted = leased.granted
    if (whole := cached_deliveries(records, granted, max_bytes)) is not None:
        return whole
    deliveries: list[Delivery] = []
    unreadable: list[int] = []
    compacted: list[int] = []
    offsets = iter(granted.offsets)
    again = granted.again
    lease = granted.lease
    batch = None
    base = 0
    after = 0
    offloaded_below = group.partition.machine.manifest.next_offset
    late = list[int]()
    until = quarter_lease_deadline(group, granted) if offloaded_below else 0.0
    for offset in offsets:
        if batch is None or not base <= offset < after or (batch.is_compacted and batch.lacks(offset)):
            if is_budget_exhausted():
                await pause()
            try:
                at = Offset(offset)
                batch = await (
                    _read_before_deadline(records, at, until) if at < offloaded_below else records.batch_at(at)
                )
            except OffsetOutOfRange:
                batch = None
                continue
            except TimeoutError:
                batch = None
                until = 0.0
                late.append(offset)
                if group.state is None or group.state.is_key_ordered:
                    break
                continue
            if batch is None:
                raise NotLeader(
                    "a leased record cannot be read on this node, because the partition's leader has changed"
                )
            base = batch.base_offset
            after = batch.next_offset
        if batch.is_compacted and batch.lacks(offset):
            compacted.append(offset)
            continue
        if not batch.is_readable:
            unreadable.append(offset)
            continue
        attempt, failures = again.get(offset, (1, 0))
        record = batch.records[offset - base]
        first_ms = granted.wall_ms if attempt == 1 else granted.first_ms.get(offset, 0)
        deliveries.append(Delivery(lease, offset, record, attempt, failures, batch.wall_ms, first_ms))
        # Use the record's own size, not its batch's mean: several large ones would exceed what a client accepts.
        max_bytes -= batch.sizes[offset - base] if batch.sizes else record.ByteSize()
        if max_bytes <= 0:
            break
    if unreadable:
        park = Settle(group.queue, lease, leased.secret, SettleKind.PARK, unreadable)
        group.outputs.submit(replace(park, reason=UNREADABLE, error="the batch is broken or was lost"))
    if compacted:
        group.outputs.submit(Settle(group.queue, lease, leased.secret, SettleKind.ACK, compacted))
    group.release(leased, [*late, *offsets])
    return deliveries


def quarter_lease_deadline(group: GroupLeader, granted: Granted) -> float:
    """Return the time of the event loop at which a quarter of what is left of the lease has passed."""
    return asyncio.get_running_loop().time() + (granted.deadline - group.partition.stamp().log_tick) / 4000


async def _read_before_deadline(records: Records, offset: Offset, until: float) -> DecodedBatch | None:
    """Raises TimeoutError if the record cannot be read by the loop time `until`."""
    try:
        async with asyncio.timeout_at(until):
            return await records.batch_at(offset)
    except NotReady:
        raise TimeoutError from None


def cached_deliveries(cache: Records, granted: Granted, max_bytes: int) -> list[Delivery] | None:
    """Build a lease's deliveries from the record cache, as a fast path with no Python code per message. Return None
    unless they are first deliveries of consecutive cached records that fit within `max_bytes`.
    """
    offsets = granted.offsets
    if not offsets or granted.again or offsets != list(range(offsets[0], offsets[0] + len(offsets))):
        return None
    deliveries: list[Delivery] = []
    first = offsets[0]
    end = offsets[-1] + 1
    while first < end:
        batch = cache.cached_batch(Offset(first))
        if batch is None or not batch.is_readable:
            return None
        wanted = slice(first - batch.base_offset, end - batch.base_offset)
        records = batch.records[wanted]
        max_bytes -= sum(batch.sizes[wanted] or map(types_pb2.Record.ByteSize, records))
        if max_bytes <= 0:
            return None
        deliveries += first_deliveries(granted.lease, first, records, batch.wall_ms, granted.wall_ms)
        first += len(records)
    return deliveries
