"""A map from 64-bit hashes to offsets that takes about 17 bytes per item, where a dict takes over 100."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator

_BUCKET_MASK = 1_024 - 1
"""With a million items, an insertion moves about 8 kB."""
_ITEM_BYTES = 17
_BUCKET_BYTES = 280


class PackedMap:
    """The low bits of a hash select a bucket, which is a sorted array of hashes and an array of their offsets."""

    __slots__ = ("_buckets", "count")

    def __init__(self) -> None:
        self._buckets: dict[int, tuple[array[int], array[int]]] = {}
        self.count = 0

    @property
    def memory_bytes(self) -> int:
        return self.count * _ITEM_BYTES + len(self._buckets) * _BUCKET_BYTES

    def items(self) -> Iterator[tuple[int, int]]:
        for hashes, offsets in self._buckets.values():
            yield from zip(hashes, offsets, strict=True)

    def get(self, number: int) -> int | None:
        hashes, offsets = self._buckets.get(number & _BUCKET_MASK, ((), ()))
        at = bisect_left(hashes, number)
        return offsets[at] if at < len(hashes) and hashes[at] == number else None

    def add(self, number: int, offset: int) -> int | None:
        """Add an item, unless the hash has one already. Return the offset of that item, or None."""
        bucket = self._buckets.get(number & _BUCKET_MASK)
        if bucket is None:
            bucket = self._buckets[number & _BUCKET_MASK] = array("Q"), array("Q")
        hashes, offsets = bucket
        at = bisect_left(hashes, number)
        if at < len(hashes) and hashes[at] == number:
            return offsets[at]
        hashes.insert(at, number)
        offsets.insert(at, offset)
        self.count += 1
        return None

    def pop(self, number: int) -> int:
        """Remove the item of a hash, which must have one, and return its offset."""
        hashes, offsets = self._buckets[number & _BUCKET_MASK]
        at = bisect_left(hashes, number)
        assert hashes[at] == number, f"hash {number} has no offset"
        del hashes[at]
        if not hashes:
            del self._buckets[number & _BUCKET_MASK]
        self.count -= 1
        return offsets.pop(at)
