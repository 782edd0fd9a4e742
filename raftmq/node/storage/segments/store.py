"""Writes to logs whose older entries are in segment files.

Writes go to the database, from which ``mover`` takes the entries to the files. Only large appends go there directly.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raftmq.common.ids import BootCount, Generation, Term
from raftmq.node.io_interfaces import (
    DropReplica,
    PutEntries,
    PutNodeValue,
    ReplicaRow,
    StorageError,
    StoreIdentity,
    TrimBefore,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.storage.segments.catalog import (
    SegmentListChange,
    Segments,
    delete_row,
    file_name,
    put_row,
    trim_change,
    truncate_change,
)
from raftmq.node.storage.segments.direct_writes import DirectWriter
from raftmq.node.storage.segments.files import Files
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.storage.segments.writable_logs import TailStore, WritableLogs, tail_trim

_REMOVALS = frozenset({TrimBefore, TruncateFrom, DropReplica})


class SegmentedStore(WritableLogs):
    """Implements ``io_interfaces.Store`` on a database and a directory of segment files."""

    def __init__(self, database: TailStore, files: Files, sizes: SegmentSizes | None = None) -> None:
        super().__init__(database, files, sizes)
        self.direct_writer = DirectWriter(self)

    def write(self, ops: Sequence[WriteOp]) -> None:
        with self.write_lock:
            payload_bytes = 0
            for op in ops:
                if type(op) is PutEntries:
                    for entry in op.entries:
                        payload_bytes += len(entry.payload)
                elif type(op) in _REMOVALS:
                    self._write_with_removals(ops)
                    return
            if payload_bytes < self.sizes.direct_bytes_min:
                self.database.write(ops)
            else:
                deque(self.direct_writer.write(ops), maxlen=0)

    def _write_with_removals(self, ops: Sequence[WriteOp]) -> None:
        """Write `ops` in one batch with the catalog's changes. Nothing in memory changes if the write stalls."""
        with self.catalog.lock:
            batch = _Batch(self)
            for op in ops:
                batch.add(op)
            self.database.write(batch.ops)
            self.catalog.logs.update(batch.logs)
            self.pending.garbage += batch.garbage
            self.pending.may_have_orphans |= batch.leaves_orphans
            self.pending.has_removed = True
            for op in ops:
                self._note_removal(op)

    def _note_removal(self, op: WriteOp) -> None:
        pending = self.pending
        match op:
            case TrimBefore(generation, _, end):
                pending.starts[generation] = end.index
                if pending.move is not None and end.index < pending.move.start:
                    return
            case TruncateFrom(generation):
                pass
            case DropReplica(_, generation):
                for table in (pending.starts, self.database.tail_sizes.of, self.catalog.logs):
                    table.pop(generation, None)
            case _:
                return
        pending.cancel_move(generation)

    @property
    def identity(self) -> StoreIdentity:
        return self.database.identity

    def node_value(self, name: str) -> bytes | None:
        return self.database.node_value(name)

    def replicas(self) -> list[ReplicaRow]:
        return self.database.replicas()

    def sync(self) -> None:
        self.database.sync()

    def settle(self) -> None:
        self.database.settle()

    def mark_all_suspect(self, term: Term, boot_count: BootCount, ops: Sequence[PutNodeValue]) -> None:
        with self.write_lock:
            self.database.mark_all_suspect(term, boot_count, ops)

    def close(self) -> None:
        self.reader.forget()
        self.database.close()


class _Batch:
    """Translates the operations of one write into operations on the tails and on the catalog."""

    def __init__(self, store: SegmentedStore) -> None:
        self._catalog = store.catalog
        self.ops: list[WriteOp] = []
        self.logs: dict[Generation, Segments] = {}
        """The segments of the logs that this batch changes."""
        self.garbage: list[str] = []
        self.leaves_orphans = False

    def add(self, op: WriteOp) -> None:
        match op:
            case TrimBefore(generation, begin, end):
                segments = self._segments(generation)
                if not segments or end.index > segments[-1].next_index:
                    self.ops.append(tail_trim(generation, segments, begin, end))
                self._apply_catalog_change(generation, trim_change(segments, end))
                return
            case TruncateFrom(generation):
                self._apply_catalog_change(generation, truncate_change(self._segments(generation), op))
            case DropReplica(_, generation):
                try:
                    segments = self.logs[generation] if generation in self.logs else self._catalog.peek(generation)
                    self.garbage += [file_name(generation, segment.number) for segment in segments]
                except StorageError:
                    self.leaves_orphans = True  # A replica with a damaged catalog is dropped after its rebuild.
                self.logs[generation] = ()
        self.ops.append(op)

    def _segments(self, generation: Generation) -> Segments:
        return self.logs[generation] if generation in self.logs else self._catalog.get(generation)

    def _apply_catalog_change(self, generation: Generation, change: SegmentListChange) -> None:
        if change.changed or change.removed:
            self.logs[generation] = change.kept
            self.ops += [put_row(generation, segment) for segment in change.changed]
            self.ops += [delete_row(generation, segment) for segment in change.removed]
            self.garbage += [file_name(generation, segment.number) for segment in change.removed]
