"""Hides damaged segment files from the readers of a log: a read that meets one waits for its repair."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from raftmq.common.ids import Generation, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss, NotReady, RaftmqError
from raftmq.node.background_tasks import complete_future
from raftmq.node.io_interfaces import BatchRow, SegmentDamaged, StorageError, Store
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.repair.damage import DamagedFile
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.storage.resource_exhaustion import is_io_error

WAIT_S = 5.0
"""How long a read waits for repairs. It then fails with an error that clients retry."""


class RepairingReader:
    """Implements ``LogReader`` on top of another one, whose DataLoss has the StorageError as its cause.

    A read of damaged entries raises NotReady while they may still come back, and DataLoss if every replica has lost
    them. A read of RocksDB that the disk refuses is reported here, and raises NotReady too. `work` may be called more
    than once.
    """

    def __init__(self, replicas: ReplicaManager, reader: LogReader) -> None:
        self._replicas = replicas
        self._reader = reader

    async def read_entries(
        self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int
    ) -> list[LogEntry]:
        read = partial(self._reader.read_entries, generation, first, last, max_bytes)
        return await self._read_with_repair(read, generation)

    async def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        read = partial(self._reader.read_batches, generation, offset, end, max_bytes)
        return await self._read_with_repair(read, generation)

    async def read[T](self, work: Callable[[Store], T], generation: Generation, what: str) -> T:
        return await self._read_with_repair(partial(self._reader.read, work, generation, what), generation)

    async def _read_with_repair[T](self, read: Callable[[], Awaitable[T]], generation: Generation) -> T:
        deadline = None
        while True:
            try:
                return await read()
            except DataLoss as loss:
                if (file := self._report(loss.__cause__, generation)) is None:
                    raise
            if file.failures:
                raise _unreadable_error(file)
            loop = asyncio.get_running_loop()
            deadline = deadline or loop.time() + WAIT_S
            attempted: asyncio.Future[None] = loop.create_future()
            file.waiters.append(partial(complete_future, attempted, None))
            try:
                async with asyncio.timeout_at(deadline):
                    await attempted
            except TimeoutError:
                raise _unreadable_error(file) from None

    def _report(self, cause: BaseException | None, generation: Generation) -> DamagedFile | None:
        """Report and return the damaged file that `cause` names, unless its replica is gone. Raises NotReady if it is
        a read error elsewhere."""
        if isinstance(cause, SegmentDamaged):
            replica = self._replica_with(cause.generation)
            return None if replica is None else self._replicas.damage.note_file_damage(replica.id, cause)
        if isinstance(cause, StorageError) and is_io_error(cause) and (replica := self._replica_with(generation)):
            self._replicas.on_damage_found(replica, cause)
            raise NotReady("the disk of this node reports read errors") from cause
        return None

    def _replica_with(self, generation: Generation) -> Replica | None:
        replicas = self._replicas.groups.values()
        return next((replica for replica in replicas if replica.row.generation == generation), None)


def _unreadable_error(file: DamagedFile) -> RaftmqError:
    if not file.is_lost:
        return NotReady(f"the records are damaged on this node: {file.obstacle or 'their repair is in progress'}")
    first = file.offsets.start
    end = file.offsets.stop
    return DataLoss(
        f"every replica has lost the records from offset {first} to {end - 1}",
        metadata={"first_offset": str(first), "next_offset": str(end)},
    )
