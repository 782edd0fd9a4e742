"""Per-record state of queue groups: attributes, and the idempotency keys of processed messages."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import compress, islice
from operator import attrgetter
from typing import Any, NamedTuple

from raftmq.internal.v1 import queues_pb2

# -- attributes --------------------------------------------------------------------------------------------------------


SHIFT = 8
WIDTH = 1 << SHIFT
"""The number of records in a page."""
SPARSE_MAX = 10
_LAST = WIDTH - 1
_ZEROS = bytes(WIDTH)
_BYTES = {"Q": 8, "I": 4, "B": 1}


_PAGE_OVERHEAD_BYTES = 180
_SPARSE_BYTES = 180
_KEY_BYTES = 300
_pages_of = attrgetter("pages")


def decode_page_bitmap(stored: bytes) -> int:
    """Decode the bitmap of one page. Raises ValueError if it is too long."""
    bits = int.from_bytes(stored, "little")
    if bits >> WIDTH:
        raise ValueError(f"a stored bitmap has more than {WIDTH} offsets")
    return bits


class _SparsePage(dict[int, int]):
    """The few numbers of a page, by position."""

    __slots__ = ()

    def __missing__(self, _position: int) -> int:
        return 0


class Column:
    """A sparse array with one number per offset. The default is 0.

    A page is an array only if it has more than ``SPARSE_MAX`` numbers. Failed records are usually far apart, and each
    would otherwise take several kilobytes.
    """

    __slots__ = ("_max_value", "_typecode", "pages")

    def __init__(self, code: str) -> None:
        self._typecode = code
        self._max_value = (1 << 8 * _BYTES[code]) - 1
        self.pages: dict[int, array[int] | _SparsePage] = {}

    @property
    def memory_bytes(self) -> int:
        """An estimate, which takes the newest pages as typical."""
        if not self.pages:
            return 0
        lengths = list(map(len, islice(reversed(self.pages.values()), 8)))
        sizes = [WIDTH * _BYTES[self._typecode] if length == WIDTH else _SPARSE_BYTES for length in lengths]
        return len(self.pages) * (sum(sizes) // len(sizes) + _PAGE_OVERHEAD_BYTES)

    def __getitem__(self, offset: int) -> int:
        page = self.pages.get(offset >> SHIFT)
        return 0 if page is None else page[offset & _LAST]

    def __setitem__(self, offset: int, value: int) -> None:
        page = self.pages.get(offset >> SHIFT)
        if page is None:
            if value == 0:
                return
            page = self.pages[offset >> SHIFT] = _SparsePage()
        elif len(page) == SPARSE_MAX:
            page = self.pages[offset >> SHIFT] = self._as_array(page)
        page[offset & _LAST] = min(value, self._max_value)

    def get_all(self, offsets: Sequence[int]) -> list[int]:
        page_of = self.pages.get
        return [page_of(offset >> SHIFT, _ZEROS)[offset & _LAST] for offset in offsets]

    def set_in_page(self, offsets: Sequence[int], values: Sequence[int]) -> None:
        """Set the numbers of offsets that are all in one page."""
        if len(offsets) <= SPARSE_MAX or not all(values) or max(values) > self._max_value:
            for offset, value in zip(offsets, values, strict=True):
                self[offset] = value
            return
        number = offsets[0] >> SHIFT
        page = self.pages[number] = self._as_array(self.pages.get(number, _SparsePage()))
        for offset, value in zip(offsets, values, strict=True):
            page[offset & _LAST] = value

    def set_page(self, number: int, values: Sequence[int]) -> None:
        """Restore one fixed-size chunk (page) of the array from storage. Raises ValueError unless it is empty or has
        one number per offset.
        """
        if not values:
            return
        if len(values) != WIDTH:
            raise ValueError(
                f"a stored chunk of a queue's record attributes has an invalid length of {len(values)} records"
            )
        numbers = values[:]  # a list gives an array without spare capacity
        page = array(self._typecode, numbers)
        is_sparse = numbers.count(0) >= WIDTH - SPARSE_MAX
        self.pages[number] = _SparsePage(compress(enumerate(numbers), numbers)) if is_sparse else page

    def stored_page(self, number: int) -> array[int] | tuple[()]:
        """Return one fixed-size chunk (page) of the array in its stored form, which is empty if all of its values are
        0.
        """
        page = self.pages.get(number)
        if page is None or not any(page.values() if isinstance(page, _SparsePage) else page):
            return ()
        return self._as_array(page)

    def _as_array(self, page: array[int] | _SparsePage) -> array[int]:
        if not isinstance(page, _SparsePage):
            return page
        values = array(self._typecode, [0]) * WIDTH
        for position, value in page.items():
            values[position] = value
        return values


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

    @property
    def memory_bytes(self) -> int:
        return sum(column.memory_bytes for column in self._columns.values())

    def set(self, column: Column, offset: int, value: int) -> None:
        if column[offset] != value:
            column[offset] = value
            self.changed.add(offset >> SHIFT)

    def set_all(self, column: Column, offsets: Sequence[int], values: Sequence[int]) -> None:
        """Set the numbers of the ascending `offsets`."""
        begin = 0
        while begin < len(offsets):
            end = bisect_right(offsets, offsets[begin] | _LAST, begin)
            column.set_in_page(offsets[begin:end], values[begin:end])
            self.changed.add(offsets[begin] >> SHIFT)
            begin = end

    def copy_from(self, other: Records, offsets: Sequence[int]) -> None:
        """Take over all attributes of the ascending `offsets`."""
        for name, column in other._columns.items():
            if column.pages:
                self.set_all(self._columns[name], offsets, column.get_all(offsets))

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
        return (number for number in sorted(numbers) if any(column.stored_page(number) for column in columns))

    def encode(self, number: int) -> bytes | None:
        """Encode the record attributes of one fixed-size offset range (page) for storage, or return None if there are
        none.
        """
        stored: dict[str, Any] = {name: column.stored_page(number) for name, column in self._columns.items()}
        return queues_pb2.QueueRecordsRow(**stored).SerializeToString() or None

    def load_page(self, number: int, value: bytes) -> None:
        """Restore the record attributes of one fixed-size offset range (page) from storage. Raises ValueError,
        DecodeError or OverflowError.
        """
        row = queues_pb2.QueueRecordsRow.FromString(value)
        for name, column in self._columns.items():
            column.set_page(number, getattr(row, name))


# -- processed keys ----------------------------------------------------------------------------------------------------


class ProcessedKey(NamedTuple):
    number: int
    """How many keys had been remembered before it."""
    offset: int
    """The offset of the record that was acknowledged with the key."""
    wall_ms: int
    """The time of that acknowledgement."""


class ProcessedKeys:
    """The idempotency keys of messages that consumers have processed, as a first-in-first-out set."""

    def __init__(self, total: int = 0) -> None:
        self.total = total
        """The number of keys ever remembered, which is also the number that the next key gets."""
        self._by_key: dict[bytes, ProcessedKey] = {}
        self._order: deque[bytes] = deque()
        self.changed: dict[int, bytes | None] = {}
        """The changed keys by number. None marks a key that was forgotten."""

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def memory_bytes(self) -> int:
        return len(self._by_key) * _KEY_BYTES

    def __contains__(self, key: bytes) -> bool:
        return key in self._by_key

    def get(self, key: bytes) -> ProcessedKey | None:
        return self._by_key.get(key)

    def items(self) -> list[tuple[int, bytes]]:
        """Return the processed idempotency keys as (sequence number, key) pairs, oldest first."""
        return [(self._by_key[key].number, key) for key in self._order]

    def encode(self, key: bytes) -> bytes:
        processed = self._by_key[key]
        return queues_pb2.QueueProcessedRow(
            key=key, offset=processed.offset, wall_ms=processed.wall_ms
        ).SerializeToString()

    def restore(self, number: int, value: bytes) -> None:
        """Load one processed idempotency key from storage. Call this in order of the sequence number, `number`. Raises
        ValueError or DecodeError.
        """
        row = queues_pb2.QueueProcessedRow.FromString(value)
        if row.key in self._by_key or not number < self.total:
            raise ValueError(
                f"stored idempotency key {number} of a queue group is repeated, or its sequence number is out of range"
            )
        self._by_key[row.key] = ProcessedKey(number, row.offset, row.wall_ms)
        self._order.append(row.key)

    def remember(self, key: bytes, offset: int, wall_ms: int) -> bool:
        """Remember that the record at `offset` was processed with the idempotency key `key`, and return whether the key
        is new.
        """
        if key in self._by_key:
            return False
        self._by_key[key] = ProcessedKey(self.total, offset, wall_ms)
        self._order.append(key)
        self.changed[self.total] = key
        self.total += 1
        return True

    def trim(self, most: int) -> None:
        """Forget the oldest idempotency keys until at most `most` remain."""
        while len(self._order) > most:
            self._forget_oldest()

    def has_old(self, kept: int, wall_ms: int) -> bool:
        """Return whether there is a key from `wall_ms` or earlier that is not among the newest `kept` keys."""
        return len(self._order) > kept and self._by_key[self._order[0]].wall_ms <= wall_ms

    def forget_old(self, kept: int, wall_ms: int, most: int) -> int:
        """Forget up to `most` of the keys that `has_old` looks for, and return how many."""
        count = 0
        while count < most and self.has_old(kept, wall_ms):
            self._forget_oldest()
            count += 1
        return count

    def _forget_oldest(self) -> None:
        forgotten = self._by_key.pop(self._order.popleft())
        self.changed[forgotten.number] = None
