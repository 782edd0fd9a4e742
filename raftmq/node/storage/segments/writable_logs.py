"""The state that everything which writes a store's logs shares: the storage thread, the mover and repairs."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from itertools import count
from typing import Protocol

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import StorageError, StorageExhausted, Store, TrimBefore, TrimPoint
from raftmq.node.storage.segments.catalog import Segments
from raftmq.node.storage.segments.files import Files
from raftmq.node.storage.segments.logs import SegmentedLogs, TailReader
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.storage.segments.tail_sizes import TailSizes


class TailStore(Store, TailReader, Protocol):
    """The database: a store with a write-ahead log, which holds the tails of the logs and everything else."""

    tail_sizes: TailSizes

    @property
    def has_segments(self) -> bool: ...

    def allow_segments(self) -> None:
        """Raise the disk's format, so that releases which do not know segment files refuse to open it. Raises the same
        errors as ``write``."""

    def read_oldest(self, generation: Generation, first: LogIndex, max_bytes: int, max_entries: int) -> list[LogEntry]:
        """Return the oldest entries at or after index `first`, until they reach one of the limits or the log ends."""

    def next_index(self, generation: Generation) -> LogIndex | None:
        """Return the index at which a log continues, or None if its tail is empty and may start anywhere. Only the
        thread that writes may call this."""

    def has_room(self, size: int) -> bool:
        """Return whether the disk can take `size` more bytes, and still leave the database the space that it needs."""

    def sync_log(self) -> None:
        """Make all writes durable without advancing the sync checkpoint. Any thread may call this at any time."""

    def fail(self, what: str, error: Exception) -> StorageError | StorageExhausted:
        """Make every later call fail, and return the exception to raise."""


@dataclass(slots=True)
class Move:
    """A move of a log's tail, which begins at or after `start`."""

    generation: Generation
    start: LogIndex
    is_cancelled: bool = False
    """Whether a write has removed entries of that tail, or the segment before it. The mover may still be writing."""


@dataclass(slots=True)
class PendingMoves:
    """What the writes have left for the mover to do. It is guarded by the store's `write_lock`."""

    starts: dict[Generation, LogIndex] = field(default_factory=dict)
    """Where the last trim of each log ended. A search for its oldest entry starts there."""
    move: Move | None = None
    """The move in progress."""
    garbage: list[str] = field(default_factory=list)
    """Files that the catalog no longer lists. It may not be durable without them yet."""
    may_have_orphans: bool = True
    """Whether there may be unlisted files that are not in `garbage`, as there are after a crash."""
    is_rewriting: bool = False
    """Whether a repair is writing files that it has not listed yet."""
    has_removed: bool = False
    """Whether entries were removed from the database since it last returned space."""

    def cancel_move(self, generation: Generation) -> None:
        if self.move is not None and self.move.generation == generation:
            self.move.is_cancelled = True


class WritableLogs(SegmentedLogs):
    """The logs of one store, with the database and the files that hold them."""

    def __init__(self, database: TailStore, files: Files, sizes: SegmentSizes | None = None) -> None:
        super().__init__(database, files, sizes)
        self.database = database
        self.files = files
        self.pending = PendingMoves()
        self.writes_segments = False
        """Whether a mover has been enabled."""
        self.file_numbers = count(database.identity.boot_count << 32)
        self.write_lock = threading.Lock()
        """Orders the writes of the storage thread and the mover. It is taken before the catalog's lock."""


def tail_trim(generation: Generation, segments: Segments, begin: TrimPoint, end: TrimPoint) -> TrimBefore:
    """Return the write that removes a log's entries from the database up to `end`. It begins after the `segments` or,
    if there are none, at `begin`, because overlapping range deletions slow down reads."""
    if segments:
        last = segments[-1]
        begin = TrimPoint(LogIndex(last.next_index), Offset(last.next_offset), min(last.last_wall_ms, end.wall_ms))
    return TrimBefore(generation, begin, end)
