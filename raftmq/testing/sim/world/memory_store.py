"""A fast, deterministic in-memory ``io_interfaces.Store`` for the simulator, with fault injection.

The caller decides the effect of a power failure. ``crash`` discards unsynced writes, except for a prefix of whole
batches that the operating system may already have written. On request it also discards synced batches, to simulate a
disk that ignores fsync or a truncated write-ahead log. ``reopen`` simulates the next start of the process. The
identity, boot count, sync checkpoint and suspect flags use the same code as RocksStore.

The state is an image plus a journal of the batches after it; ``_image`` is what reads see, ``Disk.base`` lags behind by
the journal. Entries are immutable and shared, so that both together cost little more than one.
"""

from __future__ import annotations

import errno
import os
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random

from raftmq.common.ids import BootCount, Generation, GroupId, LogIndex, NodeId, Offset, StoreId, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import (
    BatchRow,
    DropReplica,
    DropState,
    PutCompacted,
    PutEntries,
    PutNodeValue,
    PutReplica,
    PutState,
    ReplicaRow,
    RowKind,
    StorageError,
    StorageRefused,
    StorageStalled,
    StoreIdentity,
    TrimBefore,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.storage.integrity_checks import decode_entry, verify_entries
from raftmq.node.storage.keys import node_key
from raftmq.node.storage.lost_write_detection import detect_loss, first_mark, mark_suspect, next_boot_count
from raftmq.node.storage.row_codec import DiskIdentity
from raftmq.node.storage.segments.tail_sizes import TailSizes
from raftmq.node.storage.sync_checkpoint import SyncCheckpointRecord
from raftmq.testing.sim.world.memory_files import MemoryFiles


@dataclass(slots=True)
class MemoryLog:
    """The in-memory log of one stored copy of a replica's data. ``batches`` are its data entries."""

    entries: list[LogEntry] = field(default_factory=list)
    batches: list[LogEntry] = field(default_factory=list)
    next_index: LogIndex | None = None

    def copy(self) -> MemoryLog:
        return MemoryLog(self.entries.copy(), self.batches.copy(), self.next_index)

    def position(self, index: LogIndex) -> int:
        """Return the position that `index` has, or would have, in ``entries``."""
        first = self.entries[0].index if self.entries else index
        return min(max(index - first, 0), len(self.entries))

    def batch_position_from(self, offset: int) -> int:
        """Return the position in ``batches`` of the first batch that begins at or after `offset`."""
        return bisect_left(self.batches, offset, key=lambda batch: batch.base_offset)

    def append(self, entries: Sequence[LogEntry]) -> None:
        for entry in entries:
            assert self.next_index in (None, entry.index), (
                f"entry {entry.index} cannot follow entry {self.next_index} - 1"
            )
            self.entries.append(entry)
            self.next_index = LogIndex(entry.index + 1)
            if entry.kind is EntryKind.DATA:
                assert entry.count > 0, f"data entry {entry.index} has no records"
                self.batches.append(entry)
            else:
                assert not entry.payload, f"entry {entry.index} is no data and has a payload"

    def truncate(self, index: LogIndex, offset: Offset) -> None:
        if self.next_index is None or index >= self.next_index:
            return
        del self.entries[self.position(index) :]
        del self.batches[self.batch_position_from(offset) :]
        self.next_index = index

    def trim(self, index: LogIndex, offset: Offset) -> None:
        del self.entries[: self.position(index)]
        del self.batches[: self.batch_position_from(offset)]
        if (self.next_index or 0) < index:
            self.next_index = index


@dataclass(slots=True)
class CompactedSegmentRows:
    """The in-memory keys and values of one replica's compacted segment (the ``held`` column family)."""

    values: dict[bytes, bytes] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)
    """The keys in sorted order."""

    def copy(self) -> CompactedSegmentRows:
        return CompactedSegmentRows(self.values.copy(), self.keys.copy())

    def put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            if self.values.pop(key, None) is not None:
                del self.keys[bisect_left(self.keys, key)]
            return
        if key not in self.values:
            insort(self.keys, key)
        self.values[key] = value

    def range(self, begin: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        keys = self.keys[bisect_left(self.keys, begin) : bisect_left(self.keys, end)]
        return [(key, self.values[key]) for key in keys]


@dataclass(slots=True)
class DiskImage:
    """The contents of the simulated disk at one moment."""

    disk: DiskIdentity
    logs: dict[Generation, MemoryLog] = field(default_factory=dict)
    rows: dict[GroupId, ReplicaRow] = field(default_factory=dict)
    states: dict[Generation, dict[tuple[RowKind, bytes], bytes]] = field(default_factory=dict)
    held: dict[Generation, CompactedSegmentRows] = field(default_factory=dict)
    node: dict[bytes, bytes] = field(default_factory=dict)

    def copy(self) -> DiskImage:
        return DiskImage(
            self.disk,
            {generation: log.copy() for generation, log in self.logs.items()},
            self.rows.copy(),
            {generation: rows.copy() for generation, rows in self.states.items()},
            {generation: held.copy() for generation, held in self.held.items()},
            self.node.copy(),
        )

    def apply(self, ops: Sequence[WriteOp | DiskIdentity]) -> None:
        for op in ops:
            match op:
                case PutEntries(generation, entries):
                    self.logs.setdefault(generation, MemoryLog()).append(entries)
                case TruncateFrom(generation, index, offset):
                    self.logs.setdefault(generation, MemoryLog()).truncate(index, offset)
                case TrimBefore(generation, _, end):
                    self.logs.setdefault(generation, MemoryLog()).trim(end.index, end.offset)
                case PutReplica(row):
                    self.rows[row.group] = row
                case DropReplica(group, generation):
                    self._drop_generation(group, generation)
                case PutState(generation, kind, key, None):
                    self.states.get(generation, {}).pop((kind, key), None)
                case PutState(generation, kind, key, bytes() as value):
                    self.states.setdefault(generation, {})[kind, key] = value
                case DropState(generation, kind, begin, end):
                    rows = self.states.get(generation, {})
                    for key in _state_keys(rows, kind, begin, end):
                        del rows[kind, key]
                case PutCompacted(generation, changes):
                    held = self.held.setdefault(generation, CompactedSegmentRows())
                    for key, kept in changes:
                        held.put(key, kept)
                case PutNodeValue(name, value):
                    self.node[node_key(name)] = value
                case DiskIdentity():
                    self.disk = op

    def _drop_generation(self, group: GroupId, generation: Generation) -> None:
        self.logs.pop(generation, None)
        self.states.pop(generation, None)
        self.held.pop(generation, None)
        if group in self.rows and self.rows[group].generation == generation:
            del self.rows[group]


def _state_keys(
    rows: dict[tuple[RowKind, bytes], bytes], kind: RowKind, begin: bytes, end: bytes | None
) -> list[bytes]:
    return sorted(key for row_kind, key in rows if row_kind == kind and begin <= key and (end is None or key < end))


NO_LOG = MemoryLog()
NOTHING_HELD = CompactedSegmentRows()


_KEPT_SYNCED = 64
"""Maximum number of synced batches that ``crash`` can lose. Older ones are merged into the base image."""


@dataclass(slots=True)
class Disk:
    """The simulated disk, which outlives a process. ``journal[:synced]`` is durable, and ``sequence`` counts all
    batches ever written."""

    base: DiskImage
    mark: SyncCheckpointRecord
    files: MemoryFiles
    """The segment files. The store itself uses them only to inject faults."""
    journal: list[Sequence[WriteOp | DiskIdentity]] = field(default_factory=list)
    synced: int = 0
    sequence: int = 0
    damaged: set[tuple[Generation, LogIndex]] = field(default_factory=set)

    def copy(self) -> Disk:
        """Return a copy of the simulated disk that has only its synced writes."""
        sequence = self.sequence - (len(self.journal) - self.synced)
        journal = self.journal[: self.synced]
        return Disk(self.base.copy(), self.mark, self.files.copy(), journal, self.synced, sequence, set(self.damaged))

    def node_value(self, name: str) -> bytes | None:
        """Return the durable value of a key in the ``node`` column family."""
        for ops in reversed(self.journal[: self.synced]):
            for op in ops:
                if isinstance(op, PutNodeValue) and op.name == name:
                    return op.value
        return self.base.node.get(node_key(name))


class MemoryStore:
    """One process's ``io_interfaces.Store`` on a simulated disk. It is not thread-safe."""

    def __init__(self, *, node: NodeId, store_id: StoreId) -> None:
        """Create a store on a new, empty simulated disk. The caller derives `store_id` from the simulation's random
        seed."""
        assert store_id > 0
        image = DiskImage(DiskIdentity(node, store_id, BootCount(0)))
        mark = SyncCheckpointRecord(BootCount(0), 0, Term(0), 0)
        self._load_from_disk(Disk(image, mark, MemoryFiles(store_id)))

    def _load_from_disk(self, disk: Disk) -> None:
        self._disk = disk
        self._image = disk.base.copy()
        for ops in disk.journal:
            self._image.apply(ops)
        self._failure: str | None = None
        self._stall_next = self._fail_write_next = self._fail_sync_next = False
        self._flip: int | None = None
        self.tail_sizes = TailSizes()
        self.refuses_reads = False
        """Whether reads of logs and states fail with an I/O error. The data stays intact."""
        self.corrupted = 0
        """Number of this process's reads that were refused, or returned corrupted data."""
        self._pending: SyncCheckpointRecord | None = None
        self._boot(self._image.disk)

    def _boot(self, before: DiskIdentity) -> None:
        mark = self._disk.mark
        self.suspect_reason = detect_loss(mark, before.boot_count, self._disk.sequence)
        """A readable reason why this open found the disk suspect, or None."""
        disk = replace(before, boot_count=next_boot_count(mark, before.boot_count))
        ops: list[WriteOp | DiskIdentity] = []
        if self.suspect_reason is not None:
            suspicion = mark_suspect(self.replicas(), mark, before.lost)
            disk = replace(disk, lost=suspicion.lost)
            ops.extend(PutReplica(row) for row in suspicion.rows)
        ops.append(disk)
        self._apply_and_journal(ops)
        self._disk.synced = len(self._disk.journal)
        mark = self._disk.mark = first_mark(disk, mark, self.replicas(), self._disk.sequence)
        self._term = mark.term
        self._groups = mark.groups
        self.identity = StoreIdentity(disk.store_id, disk.boot_count, self.suspect_reason is not None, disk.lost)

    # -- faults ----------------------------------------------------------------------------------------------------

    def stall_next_write(self) -> None:
        """Make the next write raise StorageStalled and apply nothing."""
        self._stall_next = True

    def fail_next_write(self) -> None:
        """Make the next write raise StorageError. The failed write may still survive a ``crash``, depending on how many
        unsynced writes are kept."""
        self._fail_write_next = True

    def fail_next_sync(self) -> None:
        """Make the next sync, and every call after it, raise StorageError."""
        self._fail_sync_next = True

    def corrupt_next_read(self, bit: int | None) -> None:
        """Flip this bit in one of the entries or batches of the next read. None cancels the fault."""
        self._flip = bit

    def damage(self, generation: Generation, index: LogIndex) -> None:
        """Make this entry permanently unreadable."""
        self._disk.damaged.add((generation, index))

    def put_back(self, copy: Disk) -> None:
        """Replace the disk with an older copy. The store is dead afterwards, and ``reopen`` continues with the copy."""
        self._disk = copy
        self._failure = "the disk was put back from a copy"

    @property
    def disk(self) -> Disk:
        """The simulated disk, for observers and for copying."""
        return self._disk

    def kill(self) -> None:
        """Simulate the death of the process but not the machine: all writes survive, synced or not."""
        self._failure = "the process was killed"

    def crash(self, rng: Random | None = None, *, lose_synced: int = 0, torn: int | None = None) -> None:
        """Simulate a power cut: unsynced batches are lost, except for a prefix that `rng` chooses. Without `rng` all
        are lost.

        `torn` selects the unsynced batch that was being written, modulo their number. Batches are atomic, so it is lost
        with all later ones. With `lose_synced`, the disk also loses up to that number of the newest synced batches (64
        at most), and everything after them.

        The store is dead afterwards, and ``reopen`` continues with what is left.
        """
        disk = self._disk
        kept = disk.synced
        if lose_synced:
            kept = max(0, disk.synced - lose_synced)
        elif torn is not None:
            kept += torn % max(1, len(disk.journal) - disk.synced)
        elif rng is not None:
            kept += rng.randint(0, len(disk.journal) - disk.synced)
        disk.sequence -= len(disk.journal) - kept
        del disk.journal[kept:]
        disk.synced = kept
        disk.files.crash()
        self._failure = "the power was cut"

    @property
    def unsynced_batches(self) -> int:
        """The number of batches that were written but not synced."""
        return len(self._disk.journal) - self._disk.synced

    @property
    def max_losable_batches(self) -> int:
        """Maximum number of already synced write batches that ``crash`` can discard, to simulate a disk that ignores
        fsync.
        """
        return self._disk.synced

    @property
    def batches_after_checkpoint(self) -> int:
        """Number of synced batches that are newer than the sync checkpoint, the file that records the last synced
        write. Their loss cannot be detected.
        """
        disk = self._disk
        return disk.sequence - (len(disk.journal) - disk.synced) - disk.mark.sequence

    def reopen(self) -> MemoryStore:
        """Open this disk again as a restarted process would, after ``kill``, ``crash`` or ``close``."""
        if self._failure is None:
            raise StorageRefused("the simulated disk is in use: call close(), kill() or crash() first")
        store = MemoryStore.__new__(MemoryStore)
        store._load_from_disk(self._disk)
        return store

    # -- reads -----------------------------------------------------------------------------------------------------

    def node_value(self, name: str) -> bytes | None:
        self.check()
        return self._image.node.get(node_key(name))

    def replicas(self) -> list[ReplicaRow]:
        self.check()
        return [row for _, row in sorted(self._image.rows.items())]

    def scan_headers(self, generation: Generation, first: LogIndex) -> Iterator[LogEntry]:
        log = self._log(generation)
        entries = self._require_readable(generation, log.entries[log.position(first) :])
        return verify_entries(generation, first, (replace(e, payload=b"") if e.payload else e for e in entries))

    def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        log = self._log(generation)
        if first > last:
            return []
        stored: list[LogEntry] = []
        size = 0
        start = log.position(first)
        stop = log.position(LogIndex(last + 1))
        for entry in verify_entries(
            generation,
            first,
            self._require_readable(generation, self._apply_pending_bit_flip(generation, log.entries[start:stop])),
        ):
            size += entry.size
            if stored and size > max_bytes:
                return stored
            stored.append(entry)
        if len(stored) != last - first + 1:
            raise StorageError(
                f"a replica's stored log has no entry {first + len(stored)} (storage generation {generation}; the read "
                f"requested entries up to {last})"
            )
        return stored

    def read_oldest(self, generation: Generation, first: LogIndex, max_bytes: int, max_entries: int) -> list[LogEntry]:
        log = self._log(generation)
        entries = list[LogEntry]()
        at = log.position(first)
        for entry in self._require_readable(
            generation, self._apply_pending_bit_flip(generation, log.entries[at : at + max_entries])
        ):
            entries.append(entry)
            if (max_bytes := max_bytes - entry.size) <= 0:
                break
        return list(verify_entries(generation, None, entries))

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        log = self._log(generation)
        at = log.batch_position_from(offset + 1) - 1
        if offset >= end:
            return []
        if at < 0 or offset >= log.batches[at].next_offset:
            at += 1
            expected = None
        else:
            expected = log.batches[at].base_offset
        batches: list[BatchRow] = []
        size = 0
        found_on_disk = self._apply_pending_bit_flip(generation, log.batches[at : log.batch_position_from(end)])
        for entry in self._require_readable(generation, found_on_disk):
            if entry.base_offset != expected:
                missing = offset if expected is None else expected
                raise StorageError(
                    f"no batch holds offset {missing} in a replica's stored log (storage generation {generation})"
                )
            expected = entry.next_offset
            size += len(entry.payload) + len(entry.inline)
            if expected > end or (batches and size > max_bytes):
                break
            batches.append(BatchRow.of(entry))
        return batches

    @property
    def has_failed(self) -> bool:
        """Whether the store can no longer be read or written, so that its process must end."""
        return self._failure is not None

    @contextmanager
    def bypassing_faults(self, *, with_damage: bool = False) -> Iterator[None]:
        """Let an observer read everything as it was written or, with `with_damage`, as it is stored. The injected
        faults stay for the node."""
        disk = self._disk
        flip = self._flip
        self._flip = None
        damaged = disk.damaged
        disk.damaged = disk.damaged if with_damage else set()
        disk.files.is_intact = not with_damage
        read_error_rate = disk.files.read_error_rate
        disk.files.read_error_rate = 0.0
        refuses_reads = self.refuses_reads
        self.refuses_reads = False
        try:
            yield
        finally:
            self.refuses_reads = refuses_reads
            disk.files.read_error_rate = read_error_rate
            self._flip = flip
            disk.damaged = damaged
            disk.files.is_intact = False

    def _apply_pending_bit_flip(self, generation: Generation, entries: list[LogEntry]) -> list[LogEntry]:
        """Return `entries` with the injected bit flip, if one is pending. Raises StorageError if a checksum detects
        it."""
        if self._flip is None or not entries:
            return entries
        flip = self._flip
        self._flip = None
        self.corrupted += 1
        entry = entries[flip % len(entries)]
        row = bytearray(entry.row)
        payload = bytearray(entry.payload)
        damaged = payload if payload and flip & 1 else row
        damaged[flip % len(damaged)] ^= 1 << flip % 8
        read = decode_entry(generation, bytes(row), bytes(payload))
        return [read if stored is entry else stored for stored in entries]

    def offset_at(self, generation: Generation, wall_ms: int) -> Offset | None:
        batches = self._log(generation).batches
        at = bisect_left(batches, wall_ms, key=lambda batch: batch.wall_ms)
        return batches[at].base_offset if at < len(batches) else None

    def state(
        self, generation: Generation, kind: RowKind, begin: bytes = b"", end: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        self._check_readable()
        rows = self._image.states.get(generation, {})
        return iter([(key, rows[kind, key]) for key in _state_keys(rows, kind, begin, end)])

    def state_values(self, generation: Generation, kind: RowKind, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check_readable()
        rows = self._image.states.get(generation, {})
        return [rows.get((kind, key)) for key in keys]

    def scan_compacted(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._check_readable()
        return iter(self._image.held.get(generation, NOTHING_HELD).range(begin, end))

    def compacted_values(self, generation: Generation, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check_readable()
        values = self._image.held.get(generation, NOTHING_HELD).values
        return [values.get(key) for key in keys]

    def _require_readable(self, generation: Generation, entries: Sequence[LogEntry]) -> Iterator[LogEntry]:
        for entry in entries:
            if (generation, entry.index) in self._disk.damaged:
                self.corrupted += 1
                raise StorageError(f"Raft log entry {entry.index} is damaged (storage generation {generation})")
            yield entry

    # -- writes ----------------------------------------------------------------------------------------------------

    def write(self, ops: Sequence[WriteOp]) -> None:
        self.check()
        if self._stall_next:
            self._stall_next = False
            raise StorageStalled("simulated write stall")
        self._apply_and_journal(tuple(ops))
        for op in ops:
            match op:
                case PutReplica(row):
                    self._term = max(self._term, row.hard_state.term)
                    self._groups = max(self._groups, row.group + 1)
                case PutEntries(generation, entries) if entries:
                    self._term = max(self._term, entries[-1].term)
                    self.tail_sizes.note_appended(
                        generation, sum(len(stored.row) + len(stored.payload) for stored in entries)
                    )
                    if self._disk.damaged:  # the damage was to earlier entries at these indexes
                        self._disk.damaged.difference_update((generation, entry.index) for entry in entries)
        if self._fail_write_next:
            self._fail("a write failed")

    def sync(self) -> None:
        """Make all writes durable. As on a real disk, the sync checkpoint that detects lost writes becomes durable one
        sync later.
        """
        self.check()
        mark = self._disk.mark
        if not mark.covers(self._term, self._groups):
            self._disk.mark = mark._replace(term=self._term, groups=self._groups)
        self.settle()
        if self._fail_sync_next:
            self._fail("a sync failed")
        disk = self._disk
        disk.synced = len(disk.journal)
        self._pending = disk.mark._replace(sequence=disk.sequence)
        while disk.synced > _KEPT_SYNCED:
            disk.base.apply(disk.journal.pop(0))
            disk.synced -= 1

    def next_index(self, generation: Generation) -> LogIndex | None:
        return self._log(generation).next_index

    def has_room(self, size: int) -> bool:
        """Return True, so that the simulated disk fills up in the middle of a write."""
        return True

    def sync_log(self) -> None:
        self.check()
        if self._fail_sync_next:
            self._fail("a sync failed")
        self._disk.synced = len(self._disk.journal)

    @property
    def has_segments(self) -> bool:
        return self._image.disk.has_segments

    def allow_segments(self) -> None:
        self.check()
        self._apply_and_journal([replace(self._image.disk, has_segments=True)])

    def fail(self, what: str, error: Exception) -> StorageError:
        self._failure = what
        return StorageError(f"{what}: {error}")

    def settle(self) -> None:
        self.check()
        if self._pending is not None:
            self._disk.mark = self._pending._replace(term=self._term, groups=self._groups)
            self._pending = None

    def mark_all_suspect(self, term: Term, boot_count: BootCount, ops: Sequence[PutNodeValue]) -> None:
        self.check()
        before = self._image.disk
        suspicion = mark_suspect(self.replicas(), None, before.lost, term)
        disk = replace(before, boot_count=BootCount(max(boot_count, before.boot_count)), lost=suspicion.lost)
        self._apply_and_journal([*(PutReplica(row) for row in suspicion.rows), *ops, disk])
        self._disk.synced = len(self._disk.journal)

    def close(self) -> None:
        if self._failure is None:
            self.sync()
            self.settle()
            self._failure = "the store is closed"

    def _apply_and_journal(self, ops: Sequence[WriteOp | DiskIdentity]) -> None:
        self._image.apply(ops)
        self._disk.journal.append(ops)
        self._disk.sequence += 1

    def _log(self, generation: Generation) -> MemoryLog:
        self._check_readable()
        return self._image.logs.get(generation, NO_LOG)

    def _check_readable(self) -> None:
        self.check()
        if self.refuses_reads:
            self.corrupted += 1
            raise StorageError(f"a read of the in-memory store failed: {os.strerror(errno.EIO)}")

    def check(self) -> None:
        if self._failure is not None:
            raise StorageError(f"the in-memory store is unusable after an earlier failure: {self._failure}")

    def _fail(self, what: str) -> None:
        self._failure = what
        raise StorageError(what)
