"""Replaces a damaged segment file with new ones that hold its intact and repaired entries.

    damaged file    |== a ==|x|== b ==|x|== c ==|         the first x was fetched again, the second was not
    new files       |====== a x b ====| |== c ==|
    the damaged file, under a new name:     |x|

The rules of ``mover`` hold here too: new files are durable before one batch lists them in place of the old one, which
is removed only when that batch is durable. Nothing is written into the damaged file. It stays on disk, listed for the
entries that are still missing, because it may be the best copy of them. The catalog has one row per name, so each
further run of missing entries gets another link to it.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import suppress
from operator import attrgetter

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import CHAIN_LOST, LogEntry
from raftmq.node.io_interfaces import LogAnchor, StorageError, TrimPoint
from raftmq.node.storage.partial_bytes import PartialBytes, read_partially
from raftmq.node.storage.resource_exhaustion import is_shortage, storage_error
from raftmq.node.storage.segments.appender import Appender, FileStep
from raftmq.node.storage.segments.catalog import Segment, delete_row, file_name, put_row, trim_change
from raftmq.node.storage.segments.salvage import SalvagedSegment, salvage
from raftmq.node.storage.segments.store import SegmentedStore


class ReplacementUnreadable(StorageError):
    """A new file cannot be read either, so the fault is the disk's, and the old file may well be intact."""


class Rewriter:
    """Examines and replaces damaged segment files, beside the reads, writes and moves of a store.

    The methods block, and raise StorageExhausted or StorageStalled if they should be tried again later. They raise
    StorageError if the database cannot be read.
    """

    def __init__(self, store: SegmentedStore) -> None:
        self._store = store

    def salvage_file(self, generation: Generation, number: int) -> SalvagedSegment | None:
        """Return what is left of a segment file, or None if the log no longer has that file."""
        store = self._store
        segment = next((segment for segment in store.catalog.get(generation) if segment.number == number), None)
        if segment is None:
            return None
        before = self._try_read_header(generation, segment.first_index - 1)
        anchors = (
            row.anchor
            for row in store.replicas()
            if (row.generation, row.raft_start) == (generation, segment.first_index)
        )
        anchor = next(anchors, None) if before is None else LogAnchor.after(before)
        name = file_name(generation, number)
        store.reader.forget(name)  # The file may have been put back since it was opened.
        after = self._try_read_header(generation, segment.next_index)
        return salvage(generation, segment, self._read(name, segment.length), anchor, after)

    def replace(self, salvaged: SalvagedSegment) -> Generator[FileStep, None, list[Segment] | None]:
        """Replace the file with the entries of `salvaged`, and return the segments of those that are still missing.

        Return None if the file was extended, truncated or removed since it was examined. Placeholders replace entries
        only if the file still reads as it did then, because the fault may have passed. Only one replacement may run at
        a time. Raises ReplacementUnreadable, and then keeps the old file.
        """
        store = self._store
        generation = salvaged.generation
        with store.write_lock:
            store.pending.is_rewriting = True
        try:
            whole = list[Segment]()
            kept = list[Segment]()
            for is_whole, run in salvaged.runs():
                if is_whole:
                    entries = [salvaged.entries[index] for index in run]
                    segment = yield from Appender(store).append(generation, None, entries)
                    whole.append(segment._replace(is_sealed=True))
                    self._expect_readable(generation, whole[-1])
                else:
                    kept.append(self._segment_for_missing_run(salvaged, run, is_first=not kept))
            if _adds_placeholders(salvaged) and self._reads_differently(salvaged):
                return None
            return (
                kept
                if self._replace_in_catalog(salvaged, tuple(sorted(whole + kept, key=attrgetter("first_index"))))
                else None
            )
        finally:
            with store.write_lock:
                store.pending.is_rewriting = False
                store.pending.may_have_orphans = True

    def _expect_readable(self, generation: Generation, segment: Segment) -> None:
        name = file_name(generation, segment.number)
        if self._read(name, segment.length).get(0, segment.length) is None:
            raise ReplacementUnreadable(name)

    def _reads_differently(self, salvaged: SalvagedSegment) -> bool:
        name = file_name(salvaged.generation, salvaged.segment.number)
        return self._read(name, salvaged.segment.length).runs != salvaged.content.runs

    def _segment_for_missing_run(self, salvaged: SalvagedSegment, missing: range, *, is_first: bool) -> Segment:
        """Return the segment that lists the damaged file for a run of missing entries."""
        old = salvaged.segment
        offsets = salvaged.offsets(missing)
        after = salvaged.entries.get(missing.stop)
        number = old.number if is_first else next(self._store.file_numbers)
        if not is_first:
            name = file_name(salvaged.generation, old.number)
            try:
                self._store.files.link(name, file_name(salvaged.generation, number))
                self._store.files.sync_names()
            except OSError as error:
                if not isinstance(error, FileNotFoundError) or salvaged.content.length:
                    raise storage_error(f"the segment file {name} cannot be linked", error) from error
        return old._replace(
            number=number,
            first_index=missing.start,
            next_index=missing.stop,
            first_offset=offsets.start,
            next_offset=offsets.stop,
            last_wall_ms=old.last_wall_ms if after is None else after.wall_ms,
            is_sealed=True,
            last_chain=old.last_chain if after is None else CHAIN_LOST,
        )

    def _replace_in_catalog(self, salvaged: SalvagedSegment, pieces: tuple[Segment, ...]) -> bool:
        store = self._store
        generation = salvaged.generation
        old = salvaged.segment
        with store.write_lock, store.catalog.lock:
            segments = store.catalog.get(generation)
            at = next((at for at, segment in enumerate(segments) if segment.number == old.number), None)
            if at is None or segments[at]._replace(first_index=old.first_index, first_offset=old.first_offset) != old:
                return False
            start = TrimPoint(LogIndex(segments[at].first_index), Offset(segments[at].first_offset), 0)
            pieces = trim_change(pieces, start).kept
            store.database.write([delete_row(generation, old), *(put_row(generation, piece) for piece in pieces)])
            store.catalog.logs[generation] = (*segments[:at], *pieces, *segments[at + 1 :])
            store.pending.cancel_move(generation)
        return True

    def _try_read_header(self, generation: Generation, index: int) -> LogEntry | None:
        with suppress(StorageError):
            return next(self._store.scan_headers(generation, LogIndex(index)), None) if index else None
        return None

    def _read(self, name: str, length: int) -> PartialBytes:
        """Return up to `length` bytes of a file. A missing file has none."""
        try:
            return read_partially(self._store.files.open(name).read, 0, length, self._store.sizes.page_bytes)
        except FileNotFoundError:
            return PartialBytes((), 0)
        except OSError as error:
            if is_shortage(error):
                raise storage_error(f"the segment file {name} cannot be read", error) from error
            return PartialBytes((), length, had_errors=True)


def _adds_placeholders(salvaged: SalvagedSegment) -> bool:
    return any(entry.is_placeholder and entry.row not in salvaged.content for entry in salvaged.entries.values())
