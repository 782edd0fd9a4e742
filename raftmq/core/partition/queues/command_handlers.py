"""Applies each queue operation to a queue group. Every replica computes the same result from the log entry."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import replace
from heapq import merge
from itertools import islice, takewhile, zip_longest
from operator import attrgetter

from raftmq.common.ids import LeaseId, Offset, ProducerId
from raftmq.core.partition.queues import commands
from raftmq.core.partition.queues.commands import DONE, Cause, Done, Rejected, RejectReason, SettleKind, Status
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup
from raftmq.core.partition.queues.leases import RESERVED, Lease
from raftmq.core.partition.queues.settings import DUE_RULES, TIMED_RULES, WHOLE_LOG_RULES, RetriesExhaustedAction

LEASE_EXPIRED = "LEASE_EXPIRED"
"""The reason for parking a record whose last lease expired."""
TOO_MANY_FAILURES = "TOO_MANY_FAILURES"
"""The reason for parking a record that failed too often, if the worker gave none."""
TOO_MANY_DELIVERIES = "TOO_MANY_DELIVERIES"
"""The reason for parking a record that was requeued after its last allowed delivery."""
REJECTED = "REJECTED"
"""The reason for parking a record that a share consumer has rejected. A share group that drops records drops it."""
UNWORKED = frozenset({QueueCounter.EXPIRED.name, QueueCounter.OVERFLOWED.name})
"""The reasons for parking a record that do not come from a worker's failure."""
SWEPT_MAX, SWEPT_TO_PARK_MAX = 20_000, 2_000
"""The maximum numbers of enqueued records that one sweep closes and parks. Never change them: all replicas must stop at
the same record.
"""
_EMPTY = commands.Granted(LeaseId(0), 0, (), {})
_INDEXED_BY = attrgetter("ordering", "is_fair", "early_key_retries")
"""The settings that decide which records are ready."""


def needs_reindex(group: QueueGroup, op: commands.Configure) -> bool:
    """Return whether the op changes which records are ready, so that the group's indexes must be rebuilt after it."""
    return op.settings.version_key > group.settings.version_key and _INDEXED_BY(op.settings) != _INDEXED_BY(
        group.settings
    )


def configure(group: QueueGroup, op: commands.Configure) -> Done | Rejected:
    if op.settings.version_key <= group.settings.version_key:
        return Rejected(RejectReason.STALE)
    group.settings = op.settings
    _limit_processed_keys(group)
    return DONE


def _limit_processed_keys(group: QueueGroup) -> None:
    """Under the earlier rules, the count alone decides which processed keys are forgotten."""
    if group.settings.rules < WHOLE_LOG_RULES:
        group.processed.trim(group.settings.processed_keys_max)


def enqueue(group: QueueGroup, op: commands.Enqueue, committed: Offset, now: Now) -> Done | Rejected:
    if op.first != group.frontier or op.next > committed:
        return Rejected(RejectReason.STALE)
    if op.is_gap:
        skip_records(group, op.next, (), QueueCounter.HIDDEN, now)
        return DONE
    group.frontier = op.next
    group.open.add_range(op.first, op.next)
    if op.hidden:
        group.finish_records(op.hidden, QueueCounter.HIDDEN)
    records = group.records
    for column, values in ((records.keys, op.keys), (records.lanes, op.lanes), (records.sizes, op.sizes)):
        for position, value in enumerate(values):
            if value:
                records.set(column, op.first + position, value)
    for options in op.options:
        records.set(records.priorities, options.offset, options.priority)
        records.set(records.due, options.offset, 2 * options.deliver_at_ms)
        records.set(records.expires, options.offset, options.expires_at_ms)
        if options.expires_at_ms > now.wall_ms:
            group.expiries.add(options.expires_at_ms, options.offset)
    if op.options or group.settings.is_fair or (group.is_key_ordered and op.keys):
        hidden = set(op.hidden)
        for offset in range(op.first, op.next):
            if offset not in hidden:
                group.admit(offset, now)
    else:
        group.dispatch.add_range(op.first, op.next)
        group.dispatch.ready.discard_sorted(op.hidden)
    return DONE


def grant(group: QueueGroup, op: commands.Grant, now: Now) -> commands.Granted:
    """Lease ready records to a consumer, as many as the delivery rate limit and the circuit breaker allow."""
    settings = group.settings
    run_max = op.run_max if group.is_key_ordered and op.run_max else 1
    count = min(op.max, group.grantable_count(now.log_tick, run_max))
    if count == 0:
        return _EMPTY
    offsets = _take_ready_records(group, count) if run_max == 1 else _take_key_runs(group, count, run_max, now)
    if group.expiries.late is not None:
        offsets = _drop_expired(group, offsets, now)
    if settings.dead_letter_on_receive and settings.deliveries_max and group.records.deliveries.pages:
        offsets = _enforce_delivery_limit(group, offsets, now)
    if not offsets:
        return _EMPTY
    count = len(offsets)
    if settings.drain_per_s:
        group.drain.take(group.rate, now.log_tick, count)
    lease_id = group.next_lease
    group.next_lease = LeaseId(group.next_lease + 1)
    deadline = now.log_tick + (op.lease_ms or settings.lease_ms)
    lease = Lease(op.worker, op.secret, deadline, array("Q", sorted(offsets)))
    lease.granted_ms = now.wall_ms if settings.rules >= TIMED_RULES else 0
    group.leases.add(lease_id, lease)
    group.counters[QueueCounter.DELIVERED] += count
    granted = build_grant_result(group, lease_id, lease, offsets.tolist())
    if group.is_key_ordered:
        for offset in offsets:
            group.lease(offset)
    return granted


def build_grant_result(group: QueueGroup, lease_id: LeaseId, lease: Lease, offsets: list[int]) -> commands.Granted:
    """Return what a worker learns about the `offsets` that are in flight under a lease."""
    again: dict[int, tuple[int, int]] = {}
    if group.records.deliveries.pages:
        deliveries = group.records.deliveries
        failures = group.records.failures
        again = {offset: (deliveries[offset] + 1, failures[offset]) for offset in offsets if deliveries[offset]}
    first = group.records.first_delivered
    first_ms = {offset: first[offset] for offset in again if first[offset]}
    return commands.Granted(lease_id, lease.deadline, offsets, again, lease.granted_ms, first_ms)


def _take_key_runs(group: QueueGroup, count: int, run_max: int, now: Now) -> array[int]:
    """Take up to `count` records to deliver from a group that is ordered by key. Each ready record is followed by the
    next deliverable records of its key, up to `run_max` records per key.
    """
    taken = array("Q")
    records = group.records
    while len(taken) < count and group.ready:
        taken += _take_ready_records(group, 1, len(taken))
        for offset in islice(
            group.keys.offsets_behind_head(records.keys[taken[-1]]), min(run_max - 1, count - len(taken))
        ):
            if not group.has_come(offset, now) or 0 < records.expires[offset] <= now.wall_ms:
                break
            if not group.waiting.discard(offset):
                break  # it is still leased (``early_key_retries``), and later records must not overtake it
            taken.append(offset)
    return taken


def _take_ready_records(group: QueueGroup, count: int, before: int = 0) -> array[int]:
    """Take the next `count` ready records.

    Priority turns follow from the number of deliveries so far, plus the `before` records already in the same grant.
    """
    dispatch = group.dispatch
    records = group.records
    turns = group.settings.priority_turns
    if not turns or not dispatch.has_lanes:
        return dispatch.take(count)
    taken = dispatch.take(min(count, -(group.counters[QueueCounter.DELIVERED] + before + 1) % turns))
    while len(taken) < count:
        oldest = dispatch.ready.lowest()
        assert oldest is not None, "as many are ready as were counted"
        dispatch.discard(oldest, records.priorities[oldest], records.lanes[oldest])
        taken.append(oldest)
        taken += dispatch.take(min(count - len(taken), turns - 1))
    return taken


def _drop_expired(group: QueueGroup, offsets: array[int], now: Now) -> array[int]:
    """Remove the records that are past their expiry time from `offsets`, which are about to be delivered. They are
    discarded or dead-lettered, and the rest is returned.

    This is needed because more records may be overdue than one entry expires.
    """
    late = [offset for offset in offsets if 0 < group.records.expires[offset] <= now.wall_ms]
    for offset in late:
        group.discard_undelivered(offset, QueueCounter.EXPIRED, now)
    gone = set(late)
    return array("Q", [offset for offset in offsets if offset not in gone]) if late else offsets


def _enforce_delivery_limit(group: QueueGroup, offsets: array[int], now: Now) -> array[int]:
    """Return the `offsets` that are still within the delivery limit, and dead-letter or drop the other records."""
    allowed = array("Q")
    for offset in offsets:
        if group.is_exhausted(offset):
            _dead_letter_or_drop(group, offset, TOO_MANY_DELIVERIES, "", now)
        else:
            allowed.append(offset)
    return allowed


def settle(group: QueueGroup, op: commands.Settle, now: Now) -> commands.Settled:
    lease = group.leases.find_live(op.lease, op.secret, now.log_tick)
    if lease is not None and op.kind is SettleKind.ACK and not op.processed_keys and not group.is_key_ordered:
        offsets = array("Q", sorted(op.offsets))
        if mask := lease.outstanding_mask(offsets):
            group.leases.settle(op.lease, lease, mask, SettleKind.ACK)
            group.finish_records(offsets, QueueCounter.ACKED)
            group.breaker.note_success()
            return commands.Settled((Status.OK,) * len(offsets))
    statuses: list[Status] = []
    for offset, key in zip(op.offsets, op.processed_keys or (b"",) * len(op.offsets), strict=True):
        if offset in group.leases.moved.get(op.lease, ()):
            own_id, holding_lease = group.leases.find_lease_of_record(op.lease, op.secret, offset, now.log_tick)
            status = holding_lease and _settle_one(group, holding_lease, replace(op, lease=own_id), offset, key, now)
        else:
            status = lease and _settle_one(group, lease, op, offset, key, now)
        if status in (None, Status.LEASE_EXPIRED) and op.kind is SettleKind.ACK and group.settings.late_acks:
            status = _ack_late(group, op, offset, key, now)
        statuses.append(status or Status.LEASE_EXPIRED)
    return commands.Settled(tuple(statuses))


def _ack_late(group: QueueGroup, op: commands.Settle, offset: int, key: bytes, now: Now) -> Status:
    """Accept a late acknowledgement for a record whose lease has ended and that no other consumer has leased.

    The secret of a lease is forgotten with the lease, so it cannot be compared. The leader has checked that the token
    belongs to this group (``replica.queues.lease_secrets``).
    """
    if not (0 < op.lease < group.next_lease and group.start <= offset < group.frontier):
        return Status.LEASE_EXPIRED
    if offset not in group.open:
        return Status.DUPLICATE
    if not group.records.deliveries[offset] or _would_break_key_order(group, offset):
        return Status.LEASE_EXPIRED
    if offset in group.parked.offsets:
        group.remove_dead_letter(offset, QueueCounter.ACKED)
    elif not group.discard_idle(offset, QueueCounter.ACKED, now):
        return Status.LEASE_EXPIRED
    return _on_acknowledged(group, offset, key, now)


def _would_break_key_order(group: QueueGroup, offset: int) -> bool:
    """Return whether an earlier record of the same key is unfinished, so that a late ack would break key order."""
    key = group.records.keys[offset] if group.is_key_ordered and group.settings.rules >= TIMED_RULES else 0
    head = group.keys.head(key) if key else None
    return head is not None and head < offset


def _on_acknowledged(group: QueueGroup, offset: int, key: bytes, now: Now) -> Status:
    """Handle an acknowledged record: reset the circuit breaker, and remember the record's idempotency key, if any.
    Return ALREADY_PROCESSED if that key was seen before.
    """
    group.breaker.note_success()
    if key:
        if not group.processed.remember(key, offset, now.wall_ms):
            return Status.ALREADY_PROCESSED
        _limit_processed_keys(group)
    return Status.OK


def _settle_one(group: QueueGroup, lease: Lease, op: commands.Settle, offset: int, key: bytes, now: Now) -> Status:
    position = lease.position(offset)
    if position is None:
        return Status.LEASE_EXPIRED
    if not lease.outstanding >> position & 1:
        return Status.DUPLICATE if lease.is_settled(position, op.kind) else Status.LEASE_EXPIRED
    group.leases.settle(op.lease, lease, 1 << position, op.kind)
    group.unmark_key_in_flight(offset)
    match op.kind:
        case SettleKind.ACK:
            group.close(offset, QueueCounter.ACKED, now)
            return _on_acknowledged(group, offset, key, now)
        case SettleKind.RELEASE:
            group.counters[QueueCounter.RELEASED] += 1
            if not op.undelivered:
                group.count_unacked_delivery(offset, lease)
                return _requeue_or_dead_letter(group, offset, "", now)
            group.requeue(offset, now)
        case SettleKind.RETRY:
            group.counters[QueueCounter.RETRIED] += 1
            group.count_unacked_delivery(offset, lease)
            salt = op.lease << 32 ^ offset
            return _handle_failed_delivery(
                group, offset, op.reason or TOO_MANY_FAILURES, op.error, op.delay_ms, salt, now
            )
        case SettleKind.PARK:
            group.count_unacked_delivery(offset, lease)
            if (
                group.settings.is_share
                and group.settings.at_end is RetriesExhaustedAction.DROP
                and op.reason == REJECTED
            ):
                group.close(offset, QueueCounter.DROPPED, now)
            else:
                group.park(offset, op.reason, op.error, now)
    return Status.OK


def reserve(group: QueueGroup, op: commands.AckInTransaction, now: Now) -> commands.Settled:
    """Acknowledge records in a producer's transaction, by moving them to a lease that lasts until it commits
    or aborts.
    """
    if op.lease not in group.leases.moved:
        return _move_to_transaction_lease(group, op, group.leases.find_live(op.lease, op.secret, now.log_tick))
    statuses: list[Status] = []
    for offset in op.offsets:
        lease_id, lease = group.leases.find_lease_of_record(op.lease, op.secret, offset, now.log_tick)
        statuses += _move_to_transaction_lease(group, replace(op, lease=lease_id, offsets=(offset,)), lease).statuses
    return commands.Settled(tuple(statuses))


def _move_to_transaction_lease(
    group: QueueGroup, op: commands.AckInTransaction, lease: Lease | None
) -> commands.Settled:
    if lease is None:
        return commands.Settled((Status.LEASE_EXPIRED,) * len(op.offsets))
    statuses: list[Status] = []
    taken = 0
    reserved_offsets = set[int]()
    for offset in op.offsets:
        position = lease.position(offset)
        status = Status.LEASE_EXPIRED
        if position is not None and lease.outstanding & ~taken & 1 << position:
            taken |= 1 << position
            status = Status.OK
        elif position is not None and (taken >> position & 1 or lease.is_settled(position, RESERVED)):
            # If the record was reserved in a transaction that aborted, another worker may have leased it since.
            reserved_offsets = reserved_offsets or {
                at for other in group.leases.leases_in_transaction(op.producer_id) for at in other.offsets
            }
            status = Status.DUPLICATE if taken >> position & 1 or offset in reserved_offsets else status
        statuses.append(status)
    if taken:
        group.leases.settle(op.lease, lease, taken, RESERVED)
        reserved = array("Q", [offset for at, offset in enumerate(lease.offsets) if taken >> at & 1])
        lease_id = group.next_lease
        group.next_lease = LeaseId(group.next_lease + 1)
        group.leases.add(lease_id, lease.split_off(0, reserved, op.producer_id))
    return commands.Settled(tuple(statuses))


def end_transaction(group: QueueGroup, producer_id: ProducerId, now: Now, *, commit: bool) -> bool:
    """Acknowledge the queue records that a transaction consumed if it committed, or release them if it aborted.

    A released record is requeued, unless it has reached the delivery limit. Returns whether there were any records.
    """
    leases = group.leases.pop_transaction_leases(producer_id)
    for lease in leases:
        if commit and not group.is_key_ordered:
            group.finish_records(lease.offsets, QueueCounter.ACKED)
            continue
        for offset in lease.offsets:
            group.unmark_key_in_flight(offset)
            if commit:
                group.close(offset, QueueCounter.ACKED, now)
            else:
                group.counters[QueueCounter.RELEASED] += 1
                group.count_unacked_delivery(offset, lease)
                _requeue_or_dead_letter(group, offset, "", now)
    if commit and leases:
        group.breaker.note_success()
    return bool(leases)


def _handle_failed_delivery(
    group: QueueGroup, offset: int, reason: str, error: str, delay_ms: int | None, salt: int, now: Now
) -> Status:
    """Handle a failed delivery: retry the record after a delay, or dead-letter or drop it."""
    settings = group.settings
    records = group.records
    failures = records.failures[offset] + 1
    records.set(records.failures, offset, failures)
    if group.breaker.note_failure(settings.breaker_failures, now.log_tick, settings.breaker_pause_ms):
        group.counters[QueueCounter.BREAKER_OPENED] += 1
    if settings.attempts_max and failures >= settings.attempts_max:
        return _dead_letter_or_drop(group, offset, reason, error, now)
    delay = settings.backoff_ms(failures, salt) if delay_ms is None else delay_ms
    records.set(records.first_due, offset, group.scheduled_ms(offset))
    records.set(records.due, offset, 2 * (now.log_tick + delay) + 1 if delay else 0)
    return _requeue_or_dead_letter(group, offset, error, now)


def _requeue_or_dead_letter(group: QueueGroup, offset: int, error: str, now: Now) -> Status:
    """Requeue a record after an unacknowledged delivery, or dead-letter or drop it at the delivery limit. The caller
    must already have counted that delivery.
    """
    if group.is_exhausted(offset) and not group.settings.dead_letter_on_receive:
        return _dead_letter_or_drop(group, offset, TOO_MANY_DELIVERIES, error, now)
    group.requeue(offset, now)
    return Status.OK


def _dead_letter_or_drop(group: QueueGroup, offset: int, reason: str, error: str, now: Now) -> Status:
    if group.settings.at_end is RetriesExhaustedAction.DROP:
        group.close(offset, QueueCounter.DROPPED, now)
        return Status.DROPPED
    group.park(offset, reason, error, now)
    return Status.PARKED


def expire(group: QueueGroup, now: Now, most: int) -> int:
    """Requeue or fail the records of leases that have timed out, up to about `most` records, and return how many.

    Each record counts as delivered once, and as failed if the settings say so.
    """
    count = 0
    for lease in group.leases.expire(now.log_tick, most):
        offsets = lease.in_flight_offsets()
        count += len(offsets)
        group.counters[QueueCounter.LEASE_EXPIRED] += len(offsets)
        if len(offsets) > 1 and _try_requeue_in_bulk(group, lease, offsets):
            continue
        for offset in offsets:
            group.unmark_key_in_flight(offset)
            group.count_unacked_delivery(offset, lease)
            if group.settings.expiry_is_failure:
                _handle_failed_delivery(
                    group, offset, LEASE_EXPIRED, f"the lease of worker {lease.worker!r} ran out", 0, 0, now
                )
            else:
                _requeue_or_dead_letter(group, offset, "", now)
    return count


def _try_requeue_in_bulk(group: QueueGroup, lease: Lease, offsets: list[int]) -> bool:
    """Requeue the records of an expired lease in bulk, if all of them simply become ready, and return whether they do.

    The result must be the same as that of ``count_delivery`` and ``_handle_failed_delivery`` for each record. A test
    compares the two ways, so add to it any new setting that affects an expiry.
    """
    settings = group.settings
    records = group.records
    if settings.breaker_failures or not group.have_default_attributes(offsets):
        return False
    deliveries = [count + 1 for count in records.deliveries.get_all(offsets)]
    failures = [count + 1 for count in records.failures.get_all(offsets)]
    if 0 < settings.deliveries_max <= max(deliveries) or 0 < settings.attempts_max <= max(failures):
        return False
    first = [offset for offset, count in zip(offsets, deliveries, strict=True) if count == 1]
    records.set_all(records.first_delivered, first, [lease.granted_ms] * len(first))
    records.set_all(records.deliveries, offsets, deliveries)
    if settings.expiry_is_failure:
        records.set_all(records.failures, offsets, failures)
        group.breaker.count(len(offsets))
    group.dispatch.ready.add_sorted(offsets)
    return True


def extend(group: QueueGroup, op: commands.Extend, now: Now) -> commands.LeaseExtended | Rejected:
    lease = group.leases.find_live(op.lease, op.secret, now.log_tick)
    if lease is None or not lease.outstanding:
        return Rejected(RejectReason.LEASE_EXPIRED)
    deadline = max(lease.deadline, now.log_tick + op.lease_ms)
    if deadline > lease.deadline:
        group.leases.extend(op.lease, lease, deadline)
    return commands.LeaseExtended(deadline)


def change_lease_deadline(
    group: QueueGroup, op: commands.ChangeLeaseDeadline, now: Now
) -> commands.LeaseDeadlineChanged:
    """Change the lease deadline of individual records, splitting each off into a lease of its own. If the deadline has
    already passed, that lease expires with the next log entry.
    """
    leases = group.leases
    deadline = now.log_tick + op.lease_ms
    statuses = dict[int, Status]()
    for offset in dict.fromkeys(op.offsets):
        lease_id, lease = leases.find_lease_of_record(op.lease, op.secret, offset, now.log_tick)
        mask = 0 if lease is None else lease.outstanding_mask(array("Q", [offset]))
        statuses[offset] = Status.OK if mask else Status.LEASE_EXPIRED
        if lease is None or not mask:
            continue
        if len(lease.offsets) == 1:
            leases.extend(lease_id, lease, deadline)
            continue
        split_lease = lease.split_off(deadline, array("Q", [offset]))
        split_lease.origin = lease_id
        leases.settle(lease_id, lease, mask, None)
        leases.add(group.next_lease, split_lease)
        group.next_lease = LeaseId(group.next_lease + 1)
    return commands.LeaseDeadlineChanged(tuple([statuses[offset] for offset in op.offsets]), deadline)


def redrive(group: QueueGroup, op: commands.Redrive, now: Now) -> commands.Redriven:
    records = group.records
    limit = group.settings.redrives_max
    driven: list[int] = []
    not_parked: list[int] = []
    looping: list[int] = []
    for offset in op.offsets:
        if offset not in group.parked.offsets:
            not_parked.append(offset)
        elif limit and records.redrives[offset] >= limit:
            looping.append(offset)
        else:
            driven.append(offset)
            group.parked.remove(offset)
            records.set(records.redrives, offset, records.redrives[offset] + 1)
            records.set(records.failures, offset, 0)
            records.set(records.due, offset, 0)
            records.set(records.first_due, offset, 0)
            records.set(records.expires, offset, 0)  # a redriven record must be delivered, however late
            group.counters[QueueCounter.REDRIVEN] += 1
            group.admit(offset, now)
    return commands.Redriven(tuple(driven), tuple(not_parked), tuple(looping))


def mark_dead_letters_routed(group: QueueGroup, op: commands.MarkDeadLettersRouted) -> Done:
    for offset, tick in zip_longest(op.offsets, op.parked_ticks):
        parked_at = group.parked.tick(offset)
        if parked_at is None or tick not in (None, parked_at):
            continue
        if op.remove:
            group.remove_dead_letter(offset, QueueCounter.ROUTED)
        elif group.parked.mark_routed(offset):
            group.counters[QueueCounter.ROUTED] += 1
    return DONE


def cancel(group: QueueGroup, op: commands.CancelScheduled, now: Now) -> Done | Rejected:
    """Cancel a scheduled record that is not due yet. A record that is waiting for a retry cannot be cancelled."""
    if op.offset >= group.frontier:
        return Rejected(RejectReason.UNKNOWN_RECORD)
    due = group.records.due[op.offset]
    is_scheduled = not due & 1 and due >> 1 > now.wall_ms
    if not is_scheduled or not group.discard_idle(op.offset, QueueCounter.CANCELLED, now):
        return Rejected(RejectReason.NOT_WAITING)
    return DONE


def drop(group: QueueGroup, op: commands.Drop, now: Now) -> commands.OverflowDropped:
    """Discard or dead-letter the records that exceed the queue group's backlog limit.

    Only idle records that are not scheduled are affected.
    """
    idle = {
        offset
        for offset in op.offsets
        if group.is_awaiting_delivery(offset) and not group.has_delivery_delay(offset, now)
    }
    idle.update(idle_offsets_below(group, op.below, now))
    return commands.OverflowDropped(skip_records(group, 0, sorted(idle), QueueCounter.OVERFLOWED, now))


def sweep_limit(group: QueueGroup, cause: Cause) -> int:
    """Return the maximum number of enqueued records that one Sweep command (expiry, overflow or purge) removes."""
    return SWEPT_TO_PARK_MAX if group.uses_dead_letters(QueueCounter[cause.name]) else SWEPT_MAX


def sweep(group: QueueGroup, op: commands.Sweep, committed: Offset, now: Now) -> commands.Swept:
    """Remove expired, overflowing or purged records from the queue group, oldest first. Records that are in flight or
    dead-lettered stay.
    """
    how = QueueCounter[op.cause.name]
    most = sweep_limit(group, op.cause)
    below = min(op.below, committed)
    if op.cause is Cause.OVERFLOWED:
        idle = excess_offsets(group, below, op.keep, op.keep_bytes, most + 1)
        return commands.Swept(skip_records(group, 0, idle[:most], how, now), len(idle) <= most)
    if sweeps_only_enqueued(group, op.cause):
        below = Offset(min(below, group.frontier))
    idle = list(islice(group.idle_offsets(group.expired_below if op.cause is Cause.EXPIRED else 0, below), most + 1))
    is_done = len(idle) <= most
    reached = below if is_done else idle.pop()
    if op.cause is Cause.EXPIRED:
        group.expired_below = max(group.expired_below, reached)
        if group.records.redrives.pages:
            idle = [offset for offset in idle if not group.records.redrives[offset]]
        if group.settings.rules >= DUE_RULES:
            count = skip_records(
                group, reached, [offset for offset in idle if not group.defer_expiry(offset)], how, now
            )
            count += group.aging.fire_due(op.due_by_ms, most - count, lambda at: group.discard_idle(at, how, now))
            return commands.Swept(count, is_done and group.aging.late is None)
    return commands.Swept(skip_records(group, reached, idle, how, now), is_done)


def sweeps_only_enqueued(group: QueueGroup, cause: Cause) -> bool:
    """Return whether a bulk removal for this `cause` (expiry, overflow or purge) is limited to the records that the
    queue group has already read from the log. Otherwise it may also skip offsets that the group has not read yet.

    An unseen offset cannot be parked, because it may hold no message, and it cannot expire, because it may be
    scheduled.
    """
    return group.uses_dead_letters(QueueCounter[cause.name]) or (
        cause is Cause.EXPIRED and group.settings.rules >= DUE_RULES
    )


def excess_offsets(group: QueueGroup, below: int, keep: int, keep_bytes: int, most: int) -> list[int]:
    """Return the offsets of up to `most` of the oldest records before `below` that exceed the backlog limit. Only
    records that are ready, or waiting behind an earlier record of their key, count.

    The limit is `keep` records and `keep_bytes` bytes of values, where 0 bytes means any size.
    """
    count = sum(len(place) - place.count_from(below) for place in (group.dispatch.ready, group.waiting)) - keep
    size = group.value_bytes(below) - keep_bytes if keep_bytes else 0
    excess_offsets: list[int] = []
    for offset in islice(group.idle_offsets(0, below, delayed=False), most):
        if len(excess_offsets) >= count and size <= 0:
            break
        excess_offsets.append(offset)
        size -= group.records.sizes[offset]
    return excess_offsets


def skip_trimmed_records(group: QueueGroup, below: int, now: Now) -> int:
    """Drop the queued records before `below` that retention is deleting from the log, and return how many there were.
    Records that are in flight, delayed, dead-lettered or copied outside the log stay.
    """
    if can_skip_in_bulk(group):
        return group.discard_ready_below(below, QueueCounter.SKIPPED) + skip_records(
            group, below, (), QueueCounter.SKIPPED, now
        )
    return skip_records(group, below, list(offsets_to_skip(group, below, now)), QueueCounter.SKIPPED, now)


def can_skip_in_bulk(group: QueueGroup) -> bool:
    """Return whether `skip` needs no work for each record."""
    return not group.is_key_ordered and not group.dispatch.has_lanes


def offsets_to_skip(group: QueueGroup, below: int, now: Now) -> Iterator[int]:
    """Iterate in ascending order over the enqueued offsets that `skip` would drop."""
    idle = merge(*(offsets.without(group.held.offsets) for offsets in (group.dispatch.ready, group.waiting)))
    candidates = takewhile(below.__gt__, idle)
    return (
        (offset for offset in candidates if not group.has_delivery_delay(offset, now))
        if group.records.due.pages
        else candidates
    )


def skip_records(group: QueueGroup, below: int, idle: Sequence[int], how: QueueCounter, now: Now) -> int:
    """Remove records from the queue group without delivering them, and return how many. These are the ascending offsets
    in `idle`, and all offsets before `below` that the group has not read from the log yet.
    """
    unseen = max(0, below - group.frontier)
    group.frontier += unseen
    group.closed += unseen
    group.counters[how] += unseen
    group.discard_all_idle(idle, how, now)
    return unseen + len(idle)


def idle_offsets_below(group: QueueGroup, offset: int, now: Now) -> list[int]:
    """Return the offsets before `offset` that are ready for delivery or wait only for an earlier record of their key,
    in ascending order. Records with a pending delay are left out.
    """
    idle: list[int] = []
    for offsets in (group.dispatch.ready, group.waiting):
        for first, after in offsets.runs():
            if first >= offset:
                break
            idle += range(first, min(after, offset))
    if group.records.due.pages:
        idle = [offset for offset in idle if not group.has_delivery_delay(offset, now)]
    return sorted(idle)
