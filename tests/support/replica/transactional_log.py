"""A log with transactions, and its extents."""

from __future__ import annotations

from raftmq.common.ids import Offset
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import BATCH_VERSION, FLAG_COMMIT, FLAG_CONTROL, FLAG_TRANSACTIONAL, TRANSACTION_VERSION
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.replica.log import Extents
from raftmq.v1 import types_pb2
from tests.node.storage.build import sealed


class Log:
    """Extents, and for comparison whether each offset is visible. Entries are one millisecond apart."""

    def __init__(self) -> None:
        self.extents = Extents()
        self.entries: list[LogEntry] = []
        self.visible: list[bool] = []
        self._open: dict[int, list[int]] = {}

    @property
    def end(self) -> Offset:
        return Offset(len(self.visible))

    def write(self, count: int, producer: int = 0) -> LogEntry:
        """Append a batch, in the transaction of `producer` unless that is 0."""
        self._open.setdefault(producer, []).extend(range(self.end, self.end + count))
        self.visible += [True] * count
        return self._add(count, producer, FLAG_TRANSACTIONAL if producer else 0)

    def finish(self, producer: int, *, commit: bool) -> None:
        for offset in self._open.pop(producer, []):
            self.visible[offset] = commit
        self.visible.append(False)
        self._add(1, producer, FLAG_TRANSACTIONAL | FLAG_CONTROL | (FLAG_COMMIT if commit else 0))

    def abort(self, count: int) -> None:
        self.write(count, producer=7)
        self.finish(7, commit=False)

    def _add(self, count: int, producer: int, flags: int) -> LogEntry:
        entry = sealed(
            self.entries[-1] if self.entries else None,
            kind=EntryKind.DATA,
            version=TRANSACTION_VERSION if flags else BATCH_VERSION,
            count=count,
            wall_ms=len(self.entries),
            inline=types_pb2.BatchHeader(count=count, producer_id=producer, flags=flags).SerializeToString(),
            payload=bytes(10 * count),
        )
        self.entries.append(entry)
        self.extents.add(entry)
        return entry
