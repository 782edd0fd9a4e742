"""Remembers the damage that reads have met on this node's disk, until it is repaired."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.placeholders import placeholder
from raftmq.node.io_interfaces import LogAnchor, SegmentDamaged, StoreReader
from raftmq.node.replica.replica import Replica
from raftmq.node.storage.resource_exhaustion import is_io_error

READ_ERRORS_S = 600.0
"""For so long, a log's read errors are expected to pass. After that, its unreadable entries count as damaged."""


@dataclass(slots=True, eq=False)
class DamagedFile:
    """A segment file that cannot be read, and what the last attempt to repair it has found."""

    group: GroupId
    generation: Generation
    number: int
    reason: str
    failures: int = 0
    """The number of attempts in a row that could not repair any of it."""
    due: float = 0.0
    """The event loop's time of the next attempt."""
    offsets: range = range(0)
    """The records that are still missing, and that readers may ask for."""
    obstacle: str = ""
    """Why they may still come back. If it is empty after a failure, every replica has lost them."""
    asked: frozenset[NodeId] = frozenset()
    """The nodes that responded, and have no copy."""
    needs_rebuild: bool = False
    """Whether the replica cannot do without the entries, although the others may."""
    may_become_readable: bool = False
    """Whether the last attempt met read errors that may still pass, which puts off a rebuild."""
    blocked_since: float | None = None
    """The event loop's time since when every attempt has failed on this node, as while the disk refuses reads."""
    stand_ins: list[LogEntry] = field(default_factory=list)
    """Placeholders that are only in memory. A replica is opened with them if it has lost these entries' headers."""
    waiters: list[Callable[[], None]] = field(default_factory=list)
    """These are called after the next attempt."""

    @property
    def is_lost(self) -> bool:
        return bool(self.failures and self.offsets and not self.obstacle)


class _ReadErrorPeriod(NamedTuple):
    """The event loop's times of the first and the latest read error of a log."""

    first: float
    latest: float


class DamageLog:
    """The known damage of a node's replicas. It is not stored, because a read or the scrubber finds it again."""

    def __init__(self, replica_of: Callable[[GroupId], Replica | None]) -> None:
        self._replica_of = replica_of
        self._files: dict[tuple[Generation, int], DamagedFile] = {}
        self._unlocated_damage: dict[GroupId, tuple[Generation, str]] = {}
        self._read_errors: dict[Generation, _ReadErrorPeriod] = {}
        self.on_found: Callable[[], None] = lambda: None
        self.on_read_error: Callable[[], None] = lambda: None
        """Called when a replica becomes unreadable, in the sense of `is_unreadable`."""

    def note_file_damage(self, group: GroupId, error: SegmentDamaged) -> DamagedFile:
        """Record damage in a segment file."""
        return self.add(DamagedFile(group, error.generation, error.number, str(error)))

    def add(self, file: DamagedFile) -> DamagedFile:
        """Record `file` unless it is known, and return the record."""
        existing_file = self._files.setdefault((file.generation, file.number), file)
        if existing_file is file:
            self.on_found()
        return existing_file

    def remove(self, file: DamagedFile) -> None:
        self._files.pop((file.generation, file.number), None)

    def note_read_error(self, generation: Generation, now: float) -> bool:
        """Record that the disk has refused to read a part of a log, and return whether that may still pass.

        While it may, those entries must not count as lost, neither here nor for a replica that asks for a copy.
        """
        episodes = {log: errors for log, errors in self._read_errors.items() if now - errors.latest < READ_ERRORS_S}
        first = episodes[generation].first if generation in episodes else now
        episodes[generation] = _ReadErrorPeriod(first, now)
        self._read_errors = episodes
        return now - first < READ_ERRORS_S

    def scan_headers(self, store: StoreReader, generation: Generation, first: LogIndex) -> Iterator[LogEntry]:
        """Like ``StoreReader.scan_headers``, but continue through the files that have stand-ins."""
        last: LogAnchor | LogEntry = LogAnchor()
        while True:
            try:
                for entry in store.scan_headers(generation, first):
                    yield entry
                    first = LogIndex(entry.index + 1)
                    last = entry
                return
            except SegmentDamaged as damage:
                if (file := self._files.get((generation, damage.number))) is None or not file.stand_ins:
                    raise
                for entry in (stand_in for stand_in in file.stand_ins if stand_in.index >= first):
                    # The file before may have been unreadable too, when they were made.
                    term = max(entry.term, last.term)
                    stamps = max(entry.log_tick, last.log_tick), max(entry.wall_ms, last.wall_ms)
                    yield (last := placeholder(entry.index, term, range(entry.base_offset, entry.next_offset), *stamps))
                first = damage.next_index

    def note_unlocated_damage(self, replica: Replica, reason: str) -> None:
        """Record that a read of the replica's data has failed twice, so that it may have to be rebuilt.

        This is ignored while the replica has a damaged segment file, which is the likelier cause. If it was not, the
        read fails again after the repair. The first reason stays, unless it is a read error, which may pass.
        """
        if not self.files_of(replica) and (self.unlocated_damage_of(replica) is None or self.is_unreadable(replica)):
            self._unlocated_damage[replica.id] = replica.row.generation, reason
            self.on_found()
            if self.is_unreadable(replica):
                self.on_read_error()

    def forget_unlocated_damage(self, replica: Replica) -> None:
        del self._unlocated_damage[replica.id]

    def is_unreadable(self, replica: Replica) -> bool:
        """Return whether the replica's unlocated damage is no more than a read that the disk has refused."""
        return is_io_error(self.unlocated_damage_of(replica) or "")

    def unlocated_damage_of(self, replica: Replica) -> str | None:
        """Return the replica's damage that cannot be repaired entry by entry, if it has any."""
        generation, reason = self._unlocated_damage.get(replica.id, (None, None))
        return reason if generation == replica.row.generation else None

    def files_of(self, replica: Replica) -> list[DamagedFile]:
        return [file for file in self._files.values() if file.generation == replica.row.generation]

    @property
    def files(self) -> list[DamagedFile]:
        """All recorded files, including those of replicas that have been replaced or removed since."""
        return list(self._files.values())

    def replicas(self) -> list[Replica]:
        """Return the replicas that are known to be damaged, and forget the unlocated damage of those that are gone."""
        for group in list(self._unlocated_damage):
            if (replica := self._replica_of(group)) is None or self.unlocated_damage_of(replica) is None:
                del self._unlocated_damage[group]
        groups = {*self._unlocated_damage, *(file.group for file in self._files.values() if self.holder(file))}
        return list(filter(None, map(self._replica_of, sorted(groups))))

    def holder(self, file: DamagedFile) -> Replica | None:
        """Return the replica that `file` belongs to, unless its data has been replaced or removed."""
        replica = self._replica_of(file.group)
        return replica if replica is not None and replica.row.generation == file.generation else None
