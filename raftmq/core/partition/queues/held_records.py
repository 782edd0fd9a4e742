"""Copies of unfinished queue records, kept outside the log so that retention can delete old parts of the log."""

from __future__ import annotations

import struct
from collections.abc import Iterator

from raftmq.core.partition.queues.leases import to_bytes
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.record_state import SHIFT, WIDTH, Column, decode_page_bitmap
from raftmq.core.records.state_machine import StateKind
from raftmq.internal.v1 import queues_pb2

_KEY = struct.Struct(">Q")
_RECORD_OVERHEAD_BYTES = 120


def held_key(offset: int) -> bytes:
    """Return the key of a record's row, whose kind is ``QUEUE_HELD``."""
    return _KEY.pack(offset)


class HeldRecords:
    """The held records of a partition, which all its queue groups share.

    Each record has a row. Applying an entry needs only their offsets and sizes. Before `paged_below`, those are stored
    in pages too, so the records themselves stay on disk: they are not loaded, and leave memory with `take_rows`.
    """

    def __init__(self) -> None:
        self.records: dict[int, bytes] = {}
        """The records that are in memory."""
        self.offsets = OffsetSet()
        """The offsets of all held records."""
        self.bytes = 0
        """The total size of the held records."""
        self.paged_below = 0
        self.changed: set[int] = set()
        self.closed: set[int] = set()
        """Offsets that a group has closed, whose copies may no longer be needed."""
        self._sizes = Column("I")
        self._changed_pages: set[int] = set()

    def __contains__(self, offset: int) -> bool:
        return offset in self.offsets

    @property
    def is_changed(self) -> bool:
        return bool(self.changed or self._changed_pages)

    @property
    def memory_bytes(self) -> int:
        mean = self.bytes // len(self.offsets) if self.records else 0
        return self._sizes.memory_bytes + len(self.records) * (mean + _RECORD_OVERHEAD_BYTES)

    def size_of(self, offset: int) -> int:
        return self._sizes[offset]

    def put(self, offset: int, record: bytes) -> None:
        """Store a copy of a record outside the log. The record must not have such a copy already."""
        self._add(offset, record)
        self.changed.add(offset)

    def free(self, offset: int) -> None:
        self.records.pop(offset, None)
        self.offsets.discard(offset)
        self.bytes -= self._sizes[offset]
        self._sizes[offset] = 0
        if not self.offsets.part(offset >> SHIFT << SHIFT, WIDTH):
            self._sizes.pages.pop(offset >> SHIFT, None)
        self.changed.add(offset)

    def advance_paging(self, below: int, offsets: list[int]) -> None:
        """Raise `paged_below` to `below`, which passes the held `offsets`."""
        self.paged_below = below
        self._changed_pages.update(offset >> SHIFT for offset in offsets)
        for offset in offsets:
            if offset not in self.changed:
                del self.records[offset]

    # -- rows ------------------------------------------------------------------------------------------------------

    def take_rows(self) -> Iterator[tuple[StateKind, bytes, bytes | None]]:
        """Yield the rows that changed since the last call, in any order."""
        for offset in self.changed:
            yield StateKind.QUEUE_HELD, held_key(offset), self.records.get(offset)
            if offset < self.paged_below:
                self.records.pop(offset, None)
                self._changed_pages.add(offset >> SHIFT)
        for number in self._changed_pages:
            yield StateKind.QUEUE_HELD_PAGE, _KEY.pack(number), self._encode_page(number)
        self.changed.clear()
        self._changed_pages.clear()

    def all_rows(self) -> Iterator[tuple[StateKind, bytes, bytes]]:
        """Yield the rows that `load` needs, in any order. The records before `paged_below` are not among them."""
        for offset, record in self.records.items():
            if offset >= self.paged_below:
                yield StateKind.QUEUE_HELD, held_key(offset), record
        for first in self.offsets.parts(WIDTH):
            if first < self.paged_below and (value := self._encode_page(first >> SHIFT)):
                yield StateKind.QUEUE_HELD_PAGE, _KEY.pack(first >> SHIFT), value

    def load(self, kind: StateKind, key: bytes, value: bytes) -> None:
        """Add a stored record or page. Raises DecodeError, ValueError or struct.error if it is invalid."""
        (number,) = _KEY.unpack(key)
        if kind is StateKind.QUEUE_HELD:
            if number >= self.paged_below:
                self._add(number, value)
            return
        row = queues_pb2.QueueHeldPageRow.FromString(value)
        bits = decode_page_bitmap(row.held)
        if not bits or number << SHIFT >= self.paged_below:
            raise ValueError(f"stored page {number} of the held records is empty or out of range")
        self.offsets.add_bitmap(number << SHIFT, bits)
        self._sizes.set_page(number, row.sizes)
        self.bytes += sum(self._sizes.stored_page(number))

    def _add(self, offset: int, record: bytes) -> None:
        self.records[offset] = record
        self.offsets.add(offset)
        self._sizes[offset] = len(record)
        self.bytes += len(record)

    def _encode_page(self, number: int) -> bytes | None:
        bits = self.offsets.part(number << SHIFT, WIDTH)
        row = queues_pb2.QueueHeldPageRow(held=to_bytes(bits), sizes=self._sizes.stored_page(number))
        return row.SerializeToString() if bits else None
