"""Writes data directories for the nodes of a new cluster from a backup. The nodes must be stopped.

The restore first writes to the folder `UNFINISHED` inside the data directory, and moves the files when they are
complete. A node refuses to start if its data directory contains an unknown folder. So a node cannot start on an
incomplete directory, whenever the restore was interrupted. The data directory can be the mount point of a disk.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import chain
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, NodeId, ReplicaId
from raftmq.config import ClusterConfig
from raftmq.core.metadata import events
from raftmq.core.metadata.feature_gates import PAUSED_EXPIRY
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind, HardState, Membership
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.raft_membership_codec import encode_membership
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.backup.backup_reader import (
    METADATA_GENERATION,
    Backup,
    PartitionFileReader,
    read_late_batches,
    read_tail,
)
from raftmq.node.backup.file_format import NoBackup
from raftmq.node.backup.restore_log_fixups import (
    LogAppender,
    adapt_log_to_new_cluster,
    promote_if_topic_writable,
    reset_tiering_manifest,
)
from raftmq.node.backup.restore_plan import RestorePlan, plan
from raftmq.node.backup.transaction_outcomes import resolve
from raftmq.node.controller.cluster_bootstrap import FORMATION_KEY
from raftmq.node.io_interfaces import (
    PutCompacted,
    PutEntries,
    PutNodeValue,
    PutReplica,
    ReplicaRow,
    StorageRefused,
    StorageStalled,
    Store,
    WriteOp,
)
from raftmq.node.replica.log import MEMBERSHIP_VERSION
from raftmq.node.replica.stored_metadata import fresh_row
from raftmq.node.replica.stored_state import take_state_ops
from raftmq.node.storage.data_directory import DATABASE, MARKER
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.startup_verification import begin_initialization
from raftmq.node.storage.sync_checkpoint import sync_directory

UNFINISHED = "unfinished-restore"
"""The folder inside a data directory that the restore writes to. A node does not start while this folder exists."""
EVENTS_AT_ONCE = 500
"""Maximum number of events in one entry of the metadata log."""
SYNC_BYTES = 64 * 1024 * 1024
STALL_PAUSE_S = 0.05
ID_GOOD_FOR = timedelta(hours=24)
_ID = re.compile(r"(\d{8}T\d{6})Z-[0-9a-z]{1,32}")
_TIME = "%Y%m%dT%H%M%S"


# -- the restore id ----------------------------------------------------------------------------------------------------


def new_restore_id() -> str:
    """Make the id of a new restore: the time, and 8 random hexadecimal digits."""
    return f"{datetime.now(UTC).strftime(_TIME)}Z-{secrets.token_hex(4)}"


def check_restore_id(text: str, now: datetime) -> None:
    """Raise NoBackup if `text` is not a restore id, or the restore began more than 24 hours ago.

    All hosts that restore a cluster use the same restore id, from which the ids of the disks are derived. A node that
    loses its disk later must not be restored with the same disk id: it would have forgotten the votes and
    acknowledgements that it gave since the restore.
    """
    if abs(now - _restore_start_time(text)) > ID_GOOD_FOR:
        raise NoBackup(
            f"the restore {text} began more than a day ago: its id has expired. To replace the lost disk of one node, "
            "start it with an empty directory and run 'raftmq cluster repair-node'; to restore the whole cluster "
            "again, omit the id"
        )


def _restore_start_time(restore_id: str) -> datetime:
    """Return when a restore began. Raises NoBackup if `restore_id` is not a restore id."""
    with suppress(ValueError):
        if found_time := _ID.fullmatch(restore_id):
            return datetime.strptime(found_time[1], _TIME).replace(tzinfo=UTC)
    raise NoBackup(
        f"{restore_id!r} is not a valid restore id: 'raftmq restore' prints one when it runs on the first host"
    )


def plan_restore(backup: Backup, cluster: ClusterConfig, restore_id: str) -> RestorePlan:
    """Plan the new cluster. Every host comes to the same plan. Raises DamagedBackup, NoBackup."""
    manifest = backup.manifest
    image = backup.metadata.image
    began_ms = int(_restore_start_time(restore_id).timestamp() * 1000)
    # Hosts that exclude different topics must not form one cluster.
    backup_id = " ".join([manifest.backup_id, *(str(topic.topic_id) for topic in backup.excluded)])
    gone = (*backup.left_out, *backup.excluded)
    planned = plan(backup_id, restore_id, image, gone, cluster, manifest.ended_ms, began_ms, manifest.began_ms)
    return replace(planned, transactions=resolve(backup))


# -- one node ----------------------------------------------------------------------------------------------------------


@frozen
class RestoredNode:
    """A summary of the data directory that was written for one node."""

    node: NodeId
    directory: Path
    partitions: int
    bytes: int


def check_directory_empty(directory: Path) -> None:
    """Raise StorageRefused if the directory is not empty."""
    try:
        names = set(os.listdir(directory)) - {"lost+found"}
    except FileNotFoundError:
        if directory.exists():  # It was absent only for a moment, so its content is unknown.
            raise
        return
    except NotADirectoryError:
        raise StorageRefused(f"{directory} is not a directory: name another one as 'data' in cluster.yml") from None
    if names == {UNFINISHED}:
        raise StorageRefused(
            f"{directory} holds an interrupted restore: remove {directory / UNFINISHED}, then restore again"
        )
    if names:
        raise StorageRefused(
            f"{directory} is not empty ({', '.join(sorted(names)[:5])}), and is never overwritten: move it away"
        )


def check_disk_space(backup: Backup, plan: RestorePlan, directories: Mapping[NodeId, Path]) -> None:
    """Raise StorageRefused if a file system is too small for the nodes whose `directories` it holds."""
    needed: Counter[int] = Counter()
    for node, directory in directories.items():
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        node_partitions = (
            copy for copy in backup.partitions if plan.disks[node] in plan.members(copy.partition.group).all
        )
        files = [
            backup.manifest.files[0],
            *(file for copy in node_partitions for file in (copy.file, copy.tail) if file is not None),
        ]
        needed[device := existing.stat().st_dev] += sum(file.bytes for file in files)
        if needed[device] > (free := shutil.disk_usage(existing).free):
            raise StorageRefused(
                f"the restore needs {needed[device]:,} bytes on the file system of {directory}, but only {free:,} are "
                "free: make room, or leave out topics with --except"
            )


def restore_node(
    backup: Backup, plan: RestorePlan, node: NodeId, directory: Path, on_progress: Callable[[int], None]
) -> RestoredNode:
    """Restore the data directory of one node from the backup. `on_progress` is called with the number of bytes written
    since its last call.

    Raises DamagedBackup, StorageRefused, StorageError, OSError. After an error the directory cannot be used, and nodes
    refuse to start on it.
    """
    check_directory_empty(directory)
    unfinished = directory / UNFINISHED
    begin_initialization(unfinished, plan.disks[node].store)
    directory.chmod(0o700)
    store = RocksStore(unfinished, node=node)
    try:
        partitions, size = fill(store, backup, plan, node, on_progress)
    finally:
        store.close()
    for name in (DATABASE, MARKER):
        (unfinished / name).rename(directory / name)
    sync_directory(unfinished)
    sync_directory(directory)
    unfinished.rmdir()
    sync_directory(directory)
    return RestoredNode(node, directory, partitions, size)


def fill(
    store: Store, backup: Backup, plan: RestorePlan, node: NodeId, on_progress: Callable[[int], None] = lambda _: None
) -> tuple[int, int]:
    """Write the metadata and all replicas of `node` to its empty disk. Returns the number of partitions and of
    bytes."""
    me = plan.disks[node]
    writer = BulkWriter(store, on_progress)
    _write_metadata(writer, backup, plan)
    held = _write_empty_replicas(writer, backup, plan, me)
    ends = backup.ends()
    gap = RestoreGap(plan.formation.backup_ms, plan.formation.restored_ms)
    may_pause = backup.metadata.image.cluster_version >= PAUSED_EXPIRY
    for partition in backup.partitions:
        group = partition.partition.group
        members = plan.members(group)
        if me not in members.all:
            continue
        held += 1
        parts = PartitionFileReader(backup.directory, partition, Generation(group + 1))
        for ops in parts.entries():
            writer.write(ops)
        snapshot, end = parts.snapshot, parts.snapshot.end
        late = ((entry,) for entry in read_late_batches(backup.directory, partition))
        for entries in chain(read_tail(backup.directory, partition), late):  # The node applies them when it starts.
            writer.write([PutEntries(snapshot.generation, entries)])
            end = entries[-1]
        machine = parts.final_machine()
        assert not isinstance(machine, MetadataMachine)
        log = LogAppender(end)
        configured = log.add(EntryKind.MEMBERSHIP, MEMBERSHIP_VERSION, encode_membership(members))
        adapt_log_to_new_cluster(log, machine, ends, plan.transactions, partition.key)
        promote_if_topic_writable(log, machine, partition.topic)
        old = ReplicaRow(group, snapshot.generation, HardState(), (), kind=partition.topic.kind)
        reset_tiering_manifest(log, machine, snapshot.row(old).raft_start)
        row = _restored_replica_row(snapshot.row(old), configured, members, log)
        writer.write(
            [PutEntries(snapshot.generation, tuple(log.added)), *snapshot.segment_summary_ops(), PutReplica(row)]
        )
        if isinstance(machine, PartitionMachine) and machine.postpone_expiry(gap, until_first_leader=may_pause):
            # This state includes the tail, whose entries could have another effect with the new expiry times.
            writer.write(take_state_ops(machine, snapshot.generation))
    writer.write([PutNodeValue(FORMATION_KEY, plan.formation.encode())])
    store.sync()
    return held, writer.bytes


def _write_empty_replicas(writer: BulkWriter, backup: Backup, plan: RestorePlan, me: ReplicaId) -> int:
    """Write an empty replica, as for a new topic, for each of this node's partitions that is missing from the backup.
    Returns the number of replicas written.
    """
    written = 0
    for missing in backup.missing:
        group = GroupId(missing.group)
        kind = backup.metadata.image.topics[missing.topic].kind
        members = plan.members(group)
        if me in members.all:
            writer.write([PutReplica(fresh_row(group, Generation(group + 1), members, kind=kind))])
            written += 1
    return written


def _write_metadata(writer: BulkWriter, backup: Backup, plan: RestorePlan) -> None:
    generation = METADATA_GENERATION
    for part in backup.metadata_entries():
        writer.write([PutEntries(generation, part.entries)])
    end = backup.metadata.end
    assert end is not None
    log = LogAppender(end)
    configured = log.add(EntryKind.MEMBERSHIP, MEMBERSHIP_VERSION, encode_membership(plan.controller))
    for first in range(0, len(plan.events), EVENTS_AT_ONCE):
        log.add(EntryKind.COMMAND, events.VERSION, events.encode(plan.events[first : first + EVENTS_AT_ONCE]))
    row = ReplicaRow(CONTROLLER_GROUP, generation, HardState(), (), kind=TopicKind.RECORDS)
    if (snapshot := backup.metadata.snapshot) is not None:
        row = snapshot.row(row)
        writer.write(backup.metadata.state_ops)
    writer.write(
        [
            PutEntries(generation, tuple(log.added)),
            PutReplica(_restored_replica_row(row, configured, plan.controller, log)),
        ]
    )


def _restored_replica_row(row: ReplicaRow, configured: LogEntry, members: Membership, log: LogAppender) -> ReplicaRow:
    """Return the stored Raft state of a restored replica, with its whole log marked as committed. `configured` is the
    log entry that sets the Raft group's membership to `members`.
    """
    return replace(
        row,
        hard_state=HardState(log.end.term),
        memberships=((configured.index, members),),
        commit_index=log.end.index,
    )


class BulkWriter:
    """Writes to the node's RocksDB store, and syncs after every `SYNC_BYTES` bytes: data that is not synced stays in
    memory.
    """

    def __init__(self, store: Store, on_progress: Callable[[int], None]) -> None:
        self._store = store
        self._on_progress = on_progress
        self._unsynced_bytes = 0
        self.bytes = 0

    def write(self, ops: Sequence[WriteOp]) -> None:
        while True:
            try:
                self._store.write(ops)
                break
            except StorageStalled:
                self._store.sync()
                time.sleep(STALL_PAUSE_S)
        size = sum(entry.size for op in ops if isinstance(op, PutEntries) for entry in op.entries)
        size += sum(len(value or b"") for op in ops if isinstance(op, PutCompacted) for _, value in op.rows)
        self.bytes += size
        self._unsynced_bytes += size
        self._on_progress(size)
        if self._unsynced_bytes >= SYNC_BYTES:
            self._store.sync()
            self._unsynced_bytes = 0
