"""Where a backup job writes: a new directory, or a restore point that builds on earlier ones (``bucket``)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.backup import file_format
from raftmq.node.backup.file_format import FileEntry, LostRecords, Manifest, PartFile
from raftmq.node.io_interfaces import SnapshotHead, SnapshotPart


class GroupCopy(Protocol):
    """The copy of one Raft group, or of its tail, that is being written."""

    async def add(self, part: SnapshotPart) -> None: ...

    def parts(self) -> Iterator[SnapshotPart]:
        """Yield the parts so far, at least up to the end of the state."""

    def finish(self, topic: str, partition: int, last_index: int) -> FileEntry: ...


class EarlierCopy(Protocol):
    """The copy of a partition that an earlier backup has left in the destination."""

    @property
    def head(self) -> SnapshotHead:
        """The head of its state. Its log ends at the index of that state."""

    @property
    def first_index(self) -> int: ...

    @property
    def lost(self) -> tuple[LostRecords, ...]: ...

    def reuse(self) -> GroupCopy:
        """Return a complete copy with the same state and log."""

    def extend(self) -> GroupCopy:
        """Start a copy that has this one's log and compacted segment, and needs a state and the later entries."""


class Destination(Protocol):
    """Receives one backup. A new copy of a group replaces any copy of it that the same backup has started."""

    def begin(self) -> None: ...
    def earlier_copy(self, group: GroupId) -> EarlierCopy | None: ...
    def create(self, group: GroupId, *, is_tail: bool = False) -> GroupCopy: ...
    def discard_copy(self, group: GroupId, *, is_tail: bool = False) -> None: ...

    async def salvage(self, group: GroupId, first: LogIndex) -> tuple[LogEntry, ...]:
        """Return some entries from `first` on if an earlier backup has them, and otherwise none."""

    async def end(self, manifest: Manifest) -> None:
        """Complete the backup. Until then, readers must not be able to use it."""


class DirectoryDestination:
    """Writes a self-contained backup to an empty directory, as ``file_format`` describes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def begin(self) -> None:
        file_format.begin(self._directory)

    def earlier_copy(self, group: GroupId) -> None:
        return None

    def create(self, group: GroupId, *, is_tail: bool = False) -> GroupCopy:
        return _FileCopy(self._directory, group, is_tail=is_tail)

    def discard_copy(self, group: GroupId, *, is_tail: bool = False) -> None:
        file_format.discard_group_files(self._directory, group, is_tail=is_tail)

    async def salvage(self, group: GroupId, first: LogIndex) -> tuple[LogEntry, ...]:
        return ()

    async def end(self, manifest: Manifest) -> None:
        file_format.end(self._directory, manifest)


class _FileCopy(PartFile):
    async def add(self, part: SnapshotPart) -> None:
        self.append([part])
