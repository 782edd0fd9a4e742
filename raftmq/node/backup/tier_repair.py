"""Stores lost tiered objects again, from a backup that has their entries.

A partition's state in the backup lists its objects with their checksums, so the cluster is not contacted. The new
object has the same key and the same bytes as the lost one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.manifest import RemoteSegment
from raftmq.node.backup.backup_reader import Backup, PartitionContents, read_entries, rebuild_state_machine
from raftmq.node.backup.file_format import DamagedBackup, NoBackup
from raftmq.node.object_store.interface import ObjectStore, StoreUnavailable
from raftmq.node.tiering import layout, segment_object
from raftmq.node.tiering.bucket import Bucket, OffLoopRunner


@frozen
class LostObject:
    """An object that was missing or damaged."""

    topic: str
    partition: int
    first_offset: int
    next_offset: int
    is_stored: bool
    """False if the backup lacks its entries too."""


async def repair(
    backup: Backup, store: ObjectStore, compute: OffLoopRunner = asyncio.to_thread
) -> AsyncIterator[LostObject]:
    """Read all objects that the backup lists, and yield those that were lost.

    Raises NoBackup if the backup's cluster has not used `store`, DamagedBackup and ObjectStoreError.
    """
    cluster_id = backup.manifest.cluster_id
    if not await store.list(layout.owners_folder(cluster_id)):
        raise NoBackup(f"the cluster of this backup, {cluster_id}, has no tiered objects in {store.url}")
    bucket = Bucket(store, cluster_id, compute, cache_bytes=0)
    for held in backup.partitions:
        machine = rebuild_state_machine(backup.directory, held)
        if not isinstance(machine, PartitionMachine) or machine.manifest.cluster_id != cluster_id:
            continue
        log = _SegmentRebuilder(backup, held)
        for segment in machine.manifest.segments_after_offset(machine.log_start_offset):
            if await bucket.diagnose_segment(held.partition.group, segment, whole=True):
                if content := log.build_object(segment):
                    try:
                        await bucket.put(held.partition.group, segment, content)
                    except CorruptEntry as error:
                        raise StoreUnavailable(str(error)) from error
                offsets = segment.first_offset, segment.next_offset
                yield LostObject(held.topic.name, held.partition.partition, *offsets, is_stored=bool(content))


class _SegmentRebuilder:
    """Reads a partition's entries once, for segments in ascending order."""

    def __init__(self, backup: Backup, held: PartitionContents) -> None:
        self._entries = read_entries(backup.directory, held)
        self._next_entry: LogEntry | None = None

    def build_object(self, segment: RemoteSegment) -> bytes:
        """Return the segment's object, or no bytes if the log lacks some of its entries."""
        entries = []
        while (entry := self._next_entry or next(self._entries, None)) is not None:
            self._next_entry = entry if entry.index > segment.last_index else None
            if self._next_entry is not None:
                break
            if entry.index >= segment.first_index:
                entries.append(entry)
        if len(entries) != segment.last_index - segment.first_index + 1:
            return b""
        try:
            return segment_object.rebuild_from_entries(segment, entries)
        except CorruptEntry as error:
            raise DamagedBackup(str(error)) from error
