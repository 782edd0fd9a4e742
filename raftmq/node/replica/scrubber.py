"""Verifies all stored records in the background, over and over, and has their damage repaired.

A start reads only the end of each log, and consumers may never read an old record again. Without this task, damage
could stay unnoticed until it had reached every replica.
"""

from __future__ import annotations

import asyncio
import struct

from raftmq.common.ids import GroupId, LogIndex
from raftmq.node.io_interfaces import PutNodeValue, Store
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica_scan import ReplicaScan
from raftmq.node.replica.snapshots.transfer import LogReader

SAVE_EVERY_BYTES = 256 * 1024 * 1024
"""The position is stored this often, so that a node which restarts often still verifies everything."""
POSITION_KEY = "verified"
_POSITION = struct.Struct(">QQ")


class Scrubber:
    """A background task that reads the applied entries and the compacted records of every replica, at most
    `bytes_per_s` per second. With 0 it does nothing."""

    def __init__(self, replicas: ReplicaManager, store: Store, reader: LogReader, bytes_per_s: int) -> None:
        self._replicas = replicas
        self._reader = reader
        self.bytes_per_s = bytes_per_s
        self.start_delay_s = 10.0
        self.rest_s = 3600.0
        """The pause between two passes."""
        self.retry_s = 5.0
        """The pause before a failed read is tried again."""
        self.passes = 0
        self.verified_bytes = 0
        self._verified_bytes_at_last_save = 0
        stored = store.node_value(POSITION_KEY) or b""
        self._resume_position: tuple[int, int] = _POSITION.unpack(stored) if len(stored) == _POSITION.size else (0, 0)
        self._has_saved_position = any(self._resume_position)

    async def run(self) -> None:
        await asyncio.sleep(self.start_delay_s)
        while self.bytes_per_s:
            first_group, first_index = self._resume_position
            for group in self._replicas.groups:
                if group >= first_group:
                    await self._verify(group, LogIndex(first_index if group == first_group else 0))
            self.passes += 1
            self._resume_position = 0, 0
            if self._has_saved_position:
                self._save(GroupId(0), LogIndex(0))
            await asyncio.sleep(self.rest_s)

    async def _verify(self, group: GroupId, first: LogIndex) -> None:
        replica = self._replicas.group(group)
        if replica is None or not replica.status.is_running:
            return
        scan = ReplicaScan(self._replicas, self._reader, replica, self.retry_s)
        scan.next_index = first
        async for step in scan.verify_records():
            self.verified_bytes += step.size
            await asyncio.sleep(step.cost_bytes / self.bytes_per_s)
            if self.verified_bytes - self._verified_bytes_at_last_save >= SAVE_EVERY_BYTES:
                self._save(group, scan.next_index)

    def _save(self, group: GroupId, index: LogIndex) -> None:
        self._verified_bytes_at_last_save, self._has_saved_position = self.verified_bytes, bool(group or index)
        self._replicas.write([PutNodeValue(POSITION_KEY, _POSITION.pack(group, index))])
