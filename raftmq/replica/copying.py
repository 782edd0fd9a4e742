"""What backups read of this node's replicas: committed entries, and the state that goes with them at one moment.

The same parts as in a snapshot for another replica (``outgoing_snapshot.py``), but apart: the state of all partitions
is taken within a moment, and their logs, which never change, are read at leisure afterwards. Replicas that need a
snapshot do not wait behind backups, and neither do producers: logs are read at `bytes_per_s` at most, all together, and
off the loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager

from raftmq.errors import DataLoss, NotReady, Overloaded, PreconditionFailed
from raftmq.frozen import frozen
from raftmq.ids import CONTROLLER_GROUP, GroupId, LogIndex
from raftmq.ports import ReplicaRow, SnapshotBase, SnapshotEntries, SnapshotPart, StorageError
from raftmq.replica.manager import ReplicaManager
from raftmq.replica.outgoing_snapshot import PART_BYTES, OutgoingSnapshot, capture_snapshot
from raftmq.replica.replica import Replica
from raftmq.replica.snapshots import LogReader, base_parts, size_of

AT_ONCE = 4
"""States that are sent, and parts of logs that are read, at the same time: as many as one backup asks for. Others are
told to come again."""
CUT_TRIES = 200
CUT_PAUSE_S = 0.01
RETRY_MS = 50


@frozen
class LogPart:
    """Entries from where they were asked for; none where the log begins later, at ``start``."""

    entries: SnapshotEntries
    start: LogIndex


class LogCopies:
    """Answers those who make a backup."""

    def __init__(self, replicas: ReplicaManager, reader: LogReader, bytes_per_s: int) -> None:
        self._replicas = replicas
        self._reader = reader
        self._bytes_per_s = bytes_per_s
        self._paid_until = 0.0
        """By the loop's clock: when what was read is paid off."""
        self._states = _Places("states")
        self._logs = _Places("logs")

    async def state(self, group_id: GroupId, at_least: LogIndex) -> AsyncGenerator[SnapshotPart, None]:
        """Head, state and end, as of one moment at which entry `at_least` was applied. For a compacted
        partition the base and the log follow, since these fit only together. For the metadata its short log follows.
        The caller must close the generator if it stops early.

        Raises Overloaded, DataLoss, and NotReady where this replica does not come to such a moment soon.
        """
        with self._states.taken():
            group, cut = await self._cut(group_id, at_least)
            with group.folding.held():
                yield cut.head
                for part in cut.ending(PART_BYTES):
                    yield part
                if cut.has_base or group_id == CONTROLLER_GROUP:
                    async with aclosing(self._compacted(group, cut)) as parts:
                        async for compacted in parts:
                            yield compacted
            if cut.has_base:
                self._replicas.touch(group_id)  # its base has stood still

    async def _compacted(
        self, group: Replica, cut: OutgoingSnapshot
    ) -> AsyncGenerator[SnapshotBase | SnapshotEntries, None]:
        async with aclosing(base_parts(self._reader, cut.generation, PART_BYTES)) as records:
            async for part in records:
                await self._pay(size_of(part))
                yield part
        index, last = cut.head.raft_start, cut.head.meta.index
        while index <= last:
            entries = (await self.entries(group.id, index, last, PART_BYTES)).entries
            if not entries.entries:
                raise NotReady(f"the log of group {group.id} was trimmed, or replaced by a snapshot, under the read")
            index = LogIndex(entries.entries[-1].index + 1)
            yield entries

    async def entries(self, group_id: GroupId, first: LogIndex, last: LogIndex, max_bytes: int) -> LogPart:
        """Committed entries from `first` on, up to `last`; one at least, then until there are `max_bytes`.

        Raises NotReady where this replica does not know yet that `last` is committed, or its log changes under each
        read, Overloaded, DataLoss, and the error of `expect_metadata_entry`.
        """
        with self._logs.taken():
            for is_last in (False, True):  # what is damaged stays damaged; a bit that was flipped on its way does not
                group = _present(self._replicas, group_id)
                if group.machine.applied_index < last or group.node.persisted_index < last:
                    raise NotReady(f"this replica holds entry {last} of group {group_id}, or knows of it, only later")
                expect_metadata_entry(group.row, first)
                if first < group.row.raft_start:
                    return LogPart(SnapshotEntries(()), group.row.raft_start)
                try:
                    entries = await self._reader.read_entries(group.generation, first, last, max_bytes)
                except DataLoss as loss:
                    self._judge(group, first, loss, is_last)
                else:
                    await self._pay(sum(entry.size for entry in entries))
                    return LogPart(SnapshotEntries(tuple(entries)), group.row.raft_start)
        raise NotReady(f"the log of group {group_id} was trimmed, or replaced by a snapshot, under the read")

    async def _pay(self, size: int) -> None:
        """Wait until so many bytes may have been read, after all that others have read."""
        now = asyncio.get_running_loop().time()
        self._paid_until = max(now, self._paid_until) + size / self._bytes_per_s
        await asyncio.sleep(self._paid_until - now)

    async def _cut(self, group_id: GroupId, at_least: LogIndex) -> tuple[Replica, OutgoingSnapshot]:
        for _ in range(CUT_TRIES):  # under load something is often applied that is not durable here yet
            group = _present(self._replicas, group_id)
            try:
                cut = capture_snapshot(group, LogIndex(0)) if group.machine.applied_index >= at_least else None
            except StorageError as error:
                raise DataLoss(f"the log of group {group_id} cannot be read on this node") from error
            if cut is not None:
                return group, cut
            await asyncio.sleep(CUT_PAUSE_S)
        raise NotReady(f"the replica of group {group_id} on this node is behind entry {at_least}")

    def _judge(self, group: Replica, first: LogIndex, loss: DataLoss, is_last: bool) -> None:
        """What could not be read may have been trimmed meanwhile, or moved by a snapshot; else it is damaged."""
        is_there = self._replicas.group(group.id) is group and group.row.generation == group.generation
        if is_last and is_there and first >= group.row.raft_start:
            self._replicas.rebuilder.found(group, loss.message)
            raise loss


class _Places:
    """So many may be served at once."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._taken = 0

    @contextmanager
    def taken(self) -> Iterator[None]:
        if self._taken >= AT_ONCE:
            raise Overloaded(f"this node reads {self._taken} {self._what} for backups already", retry_after_ms=RETRY_MS)
        self._taken += 1
        try:
            yield
        finally:
            self._taken -= 1


def expect_metadata_entry(row: ReplicaRow, index: LogIndex) -> None:
    """Raise PreconditionFailed if `row` belongs to the metadata, and the entry at `index` was truncated.

    Partitions answer such a read without entries. The backup command of releases before cluster version 13 expects the
    whole metadata log, and would repeat the read forever.
    """
    if row.group == CONTROLLER_GROUP and index < row.raft_start:
        raise PreconditionFailed(
            f"the metadata log is truncated before entry {row.raft_start}: make the backup with the version of raftmq "
            "that the nodes run",
            field="first_index",
        )


def _present(replicas: ReplicaManager, group_id: GroupId) -> Replica:
    """The replica on this node. Raises NotReady where there is none that could answer."""
    group = replicas.group(group_id)
    if group is None or group.is_out_of_service:
        raise NotReady(f"this node has no replica of group {group_id} that could be read now")
    return group
