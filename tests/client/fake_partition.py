"""A partition of the fake cluster: its log, and the idempotence rule of the real partition machine."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from raftmq.core.records.batch import check_batch, decode_records
from raftmq.errors import FencedProducer, InvalidArgument, OutOfOrderSequence, UnexpectedOffset, UnknownProducer
from raftmq.v1 import types_pb2

MAX_BATCH_BYTES = 1024 * 1024


@dataclass
class FakePartition:
    leader: int = 1
    epoch: int = 1
    log_start: int = 0
    batches: list[types_pb2.StoredBatch] = field(default_factory=list)
    accepted: dict[int, tuple[int, list[tuple[int, int, int, int]]]] = field(default_factory=dict)
    """Producer id -> epoch and (first sequence, count, CRC, base offset) of its batches."""
    named: dict[str, int] = field(default_factory=dict)
    """Base offset by message id."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    max_batch_bytes: int = MAX_BATCH_BYTES
    violations: list[str] = field(default_factory=list)
    """What a correct client never does."""

    @property
    def end(self) -> int:
        return self.batches[-1].base_offset + self.batches[-1].header.count if self.batches else self.log_start

    def append(
        self,
        batch: types_pb2.RecordBatch,
        expected: int | None = None,
        transaction: types_pb2.Transaction | None = None,
    ) -> tuple[int, bool]:
        """Base offset, and whether it was a duplicate."""
        checked = check_batch(batch, max_batch_bytes=self.max_batch_bytes, transaction=transaction)
        if checked.message_id:
            if checked.message_id in self.named:
                return self.named[checked.message_id], True
            self.named[checked.message_id] = self.end
        if checked.producer_id:
            original = self._decide(checked.producer_id, checked.producer_epoch, checked.first_sequence, checked.crc)
            if original is not None:
                return original, True
            self._check_expected(expected)
            _, window = self.accepted[checked.producer_id]
            window.append((checked.first_sequence, checked.count, checked.crc, self.end))
        stored = types_pb2.StoredBatch(
            base_offset=self.end, leader_epoch=self.epoch, append_time_ms=1_700_000_000_000, records=checked.payload
        )
        stored.header.ParseFromString(checked.header_bytes)
        self.batches.append(stored)
        self.notify()
        return stored.base_offset, False

    def _check_expected(self, expected: int | None) -> None:
        if expected not in (None, self.end):
            raise UnexpectedOffset(f"the next is {self.end}", metadata={"log_end_offset": str(self.end)})

    def _decide(self, producer_id: int, epoch: int, sequence: int, crc: int) -> int | None:
        said_by = {"leader_epoch": str(self.epoch)}
        known_epoch, window = self.accepted.get(producer_id, (-1, []))
        if epoch < known_epoch:
            raise FencedProducer(f"epoch {known_epoch} has written", metadata=said_by)
        if epoch > known_epoch:
            if known_epoch < 0 and sequence:
                raise UnknownProducer("state expired or never was", metadata=said_by)
            if sequence == 0:
                self.accepted[producer_id] = (epoch, [])
                return None
            raise OutOfOrderSequence("a new epoch begins at 0", metadata=said_by)
        expected = window[-1][0] + window[-1][1] if window else 0
        if sequence == expected:
            return None
        if sequence > expected:
            raise OutOfOrderSequence(f"expected {expected}, got {sequence}", metadata=said_by)
        for first, _, known_crc, offset in window:
            if first == sequence and known_crc == crc:
                return offset
        self.violations.append(f"other content under sequence {sequence}")
        raise InvalidArgument(self.violations[-1])

    def notify(self) -> None:
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()

    def values(self) -> list[bytes]:
        """Every value in the log, in order."""
        return [r.value for b in self.batches for r in decode_records(b.header, b.records)]
