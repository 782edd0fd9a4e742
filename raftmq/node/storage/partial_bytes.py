"""Reads files of which the disk may refuse some pages, without ever inventing bytes for those.

A read error says nothing about what is stored: a network volume that is offline for a moment returns the same error as
a bad sector. So unreadable bytes have no value here. Code that asks for them gets None, which it cannot store, hash or
compare by mistake.
"""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import starmap
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.storage.resource_exhaustion import is_shortage


class ReadableRun(NamedTuple):
    """Consecutive bytes that could be read."""

    position: int
    content: bytes


@frozen
class PartialBytes:
    """The result of a read. Positions count from its start."""

    runs: tuple[ReadableRun, ...]
    length: int
    """The number of bytes that the read has covered, readable or not."""
    had_errors: bool = False
    """Whether any attempt failed, even if a smaller one then succeeded."""

    @classmethod
    def of(cls, content: bytes) -> PartialBytes:
        return cls((ReadableRun(0, content),), len(content))

    @property
    def whole(self) -> bytes | None:
        """All bytes, or None if some are unreadable."""
        return self.get(0, self.length)

    def get(self, begin: int, end: int) -> bytes | None:
        """Return the bytes from `begin` up to `end`, or None if any of them is unreadable or beyond the end."""
        if begin == end:
            return b""
        if not (following := bisect_right(self.runs, begin, key=lambda run: run.position)):
            return None
        position, content = self.runs[following - 1]
        return content[begin - position : end - position] if end - position <= len(content) else None

    def find(self, pattern: re.Pattern[bytes], begin: int, end: int) -> int | None:
        """Return the position of the first match among the readable bytes from `begin` up to `end`."""
        for position, content in self.runs:
            if match := pattern.search(content, max(0, begin - position), max(0, end - position)):
                return position + match.start()
        return None

    def overwrite(self, pieces: Mapping[int, bytes]) -> PartialBytes:
        """Return a copy with each piece at its position, where it may fill a gap or extend the end."""
        if not pieces:
            return self
        runs = _merge_pieces([*self.runs, *starmap(ReadableRun, pieces.items())])
        return PartialBytes(runs, max(self.length, runs[-1].position + len(runs[-1].content)), self.had_errors)

    def __contains__(self, part: bytes) -> bool:
        return any(part in run.content for run in self.runs)


def read_fully(descriptor: int, position: int, size: int) -> bytes:
    """Return `size` bytes, or fewer only at the end of the file. A single system call may return fewer at any time."""
    content = os.pread(descriptor, size, position)
    while len(content) < size and (more := os.pread(descriptor, size - len(content), position + len(content))):
        content += more
    return content


def read_partially(read: Callable[[int, int], bytes], position: int, size: int, page_bytes: int) -> PartialBytes:
    """Call `read` with a position and a size, and after an error page by page.

    Raises OSError only if a resource has run out.
    """

    def attempt(begin: int, end: int) -> bytes | None:
        try:
            return read(position + begin, end - begin)
        except OSError as error:
            if is_shortage(error):
                raise
            return None

    if (content := attempt(0, size)) is not None:
        return PartialBytes.of(content)
    pages = []
    length = size
    for begin in range(0, size, page_bytes):
        end = min(begin + page_bytes, size)
        if (page := attempt(begin, end)) is not None:
            pages.append(ReadableRun(begin, page))
            if begin + len(page) < end:
                length = begin + len(page)
                break
    return PartialBytes(_merge_pieces(pages), length, had_errors=True)


def _merge_pieces(pieces: Sequence[ReadableRun]) -> tuple[ReadableRun, ...]:
    """Join the pieces that touch or overlap. Where they overlap, the later one in `pieces` counts."""
    spans: list[range] = []
    for position, content in sorted(pieces, key=lambda piece: piece.position):
        end = position + len(content)
        if spans and position <= spans[-1].stop:
            spans[-1] = range(spans[-1].start, max(spans[-1].stop, end))
        else:
            spans.append(range(position, end))
    buffers = [bytearray(len(span)) for span in spans]
    for position, content in pieces:
        number = bisect_right(spans, position, key=lambda span: span.start) - 1
        begin = position - spans[number].start
        buffers[number][begin : begin + len(content)] = content
    return tuple(ReadableRun(span.start, bytes(buffer)) for span, buffer in zip(spans, buffers, strict=True))
