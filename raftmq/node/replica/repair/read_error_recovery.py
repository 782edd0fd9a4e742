"""Puts the replicas whose data in RocksDB the disk has refused to read back into service, once it reads again.

Such an error says nothing about what the disk holds. The replica counts as damaged meanwhile, so it gives up its
leadership, but it is not rebuilt before the errors have lasted for ``READ_ERRORS_S``. Opening a halted replica again is
as safe as a restart: it is loaded from the disk, after all its writes are durable.
"""

from __future__ import annotations

import asyncio

import structlog

from raftmq.common.ids import GroupId, LogIndex
from raftmq.errors import RaftmqError
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.repair.file_repair import reopen_when_durable
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.replica_scan import ReplicaScan
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.status import ReplicaStatus
from raftmq.node.storage.segments.catalog import Catalog

PAUSE_S, PAUSE_MAX_S = 1.0, 8.0
"""The pause before an attempt doubles from the first of these to the second, until an attempt succeeds."""

_log = structlog.get_logger(__name__)


class ReadErrorRecovery:
    """A background task that reads such replicas again, one at a time and at most `bytes_per_s` per second.

    It pauses after each failure, so a disk that stays unreadable costs the same for any number of replicas.
    """

    def __init__(self, replicas: LocalReplicas, catalog: Catalog, reader: LogReader, bytes_per_s: int) -> None:
        self._replicas = replicas
        self._damage = replicas.damage
        self._catalog = catalog
        self._reader = reader
        self._bytes_per_s = bytes_per_s
        self._has_work = asyncio.Event()
        self._damage.on_read_error = self._has_work.set

    async def run(self) -> None:
        while True:
            if not self._unreadable_groups():
                self._has_work.clear()
                await self._has_work.wait()
            pause_s = PAUSE_S
            await asyncio.sleep(pause_s)
            while groups := self._unreadable_groups():
                for group in groups:
                    if not await self._read_again(group):
                        pause_s = min(2 * pause_s, PAUSE_MAX_S)
                        await asyncio.sleep(pause_s)

    def _unreadable_groups(self) -> list[GroupId]:
        return [replica.id for replica in self._damage.replicas() if self._damage.is_unreadable(replica)]

    async def _read_again(self, group: GroupId) -> bool:
        """Return whether the group's replica is free of read errors now.

        A replica with a damaged segment file is left to the repair of that file first, which opens it again too.
        """
        replica = self._replicas.group(group)
        if replica is None or not self._damage.is_unreadable(replica):
            return True
        if self._damage.files_of(replica):
            return False
        if replica.status is ReplicaStatus.DAMAGED:
            await reopen_when_durable(self._replicas, replica)
            replica = self._replicas.group(group)
        if replica is None or not await self._is_readable(replica) or not self._damage.is_unreadable(replica):
            return False
        _log.info("the disk reads a replica again", group=group)
        self._damage.forget_unlocated_damage(replica)
        replica.retry_reads()
        self._replicas.touch(group)
        return True

    async def _is_readable(self, replica: Replica) -> bool:
        """Read what RocksDB holds of the replica. Its segment files, which may be far larger, are left out."""
        try:
            segments = await self._reader.read(
                lambda _: self._catalog.get(replica.generation), replica.generation, "the list of segment files"
            )
        except RaftmqError:
            return False
        scan = ReplicaScan(self._replicas, self._reader, replica, PAUSE_S)
        if segments:
            scan.next_index = LogIndex(segments[-1].next_index)
        async for step in scan.verify_everything():
            await asyncio.sleep(step.cost_bytes / self._bytes_per_s)
        return scan.is_clean
