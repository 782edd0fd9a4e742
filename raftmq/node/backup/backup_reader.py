"""Reads a backup and checks it: log entries must be contiguous, each state must match its log, and the metadata must be
replayable."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, takewhile
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, Offset, PartitionId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.image import MetadataImage, PartitionRecord, TopicRecord
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.log_entry import CHAIN_START, CorruptEntry, LogEntry, is_chain_hash_valid
from raftmq.core.records.state_machine import PoisonEntry, TopicKind
from raftmq.core.state_machine_factory import AnyMachine, LogMachine, new_machine
from raftmq.node.backup.file_format import (
    DamagedBackup,
    FileEntry,
    LostRecords,
    Manifest,
    MissingPartition,
    NoBackup,
    read_manifest,
    read_parts,
)
from raftmq.node.backup.late_batches import append_late_batches, is_plain_batch
from raftmq.node.backup.lost_records import GapFiller
from raftmq.node.io_interfaces import (
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotSegment,
    SnapshotState,
    StateKind,
    WriteOp,
)
from raftmq.node.replica.snapshots.install import IncomingSnapshot

NOT_THERE = "it was not on the disk that was backed up"
METADATA_GENERATION = Generation(CONTROLLER_GROUP + 1)
"""The storage generation (the id of a replica's copy on disk) to which a restore writes the metadata."""


class MetadataReplayer:
    """Rebuilds the cluster metadata by replaying the parts of a backup's metadata file.

    If the cluster had truncated its metadata log or lost an entry of it, the file starts with a snapshot: head, state,
    end, and the entries up to the index of the state. Otherwise it starts with the first entry of the log. Later
    entries follow in both cases.
    """

    def __init__(self) -> None:
        self._machine = MetadataMachine()
        self.end: LogEntry | None = None
        self.state_ops: list[WriteOp] = []
        """The writes that restore the state of `snapshot`."""
        self.snapshot: IncomingSnapshot[AnyMachine] | None = None
        """The snapshot that the file starts with, if any."""
        self._snapshot_end: SnapshotEnd | None = None

    @property
    def image(self) -> MetadataImage:
        return self._machine.image

    @property
    def next_index(self) -> LogIndex:
        return LogIndex(self._machine.applied_index + 1)

    def apply_part(self, part: SnapshotPart) -> None:
        """Apply the next part of the backup's metadata file: a piece of a snapshot, or log entries. Raises
        CorruptEntry, or PoisonEntry for entries that this version does not understand.
        """
        if self.snapshot is not None and not self.snapshot.is_whole:
            self._continue_snapshot(self.snapshot, part)
        elif isinstance(part, SnapshotEntries):
            self._replay(part.entries)
        elif isinstance(part, SnapshotHead) and self.end is None:
            self.snapshot = IncomingSnapshot(METADATA_GENERATION, part, MetadataMachine)
        else:
            raise CorruptEntry("expected a log entry, but found another kind of data")

    def _continue_snapshot(self, snapshot: IncomingSnapshot[AnyMachine], part: SnapshotPart) -> None:
        if isinstance(part, SnapshotHead):
            raise CorruptEntry("the snapshot has a second header")
        if isinstance(part, SnapshotEnd):
            self._snapshot_end = part  # It can only be checked after the entries.
        elif isinstance(part, SnapshotState):
            self.state_ops += snapshot.accept_part(part)
        else:
            snapshot.accept_part(part)
        if self._snapshot_end is not None and snapshot.next_index > snapshot.meta.index:
            snapshot.accept_end_part(self._snapshot_end)
            assert isinstance(snapshot.machine, MetadataMachine)
            self._machine, self.end = snapshot.machine, snapshot.end

    def _replay(self, entries: Iterable[LogEntry]) -> None:
        for entry in entries:
            previous_chain = CHAIN_START if self.end is None else self.end.chain
            if entry.index != self.next_index or not is_chain_hash_valid(previous_chain, entry):
                raise CorruptEntry(f"entry {entry.index} does not follow from the previous entry of the metadata log")
            if entry.is_placeholder:
                raise CorruptEntry(f"entry {entry.index} was lost, and the backup has no state that includes it")
            self._machine.apply(entry)
            self.end = entry


@frozen
class PartitionContents:
    """A partition in a backup, with its metadata and its files."""

    topic: TopicRecord
    partition: PartitionRecord
    file: FileEntry
    tail: FileEntry | None = None
    lost: tuple[LostRecords, ...] = ()

    @property
    def key(self) -> TopicPartition:
        return TopicPartition(self.topic.topic_id, self.partition.partition)

    @property
    def name(self) -> str:
        return f"partition {self.partition.partition} of {self.topic.name}"


@frozen
class Backup:
    """A backup whose manifest and metadata have been read."""

    directory: Path
    manifest: Manifest
    metadata: MetadataReplayer
    partitions: tuple[PartitionContents, ...]
    """The partitions, sorted by topic id and partition number."""
    missing: tuple[MissingPartition, ...]
    """Partitions that could not be read, in the same order. They are restored without records."""
    left_out: tuple[TopicRecord, ...]
    """Topics that were created during the backup. They are not restored."""
    excluded: tuple[TopicRecord, ...] = ()
    """Topics that the user does not want restored."""

    def ends(self) -> dict[TopicPartition, Offset]:
        """Return the next offset of every user partition at the cut."""
        ends = {
            held.key: _read_end_offset(self.directory, held)
            for held in self.partitions
            if held.topic.kind is TopicKind.RECORDS
        }
        return ends | {
            TopicPartition(self.metadata.image.topics[missing.topic].topic_id, PartitionId(missing.partition)): Offset(
                0
            )
            for missing in self.missing
        }

    def metadata_entries(self) -> Iterator[SnapshotEntries]:
        parts = read_parts(self.directory, self.manifest.files[0])
        return (part for part in parts if isinstance(part, SnapshotEntries))


def open_backup(directory: Path, topics: Container[str] | None = None) -> Backup:
    """Read the manifest and the metadata, but not the partitions yet. With `topics`, all other topics of users are
    excluded. Raises NoBackup and DamagedBackup.
    """
    manifest = read_manifest(directory)
    files = {GroupId(file.group): file for file in manifest.files}
    if not manifest.files or manifest.files[0].group != CONTROLLER_GROUP:
        raise DamagedBackup("the backup's manifest lists no metadata file")
    metadata = MetadataReplayer()
    try:
        for part in read_parts(directory, manifest.files[0]):
            metadata.apply_part(part)
    except CorruptEntry as error:
        raise DamagedBackup(f"the metadata is damaged: {error}") from error
    except PoisonEntry as error:
        raise NoBackup(f"this raftmq is older than the cluster that was backed up: {error}") from error
    if metadata.end is None:
        raise DamagedBackup("the metadata is damaged: part of it is missing from the backup")
    for file in manifest.files[1:]:
        if file.group not in metadata.image.groups:
            raise DamagedBackup(f"the metadata is damaged: it lacks partition {file.partition} of {file.topic}")
    problems = {GroupId(missing.group): missing.problem for missing in manifest.missing}
    tails = {GroupId(file.group): file for file in manifest.tails}
    held: list[PartitionContents] = []
    missing: list[MissingPartition] = []
    left_out: list[TopicRecord] = []
    excluded: list[TopicRecord] = []
    for topic in sorted(metadata.image.topics.values(), key=lambda topic: topic.topic_id):
        if topics is not None and topic.kind is TopicKind.RECORDS and topic.name not in topics:
            excluded.append(topic)
            continue
        if not any(partition.group in files or partition.group in problems for partition in topic.partitions):
            left_out.append(topic)
            continue
        for partition in topic.partitions:
            if partition.group in files:
                lost = tuple(loss for loss in manifest.lost if loss.group == partition.group)
                held.append(
                    PartitionContents(topic, partition, files[partition.group], tails.get(partition.group), lost)
                )
            else:
                why = problems.get(partition.group, NOT_THERE)
                missing.append(MissingPartition(partition.group, topic.name, partition.partition, why))
    return Backup(directory, manifest, metadata, tuple(held), tuple(missing), tuple(left_out), tuple(excluded))


class PartitionFileReader:
    """Reads one partition from a backup. Its methods raise DamagedBackup if the file is damaged or incomplete."""

    def __init__(self, directory: Path, held: PartitionContents, generation: Generation) -> None:
        self._directory = directory
        self._contents = held
        self._name = held.name
        self._parts = read_parts(directory, held.file)
        self._state_parts: list[SnapshotState] = []
        head = next(self._parts, None)
        if not isinstance(head, SnapshotHead):
            raise DamagedBackup(f"{self._name} does not begin with a header")
        for part in self._parts:
            if isinstance(part, SnapshotEnd):
                self._end = part
                break
            if not isinstance(part, SnapshotState):
                raise DamagedBackup(f"{self._name} has no complete snapshot before its log")
            self._state_parts.append(part)
        else:
            raise DamagedBackup(f"{self._name} has no complete snapshot")
        self._snapshot_head = head
        with _report_damage_in(self._name):
            self.snapshot = IncomingSnapshot(generation, head, partial(new_machine, held.topic.kind))

    def final_machine(self) -> AnyMachine:
        """Return the state machine as of the backup's last entry. Call this after ``entries`` is exhausted."""
        if self._contents.tail is None:
            return self.snapshot.machine
        machine = rebuild_state_machine(self._directory, self._contents)
        for entry in read_late_batches(self._directory, self._contents):
            machine.apply(entry)
        return machine

    def entries(self) -> Iterator[list[WriteOp]]:
        """Yield the storage writes that restore this partition's compacted segment, log and state, one part of the
        backup file at a time. After the last part, the whole partition has been checked.
        """
        gaps = GapFiller(self._snapshot_head, self._contents.lost)
        for part in self._parts:
            if not isinstance(part, SnapshotSegment | SnapshotEntries):
                raise DamagedBackup(f"{self._name}: expected a log entry, but found another kind of data")
            with _report_damage_in(self._name):
                if self._contents.lost and isinstance(part, SnapshotEntries):
                    ops = self.snapshot.accept_part(SnapshotEntries(tuple(gaps.take(part.entries))))
                else:
                    ops = self.snapshot.accept_part(part)
            yield ops
        for state in self._state_parts:
            with _report_damage_in(self._name):
                ops = self.snapshot.accept_part(state)
            yield ops
        with _report_damage_in(self._name):
            self.snapshot.accept_end_part(self._end)
        if not self._snapshot_head.base and self.snapshot.machine.log_start_offset < self._snapshot_head.anchor.offset:
            raise DamagedBackup(f"{self._name}: the backup lacks the records that were in the object store")


def read_tail(directory: Path, held: PartitionContents) -> Iterator[tuple[LogEntry, ...]]:
    """Yield, in chunks, the log entries between a partition's state snapshot and the cut. Raises DamagedBackup."""
    for chunk in _read_tail_file(directory, held):
        assert held.tail is not None
        if entries := tuple(entry for entry in chunk if entry.index <= held.tail.last_index):
            yield entries


def read_late_batches(directory: Path, held: PartitionContents) -> Iterator[LogEntry]:
    """Yield the entries with which a restore continues a partition's log after the cut (``late_batches``). Raises
    DamagedBackup.
    """
    if held.tail is None or held.topic.kind is not TopicKind.RECORDS:
        return
    cut_chain = _read_head(directory, held).chain
    entries = chain.from_iterable(_read_tail_file(directory, held))
    for entry in entries:
        if entry.index <= held.tail.last_index:
            cut_chain = entry.chain
        elif is_plain_batch(entry):
            machine = rebuild_state_machine(directory, held)
            assert isinstance(machine, PartitionMachine)
            yield from append_late_batches(machine, cut_chain, chain([entry], filter(is_plain_batch, entries)))


def _read_tail_file(directory: Path, held: PartitionContents) -> Iterator[tuple[LogEntry, ...]]:
    if held.tail is None:
        return
    head = _read_head(directory, held)
    index = head.meta.index
    previous_chain = head.chain
    for part in _entries_of(read_parts(directory, held.tail, is_tail=True)):
        for entry in part.entries:
            if entry.index != index + 1 or entry.is_placeholder or not is_chain_hash_valid(previous_chain, entry):
                raise DamagedBackup(f"{held.name}: entry {entry.index} does not follow from the previous entry")
            index = entry.index
            previous_chain = entry.chain
        yield part.entries
    if index < held.tail.last_index:
        raise DamagedBackup(f"{held.name}: the log ends before entry {held.tail.last_index}")


def _read_head(directory: Path, held: PartitionContents) -> SnapshotHead:
    head = next(read_parts(directory, held.file), None)
    if not isinstance(head, SnapshotHead):
        raise DamagedBackup(f"{held.name} does not begin with a header")
    return head


def read_entries(directory: Path, held: PartitionContents) -> Iterator[LogEntry]:
    """Yield a partition's log entries up to the cut. Raises DamagedBackup."""
    for part in read_parts(directory, held.file):
        if isinstance(part, SnapshotEntries):
            yield from part.entries
    for entries in read_tail(directory, held):
        yield from entries


def read_state(parts: Iterator[SnapshotPart], kind: TopicKind, name: str) -> LogMachine:
    """Return the state snapshot at the start of a partition's backup file. Raises DamagedBackup, with `name` in the
    message."""
    machine = new_machine(kind)
    state = takewhile(lambda part: not isinstance(part, SnapshotEnd), parts)
    try:
        machine.restore([row for part in state if isinstance(part, SnapshotState) for row in part.rows])
    except (AssertionError, ValueError) as error:
        raise DamagedBackup(f"{name}: the state cannot be read: {error}") from error
    return machine


def rebuild_state_machine(directory: Path, held: PartitionContents) -> LogMachine:
    """Rebuild a partition's state machine from the backup, by loading its state snapshot and replaying the later
    entries. Raises DamagedBackup, and NoBackup if this version does not understand these entries.
    """
    machine = read_state(read_parts(directory, held.file), held.topic.kind, held.name)
    try:
        for entries in read_tail(directory, held):
            for entry in entries:
                machine.apply(entry)
    except PoisonEntry as error:
        raise NoBackup(f"this raftmq is older than the cluster that was backed up: {error}") from error
    return machine


@contextmanager
def _report_damage_in(name: str) -> Iterator[None]:
    """Convert CorruptEntry to DamagedBackup, and prefix the error message with `name`."""
    try:
        yield
    except CorruptEntry as error:
        raise DamagedBackup(f"{name}: {error}") from error


@frozen
class PartitionCheck:
    """The result of checking one partition. `problem` describes its damage, or is empty."""

    held: PartitionContents
    first_offset: Offset = Offset(0)
    """The offset of the first record that can be read."""
    next_offset: Offset = Offset(0)
    problem: str = ""


@frozen
class BackupCheck:
    """The result of checking a whole backup."""

    manifest: Manifest
    partitions: tuple[PartitionCheck, ...]
    missing: tuple[MissingPartition, ...] = ()

    @property
    def is_damaged(self) -> bool:
        """Whether the backup's files are corrupt, so that it cannot be restored."""
        return any(partition.problem for partition in self.partitions)

    @property
    def is_sound(self) -> bool:
        """Whether the backup is undamaged and has all partitions and records."""
        return not (self.is_damaged or self.missing or self.manifest.lost)


def check(directory: Path, on_progress: Callable[[int], None] = lambda _: None) -> BackupCheck:
    """Check all partitions of a backup. Raises NoBackup, and DamagedBackup if the manifest or the metadata cannot be
    used. `on_progress` is called with the number of bytes checked so far."""
    backup = open_backup(directory)
    checked = []
    size = backup.manifest.files[0].bytes
    for held in backup.partitions:
        checked.append(_check_partition(directory, held))
        size += held.file.bytes
        on_progress(size)
    return BackupCheck(backup.manifest, tuple(checked), backup.missing)


def _check_partition(directory: Path, held: PartitionContents) -> PartitionCheck:
    try:
        parts = PartitionFileReader(directory, held, Generation(1))
        for _ in parts.entries():
            pass
        machine = parts.final_machine()
    except DamagedBackup as damage:
        return PartitionCheck(held, problem=str(damage))
    return PartitionCheck(held, machine.log_start_offset, machine.next_offset)


def _read_end_offset(directory: Path, held: PartitionContents) -> Offset:
    """Return the next offset of a partition at the cut. Only the entries after its state snapshot are read or, if
    there are none, the start of the snapshot.
    """
    if ends := [entries[-1].next_offset for entries in read_tail(directory, held)]:
        return ends[-1]
    for part in read_parts(directory, held.file):
        if isinstance(part, SnapshotState):
            machine = PartitionMachine()
            machine.restore([row for row in part.rows if row[0] is StateKind.APPLIED])
            return machine.next_offset
    raise DamagedBackup(f"the backup of {held.name} contains no state snapshot")


def _entries_of(parts: Iterator[SnapshotPart]) -> Iterator[SnapshotEntries]:
    for part in parts:
        if not isinstance(part, SnapshotEntries):
            raise DamagedBackup("expected a log entry, but found another kind of data")
        yield part
