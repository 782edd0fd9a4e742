"""Serves backups from this node's replicas: committed entries, and the matching state at one point in time.

These are the same parts as in a snapshot for another replica (``capture.py``), but read separately. The state of all
partitions is captured almost at once, and their logs, which never change, are read slowly afterwards. Neither replicas
that need a snapshot nor producers wait behind backups: logs are read off the event loop, at no more than `bytes_per_s`
in total.

A tiered partition is served as if its disk still had all readable records, so a backup does not depend on its bucket.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import replace
from itertools import islice

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss, NotReady, Overloaded, PreconditionFailed
from raftmq.node.io_interfaces import (
    LogAnchor,
    ReplicaRow,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotSegment,
    StorageError,
)
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.capture import PART_BYTES, OutgoingSnapshot, capture_snapshot
from raftmq.node.replica.snapshots.transfer import LogReader, part_record_bytes, segment_parts, state_parts
from raftmq.node.replica.tiers.remote_log import RemoteLog, raise_no_tiered_storage

AT_ONCE = 4
"""Maximum number of concurrent state transfers, and of concurrent log reads. This is what one backup requests; further
requests fail with Overloaded."""
CUT_TRIES = 200
CUT_PAUSE_S = 0.01
RETRY_MS = 50


@frozen
class LogPart:
    """The log entries returned by one backup read. ``start`` is the first index of the log, and there are no entries if
    the requested index is below it."""

    entries: SnapshotEntries
    start: LogIndex


class BackupReader:
    """Serves the state and log reads of backup clients."""

    def __init__(
        self,
        replicas: ReplicaManager,
        reader: LogReader,
        bytes_per_s: int,
        remote: Callable[[], RemoteLog] = raise_no_tiered_storage,
    ) -> None:
        self._remote_log = remote
        self._replicas = replicas
        self._reader = reader
        self._bytes_per_s = bytes_per_s
        self._throttled_until = 0.0
        """The loop time until which the reads so far have used up the rate limit."""
        self._states = _ConcurrencyLimit("states")
        self._log_read_limit = _ConcurrencyLimit("logs")

    async def state(self, group_id: GroupId, at_least: LogIndex) -> AsyncGenerator[SnapshotPart]:
        """Yield a snapshot of the state machine, normally without its log, taken after entry `at_least` was applied.

        For a compacted partition the segment and the log follow, because they are only consistent together. For the
        metadata its short log follows. The caller must close the generator if it stops early.

        Raises Overloaded, DataLoss, or NotReady if this replica does not reach such a state soon.
        """
        with self._states.hold_slot():
            replica, cut = await self._capture_with_retries(group_id, at_least)
            with replica.compaction_state.pause():
                yield _head_with_evicted_log(replica, cut.head)
                async with aclosing(state_parts(self._replicas, self._reader, replica, cut, PART_BYTES)) as state:
                    async for part in state:
                        yield part
                if cut.has_segment or group_id == CONTROLLER_GROUP:
                    async with aclosing(self._compacted_parts(replica, cut)) as parts:
                        async for compacted in parts:
                            yield compacted
            if cut.has_segment:
                self._replicas.touch(group_id)  # compaction was paused

    async def _compacted_parts(
        self, replica: Replica, cut: OutgoingSnapshot
    ) -> AsyncGenerator[SnapshotSegment | SnapshotEntries]:
        async with aclosing(segment_parts(self._reader, cut.generation, PART_BYTES)) as records:
            async for part in records:
                await self._throttle(part_record_bytes(part))
                yield part
        index = cut.head.raft_start
        last = cut.head.meta.index
        while index <= last:
            entries = (await self.entries(replica.id, index, last, PART_BYTES)).entries
            if not entries.entries:
                raise NotReady(
                    f"the log of Raft group {replica.id} was truncated or replaced by a snapshot during the backup read"
                )
            index = LogIndex(entries.entries[-1].index + 1)
            yield entries

    async def entries(self, group_id: GroupId, first: LogIndex, last: LogIndex, max_bytes: int) -> LogPart:
        """Return committed entries from `first` to `last`: at least one, and further ones up to `max_bytes`.

        Raises NotReady if this replica does not know yet that `last` is committed, or its log changes during each read.
        Also raises Overloaded, DataLoss, and the error of `check_metadata_entry_retained`.
        """
        with self._log_read_limit.hold_slot():
            for is_last in (False, True):  # try twice: damage persists, but a transient bit flip does not
                replica = _require_replica(self._replicas, group_id)
                if replica.machine.applied_index < last or replica.node.persisted_index < last:
                    raise NotReady(
                        f"this replica has not yet persisted and applied entry {last} of Raft group {group_id}"
                    )
                check_metadata_entry_retained(replica.row, first)
                if first < replica.row.raft_start:
                    return await self._read_evicted(replica, first, last, max_bytes)
                try:
                    entries = await self._reader.read_entries(replica.generation, first, last, max_bytes)
                except DataLoss as loss:
                    self._on_read_failed(replica, first, loss, is_last)
                else:
                    await self._throttle(sum(entry.size for entry in entries))
                    start = replica.row.raft_start if replica.manifest is None else min(first, replica.row.raft_start)
                    return LogPart(SnapshotEntries(tuple(entries)), start)
        raise NotReady(
            f"the log of Raft group {group_id} was truncated or replaced by a snapshot during the backup read"
        )

    async def _read_evicted(self, replica: Replica, first: LogIndex, last: LogIndex, max_bytes: int) -> LogPart:
        """Read entries that have left the disk from the object store, or return none if it does not have them."""
        segments = [] if replica.manifest is None else list(islice(replica.manifest.from_index(first), 2))
        if not segments or segments[0].first_index > first:
            return LogPart(SnapshotEntries(()), replica.row.raft_start)
        entries = list[LogEntry]()
        size = 0
        for entry in await self._remote_log().entries(replica.id, segments, first):
            if entry.index > last or (entries and size + entry.size > max_bytes):
                break
            entries.append(entry)
            size += entry.size
        await self._throttle(size)
        return LogPart(SnapshotEntries(tuple(entries)), segments[0].first_index)

    async def _throttle(self, size: int) -> None:
        """Wait until the rate limit allows `size` more bytes, after those of all other readers."""
        now = asyncio.get_running_loop().time()
        self._throttled_until = max(now, self._throttled_until) + size / self._bytes_per_s
        await asyncio.sleep(self._throttled_until - now)

    async def _capture_with_retries(self, group_id: GroupId, at_least: LogIndex) -> tuple[Replica, OutgoingSnapshot]:
        for _ in range(CUT_TRIES):  # under load, applied entries are often not yet durable here
            replica = _require_replica(self._replicas, group_id)
            self._replicas.catch_up(replica)
            try:
                cut = capture_snapshot(replica, LogIndex(0)) if replica.machine.applied_index >= at_least else None
            except StorageError as error:
                raise DataLoss(f"the log of Raft group {group_id} cannot be read on this node") from error
            if cut is not None:
                return replica, cut
            await asyncio.sleep(CUT_PAUSE_S)
        raise NotReady(f"the replica of Raft group {group_id} on this node has not reached entry {at_least} yet")

    def _on_read_failed(self, replica: Replica, first: LogIndex, loss: DataLoss, is_last: bool) -> None:
        """Handle a failed backup read. If it was the last attempt, report the replica as damaged and raise `loss`,
        unless the entries were deleted or replaced by a snapshot meanwhile."""
        is_there = self._replicas.group(replica.id) is replica and replica.row.generation == replica.generation
        if is_last and is_there and first >= replica.row.raft_start:
            self._replicas.on_damage_found(replica, loss.message)
            raise loss


class _ConcurrencyLimit:
    """Limits the number of concurrent backup reads to ``AT_ONCE``, and rejects further ones with Overloaded."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._slots_taken = 0

    @contextmanager
    def hold_slot(self) -> Iterator[None]:
        if self._slots_taken >= AT_ONCE:
            raise Overloaded(
                f"this node is already reading {self._slots_taken} {self._what} for backups", retry_after_ms=RETRY_MS
            )
        self._slots_taken += 1
        try:
            yield
        finally:
            self._slots_taken -= 1


def check_metadata_entry_retained(row: ReplicaRow, index: LogIndex) -> None:
    """Raise PreconditionFailed if a backup requests an entry of the cluster metadata log that has already been deleted.

    Partitions answer such a read without entries. The backup command of releases before cluster version 13 expects the
    whole metadata log, and would repeat the read forever.
    """
    if row.group == CONTROLLER_GROUP and index < row.raft_start:
        raise PreconditionFailed(
            f"the metadata log is truncated before entry {row.raft_start}: make the backup with the version of raftmq "
            "that the nodes run",
            field="first_index",
        )


def _head_with_evicted_log(replica: Replica, head: SnapshotHead) -> SnapshotHead:
    """Return the head of a snapshot that was just captured, with a log that begins at the first readable record."""
    log_start = replica.machine.log_start_offset
    if replica.manifest is None or log_start >= head.anchor.offset:
        return head
    first = replica.manifest.segment_containing(log_start)
    assert first is not None, "every readable record is on the disk or in the manifest"
    anchor = LogAnchor(
        first.previous_term, first.previous_chain, first.first_offset, first.previous_log_tick, first.previous_wall_ms
    )
    return replace(head, raft_start=first.first_index, first_index=first.first_index, anchor=anchor)


def _require_replica(replicas: ReplicaManager, group_id: GroupId) -> Replica:
    """Return the local replica. Raises NotReady if there is none in service."""
    replica = replicas.group(group_id)
    if replica is None or not replica.status.is_running:
        raise NotReady(f"this node has no replica of Raft group {group_id} that can be read now")
    return replica
