"""Verifies the disk of a stopped node. Everything stored is read once and compared with what it depends on.

Nothing is repaired or changed. The checks cover:

    the directory     its owner, its permissions, and foreign files
    the sync checkpoint   both slots, and that every write that it lists as synced is present
    the node          the identity row
    each replica      see ``verify_log``
    the rest          rows and segment files that belong to no replica

A finding is an ERROR if something is lost or wrong, and a NOTE if a node would continue without loss.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, GroupId
from raftmq.node.io_interfaces import ReplicaRow, StorageError, StorageExhausted, StorageRefused
from raftmq.node.storage.data_directory import DataDirectory
from raftmq.node.storage.integrity_checks import decode_entry
from raftmq.node.storage.keys import (
    GENERATION_MAX,
    IDENTITY_KEY,
    REPLICA_FAMILIES,
    Family,
    decode_key_group,
    decode_number,
    generation_range,
)
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.node.storage.lost_write_detection import detect_loss
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.row_codec import DiskIdentity, UnknownFormat, decode_identity, decode_replica
from raftmq.node.storage.segments.files import DirectoryFiles, Files
from raftmq.node.storage.segments.logs import SegmentedLogs
from raftmq.node.storage.sync_checkpoint import SLOT_BYTES, MarkerLost, decode_checkpoint_record, read_sync_checkpoint
from raftmq.node.storage.verify_log import LogReport, check_replica


class Severity(Enum):
    """Whether a finding means that data is lost or wrong (ERROR), or is harmless (NOTE)."""

    ERROR = "error"
    NOTE = "note"


@frozen
class Finding:
    """One problem or remark from verifying a data directory."""

    severity: Severity
    place: str
    """The subject of the finding: "directory", "marker", "database", "node", or "group N"."""
    text: str


@dataclass(slots=True)
class Report:
    """The result of verifying a data directory. ``identity`` is None if it could not be read."""

    directory: Path
    identity: DiskIdentity | None = None
    replicas: list[LogReport] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)

    @property
    def has_no_errors(self) -> bool:
        return all(finding.severity is Severity.NOTE for finding in self.findings)

    def add_error(self, place: str, text: str) -> None:
        self.findings.append(Finding(Severity.ERROR, place, text))

    def add_note(self, place: str, text: str) -> None:
        self.findings.append(Finding(Severity.NOTE, place, text))


def verify(path: Path) -> Report:
    """Check the data directory of a stopped node.

    Raises StorageRefused if it cannot be checked: it does not exist, is not raftmq's, is in use, has an unknown
    version, or is not readable by this user.
    """
    if not path.is_dir():
        raise StorageRefused(f"there is no directory {path}")
    directory = DataDirectory(path, create=False)
    try:
        if not directory.has_sync_checkpoint and not directory.has_database:
            raise StorageRefused(
                f"{path} is not a raftmq data directory: it contains neither a sync checkpoint nor a database"
            )
        report = Report(path)
        for problem in directory.problems():
            report.add_note("directory", problem)
        _check_data_directory(directory, report)
    except (UnknownFormat, StorageExhausted, OSError) as reason:
        raise StorageRefused(f"{path} cannot be checked: {reason}") from reason
    finally:
        directory.release()
    return report


def _check_data_directory(directory: DataDirectory, report: Report) -> None:
    try:
        database = Database(directory.database, Tuning(), create=False, read_only=True, repair_copies=True)
    except StorageError as error:
        report.add_error("database", str(error))
        return
    for name in database.repaired_copies:
        report.add_error(
            "database", f"{name} is damaged, but the node can repair it: start it with this data directory"
        )
    try:
        report.identity = _check_identity(database, report)
        _check_sync_checkpoint(directory, database, report)
        _check_replicas(database, DirectoryFiles(directory.segments), report)
    finally:
        database.close(flush=False)
    _check_wal_end(directory, report, is_damaged=bool(database.repaired_copies))


def _check_identity(database: Database, report: Report) -> DiskIdentity | None:
    try:
        value = database.get(Family.NODE, IDENTITY_KEY)
        if value is None:
            report.add_error("node", "the database has no node identity: the identity row is missing")
            return None
        return decode_identity(value)
    except UnknownFormat:
        raise
    except StorageError as error:
        report.add_error("node", str(error))
        return None


def _check_sync_checkpoint(directory: DataDirectory, database: Database, report: Report) -> None:
    try:
        store_id, mark = read_sync_checkpoint(directory.marker)
    except MarkerLost as problem:
        report.add_error("marker", f"{problem}: cannot check whether synced writes are missing")
        return
    content = directory.marker.read_bytes()
    for number, at in enumerate((0, SLOT_BYTES), start=1):
        try:
            decode_checkpoint_record(content[at : at + SLOT_BYTES])
        except MarkerLost as problem:
            report.add_note(
                "marker", f"slot {number}: {problem}; the other slot is intact, which is normal after a crash"
            )
    identity = report.identity
    if identity is None:
        return
    if store_id != identity.store_id:
        report.add_error(
            "marker", f"it belongs to store {store_id:x}, but the database belongs to store {identity.store_id:x}"
        )
    elif lost := detect_loss(mark, identity.boot_count, database.sequence):
        report.add_error("database", f"synced writes are missing: {lost}")


def _check_wal_end(directory: DataDirectory, report: Report, *, is_damaged: bool) -> None:
    """Check the end of the write-ahead log. This runs last, so that the database is not open twice."""
    try:
        database = Database(
            directory.database, Tuning(), create=False, read_only=True, whole=True, repair_copies=is_damaged
        )
        database.close(flush=False)
    except StorageError:
        report.add_note(
            "database",
            "the write-ahead log does not end with a whole record, which is normal after a crash; synced writes "
            "were checked against the sync checkpoint",
        )


def _check_replicas(database: Database, files: Files, report: Report) -> None:
    logs = SegmentedLogs(StoredLogs(database), files)
    generations: set[Generation] = set()
    for row in _read_replica_rows(database, report):
        generations.add(row.generation)
        place = f"group {row.group}"
        if row.damaged is not None:
            generations.add(row.damaged)
            report.add_error(
                place,
                f"it was found damaged, and has not caught up yet. {_describe_set_aside_copy(database, logs, row)}",
            )
        if row.installing is not None:
            generations.add(row.installing)
            report.add_note(
                place, "a snapshot was being received when the node stopped: the next start removes the partial data"
            )
        checked = check_replica(database, logs, row)
        report.replicas.append(checked)
        for text in checked.problems:
            report.add_error(place, text)
        for text in checked.notes:
            report.add_note(place, text)
    left: dict[int, list[str]] = {}
    for family in REPLICA_FAMILIES:
        try:
            for generation in _stored_generations(database, family):
                if generation not in generations:
                    left.setdefault(generation, []).append(family.value)
        except StorageError as error:
            report.add_error("database", f"{family.value}: {error}")
    for generation, families in sorted(left.items()):
        report.add_note(
            "database", f"generation {generation} belongs to no replica: leftover data in {', '.join(families)}"
        )
    if orphans := logs.catalog.unlisted_files(files.names()):
        report.add_note("database", f"{len(orphans)} segment files belong to no log: the next start removes them")


def _describe_set_aside_copy(database: Database, logs: SegmentedLogs, row: ReplicaRow) -> str:
    """Say what the copy of a replica's data holds that its rebuild has set aside."""
    assert row.damaged is not None
    what = f"Its old data (generation {row.damaged}) is kept until then"
    try:
        segments = logs.catalog.get(row.damaged)
        with database.scan(Family.LOG, *generation_range(row.damaged), backwards=True) as cursor:
            last = cursor.next()
        ends = [] if last is None else [decode_entry(row.damaged, last[1], None).next_offset]
    except StorageError as error:
        return f"{what}, but cannot be read: {error}"
    end = max([*ends, *(segment.next_offset for segment in segments)], default=0)
    return f"{what}: it reaches offset {end:,}, with {len(segments):,} segment files"


def _read_replica_rows(database: Database, report: Report) -> Iterator[ReplicaRow]:
    try:
        with database.scan(Family.RAFT, b"", b"\xff" * 9) as cursor:
            stored = list(cursor)
    except StorageError as error:
        report.add_error("database", f"the replicas' metadata cannot be read: {error}")
        return
    for key, value in stored:
        group: GroupId | str = key.hex()
        try:
            group = decode_key_group(key)
            row = decode_replica(value)
            if row.group != group:
                raise StorageError(f"the replica's stored metadata belongs to Raft group {row.group}")
        except UnknownFormat:
            raise
        except StorageError as error:
            report.add_error(f"group {group}", str(error))
        else:
            yield row


def _stored_generations(database: Database, family: Family) -> Iterator[int]:
    """Yield the ids of the copies of replica data that the column family `family` holds."""
    begin = generation_range(Generation(0))[0]
    end = generation_range(Generation(GENERATION_MAX))[1]
    with database.scan(family, begin, end) as cursor:
        while (row := cursor.next()) is not None:
            generation = Generation(decode_number(row[0][:8]))
            yield generation
            cursor.seek(generation_range(generation)[1])
