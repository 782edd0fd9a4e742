"""Applies `AlignWithMirrorSource`, which gives a mirrored queue group's records their state in the source cluster.

This is the only op that reopens a closed record. It leaves leased records alone, but a mirrored topic has none.
"""

from __future__ import annotations

from raftmq.common.ids import Offset, WallMs
from raftmq.core.partition.queues.command_handlers import skip_records
from raftmq.core.partition.queues.commands import DONE, AlignWithMirrorSource, CopiedDeadLetter, Done, ReopenedRecord
from raftmq.core.partition.queues.dead_letters import ParkedRecord
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup
from raftmq.core.partition.queues.offset_set import offsets_in_page


def align(group: QueueGroup, op: AlignWithMirrorSource, log_start: Offset, committed: Offset, now: Now) -> Done:
    if op.skip_from <= group.frontier < op.skip_to <= committed:
        skip_records(group, op.skip_to, (), QueueCounter.ACKED, now)
    _finish(group, op.page, op.finished, now)
    first = max(group.start, log_start)
    reopened = [
        reopening
        for reopening in op.reopened
        if first <= reopening.offset < group.frontier and reopening.offset not in group.open
    ]
    for reopening in reopened:
        _reopen(group, reopening)
    unplaced = {reopening.offset for reopening in reopened}
    if unplaced:
        group.index_reopened(unplaced, now)
    for offset in offsets_in_page(op.page, op.unparked & group.parked.offsets.page(op.page)):
        group.parked.remove(offset)
        unplaced.add(offset)
    for letter in op.dead_letters:
        if letter.offset in group.parked.offsets:
            group.parked.remove(letter.offset)
        elif letter.offset not in unplaced and not group.take_idle(letter.offset, now):
            continue
        unplaced.discard(letter.offset)
        _add_dead_letter(group, letter, now)
    redriven = set(offsets_in_page(op.page, op.redriven))
    for offset in sorted(unplaced):
        _queue_for_delivery(group, offset, now, is_redriven=offset in redriven)
    return DONE


def _finish(group: QueueGroup, page: int, bits: int, now: Now) -> None:
    for offset in offsets_in_page(page, bits & group.parked.offsets.page(page)):
        group.remove_dead_letter(offset, QueueCounter.ACKED)
    if idle := bits & (group.dispatch.ready.page(page) | group.waiting.page(page) | group.delayed.page(page)):
        group.discard_all_idle(list(offsets_in_page(page, idle)), QueueCounter.ACKED, now)


def _reopen(group: QueueGroup, record: ReopenedRecord) -> None:
    """Open a closed record with the attributes of a new one. The caller must then park or admit it."""
    records = group.records
    group.open.add(record.offset)
    group.closed -= 1
    for column, value in (
        (records.keys, record.key),
        (records.lanes, record.lane),
        (records.sizes, record.size),
        (records.priorities, record.priority),
        (records.due, 2 * record.deliver_at_ms),
        (records.expires, record.expires_at_ms),
        (records.deliveries, 0),
        (records.redrives, 0),
    ):
        records.set(column, record.offset, value)


def _add_dead_letter(group: QueueGroup, letter: CopiedDeadLetter, now: Now) -> None:
    records = group.records
    offset = letter.offset
    group.parked.add(
        offset, ParkedRecord(letter.reason, letter.error, now.log_tick, WallMs(letter.parked_ms), letter.routed)
    )
    group.counters[QueueCounter.PARKED] += 1
    records.set(records.deliveries, offset, letter.attempts)
    records.set(records.failures, offset, letter.failures)
    records.set(records.redrives, offset, letter.redrives)


def _queue_for_delivery(group: QueueGroup, offset: int, now: Now, *, is_redriven: bool) -> None:
    """Queue a record for delivery, as a redrive would, or else as a seek would."""
    records = group.records
    records.set(records.failures, offset, 0)
    records.set(records.redrives, offset, records.redrives[offset] + 1 if is_redriven else 0)
    for column in (records.due, records.expires) if is_redriven else (records.deliveries,):
        records.set(column, offset, 0)
    group.admit(offset, now)
