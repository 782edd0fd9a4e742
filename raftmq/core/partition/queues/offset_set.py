"""Sets of offsets, stored as sparse bitmaps that are split into fixed-size chunks (pages).

A page is one integer of 4,096 bits, so a run of consecutive offsets is set, cleared or found with one operation, and a
million offsets take 125 KB however they are distributed::

    page 0                     page 1                     page 3        pages without an offset are not there
    [1111111100001111...]      [0000000000000001...]      [...]
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence

SHIFT = 12
WIDTH = 1 << SHIFT
"""The number of offsets in a page."""
_LAST = WIDTH - 1


class OffsetSet:
    """A set of offsets that iterates in ascending order."""

    __slots__ = ("_count", "_pages", "_sorted_page_numbers")

    def __init__(self) -> None:
        self._pages: dict[int, int] = {}
        self._sorted_page_numbers: list[int] = []
        """The numbers of the non-empty pages, in ascending order."""
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, offset: int) -> bool:
        return bool(self._pages.get(offset >> SHIFT, 0) >> (offset & _LAST) & 1)

    def __iter__(self) -> Iterator[int]:
        for first, after in self.runs():
            yield from range(first, after)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OffsetSet) and self._pages == other._pages

    __hash__ = None  # type: ignore[assignment]

    def runs(self, first: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the set as half-open ranges of consecutive offsets, starting with the bitmap chunk (page) that contains
        `first`.

        Runs end at page bounds.
        """
        for number in self._sorted_page_numbers[bisect_left(self._sorted_page_numbers, first >> SHIFT) :]:
            yield from _runs_in_page(number, self._pages.get(number, 0))

    def offsets(self, first: int = 0) -> Iterator[int]:
        """Yield the offsets from `first` on, in ascending order."""
        for begin, after in self.runs(first):
            yield from range(max(begin, first), after)

    def without(self, other: OffsetSet) -> Iterator[int]:
        """Yield the offsets that are not in `other`, in ascending order. The set must not change meanwhile."""
        for number in self._sorted_page_numbers:
            yield from offsets_in_page(number, self._pages[number] & ~other.page(number))

    def count_from(self, first: int) -> int:
        """Return the number of offsets that are `first` or higher."""
        numbers = self._sorted_page_numbers[bisect_left(self._sorted_page_numbers, first >> SHIFT) :]
        return sum((self._pages[number] >> max(0, first - (number << SHIFT))).bit_count() for number in numbers)

    def lowest(self) -> int | None:
        if not self._sorted_page_numbers:
            return None
        page = self._pages[self._sorted_page_numbers[0]]
        return (self._sorted_page_numbers[0] << SHIFT) + (page & -page).bit_length() - 1

    def add(self, offset: int) -> None:
        self._put(offset >> SHIFT, 1 << (offset & _LAST))

    def discard(self, offset: int) -> bool:
        """Remove `offset`, and return whether it was present."""
        return self._take(offset >> SHIFT, 1 << (offset & _LAST)) > 0

    def add_range(self, first: int, after: int) -> None:
        """Add all offsets in [first, after)."""
        for number, mask in _range_masks_by_page(first, after):
            self._put(number, mask)

    def add_sorted(self, offsets: Sequence[int]) -> None:
        """Add the ascending `offsets`."""
        if not offsets:
            return
        if offsets[-1] - offsets[0] == len(offsets) - 1:
            self.add_range(offsets[0], offsets[-1] + 1)
        else:
            for number, mask in _to_bitmap_chunks(offsets):
                self._put(number, mask)

    def discard_range(self, first: int, after: int) -> int:
        """Remove the offsets in [first, after) and return their count. The cost depends on that count, not the
        range.
        """
        if first < after and first >> SHIFT == (after - 1) >> SHIFT:
            return self._take(first >> SHIFT, _range_mask(first, after))
        low = bisect_left(self._sorted_page_numbers, first >> SHIFT)
        numbers = self._sorted_page_numbers[low : bisect_left(self._sorted_page_numbers, ((after - 1) >> SHIFT) + 1)]
        taken = 0
        for number in numbers:
            begin, end = max(first, number << SHIFT), min(after, (number + 1) << SHIFT)
            taken += sum(self._take(page, mask) for page, mask in _range_masks_by_page(begin, end))
        return taken

    def discard_sorted(self, offsets: Sequence[int]) -> int:
        """Remove the ascending `offsets`, and return how many were present."""
        if not offsets:
            return 0
        if offsets[-1] - offsets[0] == len(offsets) - 1:
            return self.discard_range(offsets[0], offsets[-1] + 1)
        return sum(self._take(number, mask) for number, mask in _to_bitmap_chunks(offsets))

    def take_lowest(self, most: int) -> array[int]:
        """Take out up to `most` offsets, the lowest ones."""
        taken = array("Q")
        while self._sorted_page_numbers and len(taken) < most:
            number = self._sorted_page_numbers[0]
            for first, after in _runs_in_page(number, self._pages[number]):
                count = min(after - first, most - len(taken))
                taken.fromlist(list(range(first, first + count)))
                if len(taken) == most:
                    break
            self._take(number, _range_mask(number << SHIFT, taken[-1] + 1))
        return taken

    def part(self, first: int, width: int) -> int:
        """Return a bitmap of which offsets in [first, first + width) are in the set. The range must not cross a
        boundary between the 4,096-offset chunks of the set.
        """
        return self._pages.get(first >> SHIFT, 0) >> (first & _LAST) & ((1 << width) - 1)

    def add_bitmap(self, first: int, bits: int) -> None:
        """Add the offsets of a bitmap that begins at `first`, as `part` returns it."""
        if bits:
            self._put(first >> SHIFT, bits << (first & _LAST))

    def parts(self, width: int, first: int = 0) -> Iterator[int]:
        """Yield, in ascending order from `first`, the start of each aligned range of `width` that has an offset."""
        for number in self._sorted_page_numbers[bisect_left(self._sorted_page_numbers, first >> SHIFT) :]:
            starts = range(number << SHIFT, (number + 1) << SHIFT, width)
            yield from (at for at in starts if at >= first and self.part(at, width))

    def page(self, number: int) -> int:
        return self._pages.get(number, 0)

    def set_page(self, number: int, bits: int) -> None:
        assert 0 <= bits < 1 << WIDTH, "more bits than a page has"
        self._take(number, self._pages.get(number, 0))
        if bits:
            self._put(number, bits)

    def discard_page(self, number: int, bits: int) -> int:
        """Remove the offsets that `bits` selects in the bitmap chunk (page) with this `number`, and return how many
        were present.
        """
        return self._take(number, bits)

    def pages(self) -> list[int]:
        """Return the numbers of the non-empty bitmap chunks (pages), in ascending order."""
        return list(self._sorted_page_numbers)

    def _put(self, number: int, mask: int) -> None:
        page = self._pages.get(number)
        if page is None:
            insort(self._sorted_page_numbers, number)
            page = 0
        self._pages[number] = page | mask
        self._count += mask.bit_count() - (page & mask).bit_count()

    def _take(self, number: int, mask: int) -> int:
        page = self._pages.get(number)
        if page is None:
            return 0
        taken = (page & mask).bit_count()
        left = page & ~mask
        if left:
            self._pages[number] = left
        else:
            del self._pages[number]
            del self._sorted_page_numbers[bisect_left(self._sorted_page_numbers, number)]
        self._count -= taken
        return taken


class StoredOffsetSet(OffsetSet):
    """An offset set that is persisted one bitmap chunk (page) at a time. It tracks which chunks have changed."""

    __slots__ = ("changed",)

    def __init__(self) -> None:
        super().__init__()
        self.changed: set[int] = set()

    def _put(self, number: int, mask: int) -> None:
        self.changed.add(number)
        super()._put(number, mask)

    def _take(self, number: int, mask: int) -> int:
        self.changed.add(number)
        return super()._take(number, mask)


def offsets_in_page(number: int, bits: int) -> Iterator[int]:
    """Yield the offsets that the `bits` of the bitmap chunk (page) with this `number` represent, in ascending order."""
    for first, after in _runs_in_page(number, bits):
        yield from range(first, after)


def page_mask(number: int, first: int, after: int) -> int:
    """Return the bitmap of the offsets in [first, after) that lie in the page with this `number`."""
    first = max(first, number << SHIFT)
    after = min(after, (number + 1) << SHIFT)
    return _range_mask(first, after) if first < after else 0


def _runs_in_page(number: int, bits: int) -> Iterator[tuple[int, int]]:
    at = number << SHIFT
    while bits:
        skip = (bits & -bits).bit_length() - 1
        bits >>= skip
        length = (~bits & (bits + 1)).bit_length() - 1
        yield at + skip, at + skip + length
        bits >>= length
        at += skip + length


def _range_mask(first: int, after: int) -> int:
    """Return the bitmask of the offsets in [first, after), which must all be in one page."""
    return ((1 << (after - first)) - 1) << (first & _LAST)


def _range_masks_by_page(first: int, after: int) -> Iterator[tuple[int, int]]:
    """Split the offset range [first, after) into one (chunk number, bitmask) pair for each bitmap chunk that
    it covers.
    """
    while first < after:
        number = first >> SHIFT
        end = min(after, (number + 1) << SHIFT)
        yield number, _range_mask(first, end)
        first = end


def _to_bitmap_chunks(offsets: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Convert the ascending `offsets` to a chunked bitmap, as (chunk number, bits) pairs."""
    number = offsets[0] >> SHIFT
    mask = 0
    for offset in offsets:
        if offset >> SHIFT != number:
            yield number, mask
            number = offset >> SHIFT
            mask = 0
        mask |= 1 << (offset & _LAST)
    yield number, mask
