"""Traces the history of one record from its partition's log and from the consumer groups and queues that read it.

    append ──> the record's entry ──> grants and settlements in later entries ──> current state in each group

The log holds each lease grant with the worker's name and a secret, and each settlement with the same secret and its
offsets, so the two are joined on the secret. The log does not say which records a grant delivered, so an unsettled
delivery shows only in the group's current state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from raftmq.common.ids import GroupId, LogIndex, QueueId
from raftmq.core.partition import commands
from raftmq.core.partition.queues.command_codec import read_settlements
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    CancelScheduled,
    Extend,
    Grant,
    MarkDeadLettersRouted,
    QueueCommand,
    QueueOp,
    Redrive,
    Settle,
    SettleKind,
)
from raftmq.core.partition.queues.delivery_state import OPEN_STATES, QueueGroup, RecordState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import VERDICTS_VERSION, decode_records_lazily
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import OffsetOutOfRange
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.partition_reader import OffsetBounds
from raftmq.node.queues.peek import describe
from raftmq.node.replica.snapshots.backup_reader import BackupReader
from raftmq.v1 import monitoring_pb2, types_pb2

SCAN_S = 3.0
"""Time limit for scanning the log. Millions of entries may follow an old record."""
SCAN_BYTES = 1024 * 1024
"""Size of one log read."""

DROPPED = "dropped from the dead letters"
MOVED = "dropped from the dead letters, or moved to their topic"
IN_TRANSACTION = "in a transaction, and will be redelivered if that is aborted"

type Kind = monitoring_pb2.RecordEventKind.ValueType
_KINDS: Mapping[SettleKind, Kind] = {
    SettleKind.ACK: monitoring_pb2.RECORD_EVENT_KIND_ACKNOWLEDGED,
    SettleKind.RELEASE: monitoring_pb2.RECORD_EVENT_KIND_RELEASED,
    SettleKind.RETRY: monitoring_pb2.RECORD_EVENT_KIND_FAILED,
    SettleKind.PARK: monitoring_pb2.RECORD_EVENT_KIND_PARKED,
}


@dataclass(slots=True)
class _Lease:
    worker: str
    granted_ms: int
    ends: int
    """The log tick at which the lease expires."""
    reported: bool = False


@dataclass(slots=True)
class RecordTrace:
    """Collects the events of one record from log entries.

    `leases_ms` maps each queue group's id to its lease duration. Groups that are not in it have been deleted.
    """

    offset: int
    leases_ms: Mapping[int, int]
    moves_dead_letters: Container[int] = ()
    """Queue groups that remove dead letters once they are copied to a topic: the log has the same entry for that."""
    events: list[tuple[int, QueueId, Kind, str, str]] = field(default_factory=list)
    """(wall milliseconds, queue group, kind, worker, detail)."""
    scanned_ms: int = 0
    """The timestamp of the last scanned entry."""
    _leases: dict[bytes, _Lease] = field(default_factory=dict)

    def read(self, entries: Iterable[LogEntry]) -> None:
        for entry in entries:
            self.scanned_ms = entry.wall_ms
            for op in _decode_queue_ops(entry):
                self._trace_queue_op(op, entry)

    def _trace_queue_op(self, op: QueueOp, entry: LogEntry) -> None:
        match op:
            case Grant() if op.group in self.leases_ms:
                ends = entry.log_tick + (op.lease_ms or self.leases_ms[op.group])
                self._leases[op.secret] = _Lease(op.worker, entry.wall_ms, ends)
            case Extend() if op.secret in self._leases:
                lease = self._leases[op.secret]
                if lease.ends > entry.log_tick:
                    lease.ends = max(lease.ends, entry.log_tick + op.lease_ms)
            case Settle() if self.offset in op.offsets and op.group in self.leases_ms:
                self._trace_settlement(op, entry)
            case AckInTransaction() if self.offset in op.offsets and op.group in self.leases_ms:
                ack = Settle(op.group, op.lease, op.secret, SettleKind.ACK, (self.offset,), reason=IN_TRANSACTION)
                self._trace_settlement(ack, entry)
            case Redrive() if self.offset in op.offsets:
                self._add_event(entry, op.group, monitoring_pb2.RECORD_EVENT_KIND_REDRIVEN)
            case CancelScheduled() if self.offset == op.offset:
                self._add_event(entry, op.group, monitoring_pb2.RECORD_EVENT_KIND_CANCELLED)
            case MarkDeadLettersRouted() if op.remove and self.offset in op.offsets and op.group in self.leases_ms:
                detail = MOVED if op.group in self.moves_dead_letters else DROPPED
                self._add_event(entry, op.group, monitoring_pb2.RECORD_EVENT_KIND_CANCELLED, detail=detail)

    def last_detail(self, group: int) -> str:
        return next((detail for _, queue, _, _, detail in reversed(self.events) if queue == group), "")

    def _trace_settlement(self, op: Settle, entry: LogEntry) -> None:
        lease = self._leases.get(op.secret)
        worker = "" if lease is None else lease.worker
        if lease is not None and not lease.reported:
            lease.reported = True
            self.events.append((lease.granted_ms, op.group, monitoring_pb2.RECORD_EVENT_KIND_DELIVERED, worker, ""))
        detail = ": ".join(filter(None, (op.reason, op.error)))
        if lease is not None and lease.ends <= entry.log_tick:
            detail = f"{op.kind.name.lower()} came too late: the lease had expired"
            self._add_event(entry, op.group, monitoring_pb2.RECORD_EVENT_KIND_FAILED, worker, detail)
        else:
            self._add_event(entry, op.group, _KINDS[op.kind], worker, detail)

    def _add_event(self, entry: LogEntry, group: QueueId, kind: Kind, worker: str = "", detail: str = "") -> None:
        self.events.append((entry.wall_ms, group, kind, worker, detail))


def _decode_queue_ops(entry: LogEntry) -> Iterator[QueueOp]:
    try:
        if entry.kind is EntryKind.COMMAND and entry.version >= commands.QUEUE_VERSION:
            command = commands.decode(entry.inline, entry.version)
            if isinstance(command, QueueCommand):
                yield from command.ops
        elif entry.kind is EntryKind.DATA and entry.version == VERDICTS_VERSION:
            yield from read_settlements(entry.inline)
    except PoisonEntry, ValueError:
        return  # the replica that applies the entry reports the error


async def scan_log_for_events(
    copies: BackupReader, group: GroupId, first: LogIndex, machine: PartitionMachine, trace: RecordTrace
) -> bool:
    """Read a partition's log from index `first`, and let `trace` collect the events of its record from the entries.
    Stop after `SCAN_S` seconds, and return whether the end of the log was reached.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SCAN_S
    last = machine.applied_index
    while first <= last:
        if loop.time() >= deadline:
            return False
        part = await copies.entries(group, first, last, SCAN_BYTES)
        entries = part.entries.entries
        if not entries:
            return False  # trimmed meanwhile
        await asyncio.to_thread(trace.read, entries)
        first = LogIndex(entries[-1].index + 1)
    return True


def batch_at_offset(rows: list[BatchRow], offset: int, bounds: OffsetBounds) -> BatchRow:
    """Return the batch that holds the record at `offset`. Raises OffsetOutOfRange."""
    for row in rows:
        if row.base_offset <= offset < row.next_offset and (not row.span or offset in _compacted_batch_offsets(row)):
            return row
    if offset < bounds.log_start_offset:
        why = "it was removed, for example by the topic's retention"
    elif offset < bounds.last_stable_offset:
        why = "it was replaced by a newer record of its key, or its transaction was aborted"
    else:
        why = "there is no such record yet"
    raise OffsetOutOfRange(f"offset {offset}: {why}", field="offset")


def _compacted_batch_offsets(row: BatchRow) -> set[int]:
    """Return the offsets of the records in a stored batch whose offsets are not consecutive, as after log
    compaction.
    """
    header = types_pb2.BatchHeader.FromString(row.header)
    return set(record_offsets(header, decode_records_lazily(header, row.payload), row.base_offset))


def describe_record_state(machine: PartitionMachine, queue: QueueId, offset: int, now: tuple[int, int]) -> str:
    """Describe a record's current state in a work queue (queue group), or return "" if the group is not in this
    partition.
    """
    group = machine.queues.groups.get(queue)
    if group is None:
        return ""
    if offset < group.start:
        return "skipped, because the group started at a later offset"
    if offset >= group.frontier:
        return "ready: no consumer has received it yet"
    state = next((state for state in OPEN_STATES if next(group.offsets_in_state(state, offset), None) == offset), None)
    return "done" if state is None else _describe_delivery_state(group, state, offset, now)


def _describe_delivery_state(group: QueueGroup, state: RecordState, offset: int, now: tuple[int, int]) -> str:
    (peeked,) = describe(group, state, [offset], now)
    left_s = (peeked.remaining_ms or 0) // 1000
    tried = f"; {peeked.failures} of {peeked.attempts} attempts failed" * (peeked.failures > 0)
    match state:
        case RecordState.LEASED:
            until = "until its transaction ends" if peeked.remaining_ms is None else f"for {left_s} s more"
            return f"leased to {peeked.worker or 'an unnamed consumer'}, {until}{tried}"
        case RecordState.PARKED:
            return f"parked: {': '.join(filter(None, (peeked.reason, peeked.error)))}{tried}"
        case RecordState.WAITING:
            return f"blocked by an earlier message with the same key{tried}"
        case RecordState.DELAYED:
            return f"delayed{f' for {left_s} s more' if left_s else ''}{tried}"
        case _:
            return f"ready{tried}"


def event(wall_ms: int, kind: Kind, group: str = "", worker: str = "", detail: str = "") -> monitoring_pb2.RecordEvent:
    message = monitoring_pb2.RecordEvent(kind=kind, group=group, worker=worker, detail=detail)
    message.dropped = kind == monitoring_pb2.RECORD_EVENT_KIND_CANCELLED and detail in (DROPPED, MOVED)
    message.time.FromMilliseconds(wall_ms)
    return message
