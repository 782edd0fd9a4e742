"""The dead letters (parked records) of a queue group: why and when each was parked.

They are kept in pages of 256 offsets, in their stored form (``QueueParkedPageRow``). That takes about 12 bytes per dead
letter, plus each distinct reason and error once per page. Only the pages that were used last are decoded.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import WallMs
from raftmq.common.protobuf_conversion import from_message
from raftmq.core.partition.queues.leases import to_bytes
from raftmq.core.partition.queues.offset_set import WIDTH as PAGE
from raftmq.core.partition.queues.offset_set import OffsetSet, offsets_in_page
from raftmq.core.partition.queues.record_state import SHIFT, WIDTH, decode_page_bitmap
from raftmq.internal.v1 import queues_pb2

DECODED_MAX = 16
"""The number of pages that stay decoded."""
_PAGE_OVERHEAD_BYTES = 120


@frozen
class ParkedRecord:
    reason: str
    error: str
    log_tick: int
    wall_ms: WallMs
    routed: bool = False
    """Whether the record was copied to the dead-letter topic."""


@lru_cache(16)
def _encode_dead_letter(reason: str, error: str, log_tick: int, wall_ms: int, routed: bool) -> bytes:
    """Encode a dead letter's state for storage. The result is cached, because thousands of records that are
    dead-lettered together have the same encoding.
    """
    row = queues_pb2.QueueParkedRow(reason=reason, error=error, log_tick=log_tick, wall_ms=wall_ms, routed=routed)
    return row.SerializeToString()


class _DecodedPage:
    """One item in each column for every dead letter of a page, in the order of their offsets."""

    __slots__ = ("causes", "ticks", "walls")

    def __init__(self, value: bytes) -> None:
        row = queues_pb2.QueueParkedPageRow.FromString(value)
        texts = list(zip(row.reasons, row.errors, strict=True))
        self.causes = list(map(texts.__getitem__, row.causes))
        self.ticks = array("Q", row.log_ticks)
        self.walls = array("Q", row.wall_ms)

    def encode(self, parked: int, routed: int) -> bytes:
        numbers = {cause: number for number, cause in enumerate(dict.fromkeys(self.causes))}
        return queues_pb2.QueueParkedPageRow(
            parked=to_bytes(parked),
            routed=to_bytes(routed),
            reasons=[reason for reason, _ in numbers],
            errors=[error for _, error in numbers],
            causes=bytes(map(numbers.__getitem__, self.causes)),
            log_ticks=self.ticks,
            wall_ms=self.walls,
        ).SerializeToString()


class DeadLetterStore:
    """The dead letters of a queue group.

    Invariant: every page with a dead letter is in `_encoded_pages`, in `_decoded_pages`, or has the same content in
    both.
    """

    def __init__(self) -> None:
        self.offsets = OffsetSet()
        self.routed = OffsetSet()
        """The parked records that were copied to the dead-letter topic."""
        self.changed: set[int] = set()
        """The offsets that have changed since they were stored."""
        self.obsolete: set[int] = set()
        """The offsets whose own rows have to be deleted, because their page has replaced them."""
        self._encoded_pages: dict[int, bytes] = {}
        self._decoded_pages: dict[int, _DecodedPage] = {}
        self._encoded_bytes = 0

    @property
    def memory_bytes(self) -> int:
        return self._encoded_bytes + _PAGE_OVERHEAD_BYTES * len(self._encoded_pages)

    def get(self, offset: int) -> ParkedRecord | None:
        if offset not in self.offsets:
            return None
        page, at = self._locate(offset)
        return ParkedRecord(*page.causes[at], page.ticks[at], WallMs(page.walls[at]), offset in self.routed)

    def tick(self, offset: int) -> int | None:
        """Return when the record was dead-lettered, on the log's monotonic clock, or None if it is not a dead
        letter.
        """
        if offset not in self.offsets:
            return None
        page, at = self._locate(offset)
        return page.ticks[at]

    def add(self, offset: int, record: ParkedRecord) -> None:
        """Add a record that is not a dead letter yet."""
        page, at = self._locate_for_update(offset)
        page.causes.insert(at, (record.reason, record.error))
        page.ticks.insert(at, record.log_tick)
        page.walls.insert(at, record.wall_ms)
        self.offsets.add(offset)
        if record.routed:
            self.routed.add(offset)

    def mark_routed(self, offset: int) -> bool:
        """Mark a dead letter as copied to the dead-letter topic, and return whether it was unmarked before."""
        if offset in self.routed:
            return False
        self._locate_for_update(offset)
        self.routed.add(offset)
        return True

    def unrouted_offsets(self, first: int, most: int, without: OffsetSet | None = None) -> list[int]:
        """Return up to `most` dead letters that are not copied to the dead-letter topic yet, ascending from an offset.

        Offsets in `without` are skipped.
        """
        offsets: list[int] = []
        for page in self.offsets.pages():
            before = max(0, first - page * PAGE)
            bits = self.offsets.page(page) & ~self.routed.page(page) & ~(without.page(page) if without else 0)
            offsets += islice(offsets_in_page(page, bits >> before << before), most - len(offsets))
            if len(offsets) == most:
                break
        return offsets

    def remove(self, offset: int) -> None:
        page, at = self._locate_for_update(offset)
        del page.causes[at], page.ticks[at], page.walls[at]
        self.offsets.discard(offset)
        self.routed.discard(offset)
        if not page.causes:
            del self._decoded_pages[offset >> SHIFT]

    # -- rows ------------------------------------------------------------------------------------------------------

    def encode(self, offset: int) -> bytes | None:
        """Encode the row of a single dead letter, or return None if the record is not a dead letter."""
        if offset not in self.offsets:
            return None
        page, at = self._locate(offset)
        return _encode_dead_letter(*page.causes[at], page.ticks[at], page.walls[at], offset in self.routed)

    def load(self, offset: int, value: bytes) -> None:
        """Add a dead letter from its own row. Raises DecodeError or ValueError if it is invalid."""
        if offset in self.offsets:
            raise ValueError(f"the dead letter at offset {offset} is stored twice")
        self.add(offset, from_message(ParkedRecord, queues_pb2.QueueParkedRow.FromString(value)))
        self.changed.discard(offset)

    def pages(self) -> Iterator[int]:
        """Iterate in ascending order over the pages that have dead letters."""
        return iter(sorted(self._encoded_pages.keys() | self._decoded_pages.keys()))

    def encode_page(self, number: int) -> bytes | None:
        """Return the row of a page, or None if it has no dead letter."""
        if number not in self._encoded_pages and number in self._decoded_pages:
            parked, routed = (offsets.part(number << SHIFT, WIDTH) for offsets in (self.offsets, self.routed))
            self._cache_encoded(number, self._decoded_pages[number].encode(parked, routed))
        return self._encoded_pages.get(number)

    def load_page(self, number: int, value: bytes) -> None:
        """Add a stored page. Raises DecodeError or ValueError if it is invalid."""
        row = queues_pb2.QueueParkedPageRow.FromString(value)
        parked = decode_page_bitmap(row.parked)
        routed = decode_page_bitmap(row.routed)
        lengths = {parked.bit_count(), len(row.causes), len(row.log_ticks), len(row.wall_ms)}
        has_texts = len(lengths) == 1 and parked and max(row.causes) < len(row.reasons) == len(row.errors)
        if not has_texts or routed & ~parked or self.offsets.part(number << SHIFT, WIDTH):
            raise ValueError(f"stored page {number} of a queue group's dead letters is inconsistent")
        self.offsets.add_bitmap(number << SHIFT, parked)
        self.routed.add_bitmap(number << SHIFT, routed)
        self._cache_encoded(number, value)

    def convert_rows_to_pages(self, first: int, below: int, offsets: list[int]) -> None:
        """Store the dead letters in [first, below), which are `offsets`, in pages from now on."""
        self.changed.update(offsets)
        self.obsolete.update(offset for offset in self.changed if first <= offset < below)

    # -- within ----------------------------------------------------------------------------------------------------

    def _cache_encoded(self, number: int, value: bytes) -> None:
        self._encoded_pages[number] = value
        self._encoded_bytes += len(value)

    def _locate(self, offset: int) -> tuple[_DecodedPage, int]:
        """Return the decoded page of `offset`, and the position that the offset has or would have in it."""
        number = offset >> SHIFT
        page = self._decoded_pages.get(number)
        if page is None:
            if len(self._decoded_pages) >= DECODED_MAX:
                self.encode_page(oldest := next(iter(self._decoded_pages)))
                del self._decoded_pages[oldest]
            page = self._decoded_pages[number] = _DecodedPage(self._encoded_pages.get(number, b""))
        return page, self.offsets.part(number << SHIFT, offset & WIDTH - 1).bit_count()

    def _locate_for_update(self, offset: int) -> tuple[_DecodedPage, int]:
        located = self._locate(offset)
        self._encoded_bytes -= len(self._encoded_pages.pop(offset >> SHIFT, b""))
        self.changed.add(offset)
        return located
