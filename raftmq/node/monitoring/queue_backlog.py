"""Takes the sample of a durable queue from its replicated state."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup, RecordState
from raftmq.node.monitoring.queue_progress import INSPECTED, BacklogSample, QueueExpectations, SuspectMessage
from raftmq.settings import QueueSettings

_RETURNED = (QueueCounter.RELEASED, QueueCounter.RETRIED, QueueCounter.LEASE_EXPIRED)
_LOST = (QueueCounter.EXPIRED, QueueCounter.OVERFLOWED, QueueCounter.SKIPPED)


def backlog_of(group: QueueGroup, settings: QueueSettings, unseen: int, tick_zero_ms: int) -> BacklogSample:
    """Sample a queue that has yet to read `unseen` messages from the log. `tick_zero_ms` converts the log's monotonic
    clock to wall-clock time.
    """
    counters = group.counters
    records = group.records
    ready = list(islice(group.offsets_in_state(RecordState.READY), INSPECTED))
    will_expire = bool(settings.message_ttl_ms) or not ready or records.expires[ready[0]] > 0
    idle = BacklogSample(
        QueueExpectations(
            0 if settings.paused else settings.alert_after_ms,
            settings.lease_ms,
            settings.drain_per_s / group.settings.drain_parts,
            settings.has_dead_letters and settings.at_expiry == "park" and will_expire,
        ),
        counters[QueueCounter.DELIVERED],
        counters[QueueCounter.ACKED],
        sum(counters[how] for how in _RETURNED),
        sum(counters[how] for how in _LOST),
    )
    if not unseen and group.ack_floor == group.frontier:
        return idle
    leased = list(islice(_lease_summaries(group), INSPECTED))
    held = failing = None
    if leased:
        since_ms, offset, deadline = min(leased)
        until_ms = tick_zero_ms + deadline if deadline else 0
        held = SuspectMessage(offset, since_ms, records.deliveries[offset], group.blocks_key(offset), until_ms)
    in_flight = [offset for _, offset, _ in leased]
    tried = chain(in_flight, ready, islice(group.offsets_in_state(RecordState.DELAYED), INSPECTED))
    worst = max(tried, key=records.deliveries.__getitem__, default=None)
    if worst is not None and (failures := records.deliveries[worst]):
        failing = SuspectMessage(worst, records.first_delivered[worst], failures, group.blocks_key(worst))
    unread_from = group.frontier if unseen else None
    firsts = chain(in_flight, ready[:1], islice(group.offsets_in_state(RecordState.WAITING), 1))
    oldest = min(firsts, default=unread_from)
    return idle._replace(
        size=group.ready + len(group.waiting) + unseen,
        ready=group.ready,
        in_flight=group.leases.outstanding,
        unread_from=unread_from,
        oldest=oldest,
        due_ms=0 if oldest is None else group.scheduled_ms(oldest),
        held=held,
        failing=failing,
    )


def _lease_summaries(group: QueueGroup) -> Iterator[tuple[int, int, int]]:
    """Yield the delivery time, the first offset in flight and the deadline of each lease, roughly the oldest first."""
    if group.leases.outstanding:
        for _, lease in group.leases:
            if in_flight := lease.outstanding:
                yield lease.granted_ms, lease.offsets[(in_flight & -in_flight).bit_length() - 1], lease.deadline
