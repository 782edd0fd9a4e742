"""Copies which messages of a queue group are finished or dead-lettered, in one partition, and counts what differs.

Both clusters list a digest for each page of 4,096 offsets that has unfinished messages. Only the pages that differ are
transferred, one request each, and a run of finished pages travels as its first offset. Each write states the whole
truth about its offsets, so the same code follows acknowledgements, redrives, drops, seeks and recreated groups: the
standby reopens a message that is unfinished in the source again.

The standby never finishes a message that the source had not finished at some moment after the standby's last comparison
began:

- The source's reads are linearizable, so a deposed leader gives none. Both sides check the topic's id, so the offsets
  never refer to a recreated topic. Nothing is written if the source ends before the copy does.
- Each comparison takes a fencing token from the standby's leader *before* it reads the source. The leader accepts only
  its newest token, and lists its pages only when earlier writes have been applied. So a late request, or a second
  mirror that was paused across a seek, cannot change a state that a newer comparison has found equal.
- The leader checks the token and the promotion's fence in the step in which it submits an op. The op therefore precedes
  everything that workers do after a promotion.
- Only offsets that are already copied are changed. Each log entry is right on its own, so a promotion in the middle
  leaves a state that only repeats messages.

Copying is asynchronous. A seek in the source that no comparison has seen is lost in a forced promotion, like any other
last change.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import NamedTuple

from raftmq.core.partition.queues.offset_set import SHIFT, WIDTH
from raftmq.errors import MirrorFenced, PermissionDenied, UnknownQueueGroup
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.v1.mirrored_queues_pb2 import QueuePage, QueuePages

REOPENED_MAX = 2 * 1024 * 1024
"""If the copy has read this many offsets more than the source, it restarts instead of reopening them one by one."""
_UNAVAILABLE = (PermissionDenied, UnknownQueueGroup, MirrorFenced)
_UNREAD = QueuePage(unfinished=WIDTH)
_FINISHED = b"\0"
"""The digest of a page that is not listed."""


class Differences(NamedTuple):
    """The numbers of messages in which the copy of a queue group differs from its source."""

    unfinished: int = 0
    """The source has finished them, and the copy has not."""
    missing: int = 0
    """The source has not finished them, and the copy cannot deliver them."""
    dead_letters: int = 0
    interrupted: int = 0
    """The number of comparisons that could not be completed."""

    def plus(self, other: Differences) -> Differences:
        return Differences(*(count + other_count for count, other_count in zip(self, other, strict=True)))


class CopyResult(NamedTuple):
    position: int
    """The offset of the source's first unfinished message."""
    differences: Differences


class _PageComparison(NamedTuple):
    """The outcome for a page, which holds for as long as both digests stay the same."""

    digests: tuple[bytes, bytes]
    differences: Differences


class _Superseded(Exception):
    """Another mirror has begun a comparison, or the standby's leader has changed."""


class _PageListing:
    def __init__(self, wire: QueuePages) -> None:
        self.wire = wire
        self.last = wire.unread_offset >> SHIFT
        self.pages = {page.page: page for page in wire.pages}
        self.numbers = sorted({*self.pages, self.last})

    def get(self, page: int) -> QueuePage | None:
        """Return a page's summary, or None if all of its offsets are finished."""
        return self.pages.get(page, _UNREAD if page >= self.last else None)

    def has_unfinished(self, first: int, after: int) -> bool:
        """Return whether any of the pages in [`first`, `after`) has an unfinished offset."""
        is_listed = bisect_left(self.numbers, first) < bisect_left(self.numbers, after)
        return first < after and (is_listed or after > self.last)


@dataclass(slots=True)
class QueueCopier:
    """Copies one queue group in one partition. What it remembers between passes only saves transfers."""

    source: QueueCalls
    copy: QueueCalls
    _compared: dict[int, _PageComparison] = field(default_factory=dict)

    async def run(self) -> CopyResult | None:
        """Copy and compare once. Return None if either side cannot take part, for example for lack of
        permissions. The caller must then copy the group's position alone.
        """
        try:
            token, copy_pages = await self.copy.begin()
            try:
                return await self._copy(token, copy_pages)
            except PermissionDenied:
                if copy_pages.settled:  # what was copied earlier can no longer be checked
                    await self.copy.restart(token, copy_pages.lowest_unfinished)
                raise
        except _UNAVAILABLE:
            return None

    async def _copy(self, token: bytes, copy_pages: QueuePages) -> CopyResult:
        source = await self.source.pages()
        position = source.lowest_unfinished
        if source.end_offset < copy_pages.end_offset:  # truncated, which the partition's copier reports
            return CopyResult(position, Differences(interrupted=1))
        try:
            is_far_ahead = copy_pages.unread_offset > source.unread_offset + REOPENED_MAX
            if is_far_ahead or max(position, copy_pages.log_start_offset) < copy_pages.start_offset:
                if (await self.copy.restart(token, position)).is_superseded:
                    raise _Superseded
                copy_pages = await self.copy.pages()
            return CopyResult(position, await self._copy_pages(token, _PageListing(source), _PageListing(copy_pages)))
        except _Superseded:
            return CopyResult(position, Differences(interrupted=1))

    async def _copy_pages(self, token: bytes, source: _PageListing, copy_listing: _PageListing) -> Differences:
        pages = sorted({*source.numbers, *range(source.last, copy_listing.last + 1)})
        self._compared = {page: self._compared[page] for page in pages if page in self._compared}
        total = Differences()
        end = copy_listing.wire.end_offset
        for previous, page in zip([-1, *pages], pages, strict=False):
            source_page = source.get(page) or _UNREAD
            copy_page = copy_listing.get(page)
            if (previous + 1) << SHIFT > end:  # none of these records is copied yet
                finished = (page - previous) * WIDTH - source_page.unfinished
                total = total.plus(Differences(finished, dead_letters=source_page.dead_letters))
                continue
            differences = (
                None
                if copy_listing.has_unfinished(previous + 1, page)
                else self._differences_from_digests(page, source_page, copy_page)
            )
            total = total.plus(await self._copy_page(token, page, end) if differences is None else differences)
        return total

    def _differences_from_digests(
        self, page: int, source_page: QueuePage, copy_page: QueuePage | None
    ) -> Differences | None:
        """Return the differences in a page if its digests tell them."""
        digests = source_page.digest, _FINISHED if copy_page is None else copy_page.digest
        if digests[0] == digests[1] and not source_page.dead_letters:
            return Differences()
        compared = self._compared.get(page)
        return compared.differences if compared and compared.digests == digests else None

    async def _copy_page(self, token: bytes, page: int, end: int) -> Differences:
        """Copy a page and the run of finished offsets before it. The copied records end at the offset `end`."""
        offset = page << SHIFT
        after = (page + 1) << SHIFT
        total = Differences()
        digests = set[tuple[bytes, bytes]]()
        self._compared.pop(page, None)
        while offset < after:
            read = await self.source.read(offset)
            written = await self.copy.write(token, read.range)
            if written.is_superseded:
                raise _Superseded
            total = total.plus(Differences(written.unfinished, written.missing, written.dead_letters))
            digests.add((read.digest, written.digest))
            offset = read.range.next_offset
        if len(digests) == 1 and (after <= end or not any(total)):  # more records change no digest
            self._compared[page] = _PageComparison(digests.pop(), total)
        return total
