"""Positions in a partition, as a mirror reads them from its source and its destination."""

from __future__ import annotations

from typing import NamedTuple

Partition = tuple[str, int]
"""A topic name and a partition number."""


class OffsetRange(NamedTuple):
    start: int
    end: int
    """The high watermark. Committed records behind an open transaction cannot be read yet, but they count as lag, so
    that a promotion waits for them."""


class CommittedOffset(NamedTuple):
    offset: int
    metadata: str


class QueuePosition(NamedTuple):
    """How far a queue group has come in one partition."""

    offset: int
    """The offset of the first unfinished message."""
    finished_later: int = 0
    """The number of finished messages after it, or an upper bound."""
    dead_letters: int = 0
