"""Reads from a backup the records that a consumer of the restored cluster would see."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from google.protobuf.message import DecodeError

from raftmq.common.ids import Offset, ProducerId
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import AbortedTransaction, BatchFilter
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL, FLAG_TRANSACTIONAL
from raftmq.core.records.batch_pieces import decode_pieces
from raftmq.core.records.compacted_segment import CorruptSegment, SegmentSummary, WholeBatch, decode_kept_record
from raftmq.core.records.mirrored_batch import record_offsets
from raftmq.node.backup.backup_reader import (
    Backup,
    PartitionContents,
    read_entries,
    read_late_batches,
    rebuild_state_machine,
)
from raftmq.node.backup.file_format import DamagedBackup, read_parts
from raftmq.node.backup.late_batches import is_plain_batch
from raftmq.node.backup.transaction_outcomes import Outcomes
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotHead, SnapshotSegment
from raftmq.v1 import types_pb2

Placed = tuple[int, int, types_pb2.Record]
"""A record's offset, the time of its append in milliseconds, and the record."""
OnMalformed = Callable[[int], None]


def committed_records(
    backup: Backup, held: PartitionContents, outcomes: Outcomes, on_malformed: OnMalformed
) -> Iterator[Placed]:
    """Yield a partition's committed records in offset order. Raises DamagedBackup.

    A batch that its producer sent malformed is skipped, and `on_malformed` is called with its first offset.
    """
    start: int = rebuild_state_machine(backup.directory, held).log_start_offset
    log_from = start
    try:
        for part in read_parts(backup.directory, held.file):
            if isinstance(part, SnapshotEntries):
                break
            if isinstance(part, SnapshotHead) and part.base:
                log_from = max(start, SegmentSummary.decode(part.base).before)
            elif isinstance(part, SnapshotSegment):
                for offset, value in part.records:
                    yield from _decode_kept_records(offset, value, on_malformed) if offset >= start else ()
    except (CorruptSegment, DecodeError) as error:
        raise DamagedBackup(f"{held.name}: {error}") from error
    visible = BatchFilter(_aborted_transactions(backup, held, outcomes))
    late = filter(is_plain_batch, read_late_batches(backup.directory, held))
    for entry in chain(read_entries(backup.directory, held), late):
        if entry.kind is EntryKind.DATA and entry.next_offset > log_from:
            header = types_pb2.BatchHeader.FromString(entry.inline)
            if visible.is_visible(header, entry.base_offset):
                batch = _decode_batch_records(header, entry.payload, entry.base_offset, entry.wall_ms, on_malformed)
                yield from (placed for placed in batch if placed[0] >= log_from)


def _decode_kept_records(offset: int, value: bytes, on_malformed: OnMalformed) -> Iterable[Placed]:
    kept = decode_kept_record(value)
    if not isinstance(whole := kept.content, WholeBatch):
        return [(offset, kept.wall_ms, types_pb2.Record.FromString(whole))]
    header = types_pb2.BatchHeader.FromString(whole.header)
    return _decode_batch_records(header, whole.payload, offset - whole.count + 1, kept.wall_ms, on_malformed)


def _decode_batch_records(
    header: types_pb2.BatchHeader, payload: bytes, base: int, wall_ms: int, on_malformed: OnMalformed
) -> Iterator[Placed]:
    for piece in decode_pieces(header, payload):
        if piece.error:
            on_malformed(base + piece.first)
        records = piece.record_set.records
        for at, record in zip(record_offsets(header, records, base + piece.first), records, strict=True):
            yield at, wall_ms, record


def _aborted_transactions(backup: Backup, held: PartitionContents, outcomes: Outcomes) -> Iterator[AbortedTransaction]:
    """Yield the transactions that the log aborts, and then the open ones that a restore would abort.

    The state's list of aborted transactions would not do, because it omits those that the tail has compacted.
    """
    first: dict[ProducerId, Offset] = {}
    end = Offset(0)
    if held.lost:  # Markers may be lost too. A tiered partition is never compacted, so its state knows them all.
        machine = rebuild_state_machine(backup.directory, held)
        assert isinstance(machine, PartitionMachine)
        yield from machine.transactions
        begun = {
            number: producer.transaction.first_offset for number, producer in machine.producers if producer.transaction
        }
        first = {number: offset for number, offset in begun.items() if offset is not None}
        end = machine.next_offset
    for entry in () if held.lost else read_entries(backup.directory, held):
        end = entry.next_offset
        if entry.kind is not EntryKind.DATA:
            continue
        header = types_pb2.BatchHeader.FromString(entry.inline)
        producer_id = ProducerId(header.producer_id)
        if header.flags & FLAG_CONTROL:
            if (offset := first.pop(producer_id, None)) is not None and not header.flags & FLAG_COMMIT:
                yield AbortedTransaction(producer_id, offset, entry.base_offset)
        elif header.flags & FLAG_TRANSACTIONAL:
            first.setdefault(producer_id, entry.base_offset)
    for producer_id, offset in first.items():
        if (held.key, producer_id) not in outcomes.commits:
            yield AbortedTransaction(producer_id, offset, end)
