"""Reads the data directory of one stopped node for a backup, for the case that the other disks are lost.

This disk may lack records that the other replicas had acknowledged without it, and may hold records that were not
acknowledged yet. The backup contains the log of this disk up to its end, unacknowledged records included.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, Offset
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.raft.types import SnapshotMeta
from raftmq.core.records.compacted_segment import ROW
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.state_machine_factory import AnyMachine, new_machine_for_group
from raftmq.errors import PreconditionFailed, UnknownPartition
from raftmq.node.controller.cluster_bootstrap import FORMATION_KEY, ClusterIdentity
from raftmq.node.io_interfaces import (
    ReplicaRow,
    SnapshotEntries,
    SnapshotHead,
    SnapshotSegment,
    StorageRefused,
    StoreReader,
)
from raftmq.node.replica.snapshots.backup_reader import check_metadata_entry_retained
from raftmq.node.replica.snapshots.capture import OutgoingSnapshot
from raftmq.node.replica.state_loading import load_machine
from raftmq.node.replica.stored_state import QueuedState, StateRow, take_state_ops
from raftmq.node.replica.tiers.stored_segment import read_compacted_records
from raftmq.node.storage.data_directory import DataDirectory
from raftmq.node.storage.keys import Family, node_key
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_wrapper import Database
from raftmq.node.storage.segments.files import DirectoryFiles
from raftmq.node.storage.segments.logs import SegmentedLogs
from raftmq.node.storage.startup_verification import read_replicas
from raftmq.node.transport.snapshot_codec import encode_part

PART_BYTES = 1024 * 1024


class DiskSource:
    """Reads a stopped node's data directory as the source of a backup (``job.BackupSource``), without modifying it."""

    def __init__(self, database: Database, logs: StoreReader) -> None:
        self._database = database
        self._log_reader = logs
        self._replica_rows = {row.group: row for row in read_replicas(database)}

    @property
    def cluster_id(self) -> str:
        """The id of the cluster. Raises StorageRefused if the disk belongs to none."""
        value = self._database.get(Family.NODE, node_key(FORMATION_KEY))
        if value is None:
            raise StorageRefused("this disk has never belonged to a cluster, so there is nothing to back up")
        return ClusterIdentity.decode(value).cluster_id

    async def log_end(self, group_id: int) -> int:
        """Return the index of the last log entry of a Raft group. Raises UnknownPartition if this disk has no entries
        of that group.
        """
        return self._last_log_entry(self._replica_row(group_id)).index

    async def log_ends(self, group_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        """Return nothing, because separate calls of `log_end` cost no more."""
        return {}

    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]:
        row = self._replica_row(group_id)
        check_metadata_entry_retained(row, LogIndex(first))
        entries = self._log_reader.read_entries(row.generation, LogIndex(first), LogIndex(last), PART_BYTES)
        return encode_part(SnapshotEntries(tuple(entries))).SerializeToString(), row.raft_start

    async def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncGenerator[bytes]:
        """Yield the state at the end of the log: the state that was written last, with the later log entries applied.
        For a compacted partition and for the metadata, also yield the compacted segment, if any, and the log."""
        row = self._replica_row(group_id)
        end = self._last_log_entry(row)
        machine = load_machine(new_machine_for_group, row, self._log_reader)
        for entry in self._log_reader.scan_headers(row.generation, LogIndex(machine.applied_index + 1)):
            machine.apply(entry)
        _, membership = row.memberships[-1]
        meta = SnapshotMeta(end.index, end.term, membership)
        (base,) = self._log_reader.compacted_values(row.generation, [ROW])
        if base is None and machine.log_start_offset < row.anchor.offset:
            raise PreconditionFailed(
                f"its records before offset {row.anchor.offset} are in the object store, which only nodes can read"
            )
        head = SnapshotHead(meta, end.chain, row.raft_start, row.anchor, row.raft_start, base or b"")
        yield encode_part(head).SerializeToString()
        for part in OutgoingSnapshot(row.generation, head, self._all_state_rows(machine, row)).state_parts():
            yield encode_part(part).SerializeToString()
        if base is None and group_id != CONTROLLER_GROUP:
            return
        offset = Offset(0)
        index = row.raft_start
        while records := read_compacted_records(self._log_reader, row.generation, offset, PART_BYTES):
            offset = Offset(records[-1][0] + 1)
            yield encode_part(SnapshotSegment(records)).SerializeToString()
        while index <= end.index:
            entries = self._log_reader.read_entries(row.generation, index, end.index, PART_BYTES)
            index = LogIndex(entries[-1].index + 1)
            yield encode_part(SnapshotEntries(tuple(entries))).SerializeToString()

    async def learn(self, node_ids: Sequence[int]) -> None:
        """Do nothing. A stopped node's disk is the only source, so there are no other nodes to look up."""

    def _all_state_rows(self, machine: AnyMachine, row: ReplicaRow) -> Iterable[StateRow]:
        """Return all rows of a machine that was loaded from this disk, including those that it left there."""
        if isinstance(machine, MetadataMachine):
            return machine.all_rows()
        return QueuedState(take_state_ops(machine, row.generation), row.generation).open_rows(self._log_reader)

    def _replica_row(self, group_id: int) -> ReplicaRow:
        row = self._replica_rows.get(GroupId(group_id))
        if row is None:
            raise UnknownPartition(f"this disk has no replica of Raft group {group_id}")
        return row

    def _last_log_entry(self, row: ReplicaRow) -> LogEntry:
        last = deque(self._log_reader.scan_headers(row.generation, row.raft_start), maxlen=1)
        if not last:
            raise UnknownPartition(f"the replica of Raft group {row.group} on this disk is empty")
        return last[0]


@contextmanager
def open_data_directory(path: Path) -> Iterator[DiskSource]:
    """Open the data directory of a stopped node. Raises StorageRefused, StorageError."""
    if not path.is_dir():
        raise StorageRefused(f"there is no directory {path}")
    directory = DataDirectory(path, create=False)
    try:
        if not directory.has_database:
            raise StorageRefused(f"{path} is not a node's data directory: it contains no database")
        database = Database(directory.database, Tuning(), create=False, read_only=True, repair_copies=True)
        try:
            yield DiskSource(database, SegmentedLogs(StoredLogs(database), DirectoryFiles(directory.segments)))
        finally:
            database.close(flush=False)
    finally:
        directory.release()
