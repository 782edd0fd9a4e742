"""A partition's state machine with helpers that append and end transactions."""

from __future__ import annotations

from raftmq.common.ids import Offset, ProducerId
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.partition.transactions import BatchFilter
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import CheckedBatch, as_transactional, check_batch, make_batch, transaction_marker
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import BatchRow
from raftmq.v1 import types_pb2
from tests.support.partition.partition_machine import LogBuilder

SHOP = ProducerId(7)
TILL = ProducerId(8)


def record_of(producer: ProducerId, epoch: int, message_id: str = "") -> CheckedBatch:
    """Return the batch that the broker builds from one plain record in a transaction."""
    plain = check_batch(make_batch([types_pb2.Record(value=b"v")], message_id=message_id), max_batch_bytes=2**20)
    return as_transactional(plain, types_pb2.Transaction(producer_id=producer, producer_epoch=epoch))


def numbered(producer: ProducerId, epoch: int, sequence: int) -> CheckedBatch:
    """Return a transactional batch with a sequence number."""
    batch = make_batch([types_pb2.Record()], producer_id=producer, producer_epoch=epoch, first_sequence=sequence)
    batch.header.flags = 1
    transaction = types_pb2.Transaction(producer_id=producer, producer_epoch=epoch)
    return check_batch(batch, max_batch_bytes=2**20, transaction=transaction)


class Partition(LogBuilder):
    """A log with its state machine and its stored batches."""

    def __init__(self) -> None:
        super().__init__()
        self.machine = PartitionMachine()
        self.rows: list[BatchRow] = []

    def put(self, batch: CheckedBatch) -> LogEntry:
        entry = self.entry(
            EntryKind.DATA, version=batch.version, inline=batch.header_bytes, payload=batch.payload, count=batch.count
        )
        self.machine.apply(entry)
        self.rows.append(BatchRow.of(entry))
        return entry

    def plain(self) -> None:
        entry = self.data(1)
        self.machine.apply(entry)
        self.rows.append(BatchRow.of(entry))

    def end(self, producer: ProducerId, epoch: int, *, commit: bool) -> None:
        self.put(transaction_marker(producer, epoch, 3, self.wall, commit=commit))

    def seen(self) -> list[int]:
        """Return the offsets that are now visible to consumers."""
        stable = self.machine.last_stable_offset
        is_seen = BatchFilter(self.machine.transactions.aborted_in(Offset(0), stable)).is_stored_batch_visible
        return [row.base_offset for row in self.rows if row.base_offset < stable and is_seen(row)]
