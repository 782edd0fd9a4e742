"""A reader of a node's log for tests of snapshot transfers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.common.ids import Generation, LogIndex, NodeId
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss
from raftmq.node.io_interfaces import StorageError, Store
from tests.support.replica.world import World


class Disk:
    """Reads a node's log as the driver does."""

    def __init__(self, world: World, number: int) -> None:
        self._store = world.nodes[NodeId(number)].store

    async def read_entries(
        self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int
    ) -> list[LogEntry]:
        await asyncio.sleep(0)
        try:
            return self._store.read_entries(generation, first, last, max_bytes)
        except StorageError as error:
            raise DataLoss("gone") from error

    async def read[T](self, work: Callable[[Store], T], generation: Generation, what: str) -> T:
        await asyncio.sleep(0)
        try:
            return work(self._store)
        except StorageError as error:
            raise DataLoss("gone") from error
