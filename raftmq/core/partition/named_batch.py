"""The entry that a partition remembers for each message id, and its stored form."""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, Term, WallMs
from raftmq.common.protobuf_conversion import from_message
from raftmq.core.partition.producer_state import LogPosition, SentBatch
from raftmq.core.records.batch import BatchPart
from raftmq.internal.v1 import storage_pb2

PlacedPart = tuple[BatchPart, Offset]
"""A part of a batch, and the offset of its first record."""


@frozen
class DeduplicationEntry:
    """The deduplication entry for a batch with a message id: its record count, checksum and position in the log."""

    number: int
    """The sequence number of the id, which counts the ids that the partition remembered before it."""
    message_id: str
    count: int
    crc: int
    base_offset: Offset
    log_index: LogIndex
    term: Term
    wall_ms: WallMs
    log_tick: int

    @classmethod
    def of(cls, number: int, batch: SentBatch, placement: LogPosition) -> DeduplicationEntry:
        return cls(
            number,
            batch.message_id,
            batch.count,
            batch.crc,
            placement.base_offset,
            placement.index,
            placement.term,
            placement.wall_ms,
            placement.log_tick,
        )

    @classmethod
    def of_records(cls, number: int, ids: Sequence[str], placement: LogPosition) -> list[DeduplicationEntry]:
        """Create a deduplication entry for each per-record id of a batch, with sequence numbers starting at
        `number`.
        """
        first = placement.base_offset
        rest = (placement.index, placement.term, placement.wall_ms, placement.log_tick)
        return [cls(number + at, record_id, 1, 0, Offset(first + at), *rest) for at, record_id in enumerate(ids)]

    @classmethod
    def of_parts(cls, number: int, parts: Sequence[PlacedPart], placement: LogPosition) -> list[DeduplicationEntry]:
        """Create a deduplication entry for each of `parts`, with sequence numbers starting at `number`."""
        rest = (placement.index, placement.term, placement.wall_ms, placement.log_tick)
        return [
            cls(at, name, count, crc, offset, *rest) for at, ((name, count, crc), offset) in enumerate(parts, number)
        ]

    def encode(self) -> bytes:
        """Serialise this deduplication entry as the protobuf message ``MessageIdRow``. Its storage key is `number`."""
        return storage_pb2.MessageIdRow(
            message_id=self.message_id,
            count=self.count,
            crc32c=self.crc,
            base_offset=self.base_offset,
            log_index=self.log_index,
            term=self.term,
            wall_ms=self.wall_ms,
            log_tick=self.log_tick,
        ).SerializeToString()

    @classmethod
    def decode(cls, number: int, row: bytes) -> DeduplicationEntry:
        message = storage_pb2.MessageIdRow.FromString(row)
        return from_message(cls, message, number=number, crc=message.crc32c)
