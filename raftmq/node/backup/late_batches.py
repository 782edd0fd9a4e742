"""The batches that a partition received after the backup's cut. A restore keeps them, and nothing else of that time.

The broker moves a message in two steps: it appends a copy to the destination, and then finishes the original. So do
dead-lettering, expiry, redrives, delayed exchanges, and applications that read one topic and write another. A backup
reads the partitions at different moments, so it could see the second step without the first. No order of reading
prevents that, because messages can move in a cycle.

A backup therefore fixes the cut of every log first, and then reads all logs once more. If the cut finishes an original,
its copy was committed before that last round began, so the round has read it. The copy is either in the cut too, where
the same argument applies to it, or it is a late batch. Nothing that finishes or removes a record is kept from after the
cut, so the restored queues deliver every late batch. A message that moved meanwhile is restored more than once.

Transactions after the cut are left out whole. An aborted transaction of empty records takes their offsets, so that
every restored record keeps its own.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftmq.common.ids import LogIndex, ProducerId
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import (
    BATCH_VERSION,
    PARTS_VERSION,
    PRODUCER_ID_MAX,
    RAW_SIZE_MAX,
    RECORD_IDS_VERSION,
    VERDICTS_VERSION,
    CheckedBatch,
    as_transactional,
    check_batch,
    make_batch,
    transaction_marker,
)
from raftmq.core.records.log_entry import LogEntry, build_entry
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.v1 import types_pb2

FILLER = ProducerId(PRODUCER_ID_MAX)
"""The producer of the aborted transactions that fill offsets. No client gets this id."""
FILLER_RECORDS_MAX = 10_000


def is_plain_batch(entry: LogEntry) -> bool:
    """Return whether the entry holds records that neither a transaction nor a mirror has written."""
    versions = BATCH_VERSION, VERDICTS_VERSION, RECORD_IDS_VERSION, PARTS_VERSION
    return entry.kind is EntryKind.DATA and entry.version in versions


def append_late_batches(machine: PartitionMachine, chain: bytes, batches: Iterable[LogEntry]) -> Iterator[LogEntry]:
    """Apply `batches` to the state at the cut, and yield them as entries that continue its log. `chain` is the log's
    running checksum at the cut.
    """

    def apply(batch: LogEntry, version: int, header: bytes, payload: bytes, count: int) -> LogEntry:
        nonlocal chain
        entry = build_entry(
            previous_chain=chain,
            index=LogIndex(machine.applied_index + 1),
            term=batch.term,
            kind=EntryKind.DATA,
            version=version,
            base_offset=machine.next_offset,
            count=count,
            log_tick=batch.log_tick,
            wall_ms=batch.wall_ms,
            inline=header,
            payload=payload,
        )
        machine.apply(entry)
        chain = entry.chain
        return entry

    for batch in batches:
        for filler in _fill_offsets(machine, batch):
            yield apply(batch, filler.version, filler.header_bytes, filler.payload, filler.count)
        try:
            entry = apply(batch, *_restored_header(batch, keeps_ids=True), batch.payload, batch.count)
        except PoisonEntry:  # An id was used again after a purge or a change of the window, which is not kept.
            entry = apply(batch, *_restored_header(batch, keeps_ids=False), batch.payload, batch.count)
        yield entry


def _fill_offsets(machine: PartitionMachine, following: LogEntry) -> Iterator[CheckedBatch]:
    """Yield an aborted transaction that covers the offsets between the machine's log and the entry `following`."""
    if not (missing := following.base_offset - machine.next_offset):
        return
    producer = machine.producers.get(FILLER, following.log_tick)
    transaction = types_pb2.Transaction(producer_id=FILLER, producer_epoch=producer.epoch if producer else 0)
    for left in range(missing - 1, 0, -FILLER_RECORDS_MAX):
        records = make_batch([types_pb2.Record()] * min(left, FILLER_RECORDS_MAX))
        yield as_transactional(check_batch(records, max_batch_bytes=RAW_SIZE_MAX), transaction)
    yield transaction_marker(FILLER, transaction.producer_epoch + 1, 0, following.wall_ms, commit=False)


def _restored_header(batch: LogEntry, *, keeps_ids: bool) -> tuple[int, bytes]:
    """Return the version and header of a late batch, without the acknowledgements that were stored with it, and without
    its producer, whose id a restored cluster rejects anyway.
    """
    if keeps_ids and batch.version in (RECORD_IDS_VERSION, PARTS_VERSION):
        return batch.version, batch.inline
    header = types_pb2.BatchHeader.FromString(batch.inline)
    header.producer_id = header.producer_epoch = header.first_sequence = 0
    if not keeps_ids:
        header.message_id = ""
    header.DiscardUnknownFields()  # Acknowledgements and record ids follow the header as such a field.
    return BATCH_VERSION, header.SerializeToString()
