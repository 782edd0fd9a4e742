"""Tracks the total size of the message values in a queue group's backlog, for backlog limits that count only values."""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.core.partition.queues.offset_set import WIDTH as PAGE
from raftmq.core.partition.queues.offset_set import offsets_in_page
from raftmq.core.partition.queues.record_state import WIDTH, Column

_PARTS = PAGE // WIDTH
_PART_MASK = (1 << WIDTH) - 1


class SizeTotals:
    """Computes the total size of the records in a queue group's backlog, reusing partial sums from the last call.

    It caches the total of every 256 offsets, and recomputes those whose members have changed. State transitions
    therefore need no bookkeeping, and groups without such a limit pay nothing. The size of an open record never
    changes, so the result does not depend on the cache, and is the same on every replica.
    """

    def __init__(self, sizes: Column) -> None:
        self._sizes = sizes
        self._pages: dict[int, tuple[int, list[int]]] = {}
        """The members of each page at the last call, and the totals of its parts."""

    def total(self, pages: Iterable[tuple[int, int]]) -> int:
        """Return the total size of a set of unfinished records. `pages` gives their offsets as a chunked bitmap, in
        (chunk number, bits) pairs.
        """
        self._pages = {page: (bits, self._partial_sums_of_page(page, bits)) for page, bits in pages if bits}
        return sum(sum(parts) for _, parts in self._pages.values())

    def _partial_sums_of_page(self, page: int, bits: int) -> list[int]:
        before, parts = self._pages.get(page) or (0, [0] * _PARTS)
        changed = before ^ bits
        for part in range(_PARTS) if changed else ():
            mask = _PART_MASK << part * WIDTH
            if changed & mask:
                parts[part] = sum(map(self._sizes.__getitem__, offsets_in_page(page, bits & mask)))
        return parts
