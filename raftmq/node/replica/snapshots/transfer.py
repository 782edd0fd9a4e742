"""Transfers snapshots between nodes. The sender reads and throttles, and the receiver writes and requests more.

The receiver pulls the next part only when it has written the previous one. So neither side holds more than a few parts
in memory, and a transfer is as slow as the slower of the two disks. A transfer has its own connection, so heartbeats
and appends do not wait behind it.

Each part waits for several iterations of both event loops and for the receiver's disk, which can take 100 ms on busy
nodes. The size of a part therefore sets the throughput. Parts are large in bytes, which are cheap to copy, but limited
in their number of entries or records, each of which the event loops have to process.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import structlog

from raftmq.common.histogram import Histogram
from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, NodeId, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss, Overloaded, RaftmqError, Unavailable
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.io_interfaces import (
    BatchRow,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotPart,
    SnapshotSegment,
    SnapshotState,
    StateKind,
    StorageError,
    Store,
)
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.capture import PART_BYTES, OutgoingSnapshot, capture_snapshot
from raftmq.node.replica.snapshots.installer import SnapshotFetch
from raftmq.node.replica.tiers.stored_segment import read_compacted_records

_log = structlog.get_logger(__name__)

AT_ONCE = 2
"""Maximum number of partition snapshots that a node sends at the same time, and that it receives. The metadata has the
same limit separately: a node cannot serve clients without it, so it must not wait behind large partitions."""
LOG_PART_BYTES = 2 * 1024 * 1024
"""Approximate size of a part of the log or of the compacted segment. It is half of a call's flow control window."""
PART_ENTRIES = 2_048
SEGMENT_PART_RECORDS = 512
CUT_TRIES = 200
CUT_PAUSE_S = 0.01

WRITTEN_TIMEOUT_S = 30.0
"""A receiver whose disk hangs for this long releases its source, which can then serve others."""

TRANSFER_SECONDS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3000.0)

Fetch = Callable[[NodeId, GroupId, LogIndex], AsyncGenerator[SnapshotPart]]
"""Yields the parts for a node, a group and the first entry wanted. Raises RaftmqError, or ValueError for a malformed
part."""


@dataclass(slots=True)
class TransferStats:
    """Counters of the snapshots sent, or fetched, since the process started."""

    begun: int = 0
    done: int = 0
    failed: int = 0
    """Transfers that were interrupted for any reason. A later transfer resumes them."""
    bytes: int = 0
    """Total size of the segments, entries and state."""
    seconds: Histogram = field(default_factory=partial(Histogram, TRANSFER_SECONDS))
    """Durations of the completed transfers."""

    @contextmanager
    def track_transfer(self) -> Iterator[None]:
        """Count and time one transfer."""
        self.begun += 1
        began = asyncio.get_running_loop().time()
        try:
            yield
        except BaseException:
            self.failed += 1
            raise
        self.done += 1
        self.seconds.add(asyncio.get_running_loop().time() - began)

    def count_part(self, part: SnapshotPart) -> None:
        match part:
            case SnapshotEntries(entries):
                self.bytes += sum(entry.size for entry in entries)
            case SnapshotSegment():
                self.bytes += part_record_bytes(part)
            case SnapshotState(rows):
                self.bytes += sum(len(key) + len(value) for _, key, value in rows)


class LogReader(Protocol):
    """The interface for reading logs on a thread other than the event loop's. ``Driver`` implements it."""

    async def read_entries(
        self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int
    ) -> list[LogEntry]: ...

    async def read_batches(
        self, generation: Generation, offset: Offset, end: Offset, max_bytes: int
    ) -> list[BatchRow]: ...

    async def read[T](self, work: Callable[[Store], T], generation: Generation, what: str) -> T:
        """Run `work` on the store and return its result. `what` names the data in error messages. Raises DataLoss if it
        cannot be read, and Unavailable if it cannot be read now."""


async def segment_parts(reader: LogReader, generation: Generation, part_bytes: int) -> AsyncGenerator[SnapshotSegment]:
    """Yield all records of a segment, which must not change meanwhile. Raises DataLoss or Unavailable."""
    offset = Offset(0)
    read = partial(
        read_compacted_records, generation=generation, max_bytes=part_bytes, max_records=SEGMENT_PART_RECORDS
    )
    while records := await reader.read(partial(read, offset=offset), generation, "the compacted segment"):
        offset = Offset(records[-1][0] + 1)
        yield SnapshotSegment(records)


async def state_parts(
    replicas: ReplicaManager, reader: LogReader, replica: Replica, cut: OutgoingSnapshot, part_bytes: int
) -> AsyncGenerator[SnapshotState | SnapshotEnd]:
    """Yield the state of a snapshot and its end, reading each part off the event loop. Raises DataLoss or Unavailable.

    If the state cannot be read a second time either, the replica is reported as damaged. Otherwise a leader would go on
    failing to send it.
    """
    parts = cut.state_parts(min(part_bytes, PART_BYTES))
    what = "the state machine's state"
    part: SnapshotState | SnapshotEnd | None = None
    while not isinstance(part, SnapshotEnd):
        try:
            part = await reader.read(lambda _: next(parts), cut.generation, what)
        except DataLoss:
            try:
                await reader.read(partial(_read_all_state, generation=cut.generation), cut.generation, what)
            except DataLoss as loss:
                if replicas.group(replica.id) is replica and replica.row.generation == cut.generation:
                    replicas.on_damage_found(replica, loss.message)
            raise
        yield part


def _read_all_state(store: Store, generation: Generation) -> None:
    for kind in StateKind:
        for _ in store.state(generation, kind):
            pass


def part_record_bytes(part: SnapshotSegment) -> int:
    """Return the size of the part's records in bytes."""
    return sum(len(value) for _, value in part.records)


class SnapshotSender:
    """Serves snapshot fetches, each at no more than `bytes_per_s`."""

    def __init__(self, replicas: ReplicaManager, reader: LogReader, bytes_per_s: int) -> None:
        self._replicas = replicas
        self._reader = reader
        self.part_bytes = min(LOG_PART_BYTES, bytes_per_s)
        """Approximate size of one part. The pause after it lasts a second at most, so that a low rate does not make the
        receiver time out."""
        self._bytes_per_s = bytes_per_s
        self._transfers_in_flight = Counter[bool]()
        """The number of transfers in flight, by whether they carry the metadata."""
        self.stats = TransferStats()

    async def send(self, group_id: GroupId, from_index: LogIndex) -> AsyncGenerator[SnapshotPart]:
        """Yield the parts of a current snapshot of the local replica. Raises Overloaded, Unavailable or DataLoss."""
        is_metadata = group_id == CONTROLLER_GROUP
        if self._transfers_in_flight[is_metadata] >= AT_ONCE:
            raise Overloaded(f"this node is sending {AT_ONCE} snapshots already", retry_after_ms=1000)
        self._transfers_in_flight[is_metadata] += 1
        try:
            with self.stats.track_transfer():
                replica, cut = await self._capture_with_retries(group_id, from_index)
                with replica.compaction_state.pause():
                    async with aclosing(self._stream_parts(replica, cut)) as parts:
                        async for part in parts:
                            self.stats.count_part(part)
                            yield part
        finally:
            self._transfers_in_flight[is_metadata] -= 1
            self._replicas.touch(group_id)  # compaction was paused

    async def _stream_parts(self, replica: Replica, cut: OutgoingSnapshot) -> AsyncGenerator[SnapshotPart]:
        group_id = replica.id
        head = cut.head
        _log.info("sending snapshot", group=group_id, first=head.first_index, last=head.meta.index)
        yield head
        if cut.has_segment:
            async with aclosing(segment_parts(self._reader, cut.generation, self.part_bytes)) as records:
                async for part in records:
                    yield part
                    await asyncio.sleep(part_record_bytes(part) / self._bytes_per_s)
        index = head.first_index
        while index <= head.meta.index:
            entries = await self._read(group_id, cut, index)
            index = LogIndex(entries[-1].index + 1)
            yield SnapshotEntries(tuple(entries))
            await asyncio.sleep(sum(entry.size for entry in entries) / self._bytes_per_s)
        async with aclosing(state_parts(self._replicas, self._reader, replica, cut, self.part_bytes)) as state:
            async for ending in state:
                yield ending

    async def _capture_with_retries(self, group_id: GroupId, from_index: LogIndex) -> tuple[Replica, OutgoingSnapshot]:
        """Capture a snapshot of the local replica, trying up to ``CUT_TRIES`` times for a moment when all of its
        applied entries are on disk. Under load they often are not.

        The compacted segment may have to be kept unchanged (``pause``) from then on.
        """
        failed: Replica | None = None
        for _ in range(CUT_TRIES):
            group = self._replicas.group(group_id)
            if group is None:
                break
            self._replicas.catch_up(group)
            try:
                cut = capture_snapshot(group, from_index)
            except StorageError as error:
                if failed is group:  # the second time, as with any read
                    self._replicas.on_damage_found(group, str(error))
                    raise DataLoss(f"the log of Raft group {group_id} cannot be read on this node") from error
                failed = group
                cut = None
            if cut is not None:
                return group, cut
            await asyncio.sleep(CUT_PAUSE_S)
        raise Unavailable(f"this node has no replica of Raft group {group_id} that can be copied now")

    async def _read(self, group_id: GroupId, cut: OutgoingSnapshot, index: LogIndex) -> list[LogEntry]:
        last = LogIndex(min(cut.head.meta.index, index + PART_ENTRIES - 1))
        for is_last in (False, True):  # try twice: damage persists, but a transient bit flip does not
            try:
                return await self._reader.read_entries(cut.generation, index, last, self.part_bytes)
            except DataLoss as loss:
                replica = self._replicas.group(group_id)
                # The row names the new generation as soon as a snapshot takes the place of this one.
                if replica is None or replica.row.generation != cut.generation or replica.row.raft_start > index:
                    raise Unavailable(
                        f"entry {index} of Raft group {group_id} was removed from the log during the snapshot transfer"
                    ) from None
                if is_last:
                    self._replicas.on_damage_found(replica, loss.message)
                    raise
        raise AssertionError("unreachable: the last attempt must return or raise")


class SnapshotReceiver:
    """Fetches the snapshots that ``SnapshotInstaller`` requests. A failed fetch is retried only when the leader
    requests it again."""

    def __init__(self, replicas: ReplicaManager, fetch: Fetch) -> None:
        self._replicas = replicas
        self._fetch = fetch
        self._tasks = BackgroundTasks("snapshot-receiver")
        self._fetch_semaphore = asyncio.Semaphore(AT_ONCE)
        self.stats = TransferStats()

    def start_fetch(self, order: SnapshotFetch) -> None:
        """Start fetching a snapshot in the background."""
        self._tasks.spawn(self._receive(order))

    async def _receive(self, order: SnapshotFetch) -> None:
        log = _log.bind(group=order.group, source=order.node, first=order.from_index)
        try:
            async with nullcontext() if order.group == CONTROLLER_GROUP else self._fetch_semaphore:
                log.info("fetching snapshot")
                with self.stats.track_transfer():
                    await self._receive_all(order)
                log.info("snapshot fetched")
        except (RaftmqError, ValueError) as error:
            log.warning("snapshot not fetched", error=str(error))
        finally:
            self._replicas.installer.on_transfer_ended(order.group)

    async def _receive_all(self, order: SnapshotFetch) -> None:
        async with aclosing(self._fetch(order.node, order.group, order.from_index)) as parts:
            async for part in parts:
                self.stats.count_part(part)
                is_done = await self._install_part(order.group, part)
                while not is_done and isinstance(part, SnapshotEnd):
                    is_done = await self._install_part(order.group, part)
                if is_done:
                    return
        raise Unavailable("the stream ended before the snapshot was complete")

    async def _install_part(self, group_id: GroupId, part: SnapshotPart) -> bool:
        """Pass a part to the installer and wait until it is written. Return whether no more parts are needed."""
        written: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._replicas.installer.accept_part(group_id, part, partial(_complete_if_pending, written)):
            return True
        try:
            async with asyncio.timeout(WRITTEN_TIMEOUT_S):
                await written
        except TimeoutError:
            raise Unavailable("writing the snapshot to this node's disk timed out") from None
        return False


def _complete_if_pending(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
