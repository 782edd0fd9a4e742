"""Opens a data directory: verifies its owner and its integrity, and raises the boot count.

The first open of an empty directory writes a marker for boot 0 with a fresh store id, then the database, then its
identity row, and then a marker for boot 1. Each step is durable before the next, so after a crash at any point the next
open resumes where this one stopped. From the first step on, a missing marker or database means data loss, not an empty
directory.

Every open raises the boot count in the identity row, and flushes that row out of the write-ahead log, so that losing
the log cannot lose the identity. lost_write_detection.py handles a disk that has lost synced writes.

``begin_initialization`` prepares an empty directory with a given store id. Otherwise the first open picks a random one.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, NodeId, StoreId, Term
from raftmq.node.io_interfaces import ReplicaRow, StorageError, StorageRefused
from raftmq.node.storage.data_directory import DataDirectory
from raftmq.node.storage.keys import IDENTITY_KEY, Family, decode_key_group, replica_metadata_key
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.node.storage.lost_write_detection import detect_loss, first_mark, mark_suspect, next_boot_count
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.resource_exhaustion import is_io_error
from raftmq.node.storage.rocksdb_options import Tuning, segmented_payload_options
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.row_codec import (
    DiskIdentity,
    UnknownFormat,
    decode_identity,
    decode_replica,
    encode_identity,
    encode_replica,
)
from raftmq.node.storage.segment_directory import check_segment_directory
from raftmq.node.storage.segments.catalog import Catalog
from raftmq.node.storage.sync_checkpoint import (
    MarkerLost,
    SyncCheckpointFile,
    SyncCheckpointRecord,
    read_sync_checkpoint,
)

FOUNDING = SyncCheckpointRecord(BootCount(0), 0, Term(0), 0)
"""The sync checkpoint record of a directory whose first open has not completed."""

_START_OVER = (
    "Move the directory away: the node then starts with an empty disk, and must be admitted to the cluster again"
)


@frozen
class OpenedDirectory:
    """An open data directory. ``suspect_reason`` is None if no synced writes are missing."""

    database: Database
    marker: SyncCheckpointFile
    disk: DiskIdentity
    suspect_reason: str | None


@frozen
class _CheckpointContent:
    """The content of the sync checkpoint file at open. If ``mark`` is None, ``problem`` says why it is lost."""

    store_id: StoreId
    mark: SyncCheckpointRecord | None
    problem: str | None = None


def open_disk(directory: DataDirectory, node: NodeId, tuning: Tuning, parity: ParityFiles) -> OpenedDirectory:
    """Open the database and the sync checkpoint file of a data directory. Raises StorageRefused, StorageError or
    OSError, and then leaves nothing open."""
    marker = _read_or_create_checkpoint(directory)
    founding = marker.mark == FOUNDING
    parity.repair_before_open()
    try:
        database = Database(directory.database, tuning, create=founding, parity=parity)
    except StorageError:
        if founding or not parity.repair_all():
            raise
        database = Database(directory.database, tuning, create=False, parity=parity)
    try:
        before = _load_disk_identity(database, directory, node, marker)
        if before.has_segments:
            database.set_options(Family.PAYLOAD, segmented_payload_options(tuning))
        return _check_loss_and_record_boot(database, directory, before, marker)
    except BaseException:
        database.close(flush=False)
        raise
    finally:
        parity.catch_up()  # RocksDB has written table files and a manifest, even if the node cannot start.


def read_replicas(database: Database) -> list[ReplicaRow]:
    """Return the stored metadata of every replica, by Raft group. Raises StorageError, which names the group if it is
    known."""
    rows = []
    with database.scan(Family.RAFT, b"", b"\xff" * 9) as cursor:
        for key, value in cursor:
            try:
                row = decode_replica(value)
            except UnknownFormat:
                raise
            except StorageError as error:
                raise StorageError(f"Raft group {decode_key_group(key)}: {error}") from error
            if decode_key_group(key) != row.group:
                raise StorageError(
                    f"the replica metadata stored for Raft group {decode_key_group(key)} belongs to Raft group "
                    f"{row.group}"
                )
            rows.append(row)
    return rows


def _read_or_create_checkpoint(directory: DataDirectory) -> _CheckpointContent:
    if not directory.has_sync_checkpoint and not directory.has_database:
        store_id = StoreId(secrets.randbits(63) or 1)
        SyncCheckpointFile(directory.marker, store_id, FOUNDING).close()
        return _CheckpointContent(store_id, FOUNDING)
    try:
        marker = _CheckpointContent(*read_sync_checkpoint(directory.marker))
    except MarkerLost as problem:
        marker = _CheckpointContent(StoreId(0), None, str(problem))
    if marker.mark != FOUNDING and not directory.has_database:
        raise StorageRefused(
            f"{directory.path} has a sync checkpoint (the file that records the last synced write) but no database. "
            f"{_START_OVER}"
        )
    return marker


def _load_disk_identity(
    database: Database, directory: DataDirectory, node: NodeId, marker: _CheckpointContent
) -> DiskIdentity:
    """Return the disk's stored identity as the last open left it. On the first open its boot count is 0."""
    value = database.get(Family.NODE, IDENTITY_KEY)
    if value is None:
        if marker.mark != FOUNDING:
            raise StorageRefused(
                f"the database in {directory.path} has no node identity, so it has lost all its data. {_START_OVER}"
            )
        return DiskIdentity(node, marker.store_id, BootCount(0))
    identity = decode_identity(value)
    if identity.node != node:
        raise StorageRefused(
            f"{directory.path} is the data directory of node {identity.node}, not of node {node}: check the path, "
            "and the node's number in the configuration"
        )
    return identity


def _read_raft_state(database: Database, directory: DataDirectory, disk: DiskIdentity) -> list[ReplicaRow]:
    """Return the stored metadata of every replica, including its term and vote. Raises StorageRefused if any cannot be
    read; replica/repair/rebuilder.py explains why that cannot be repaired like other damage."""
    try:
        return read_replicas(database)
    except UnknownFormat:
        raise
    except StorageError as error:
        if is_io_error(error):
            raise
        raise StorageRefused(
            f"{directory.path} has lost the Raft state (terms and votes) of its replicas: {error}. It must not "
            f"rejoin the cluster. {_START_OVER}: start node {disk.node} with it, then run "
            f"'raftmq cluster repair-node {disk.node}'. Keep what was moved away until 'raftmq cluster status' shows "
            "all partitions in sync"
        ) from error


def mark_all_suspect(database: Database, term: Term, boot_count: BootCount, rows: dict[bytes, bytes]) -> None:
    """Mark every replica as possibly having lost writes (``io_interfaces.Store.mark_all_suspect``), and write the
    key-value pairs `rows` to the ``node`` column family.
    """
    value = database.get(Family.NODE, IDENTITY_KEY)
    assert value is not None, "an open database knows whose it is"
    before = decode_identity(value)
    suspicion = mark_suspect(read_replicas(database), None, before.lost, term)
    disk = replace(before, boot_count=BootCount(max(boot_count, before.boot_count)), lost=suspicion.lost)
    _write(database, suspicion.rows, {**rows, IDENTITY_KEY: encode_identity(disk)})


def _write(database: Database, replicas: Iterable[ReplicaRow], node: dict[bytes, bytes]) -> None:
    """Write replica metadata and key-value pairs of the ``node`` column family durably, in one batch."""
    batch = database.batch()
    for row in replicas:
        batch.put(Family.RAFT, replica_metadata_key(row.group), encode_replica(row))
    for key, value in node.items():
        batch.put(Family.NODE, key, value)
    database.write(batch, wait=True)
    database.sync()


def _check_loss_and_record_boot(
    database: Database, directory: DataDirectory, before: DiskIdentity, marker: _CheckpointContent
) -> OpenedDirectory:
    mark = marker.mark
    problem = marker.problem
    if mark is not None and marker.store_id != before.store_id:
        mark = None
        problem = "the sync checkpoint belongs to another disk"
    if mark is not None:
        problem = detect_loss(mark, before.boot_count, database.sequence)
    rows = _read_raft_state(database, directory, before)
    catalog = Catalog(StoredLogs(database))
    check_segment_directory(directory.segments, catalog, rows, has_lost_writes=problem is not None)
    disk = replace(before, boot_count=next_boot_count(mark, before.boot_count))
    raised = tuple[ReplicaRow, ...]()
    if problem is not None:
        suspicion = mark_suspect(rows, mark, before.lost)
        disk = replace(disk, lost=suspicion.lost)
        raised = suspicion.rows
    _write(database, raised, {IDENTITY_KEY: encode_identity(disk)})
    database.flush(Family.NODE)
    mark = first_mark(disk, mark, read_replicas(database), database.sequence)
    return OpenedDirectory(database, SyncCheckpointFile(directory.marker, disk.store_id, mark), disk, problem)


def begin_initialization(path: Path, store_id: StoreId) -> None:
    """Begin to initialise a new data directory at `path` with a given disk id, `store_id`. The next open completes the
    initialisation.

    No other disk may ever have had this id, because votes and acknowledgements are counted by it. Raises StorageRefused
    if the directory is unusable or not empty, and OSError.
    """
    directory = DataDirectory(path)
    try:
        assert not directory.has_sync_checkpoint, f"{path} is a disk already"
        assert not directory.has_database, f"{path} is a disk already"
        SyncCheckpointFile(directory.marker, store_id, FOUNDING).close()
    finally:
        directory.release()
