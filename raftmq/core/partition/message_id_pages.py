"""Deduplication ids in immutable pages, which take about 40 bytes per id in memory.

Page *n* has the ids with the numbers from *n* * ``PAGE_IDS`` on. It is kept in memory exactly as it is stored
(``MessageIdPageRow``), and is parsed only when the index says that it probably has an id.

A page has a 128-bit BLAKE2b digest of each id instead of its text, so its size does not depend on the ids. Two ids are
taken for equal if their digests are. In a window of a million ids, a new one collides with a probability below 2^-108.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import repeat
from operator import and_, attrgetter, delitem, sub
from typing import NamedTuple

from raftmq.common.ids import LogIndex, Offset, Term, WallMs
from raftmq.core.partition.named_batch import DeduplicationEntry
from raftmq.core.records.state_machine import KeyRange, StateKind
from raftmq.internal.v1 import storage_pb2

PAGE_IDS = 256
"""The number of ids in a page. Never change it: stored pages are found by it."""

_DIGEST = 16
_KEY = struct.Struct(">Q")
_FEW_BUCKETS, _MANY_BUCKETS, _FEW_PAGES = 256, 16_384, 64
"""The index is rebuilt with many buckets when it exceeds a few pages, so that a bucket has about 64 slots at most."""
_MARK = 3
_PAGE_NUMBER = 5
_SLOT = _PAGE_NUMBER + _MARK
_STALE_PAGES_AT_ONCE = 32
_RANGE_PAGES_MIN = 64
_PAGE_OVERHEAD_BYTES = 200
_BUCKET_BYTES = 80


Placed = tuple[int, int, Offset, LogIndex, Term, WallMs, int]
"""The fields of ``DeduplicationEntry`` that follow its id."""
_columns = attrgetter("message_id", "count", "crc", "base_offset", "log_index", "term", "wall_ms", "log_tick")


class _Page(NamedTuple):
    row: bytes
    last_tick: int


@lru_cache(maxsize=4 * PAGE_IDS)
def _digest(message_id: str) -> bytes:
    """Hash an id. A new one is looked up and then paged, and a publish has the same id in each of its topics."""
    return blake2b(message_id.encode(), digest_size=_DIGEST).digest()


class _DigestIndex:
    """Maps a digest to the pages that may have it.

    The first two bytes of a digest select a bucket, which is a run of slots in the order of their pages. A slot has the
    page's number and the next three bytes of the digest. Adding or removing a page and searching a bucket are bulk
    operations.
    """

    def __init__(self, buckets: int) -> None:
        self._buckets = list(map(bytearray, repeat(0, buckets)))
        self._mask = buckets - 1

    def __len__(self) -> int:
        """Return the number of buckets, which is a power of two."""
        return len(self._buckets)

    def add(self, page: int, digests: bytes) -> None:
        count = len(digests) // _DIGEST
        slots = bytearray(page.to_bytes(_PAGE_NUMBER, "big") + bytes(_MARK)) * count
        for at in range(_MARK):
            slots[_PAGE_NUMBER + at :: _SLOT] = digests[2 + at :: _DIGEST]
        deque(
            map(bytearray.__iadd__, self._buckets_of(digests), struct.unpack("8s" * count, slots), strict=False),
            maxlen=0,
        )

    def remove_oldest(self, digests: bytes) -> None:
        """Remove the oldest page, which has these digests."""
        deque(map(delitem, self._buckets_of(digests), repeat(slice(_SLOT))), maxlen=0)

    def pages(self, digest: bytes) -> Sequence[int]:
        """Return the pages that may have the digest, newest first."""
        bucket = self._buckets[(digest[0] << 8 | digest[1]) & self._mask]
        mark = digest[2 : 2 + _MARK]
        at = bucket.rfind(mark)
        if at < 0:
            return ()
        page_numbers: list[int] = []
        while at >= 0:
            if at % _SLOT == _PAGE_NUMBER:
                page_numbers.append(int.from_bytes(bucket[at - _PAGE_NUMBER : at], "big"))
            at = bucket.rfind(mark, 0, at + _MARK - 1)
        return page_numbers

    def _buckets_of(self, digests: bytes) -> Iterator[bytearray]:
        numbers = struct.unpack(">" + "H14x" * (len(digests) // _DIGEST), digests)
        return map(self._buckets.__getitem__, map(and_, numbers, repeat(self._mask)))


class IdPages:
    """The ids with the numbers in [`first`, `end`), in consecutive pages."""

    def __init__(self) -> None:
        self.first = self.end = 0
        self._pages: list[_Page] = []
        self._index: _DigestIndex | None = None
        self._dropped_indexed_pages: deque[_Page] = deque()
        """The dropped pages that are still in the index, oldest first."""
        self._stored_page_numbers = range(0)
        """The pages that have a row."""

    def __len__(self) -> int:
        return self.end - self.first

    @property
    def memory_bytes(self) -> int:
        """An estimate, which takes the newest page as typical."""
        if self._index is None:
            return 0
        page_bytes = len(self._pages[-1].row) + _PAGE_OVERHEAD_BYTES + PAGE_IDS * (_SLOT + 1)
        return (len(self._pages) + len(self._dropped_indexed_pages)) * page_bytes + len(self._index) * _BUCKET_BYTES

    @property
    def _page_numbers(self) -> range:
        return range(self.first // PAGE_IDS, self.end // PAGE_IDS) if self._pages else range(0)

    def find(self, message_id: str) -> tuple[int, Placed] | None:
        """Return the number and the fields of the newest use of this id."""
        if self._index is None:
            return None
        digest = _digest(message_id)
        for number in self._index.pages(digest):
            if number < self.first // PAGE_IDS:
                break
            row = self._parse_page(number - self.first // PAGE_IDS)
            digests = row.digests
            at = digests.rfind(digest)
            while at > 0 and at % _DIGEST:
                at = digests.rfind(digest, 0, at + _DIGEST - 1)
            if at >= 0:
                return row.first_number + at // _DIGEST, _placement_at(row, at // _DIGEST)
        return None

    def first_number_after_tick(self, log_tick: int) -> int:
        """Return the number of the first id that was remembered after `log_tick`, or `end` if there is none."""
        at = self._count_pages_until_tick(log_tick)
        if at == len(self._pages):
            return self.end
        row = self._parse_page(at)
        return row.first_number + bisect_left(row.log_ticks, log_tick + 1 - row.first.log_tick)

    def append(self, batches: Sequence[DeduplicationEntry]) -> None:
        """Add consecutive ids, which must reach to the end of a page."""
        ids, counts, crcs, offsets, indexes, terms, walls, ticks = zip(*map(_columns, batches), strict=True)
        row = storage_pb2.MessageIdPageRow(
            first_number=batches[0].number,
            first=storage_pb2.MessageIdRow(
                base_offset=offsets[0], log_index=indexes[0], term=terms[0], wall_ms=walls[0], log_tick=ticks[0]
            ),
            digests=b"".join(map(_digest, ids)),
            counts=counts,
            crcs=crcs,
            base_offsets=_deltas_from_first(offsets),
            log_indexes=_deltas_from_first(indexes),
            terms=_deltas_from_first(terms),
            wall_ms=_deltas_from_first(walls),
            log_ticks=_deltas_from_first(ticks),
        )
        self._add(row, row.SerializeToString())

    def forget(self, below: int, log_tick: int) -> None:
        """Drop the pages whose ids all have a number before `below`, or were all remembered by `log_tick`."""
        pages = self._pages
        first_page = self.first // PAGE_IDS
        if pages and (below // PAGE_IDS > first_page or pages[0].last_tick <= log_tick):
            count = max(below // PAGE_IDS - first_page, self._count_pages_until_tick(log_tick))
            self._dropped_indexed_pages += pages[:count]
            del pages[:count]
            self.first = (first_page + count) * PAGE_IDS
        if not pages:
            self.first = self.end = 0
            self._index = None
            self._dropped_indexed_pages.clear()
        elif self._dropped_indexed_pages and self._index is not None:
            for _ in range(min(len(self._dropped_indexed_pages), _STALE_PAGES_AT_ONCE)):
                self._index.remove_oldest(_digests_of(self._dropped_indexed_pages.popleft()))

    def take_ranges(self) -> list[KeyRange]:
        """Return the keys of dropped pages as one range if there are many. `take_rows` then leaves them out."""
        gone = self._removed_page_numbers()
        if len(gone) < _RANGE_PAGES_MIN:
            return []
        self._stored_page_numbers = range(gone.stop, self._stored_page_numbers.stop)
        return [KeyRange(StateKind.MESSAGE_ID_PAGE, _KEY.pack(gone.start), _KEY.pack(gone.stop))]

    def take_rows(self) -> list[tuple[StateKind, bytes, bytes | None]]:
        """Return the rows of the pages that were dropped or added since the last call."""
        if not (self._pages or self._stored_page_numbers):
            return []
        gone = [(StateKind.MESSAGE_ID_PAGE, _KEY.pack(number), None) for number in self._removed_page_numbers()]
        new = self.rows(self._stored_page_numbers.stop)
        self._stored_page_numbers = self._page_numbers
        return [*gone, *new]

    def rows(self, first_page: int = 0) -> list[tuple[StateKind, bytes, bytes]]:
        numbers = self._page_numbers
        return [
            (StateKind.MESSAGE_ID_PAGE, _KEY.pack(number), self._pages[number - numbers.start].row)
            for number in range(max(first_page, numbers.start), numbers.stop)
        ]

    def load(self, key: bytes, value: bytes) -> None:
        """Add the next stored page. Raises AssertionError, DecodeError or struct.error if it is invalid."""
        row = storage_pb2.MessageIdPageRow.FromString(value)
        assert _KEY.unpack(key)[0] == row.first_number // PAGE_IDS, "a page of message ids has another page's key"
        self._add(row, value)
        self._stored_page_numbers = self._page_numbers

    def _add(self, row: storage_pb2.MessageIdPageRow, value: bytes) -> None:
        first = row.first_number
        digests = row.digests
        count = PAGE_IDS - first % PAGE_IDS
        columns = (row.counts, row.crcs, row.base_offsets, row.log_indexes, row.terms, row.wall_ms, row.log_ticks)
        assert {len(digests) / _DIGEST, *map(len, columns)} == {count}, "a page of message ids is incomplete"
        if self._index is None:
            self._index = _DigestIndex(_FEW_BUCKETS)
            self.first = self.end = first
        assert first == self.end, f"the message ids from {self.end} to {first} are missing"
        if len(self._pages) == _FEW_PAGES and len(self._index) == _FEW_BUCKETS:
            self._index = _DigestIndex(_MANY_BUCKETS)
            self._dropped_indexed_pages.clear()
            for number, page in zip(self._page_numbers, self._pages, strict=True):
                self._index.add(number, _digests_of(page))
        self._index.add(first // PAGE_IDS, digests)
        self._pages.append(_Page(value, row.first.log_tick + row.log_ticks[-1]))
        self.end += count

    def _removed_page_numbers(self) -> range:
        stored = self._stored_page_numbers
        return range(stored.start, min(stored.stop, self._page_numbers.start)) if self._pages else stored

    def _count_pages_until_tick(self, log_tick: int) -> int:
        """Return the number of pages whose ids were all remembered by `log_tick`."""
        return bisect_left(self._pages, log_tick + 1, key=lambda page: page.last_tick)

    def _parse_page(self, position: int) -> storage_pb2.MessageIdPageRow:
        return storage_pb2.MessageIdPageRow.FromString(self._pages[position].row)


def _digests_of(page: _Page) -> bytes:
    return storage_pb2.MessageIdPageRow.FromString(page.row).digests


def _deltas_from_first(values: Sequence[int]) -> Iterator[int]:
    return map(sub, values, repeat(values[0]))


def _placement_at(row: storage_pb2.MessageIdPageRow, at: int) -> Placed:
    first = row.first
    return (
        row.counts[at],
        row.crcs[at],
        Offset(first.base_offset + row.base_offsets[at]),
        LogIndex(first.log_index + row.log_indexes[at]),
        Term(first.term + row.terms[at]),
        WallMs(first.wall_ms + row.wall_ms[at]),
        first.log_tick + row.log_ticks[at],
    )
