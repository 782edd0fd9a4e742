"""Per-record state of queue groups: attributes, dead letters, the idempotency keys of processed messages, and copies of
records that are kept outside the log.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from operator import attrgetter
from typing import Any, NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import WallMs
from raftmq.common.protobuf_conversion import from_message
from raftmq.core.partition.queues.offset_set import WIDTH as PAGE
from raftmq.core.partition.queues.offset_set import OffsetSet, members
from raftmq.internal.v1 import queues_pb2

# -- attributes --------------------------------------------------------------------------------------------------------


SHIFT = 8
WIDTH = 1 << SHIFT
"""The number of records in a page."""
_LAST = WIDTH - 1
_BYTES = {"Q": 8, "I": 4, "B": 1}


_pages_of = attrgetter("pages")


class Column:
    """A sparse array with one number per offset. The default is 0."""

    __slots__ = ("_code", "_limit", "pages")

    def __init__(self, code: str) -> None:
        self._code = code
        self._limit = (1 << 8 * _BYTES[code]) - 1
        self.pages: dict[int, array[int]] = {}

    def __getitem__(self, offset: int) -> int:
        page = self.pages.get(offset >> SHIFT)
        return 0 if page is None else page[offset & _LAST]

    def __setitem__(self, offset: int, value: int) -> None:
        page = self.pages.get(offset >> SHIFT)
        if page is None:
            if value == 0:
                return
            page = self.pages[offset >> SHIFT] = array(self._code, bytes(WIDTH * _BYTES[self._code]))
        page[offset & _LAST] = min(value, self._limit)

    def set_page(self, number: int, values: object) -> None:
        """Restore one fixed-size chunk (page) of the array from storage. Raises ValueError unless it is empty or has
        one number per offset.
        """
        page = array(self._code, values)  # type: ignore[call-overload]
        if len(page) not in (0, WIDTH):
            raise ValueError(
                f"a stored chunk of a queue's record attributes has an invalid length of {len(page)} records"
            )
        if page:
            self.pages[number] = page

    def stored(self, number: int) -> array[int] | tuple[()]:
        """Return one fixed-size chunk (page) of the array in its stored form, which is empty if all of its values are
        0.
        """
        page = self.pages.get(number)
        return page if page is not None and any(page) else ()


class Records:
    """The per-record attributes of a queue group, such as key hash, delivery time and expiry time, with one sparse
    array per attribute. Each value on disk holds all attributes for one fixed-size range of offsets (a page).
    """

    def __init__(self) -> None:
        self.keys = Column("Q")
        """The hash of each record's key, or 0 if it has none."""
        self.lanes = Column("Q")
        self.due = Column("Q")
        """The delivery time, as twice the milliseconds, plus 1 if they are log ticks. 0 means immediately."""
        self.expires = Column("Q")
        """The expiry time in wall-clock milliseconds, or 0 for never."""
        self.priorities = Column("B")
        self.deliveries = Column("I")
        """The number of deliveries that ended without an acknowledgement."""
        self.first_delivered = Column("Q")
        """The wall milliseconds of the first delivery, or 0 if unknown. Until it ends, its lease has that time."""
        self.first_due = Column("Q")
        """The wall milliseconds for which the record was scheduled, once a retry has overwritten `due`."""
        self.sizes = Column("I")
        """The size of the value, if the group limited the total when the record was enqueued."""
        self.failures = Column("I")
        self.redrives = Column("B")
        self.changed: set[int] = set()
        """The pages that have changed since they were stored."""
        self._columns = {
            "keys": self.keys,
            "lanes": self.lanes,
            "due": self.due,
            "expires": self.expires,
            "priorities": self.priorities,
            "handouts": self.deliveries,
            "failures": self.failures,
            "redrives": self.redrives,
            "first_delivered": self.first_delivered,
            "first_due": self.first_due,
            "sizes": self.sizes,
        }
        """The columns, keyed by their fields in ``QueueRecordsRow``."""

    def set(self, column: Column, offset: int, value: int) -> None:
        if column[offset] != value:
            column[offset] = value
            self.changed.add(offset >> SHIFT)

    def __bool__(self) -> bool:
        return any(map(_pages_of, self._columns.values()))

    def drop(self, number: int) -> None:
        for column in self._columns.values():
            if column.pages.pop(number, None) is not None:
                self.changed.add(number)

    def pages(self) -> Iterator[int]:
        """Iterate, in ascending order, over the numbers of the fixed-size offset ranges (pages) that have per-message
        state to persist.
        """
        columns = self._columns.values()
        numbers = {number for column in columns for number in column.pages}
        return (number for number in sorted(numbers) if any(column.stored(number) for column in columns))

    def encode(self, number: int) -> bytes | None:
        """Encode the record attributes of one fixed-size offset range (page) for storage, or return None if there are
        none.
        """
        stored: dict[str, Any] = {name: column.stored(number) for name, column in self._columns.items()}
        return queues_pb2.QueueRecordsRow(**stored).SerializeToString() or None

    def decode(self, number: int, value: bytes) -> None:
        """Restore the record attributes of one fixed-size offset range (page) from storage. Raises ValueError,
        DecodeError or OverflowError.
        """
        row = queues_pb2.QueueRecordsRow.FromString(value)
        for name, column in self._columns.items():
            column.set_page(number, getattr(row, name))


# -- parked records ----------------------------------------------------------------------------------------------------


@frozen
class ParkedRecord:
    reason: str
    error: str
    log_tick: int
    wall_ms: WallMs
    routed: bool = False
    """Whether the record was copied to the dead-letter topic."""


@lru_cache(16)
def _parked_row(reason: str, error: str, log_tick: int, wall_ms: int, routed: bool) -> bytes:
    """Encode a dead letter's state for storage. The result is cached, because thousands of records that are
    dead-lettered together have the same encoding.
    """
    row = queues_pb2.QueueParkedRow(reason=reason, error=error, log_tick=log_tick, wall_ms=wall_ms, routed=routed)
    return row.SerializeToString()


class Parked:
    """The dead letters of a queue group. Many share a failure reason, so each reason's text is stored once, with a
    reference count.
    """

    def __init__(self) -> None:
        self.offsets = OffsetSet()
        self.routed = OffsetSet()
        """The parked records that were copied to the dead-letter topic."""
        self.changed: set[int] = set()
        self._cause = Column("I")
        self._log_tick = Column("Q")
        self._wall_ms = Column("Q")
        self._numbers: dict[tuple[str, str], int] = {}
        self._uses: dict[int, int] = {}
        self._texts: dict[int, tuple[str, str]] = {}
        self._next = 1

    def get(self, offset: int) -> ParkedRecord | None:
        if offset not in self.offsets:
            return None
        reason, error = self._texts[self._cause[offset]]
        return ParkedRecord(reason, error, self._log_tick[offset], WallMs(self._wall_ms[offset]), offset in self.routed)

    def tick(self, offset: int) -> int | None:
        """Return when the record was dead-lettered, on the log's monotonic clock, or None if it is not a dead
        letter.
        """
        return self._log_tick[offset] if offset in self.offsets else None

    def add(self, offset: int, record: ParkedRecord) -> None:
        text = (record.reason, record.error)
        number = self._numbers.get(text)
        if number is None:
            number = self._numbers[text] = self._next
            self._texts[number] = text
            self._next += 1
        self._uses[number] = self._uses.get(number, 0) + 1
        self.offsets.add(offset)
        if record.routed:
            self.routed.add(offset)
        self._cause[offset], self._log_tick[offset], self._wall_ms[offset] = number, record.log_tick, record.wall_ms
        self.changed.add(offset)

    def mark_routed(self, offset: int) -> bool:
        """Mark a dead letter as copied to the dead-letter topic, and return whether it was unmarked before."""
        if offset in self.routed:
            return False
        self.routed.add(offset)
        self.changed.add(offset)
        return True

    def unrouted(self, first: int, most: int, without: OffsetSet | None = None) -> list[int]:
        """Return up to `most` dead letters that are not copied to the dead-letter topic yet, ascending from an offset.

        Offsets in `without` are skipped.
        """
        found: list[int] = []
        for page in self.offsets.pages():
            before = max(0, first - page * PAGE)
            bits = self.offsets.page(page) & ~self.routed.page(page) & ~(without.page(page) if without else 0)
            found += islice(members(page, bits >> before << before), most - len(found))
            if len(found) == most:
                break
        return found

    def remove(self, offset: int) -> None:
        self.offsets.discard(offset)
        self.routed.discard(offset)
        self.changed.add(offset)
        number = self._cause[offset]
        self._uses[number] -= 1
        if not self._uses[number]:
            del self._uses[number], self._numbers[self._texts.pop(number)]
        page = offset >> SHIFT
        if not self.offsets.part(page << SHIFT, WIDTH):
            for column in (self._cause, self._log_tick, self._wall_ms):
                column.pages.pop(page, None)

    def encode(self, offset: int) -> bytes | None:
        """Encode a dead letter's state for storage, or return None if the record is not a dead letter."""
        if offset not in self.offsets:
            return None
        texts = self._texts[self._cause[offset]]
        return _parked_row(*texts, self._log_tick[offset], self._wall_ms[offset], offset in self.routed)

    @staticmethod
    def decode(value: bytes) -> ParkedRecord:
        """Decode the persisted state of a dead letter. Raises DecodeError if it is invalid."""
        return from_message(ParkedRecord, queues_pb2.QueueParkedRow.FromString(value))


# -- processed keys ----------------------------------------------------------------------------------------------------


class Processed(NamedTuple):
    number: int
    """How many keys had been remembered before it."""
    offset: int
    """The offset of the record that was acknowledged with the key."""
    wall_ms: int
    """The time of that acknowledgement."""


class ProcessedKeys:
    """The idempotency keys of messages that consumers have processed, as a bounded first-in-first-out set."""

    def __init__(self, total: int = 0) -> None:
        self.total = total
        """The number of keys ever remembered, which is also the number that the next key gets."""
        self._known: dict[bytes, Processed] = {}
        self._order: deque[bytes] = deque()
        self.changed: dict[int, bytes | None] = {}
        """The changed keys by number. None marks a key that was forgotten."""

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, key: bytes) -> bool:
        return key in self._known

    def get(self, key: bytes) -> Processed | None:
        return self._known.get(key)

    def items(self) -> list[tuple[int, bytes]]:
        """Return the processed idempotency keys as (sequence number, key) pairs, oldest first."""
        return [(self._known[key].number, key) for key in self._order]

    def encode(self, key: bytes) -> bytes:
        known = self._known[key]
        return queues_pb2.QueueProcessedRow(key=key, offset=known.offset, wall_ms=known.wall_ms).SerializeToString()

    def restore(self, number: int, value: bytes) -> None:
        """Load one processed idempotency key from storage. Call this in order of the sequence number, `number`. Raises
        ValueError or DecodeError.
        """
        row = queues_pb2.QueueProcessedRow.FromString(value)
        if row.key in self._known or not number < self.total:
            raise ValueError(
                f"stored idempotency key {number} of a queue group is repeated, or its sequence number is out of range"
            )
        self._known[row.key] = Processed(number, row.offset, row.wall_ms)
        self._order.append(row.key)

    def remember(self, key: bytes, most: int, offset: int, wall_ms: int) -> bool:
        """Remember that the record at `offset` was processed with the idempotency key `key`, and return whether the key
        is new.

        At most `most` keys are kept.
        """
        if key in self._known:
            return False
        self._known[key] = Processed(self.total, offset, wall_ms)
        self._order.append(key)
        self.changed[self.total] = key
        self.total += 1
        self.trim(most)
        return True

    def trim(self, most: int) -> None:
        """Forget the oldest idempotency keys until at most `most` remain."""
        while len(self._order) > most:
            forgotten = self._known.pop(self._order.popleft())
            self.changed[forgotten.number] = None


# -- held records ------------------------------------------------------------------------------------------------------


class HeldRecords:
    """Copies of unfinished queue records, kept outside the log so that retention can delete old parts of the log. All
    queue groups of the partition share them.
    """

    def __init__(self) -> None:
        self.records: dict[int, bytes] = {}
        self.offsets = OffsetSet()
        """The offsets of the held records."""
        self.bytes = 0
        """The total size of the held records."""
        self.changed: set[int] = set()
        self.closed: set[int] = set()
        """Offsets that a group has closed, whose copies may no longer be needed."""

    def __contains__(self, offset: int) -> bool:
        return offset in self.records

    def put(self, offset: int, record: bytes) -> None:
        """Store a copy of a record outside the log. The record must not have such a copy already."""
        self.records[offset] = record
        self.offsets.add(offset)
        self.bytes += len(record)
        self.changed.add(offset)

    def free(self, offset: int) -> None:
        self.bytes -= len(self.records.pop(offset))
        self.offsets.discard(offset)
        self.changed.add(offset)
