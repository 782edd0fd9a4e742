"""Replays a partition's log to find which messages its work queues delivered, finished and dead-lettered.

The committed entries are applied again from the first one, and the responses that workers received must agree with the
result. The replay also shows what no worker knows: where in the sequence of leases a queue was reset, and when a dead
letter was redriven. Both start a new *life* of a message, in which it may be delivered again although it was completed.
The history is split at these points, so that the properties, which do not model operators, check each life separately.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import NamedTuple

from raftmq.common.ids import QueueId, Term
from raftmq.core.partition import commands
from raftmq.core.partition.queues.command_codec import read_settlements
from raftmq.core.partition.queues.command_handlers import TOO_MANY_DELIVERIES, UNWORKED
from raftmq.core.partition.queues.commands import (
    CancelScheduled,
    Cause,
    Done,
    Drop,
    Enqueue,
    Grant,
    Granted,
    HoldRecordCopy,
    MarkDeadLettersRouted,
    OverflowDropped,
    QueueAnswer,
    QueueCommand,
    QueueOp,
    Redriven,
    SeekResult,
    Settle,
    Settled,
    SettleKind,
    Status,
    Sweep,
    Swept,
)
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import VERDICTS_VERSION
from raftmq.core.records.headers import DEAD_LETTER_PREFIX
from raftmq.core.records.log_entry import LogEntry
from raftmq.testing.history.history import ENDED, FOREIGN, LeftoverMessage, Outcome, Queue
from raftmq.testing.sim.models.client_history import Partition
from raftmq.testing.sim.models.lease_model import HeldLeases
from raftmq.testing.sim.scenarios.retention_scenario import visible_records
from raftmq.testing.sim.workloads.queue_workload import QueuePlan
from raftmq.v1 import types_pb2


class DeadLetterOrigin(NamedTuple):
    """Identifies the message that a dead letter is a copy of."""

    queue: str
    """The names of the topic and the queue group."""
    partition: str
    """The partition's name in queue histories."""
    offset: int


class DeadLetterRecord(NamedTuple):
    key: bytes
    value: bytes
    reason: str
    attempts: int
    failures: int


def collect_dead_letters(entries: Sequence[LogEntry], letters: dict[DeadLetterOrigin, list[DeadLetterRecord]]) -> None:
    for _, record, _ in visible_records(entries):
        headers = {header.name.removeprefix(DEAD_LETTER_PREFIX): header.value.decode() for header in record.headers}
        if "group" in headers:
            of = DeadLetterOrigin(
                f"{headers['topic']}/{headers['group']}",
                f"{headers['topic']}/{headers['partition']}",
                int(headers["offset"]),
            )
            letter = DeadLetterRecord(
                record.key, record.value, headers["reason"], int(headers["attempts"]), int(headers["failures"])
            )
            letters.setdefault(of, []).append(letter)


# -- queue groups ------------------------------------------------------------------------------------------------------


ACCEPTED = frozenset({Status.OK, Status.DUPLICATE, Status.PARKED, Status.DROPPED, Status.ALREADY_PROCESSED})
SAID = {SettleKind.ACK: "ack", SettleKind.RELEASE: "release", SettleKind.RETRY: "retry", SettleKind.PARK: "park"}


class DeliveryCycle(NamedTuple):
    """Identifies one delivery cycle of a message. Resetting the queue's offset or redriving the message starts a new
    cycle, in which the message can be completed once more.

    ``era`` is the number of resets of its queue, and ``drives`` the number of redrives of the message since the last
    one.
    """

    era: int
    drives: int


@dataclass(slots=True)
class Group:
    state: QueueGroup
    """The final state of the group."""
    attempts: dict[tuple[int, int], int] = field(default_factory=dict)
    """The attempt number of each delivery, counted from the log, by lease and offset."""
    granted_in: dict[int, Term] = field(default_factory=dict)
    """The term in which each lease was granted."""
    accepted: dict[tuple[int, int], set[str]] = field(default_factory=dict)
    """The kinds of accepted settlements, by lease and offset."""
    seeks: int = 0
    sought_to: int = 0
    """The position after the last reset. Before it, the group owes its workers only the messages `kept_by_seek`."""
    kept_by_seek: set[int] = field(default_factory=set)
    drives: Counter[int] = field(default_factory=Counter)
    """How often each message was redriven since the last reset of the group."""
    ended: dict[tuple[int, DeliveryCycle], str] = field(default_factory=dict)
    """Messages that were dead-lettered, or ended without an acknowledgement, and how."""
    lives: dict[tuple[int, int], DeliveryCycle] = field(default_factory=dict)
    """The life of the message in each delivery, by lease and offset."""
    acked: dict[tuple[int, int], tuple[int, bytes]] = field(default_factory=dict)
    """The lease and the optional deduplication key of each acknowledgement, by offset and era."""
    parkings: Counter[int] = field(default_factory=Counter)
    """How often each message was dead-lettered, across all offset resets."""
    routed: Counter[int] = field(default_factory=Counter)
    """How often a leader recorded that each dead letter was copied to the dead-letter topic."""
    said_of: dict[int, int] = field(default_factory=dict)
    """For each message, the latest dead-lettering for which a leader recorded a copy."""
    removed: set[int] = field(default_factory=set)
    """Messages that were removed when their copy was recorded."""
    dropped: set[int] = field(default_factory=set)
    """Messages that the group dropped because its backlog exceeded the limit."""
    purged: set[int] = field(default_factory=set)
    aged: dict[int, int] = field(default_factory=dict)
    """The wall time of each expiry by age, keyed by the offset of the youngest expired record."""
    due: dict[int, int] = field(default_factory=dict)
    """The wall time at which each delayed message is due, as its leader enqueued it."""
    first_granted: dict[int, int] = field(default_factory=dict)
    """The wall time of each message's first delivery, unless it had been redriven by then."""
    closed_at: dict[int, int] = field(default_factory=dict)
    """The wall time at which each message last left the queue's unfinished messages. Dead letters remain there."""
    expired_at: dict[int, int] = field(default_factory=dict)
    """The wall time at which each message was last dead-lettered as expired."""
    exhausted: dict[tuple[int, DeliveryCycle], int] = field(default_factory=dict)
    """How many deliveries the log shows for each message that was dead-lettered because it had too many."""
    sizes: dict[int, int] = field(default_factory=dict)
    """The size of each message's value, as its leader enqueued it."""
    kept_bytes: set[int] = field(default_factory=set)
    """The total sizes of the values that were to remain after each overflow."""
    kept: set[int] = field(default_factory=set)
    """The numbers of messages that were to remain after each overflow."""
    beside: dict[int, set[str]] = field(default_factory=dict)
    """For each lease, the other workers that held messages both before and after the entry that granted it."""
    cancelled: set[int] = field(default_factory=set)
    transacted: set[int] = field(default_factory=set)
    """Messages that were acknowledged by the end of a transaction."""
    lost: dict[int, str] = field(default_factory=dict)
    """Messages that were removed although that was not allowed, and how."""
    parked_in: dict[int, Term] = field(default_factory=dict)
    """The term in which each message was last dead-lettered."""
    holdings: HeldLeases = field(default_factory=HeldLeases)
    acked_late: set[int] = field(default_factory=set)
    """Messages that were acknowledged by a token of an earlier life."""
    overtaken: dict[int, int] = field(default_factory=dict)
    """Messages that awaited redelivery when a later one with their key was acknowledged, and the offset of that one."""
    _grants: Counter[int] = field(default_factory=Counter)

    def delivery_cycle(self, offset: int) -> DeliveryCycle:
        """Return a message's delivery cycle: how often the queue's offset was reset, and how often the message
        was redriven since the last reset.
        """
        return DeliveryCycle(self.seeks, self.drives[offset])

    def owes(self, offset: int) -> bool:
        """Return whether the group has to account for the record at `offset`."""
        return offset >= max(self.state.start, self.sought_to) or offset in self.kept_by_seek

    def note_granted(self, answer: Granted, term: Term, wall_ms: int) -> None:
        if answer.lease:
            self.granted_in[answer.lease] = term
        for offset in answer.offsets:
            if not self.drives[offset]:
                self.first_granted.setdefault(offset, wall_ms)
            self._grants[offset] += 1
            self.attempts[answer.lease, offset] = self._grants[offset]
            self.lives[answer.lease, offset] = self.delivery_cycle(offset)

    def note_undelivered(self, offset: int) -> None:
        self._grants[offset] -= 1

    def note_dead_lettered(self, offset: int, reason: str, wall_ms: int) -> None:
        if reason == TOO_MANY_DELIVERIES:
            self.exhausted[offset, self.delivery_cycle(offset)] = self._grants[offset]
        elif reason == QueueCounter.EXPIRED.name:
            self.expired_at[offset] = wall_ms

    def note_seek(self, offset: int, state: QueueGroup) -> None:
        """Begin a new era at `offset`. Only the dead letters that the seek has kept go on counting their attempts."""
        self.seeks += 1
        self.kept_by_seek = set(takewhile(offset.__gt__, state.open))
        self.sought_to = offset
        self.drives.clear()
        self._grants = Counter({at: self._grants[at] for at in state.parked.offsets})


@dataclass(slots=True)
class ReplayedQueueLog:
    groups: dict[QueueId, Group] = field(default_factory=dict)
    expires: dict[int, int] = field(default_factory=dict)
    """The expiry time of each record that has one, in wall milliseconds, by offset."""
    scheduled: dict[int, int] = field(default_factory=dict)
    """The scheduled delivery time of each record that has one, in wall milliseconds, by offset."""
    keys: dict[int, bytes] = field(default_factory=dict)
    """The keys of the records that have one, by offset."""
    sizes: dict[int, int] = field(default_factory=dict)
    """The size of each record's value, by offset."""
    appended: dict[int, int] = field(default_factory=dict)
    """The append time of each record, in wall milliseconds, by offset."""
    together: dict[int, tuple[int, Sequence[Settle]]] = field(default_factory=dict)
    """Batches that share an entry with settlements, by first offset: their end offset and the settlements."""
    counts: Counter[str] = field(default_factory=Counter)
    """Event counts over all groups."""
    gone_below: int = 0
    """The offset below which the topic's retention asked to remove records.

    Some may still be in the log, because a group needs an earlier one.
    """

    def due_ms(self, offset: int, delay_ms: int) -> int:
        """Return the wall time at which a record is due in a queue with this delay, or 0 if it is not delayed."""
        return self.scheduled.get(offset) or (delay_ms and self.appended[offset] + delay_ms)


def replay(entries: Iterable[LogEntry]) -> ReplayedQueueLog:
    """Apply a whole log, from its first entry on."""
    truth = ReplayedQueueLog()
    machine = PartitionMachine()
    for entry in entries:
        before = {queue_id: _unfinished_and_parked_offsets(group) for queue_id, group in machine.queues.groups.items()}
        frontiers = {queue_id: group.frontier for queue_id, group in machine.queues.groups.items()}
        reserved = {queue_id: _reserved_offsets(group) for queue_id, group in machine.queues.groups.items()}
        holders = {queue_id: set(group.leases.holders) for queue_id, group in machine.queues.groups.items()}
        answers = machine.apply(entry)
        truth.appended.update(dict.fromkeys(range(entry.base_offset, entry.next_offset), entry.wall_ms))
        for offset, record, _ in visible_records([entry]):
            _note_record(truth, offset, record)
        settled: set[tuple[QueueId, int]] = set()
        command = commands.decode(entry.inline, entry.version) if entry.kind is EntryKind.COMMAND else None
        # The deletion is due to age, size or completed messages, and is not a forced drop at a backlog limit.
        trim = command if isinstance(command, commands.TrimCommand) and not command.makes_room else None
        if trim is not None:
            truth.gone_below = max(truth.gone_below, trim.log_start_offset)
        for op, answer in zip(_queue_ops_in_entry(entry, command, truth) if answers else (), answers, strict=True):
            _note_queue_op(truth, machine, entry, op, answer, settled)
            if isinstance(op, Drop) and isinstance(answer, OverflowDropped):
                group = truth.groups[op.group]
                dropped = {
                    at for at in before[op.group][0] - set(group.state.open) if at < op.below or at in op.offsets
                }
                group.dropped |= dropped | set(range(frontiers[op.group], op.below))
                truth.counts["messages dropped for others of their group"] += answer.records
            elif isinstance(op, Sweep) and isinstance(answer, Swept):
                group = truth.groups[op.group]
                candidates = before.get(op.group, (set(),))[0] | set(range(frontiers.get(op.group, 0), op.below))
                _record_bulk_removal(
                    truth, group, entry, op, answer, {offset for offset in candidates if offset < op.below}
                )
            elif isinstance(op, Grant) and isinstance(answer, Granted) and answer.lease:
                group = truth.groups[op.group]
                group.beside[answer.lease] = holders.get(op.group, set()) & group.state.leases.holders.keys() - {
                    op.worker
                }
        for queue_id, state in machine.queues.groups.items():
            group = truth.groups.setdefault(queue_id, Group(state))
            if entry.kind is EntryKind.DATA and (done := reserved.get(queue_id, set()) - set(state.open)):
                group.transacted |= done
                settled |= {(queue_id, offset) for offset in done}
                truth.counts["messages acknowledged in transactions"] += len(done)
            if group.state is state:
                if trim is not None:
                    _note_trimmed_before_due(
                        truth, group, entry, before.get(queue_id, (set(), set()))[0], frontiers.get(queue_id)
                    )
                acked = {at for of, at in settled if of == queue_id}
                _note_unacked_removals(truth, group, before.get(queue_id, (set(), set())), acked, entry.term)
                _note_key_order_violations(truth, group, acked)
                seen = before.get(queue_id, (set(),))[0] | set(range(frontiers.get(queue_id, 0), state.frontier))
                group.closed_at.update(dict.fromkeys(seen - set(state.open), entry.wall_ms))
            group.state = state
    truth.gone_below = max(truth.gone_below, machine.log_start_offset)
    return truth


def _note_record(truth: ReplayedQueueLog, offset: int, record: types_pb2.Record) -> None:
    truth.sizes[offset] = len(record.value)
    if record.expires_at_ms:
        truth.expires[offset] = record.expires_at_ms
    if record.deliver_at_ms:
        truth.scheduled[offset] = record.deliver_at_ms
    if record.key:
        truth.keys[offset] = record.key


def _note_key_order_violations(truth: ReplayedQueueLog, group: Group, acked: set[int]) -> None:
    """Record violations of per-key ordering: messages that are still unfinished although a later message with the same
    key is in `acked`.

    Dead-lettered and redriven messages are exempt.
    """
    state = group.state
    for offset in sorted(acked & truth.keys.keys()) if state.is_key_ordered else ():
        for at in takewhile(offset.__gt__, state.open):
            if truth.keys.get(at) == truth.keys[offset] and at not in state.parked.offsets and not group.drives[at]:
                group.overtaken.setdefault(at, offset)


def _queue_ops_in_entry(
    entry: LogEntry, command: commands.PartitionCommand | None, truth: ReplayedQueueLog
) -> Sequence[QueueOp]:
    """Return the queue commands, such as acknowledgements, in a log entry. `command` is None for a record batch."""
    if entry.kind is EntryKind.DATA:
        settles = read_settlements(entry.inline) if entry.version == VERDICTS_VERSION else ()
        truth.together[entry.base_offset] = entry.next_offset, settles
        truth.counts["results published"] += entry.count
        return settles
    assert isinstance(command, QueueCommand)
    return command.ops


def _record_bulk_removal(
    truth: ReplayedQueueLog, group: Group, entry: LogEntry, op: Sweep, answer: Swept, before: set[int]
) -> None:
    """Record which messages a work queue removed in bulk, because of a backlog overflow, a purge or their age.
    `before` holds the offsets that were unfinished until then."""
    truth.counts[f"messages swept as {op.cause.name}"] += answer.records
    if op.cause is Cause.OVERFLOWED:
        group.dropped |= before - set(group.state.open)
        group.kept.add(op.keep)
        group.kept_bytes.add(op.keep_bytes)
        truth.counts["messages swept for the size of their values"] += answer.records * bool(op.keep_bytes)
    elif op.cause is Cause.PURGED:
        group.purged |= before - set(group.state.open)
    elif before:
        group.aged.setdefault(max(before), entry.wall_ms)


def _note_trimmed_before_due(
    truth: ReplayedQueueLog, group: Group, entry: LogEntry, before: set[int], frontier: int | None
) -> None:
    """Record a scheduled message as lost if retention deleted it before its delivery time."""
    state = group.state
    gone = before - set(state.open) | set(range(state.frontier if frontier is None else frontier, state.frontier))
    for offset in gone - truth.expires.keys():
        if max(truth.scheduled.get(offset, 0), group.due.get(offset, 0)) > entry.wall_ms:
            group.lost[offset] = "retention deleted it before its delivery time"


def _unfinished_and_parked_offsets(group: QueueGroup) -> tuple[set[int], set[int]]:
    """Return the offsets of the unfinished messages, and of the dead letters among them."""
    return set(group.open), set(group.parked.offsets)


def _reserved_offsets(group: QueueGroup) -> set[int]:
    """Return the offsets of the messages that an open transaction has acknowledged but not yet committed."""
    return {offset for _, lease in group.leases if lease.producer_id for offset in lease.offsets}


def _note_queue_op(
    truth: ReplayedQueueLog, machine: PartitionMachine, entry: LogEntry, op: QueueOp, answer: QueueAnswer,
    settled: set[tuple[QueueId, int]],
) -> None:  # fmt: skip
    if isinstance(op, HoldRecordCopy):
        truth.counts["records held beside the log"] += isinstance(answer, Done)
        return
    state = machine.queues.groups.get(op.group)
    if state is None:
        return
    group = truth.groups.setdefault(op.group, Group(state))
    group.holdings.apply_and_check(op, answer, entry.log_tick, state.settings)
    match answer:
        case Granted():
            group.note_granted(answer, entry.term, entry.wall_ms)
            keys = [truth.keys[offset] for offset in answer.offsets if offset in truth.keys]
            truth.counts["messages leased behind one of their key"] += state.is_key_ordered * (
                len(keys) - len(set(keys))
            )
        case Settled() if isinstance(op, Settle):
            _note_settlements(truth, group, entry, op, answer, settled)
        case Done() if isinstance(op, Enqueue):
            group.due.update((options.offset, options.deliver_at_ms) for options in op.options if options.deliver_at_ms)
            group.sizes.update((at, size) for at, size in enumerate(op.sizes, op.first) if at not in op.hidden)
        case SeekResult(position):
            group.note_seek(position, state)
            truth.counts["queues sought"] += 1
        case Done() if isinstance(op, CancelScheduled):
            group.cancelled.add(op.offset)
            truth.counts["messages cancelled"] += 1
            if group.due.get(op.offset, 0) <= entry.wall_ms:
                group.lost[op.offset] = "it was cancelled although its delivery time had passed"
        case Done() if isinstance(op, MarkDeadLettersRouted):
            for offset in op.offsets:
                _note_dead_letter_transfer(truth, group, state, entry.term, offset, op)
        case Redriven():
            for offset in answer.offsets:
                group.ended[offset, group.delivery_cycle(offset)] = "parked"
                group.drives[offset] += 1
                truth.counts["messages redriven after their time"] += 0 < truth.expires.get(offset, 0) <= entry.wall_ms
            truth.counts["messages redriven"] += len(answer.offsets)
            truth.counts["messages in a loop left parked"] += len(answer.looping)


def _note_dead_letter_transfer(
    truth: ReplayedQueueLog, group: Group, state: QueueGroup, term: Term, offset: int, op: MarkDeadLettersRouted
) -> None:
    """Record that a dead letter was copied or moved from its queue to the dead-letter topic.

    Nothing is recorded if the message is no longer a dead letter, was dead-lettered again, or was already recorded.
    """
    if op.remove:
        is_taken = offset not in state.open and group.ended.get((offset, group.delivery_cycle(offset))) == "parked"
    else:
        is_taken = offset in state.parked.routed
    if not is_taken or group.said_of.get(offset) == group.parkings[offset]:
        truth.counts["dead letters passed over"] += 1
        return
    group.said_of[offset] = group.parkings[offset]
    group.routed[offset] += 1
    if op.remove:
        group.removed.add(offset)
    truth.counts["dead letters " + ("removed" if op.remove else "copied")] += 1
    truth.counts["dead letters copied by another leader"] += group.parked_in.get(offset) != term


def _note_settlements(
    truth: ReplayedQueueLog,
    group: Group,
    entry: LogEntry,
    op: Settle,
    answer: Settled,
    settled: set[tuple[QueueId, int]],
) -> None:
    keys = op.processed_keys or [b""] * len(op.offsets)
    for offset, status, key in zip(op.offsets, answer.statuses, keys, strict=True):
        truth.counts[f"settlements {status.name}"] += 1
        if status not in ACCEPTED:
            continue
        group.accepted.setdefault((op.lease, offset), set()).add(SAID[op.kind])
        if status is Status.DUPLICATE:
            continue
        if op.undelivered:
            group.note_undelivered(offset)
            truth.counts["messages given back unseen"] += 1
        if group.granted_in.get(op.lease) != entry.term:
            truth.counts["settlements under another leader"] += 1
        if op.kind is SettleKind.ACK:
            settled.add((op.group, offset))
            group.acked[offset, group.seeks] = op.lease, key
            if group.lives.get((op.lease, offset)) != group.delivery_cycle(offset):
                group.acked_late.add(offset)
                group.ended[offset, group.delivery_cycle(offset)] = "gone"
        elif op.kind is SettleKind.PARK or status in (Status.PARKED, Status.DROPPED):
            # This is also needed here, because a later operation in this entry may reset the group.
            group.ended[offset, group.delivery_cycle(offset)] = "gone" if status is Status.DROPPED else "parked"


def _note_unacked_removals(
    truth: ReplayedQueueLog, group: Group, before: tuple[set[int], set[int]], acked: set[int], term: Term
) -> None:
    """Record the messages that a log entry dead-lettered or removed without an acknowledgement."""
    now = _unfinished_and_parked_offsets(group.state)
    for offset in sorted(now[1] - before[1]):
        group.ended[offset, group.delivery_cycle(offset)] = "parked"
        group.parkings[offset] += 1
        group.parked_in[offset] = term
        truth.counts["messages parked"] += 1
        if (parked := group.state.parked.get(offset)) and parked.reason in (*UNWORKED, TOO_MANY_DELIVERIES):
            truth.counts[f"messages parked as {parked.reason}"] += 1
            group.note_dead_lettered(offset, parked.reason, parked.wall_ms)
    for offset in sorted(before[0] - now[0] - acked):
        if offset in before[1] and offset in group.removed:
            continue  # it was parked, and is in the dead-letter topic
        group.ended[offset, group.delivery_cycle(offset)] = "gone"
        truth.counts["messages gone"] += 1


# -- histories, life by life -------------------------------------------------------------------------------------------


def split_at_resets(queue: Queue, truths: Mapping[str, Group]) -> dict[str, Queue]:
    """Split a work queue's history at each reset of its offset, so that each part can be checked separately.

    Each part gets a name, and redriven messages are placed in separate partitions.

    ``truths`` is keyed by partition. Operations that the log does not contain are left out.
    """
    eras: dict[int, Queue] = {}

    def era(number: int) -> Queue:
        if number not in eras:
            name = queue.name + (f" after seek {number}" if number else "")
            eras[number] = replace(queue, name=name, deliveries=[], settlements=[], left={}, counts={"-": {}})
        return eras[number]

    lives_by_token = {
        (partition, *token): life for partition, group in truths.items() for token, life in group.lives.items()
    }
    for delivery in queue.deliveries:
        life = lives_by_token.get((delivery.partition, delivery.lease, delivery.offset))
        if life is not None:
            era(life.era).deliveries.append(
                delivery._replace(partition=_partition_name_for_cycle(delivery.partition, life))
            )
    for settlement in queue.settlements:
        life = lives_by_token.get((settlement.partition, settlement.lease, settlement.offset))
        if life is not None:
            era(life.era).settlements.append(
                replace(settlement, partition=_partition_name_for_cycle(settlement.partition, life))
            )
    for partition, group in truths.items():
        for (offset, life), how in group.ended.items():
            left = _final_message_state(group, _partition_name_for_cycle(partition, life), offset, how, life)
            era(life.era).left[left.partition, left.offset] = left
    return {eras[number].name: eras[number] for number in sorted(eras)}


def _partition_name_for_cycle(partition: str, life: DeliveryCycle) -> str:
    return f"{partition} redriven {life.drives}" if life.drives else partition


def _final_message_state(group: Group, partition: str, offset: int, how: str, life: DeliveryCycle) -> LeftoverMessage:
    assert how in ENDED
    records = group.state.records
    letter = group.state.parked.get(offset) if life == group.delivery_cycle(offset) else None
    reason = "" if letter is None else letter.reason
    return LeftoverMessage(
        partition, offset, how, FOREIGN, records.deliveries[offset], records.failures[offset], reason
    )


@dataclass(slots=True)
class QueueOutcome:
    """The final state of one work queue (queue group) in all its partitions."""

    plan: QueuePlan
    history: Queue
    groups: dict[str, Group]
    """The replayed group, by the partition's name in histories."""
    truths: dict[str, ReplayedQueueLog]
    can_skip: bool
    """Whether the retention of the topic or of another group may remove records before this group completes them."""


def replay_queue_outcomes(
    plans: Sequence[QueuePlan], histories: Mapping[str, Queue], logs: Mapping[Partition, Sequence[Sequence[LogEntry]]],
    ids: Mapping[str, QueueId], forgets: bool,
) -> list[QueueOutcome]:  # fmt: skip
    """Replay the partition logs, and return each work queue's final state together with its workers' history.

    ``logs`` has all replicas' logs by partition, and ``ids`` is keyed by group name.
    """
    topics = {plan.topic for plan in plans}
    truths = {
        partition: replay(replica_logs[0]) for partition, replica_logs in logs.items() if partition.topic in topics
    }
    deletes = any(plan.settings.retention != "log" for plan in plans)
    result = []
    for plan in plans:
        topic_truths = {f"{p.topic}/{p.number}": truth for p, truth in truths.items() if p.topic == plan.topic}
        number = ids[plan.name]
        groups = {name: truth.groups[number] for name, truth in topic_truths.items() if number in truth.groups}
        can_skip = plan.settings.retention == "log" and (forgets or deletes)
        result.append(QueueOutcome(plan, histories[plan.name], groups, topic_truths, can_skip))
    return result


def possibly_acknowledged(queue: Queue, partition: str, group: Group) -> set[int]:
    """Return the offsets that a worker may have acknowledged since the queue's offset was last reset."""
    return {
        settlement.offset
        for settlement in queue.settlements
        if settlement.partition == partition
        and settlement.kind == "ack"
        and settlement.outcome is not Outcome.FAIL
        and group.lives.get((settlement.lease, settlement.offset), DeliveryCycle(-1, 0)).era == group.seeks
    }
