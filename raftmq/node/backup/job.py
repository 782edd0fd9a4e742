"""Makes a backup of a running cluster. It reads the partitions' states first, then their logs, and the metadata last.

Right after the states, while there are few of them, the backup reads the entries that follow each state: the *tail*.
It goes on in rounds until ``consistent_cut`` has found a consistent cut. The last round also yields the batches that
keep a moving message from being lost (``late_batches``).

Copying the logs can take long. Meanwhile a log may lose its oldest records, by retention or because a queue has
finished with them, so that its state must be read again. Partitions may be added, and queues deleted. Each of these can
show that a message has left a queue, so the backup then makes another pass, which reads the tails again.

If a partition cannot be read because its disks are lost or damaged, the other partitions are still backed up, and the
manifest lists it as missing.

If the destination has an earlier copy of a partition, the backup reads nothing of an unchanged partition, and only the
state and the new entries of a changed one. The log's running checksum proves that they continue the earlier copy.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import compress, count
from math import inf
from pathlib import Path
from typing import NamedTuple, Protocol

from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, NodeId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, is_chain_hash_valid
from raftmq.core.records.state_machine import VERSION_14_KINDS, PoisonEntry, TopicKind
from raftmq.errors import DataLoss, NotFound, PreconditionFailed, RaftmqError, Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.backup.backup_reader import NOT_THERE, MetadataReplayer, read_state
from raftmq.node.backup.consistent_cut import ConsistentCut, Tail
from raftmq.node.backup.destination import Destination, DirectoryDestination, EarlierCopy, GroupCopy
from raftmq.node.backup.file_format import FileEntry, Manifest, MissingPartition, NoBackup
from raftmq.node.backup.log_copier import LogCopier
from raftmq.node.backup.offline_reader import DiskSource
from raftmq.node.backup.partition_task import (
    Copied,
    Gone,
    PartitionTask,
    Pending,
    State,
    StateRead,
    TailCopy,
    Unreadable,
)
from raftmq.node.backup.stages import added_partitions, split_into_stages
from raftmq.node.io_interfaces import (
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotSegment,
    SnapshotState,
)
from raftmq.node.replica.snapshots.install import IncomingSnapshot
from raftmq.node.replica.stored_state import StateDigest
from raftmq.node.transport.codec import MalformedFrame
from raftmq.node.transport.snapshot_codec import decode_part
from raftmq.version import __version__

AT_ONCE = 4
"""Number of partitions that are read in parallel. A node rejects further reads."""
ENDS_AT_ONCE = 64
"""Number of partitions whose log end is requested in parallel. The requests are cheap, and a partition without a leader
makes the backup wait."""
TIMEOUT_S, STATE_PAUSE_S = 60.0, 1.0
"""How long the backup retries the states of all unreadable partitions together, and the pause between attempts. A
restarting node, or a replica that is being rebuilt, needs time before it can respond."""
END_WITHIN_S = 10.0
"""How long each attempt waits for a partition's leader."""
RETAKEN_MAX = 20
"""How many times the backup tries to copy a partition's log before it gives up."""
ROUNDS_MAX = 100
"""How many times the backup reads the tails of all logs before it gives up on a consistent cut."""
PASSES_MAX = 5
"""After this many passes, the backup leaves out topics that are created, because it would otherwise never end. Only a
message that has moved through as many new topics, one for each pass, can be in such a topic."""


class BackupSource(Protocol):
    """The interface for reading from the cluster that is backed up. ``raftmq.client.Backups`` implements it.
    `node_id` 0 means any node."""

    async def log_end(self, group_id: int) -> int: ...
    async def log_ends(self, group_ids: Sequence[int]) -> Mapping[int, tuple[int, bytes]]: ...
    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]: ...
    def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncGenerator[bytes]: ...
    async def learn(self, node_ids: Sequence[int]) -> None: ...


@dataclass(slots=True)
class BackupProgress:
    """How far the backup has come, for a progress display."""

    partitions: int = 0
    """All partitions to back up."""
    states: int = 0
    """Partitions whose state has been read."""
    done: int = 0
    """Partitions whose state and log have been read."""
    bytes: int = 0
    """Bytes read so far."""
    waiting_for: str = ""
    """The name of a partition that is being retried, or the empty string."""


class _LogEnd(NamedTuple):
    """The end of a log when the backup requested it. The state that is read next is at least that recent."""

    last_index: LogIndex
    chain: bytes
    """The log's running checksum, or empty if it is not known."""


@dataclass(slots=True)
class BackupJob:
    """A backup in progress, written to an empty directory or another `Destination`. `on_progress` is called with each
    update of the progress."""

    source: BackupSource
    destination: Path | Destination
    now_ms: Callable[[], int]
    on_progress: Callable[[BackupProgress], None] = lambda _: None
    progress: BackupProgress = field(default_factory=BackupProgress)
    at_once: int = AT_ONCE
    """Number of partitions that are read in parallel."""
    failed_at: dict[GroupId, LogIndex] = field(default_factory=dict)
    """Where earlier jobs have failed to read a log. See ``LogCopier``."""
    _metadata: MetadataReplayer = field(default_factory=MetadataReplayer)
    _placement: MetadataReplayer = field(default_factory=MetadataReplayer)
    """A second copy of the metadata, which is read only when a partition is retried."""
    _locating: asyncio.Lock = field(default_factory=asyncio.Lock)
    _has_paged_state: bool = False
    _cut_ms: int = 0
    _cut: ConsistentCut = field(default_factory=ConsistentCut)
    _out: Destination = field(init=False)
    _logs: LogCopier = field(init=False)

    def __post_init__(self) -> None:
        self._out = DirectoryDestination(self.destination) if isinstance(self.destination, Path) else self.destination
        self._logs = LogCopier(self._read, self._out, self.failed_at)

    async def run(self, cluster_name: str, cluster_id: str) -> Manifest:
        """Make the backup. The manifest names the partitions that could not be read.

        Raises NoBackup if the directory is not empty, RaftmqError, and the errors of the destination. After an error
        the destination holds no new backup that readers would accept.
        """
        self._out.begin()
        began_ms = self.now_ms()
        wanted = list[PartitionTask]()
        metadata = await self._read_in_passes(wanted)
        missing = self._discard_unreadable_partitions(wanted)
        copies = [task.state for task in sorted(wanted, key=lambda task: task.group) if isinstance(task.state, Copied)]
        manifest = Manifest(
            backup_id=secrets.token_hex(16),
            raftmq_version=__version__,
            cluster_name=cluster_name,
            cluster_id=cluster_id,
            began_ms=began_ms,
            cut_ms=self._cut_ms or began_ms,
            ended_ms=self.now_ms(),
            files=(metadata.finish("", 0, self._metadata.next_index - 1), *(copy.entry for copy in copies)),
            missing=missing,
            has_bases=any(copy.head.base for copy in copies),
            has_consistent_cut=self._cut.has_transactions and _has_all_coordinators(wanted),
            tails=self._finish_tails(wanted),
            has_metadata_snapshot=self._metadata.snapshot is not None,
            has_paged_state=self._has_paged_state,
            lost=tuple(lost for copy in copies for lost in copy.lost),
        )
        await self._out.end(manifest)
        return manifest

    async def _read_in_passes(self, wanted: list[PartitionTask]) -> GroupCopy:
        """Back up all partitions, and add them to `wanted`. Returns the file that holds the metadata."""
        metadata = await self._read_metadata(self._out.create(CONTROLLER_GROUP))
        added = added_partitions(self._metadata.image, wanted, with_new_topics=True)
        catches_up = False
        for passes in count(1):
            wanted += added
            self.progress.partitions = len(wanted)
            for stage in split_into_stages(added):
                await self._read_state_snapshots(stage)
            has_moved = await self._read_tails(wanted, catches_up=catches_up)
            if not (added or has_moved):
                break  # The metadata is still newer than the cut, and late batches refer to nothing in it.
            retaken = await self._copy_logs(added)
            queue_groups = self._metadata.image.queue_groups
            had_coordinators = self._uses_transactions
            metadata = await self._read_metadata(metadata)
            image = self._metadata.image
            with_new_topics = passes < PASSES_MAX or has_moved or self._uses_transactions != had_coordinators
            added = added_partitions(image, wanted, with_new_topics=with_new_topics)
            has_later_state = self._may_depend_on_others(retaken) or any(map(_is_coordinator, added))
            if not (added or has_later_state or queue_groups.keys() - image.queue_groups.keys()):
                break
            # Only the first pass is long. Without catching up, every move during it would be restored as a duplicate.
            catches_up = passes == 1 or has_later_state
        return metadata

    def _may_depend_on_others(self, tasks: Iterable[PartitionTask]) -> bool:
        """Return whether the state of one of these partitions can show progress that needs records in another."""
        queues = self._topics_with_queues()
        return any(self._uses_transactions or _is_coordinator(task) or task.topic.topic_id in queues for task in tasks)

    def _topics_with_queues(self) -> set[int]:
        return {group.topic_id for group in self._metadata.image.queue_groups.values()}

    # -- metadata ----------------------------------------------------------------------------------------------------

    async def _read_metadata(self, file: GroupCopy) -> GroupCopy:
        """Append the entries of the metadata log that have not been read yet to `file`. If some of them were truncated
        or lost, start the file again with a snapshot. Returns the file that holds the metadata."""
        async for log, part in self._catch_up_metadata(self._metadata):
            self._metadata = log
            if isinstance(part, SnapshotHead):
                file = self._out.create(CONTROLLER_GROUP)
            await file.add(part)
        return file

    async def _catch_up_metadata(self, log: MetadataReplayer) -> AsyncIterator[tuple[MetadataReplayer, SnapshotPart]]:
        """Apply the rest of the metadata log to `log`, or a snapshot to a new one. Yields each part with its log."""
        last = LogIndex(await self.source.log_end(CONTROLLER_GROUP))
        with suppress(PreconditionFailed):  # The entries were truncated.
            while log.next_index <= last:
                entries = await self._read(CONTROLLER_GROUP, log.next_index, last)
                if any(entry.is_placeholder for entry in entries):
                    break  # Only the state has the effect of a lost entry.
                yield log, _apply_metadata_part(log, SnapshotEntries(entries))
        if log.next_index > last:
            return
        log = MetadataReplayer()
        async for data in self.source.read_state(CONTROLLER_GROUP, last, 0):
            self._count_bytes_read(len(data))
            yield log, _apply_metadata_part(log, _decode_snapshot_part(data))
        if log.next_index <= last:
            raise Unavailable("a node sent an incomplete snapshot of the metadata")

    async def _refresh_replica_locations(self, tasks: Iterable[PartitionTask]) -> None:
        """Look up where the replicas are now. A drain may have moved all of them since the backup began.

        The backup's own copy of the metadata is left alone, because the choice of the cut depends on it.
        """
        with suppress(RaftmqError):
            async with self._locating:
                async for log, _ in self._catch_up_metadata(self._placement):
                    self._placement = log
            for task in tasks:
                if (topic_and_partition := self._placement.image.partition(task.partition.group)) is not None:
                    _, task.partition = topic_and_partition

    def _discard_unreadable_partitions(self, wanted: Iterable[PartitionTask]) -> tuple[MissingPartition, ...]:
        """Discard the backup files of partitions that were deleted during the backup or could not be read, and return
        the unreadable partitions that still exist.

        The comparison uses the newest metadata, because a restored cluster starts from it.
        """
        image = self._metadata.image
        missing = list[MissingPartition]()
        for task in wanted:
            if task.group not in image.groups:
                self._set_task_state(task, Gone())
            elif not isinstance(task.state, Copied):
                problem = task.state.problem if isinstance(task.state, Unreadable) else NOT_THERE
                missing.append(MissingPartition(task.group, task.topic.name, task.partition.partition, problem))
            if not isinstance(task.state, Copied):
                self._out.discard_copy(task.group)
        return tuple(sorted(missing, key=lambda partition: partition.group))

    # -- partitions --------------------------------------------------------------------------------------------------

    def _set_task_state(self, task: PartitionTask, state: State) -> None:
        before = task.state
        task.state = state
        self.progress.states += isinstance(state, StateRead | Copied) - isinstance(before, StateRead | Copied)
        self.progress.done += isinstance(state, Copied) - isinstance(before, Copied)
        self.on_progress(self.progress)

    async def _read_state_snapshots(self, stage: Sequence[PartitionTask]) -> None:
        """Read the state snapshots of these partitions. Failed reads are retried together for a while."""
        now = asyncio.get_running_loop().time
        left = [task for task in stage if task.is_readable]
        until = inf
        while True:
            for task in left:
                self._set_task_state(task, Pending())
            ends = await self._find_log_ends(left)
            await for_each_limited(
                ends.items(), lambda task_and_end: self._read_state_snapshot(*task_and_end), self.at_once
            )
            # The time counts from the first failure, because a slow destination can make the first attempt long.
            left = [task for task in left if isinstance(task.state, Unreadable)]
            until = min(until, now() + TIMEOUT_S)
            self.progress.waiting_for = left[0].name if left else ""
            self.on_progress(self.progress)
            if not left or now() >= until:
                return
            await asyncio.sleep(STATE_PAUSE_S)
            await self._refresh_replica_locations(left)

    async def _find_log_ends(self, stage: Sequence[PartitionTask]) -> dict[PartitionTask, _LogEnd]:
        """Request the log ends in bulk, and then separately for each partition that the answer leaves out. Partitions
        without a result become `Gone` or `Unreadable`.
        """
        log_ends: Mapping[int, tuple[int, bytes]] = {}
        with suppress(RaftmqError):  # An error recurs in the separate requests.
            log_ends = await self.source.log_ends([task.group for task in stage])
        ends = await for_each_limited(
            stage, lambda task: self._find_log_end(task, log_ends.get(task.group)), ENDS_AT_ONCE
        )
        return {task: end for task, end in zip(stage, ends, strict=True) if end is not None}

    async def _find_log_end(self, task: PartitionTask, known_end: tuple[int, bytes] | None) -> _LogEnd | None:
        try:
            async with asyncio.timeout(END_WITHIN_S):
                index, chain = known_end or (await self.source.log_end(task.group), b"")
            await self.source.learn(task.nodes)
        except TimeoutError:
            nodes = ", ".join(map(str, sorted(task.nodes)))
            self._set_task_state(task, Unreadable(f"it has no leader; its replicas are on node {nodes}"))
        except RaftmqError as error:
            self._set_task_state(task, _state_after_error(error))
        else:
            return _LogEnd(LogIndex(index), chain)
        return None

    async def _read_state_snapshot(self, task: PartitionTask, end: _LogEnd) -> None:
        """Read the partition's state from any replica that has every record acknowledged so far. The preferred leader
        is asked last."""
        earlier = self._out.earlier_copy(task.group) if task.may_extend else None
        if earlier is not None and await self._logs.can_fill_gap(task.group, earlier):
            earlier = None
            task.may_extend = False
        state: State
        if earlier is not None and (earlier.head.meta.index, earlier.head.chain) == end:
            file = earlier.reuse()
            entry = file.finish(task.topic.name, task.partition.partition, end.last_index)
            state = Copied(file, earlier.head, entry, earlier.lost)
        else:
            for node in [*task.nodes[1:], task.nodes[0]]:
                try:
                    state = await self._read_state_from_node(task, end.last_index, node, earlier)
                    break
                except RaftmqError as error:
                    state = Unreadable(error.message)
        if not isinstance(state, Unreadable):
            self._cut_ms = max(self._cut_ms, self.now_ms())
        self._set_task_state(task, state)

    async def _read_state_from_node(
        self, task: PartitionTask, at_least: LogIndex, node: NodeId, earlier: EarlierCopy | None
    ) -> StateRead | Copied:
        digest = StateDigest()
        end: SnapshotEnd | None = None
        async with aclosing(self.source.read_state(task.group, at_least, node)) as stream:
            first = await anext(stream, None)
            if first is None or not isinstance(head := _decode_snapshot_part(first), SnapshotHead):
                raise Unavailable(f"node {node} sent a snapshot without a header")
            earlier = earlier if earlier is not None and _can_extend_earlier_copy(earlier, head) else None
            file = self._out.create(task.group) if earlier is None else earlier.extend()
            # A compacted partition arrives whole, with its log.
            log = IncomingSnapshot(Generation(1), head, PartitionMachine) if head.base and not earlier else None
            await file.add(head)
            self._count_bytes_read(len(first))
            async for data in stream:
                match part := _decode_snapshot_part(data):
                    case SnapshotSegment() | SnapshotEntries() if log is not None:
                        _append_checked_part(log, part)
                    case SnapshotState():
                        digest.add(part.rows)
                        self._has_paged_state |= any(kind in VERSION_14_KINDS for kind, _, _ in part.rows)
                    case SnapshotEnd():
                        end = part
                await file.add(part)
                self._count_bytes_read(len(data))
                if end is not None and head.base and earlier:
                    break  # The earlier copy has the compacted segment that would follow.
        last = head.meta.index
        if end is None or last < at_least or digest.value != end.digest:
            raise Unavailable(f"node {node} sent an incomplete snapshot")
        if log is None:
            return StateRead(file, head, earlier)
        if log.next_index != last + 1 or (log.end.term, log.end.chain) != (head.meta.term, head.chain):
            raise DataLoss("the log entries received for a partition's backup do not end where its snapshot ends")
        return Copied(file, head, file.finish(task.topic.name, task.partition.partition, last))

    async def _copy_logs(self, tasks: Iterable[PartitionTask]) -> list[PartitionTask]:
        """Copy these partitions' logs, and return the partitions whose state had to be read again.

        Coordinators and queues come first, because their logs are soon truncated.
        """
        queues = self._topics_with_queues()
        ordered = sorted(tasks, key=lambda task: (not _is_coordinator(task), task.topic.topic_id not in queues))
        return list(compress(ordered, await for_each_limited(ordered, self._copy_log, self.at_once)))

    async def _copy_log(self, task: PartitionTask) -> bool:
        """Copy a partition's log up to the index of its state snapshot. Returns whether the snapshot had to be read
        again."""
        for taken in range(RETAKEN_MAX):
            if isinstance(task.state, StateRead):
                try:
                    self._set_task_state(task, await self._logs.copy(task, task.state) or Pending())
                except RaftmqError as error:
                    self._set_task_state(task, _state_after_error(error))
            if not isinstance(task.state, Pending):
                return taken > 0
            await self._read_state_snapshots([task])
        problem = "retention deletes its oldest records faster than they can be copied: increase the retention"
        self._set_task_state(task, Unreadable(problem))
        return True

    # -- the consistent cut ------------------------------------------------------------------------------------------

    @property
    def _uses_transactions(self) -> bool:
        """Whether the cluster uses transactions, so that the backup must avoid ending a log in the middle of one. This
        is false for a stopped node's disk, which has no later entries to read.
        """
        return TRANSACTIONS_TOPIC in self._metadata.image.topics and not isinstance(self.source, DiskSource)

    async def _read_tails(self, wanted: Sequence[PartitionTask], *, catches_up: bool) -> bool:
        """Read the new entries of all logs until the cut is final, and return whether it has moved. With `catches_up`,
        it includes all entries of the first round. Raises Unavailable.
        """
        if isinstance(self.source, DiskSource):
            return False
        has_moved = False
        for _ in range(ROUNDS_MAX):
            self._cut.begin_round()
            is_retaken = False
            for stage in split_into_stages(task for task in wanted if task.is_readable):
                is_retaken |= await self._copy_tails(stage)
            self._add_partitions_to_cut(wanted)
            has_moved |= (catches_up or is_retaken) and self._cut.catch_up()
            has_advanced = self._uses_transactions and self._cut.advance(
                has_all_coordinators=_has_all_coordinators(wanted)
            )
            if not (is_retaken or has_advanced) and self._cut.precedes_round:
                return has_moved
            has_moved |= is_retaken or not self._cut.precedes_round
            catches_up = False
        raise Unavailable("cannot take a consistent backup: logs are truncated faster than they can be read")

    def _add_partitions_to_cut(self, wanted: Iterable[PartitionTask]) -> None:
        """Register the tails with ``ConsistentCut``. Without transactions, idle partitions need no replay."""
        tails = [
            _ensure_tail_copy(task).tail
            for task in wanted
            if isinstance(task.state, StateRead | Copied) and (task.state.tail or self._uses_transactions)
        ]
        self._cut.tails = {tail.key: tail for tail in tails}

    async def _copy_tails(self, stage: Sequence[PartitionTask]) -> bool:
        """Read the new entries of these partitions, up to the current end of each log. If that fails for a partition,
        for example because its log was truncated past the entries read so far, start it over with a new state snapshot.
        Returns whether such a state needs another round.
        """
        copies = {task: task.state for task in stage if isinstance(task.state, Copied)}
        ends = await self._find_log_ends(stage)
        copied = dict(
            zip(
                ends,
                await for_each_limited(ends.items(), lambda task_and_end: self._copy_tail(*task_and_end), self.at_once),
                strict=True,
            )
        )
        failed = [task for task in stage if not (copied.get(task) or isinstance(task.state, Gone))]
        for task, copy in copies.items():
            if isinstance(task.state, Gone):  # The backup's metadata may be older than the deletion, and decides.
                self._set_task_state(task, copy)
        for task in failed:
            self._set_task_state(task, Pending())
        await self._read_state_snapshots(failed)
        await for_each_limited(failed, self._copy_log, self.at_once)
        return self._may_depend_on_others(task for task in failed if task.is_readable)

    async def _copy_tail(self, task: PartitionTask, end: _LogEnd) -> bool:
        """Copy and replay the log entries that follow a partition's state snapshot, up to `end`. Returns False if they
        cannot be read.
        """
        assert isinstance(task.state, StateRead | Copied)
        if end.last_index <= task.state.head.meta.index:
            return True
        self._cut_ms = max(self._cut_ms, self.now_ms())
        copy = _ensure_tail_copy(task)
        while (first := LogIndex(copy.tail.machine.applied_index + 1)) <= end.last_index:
            try:
                entries = await self._read(task.group, first, end.last_index)
            except RaftmqError:
                return False
            if not entries:
                return False
            for entry in entries:
                if entry.is_placeholder or not is_chain_hash_valid(copy.chain, entry):
                    return False
                try:
                    copy.tail.apply(entry)
                except PoisonEntry as error:
                    raise NoBackup(f"this raftmq cannot read {task.name}, and may be too old: {error}") from error
                copy.chain = entry.chain
            copy.file = copy.file or self._out.create(task.group, is_tail=True)
            await copy.file.add(SnapshotEntries(entries))
        return True

    def _finish_tails(self, wanted: Iterable[PartitionTask]) -> tuple[FileEntry, ...]:
        """Finish the files of log entries that follow each partition's state snapshot, and delete those that have
        neither a part of the cut nor a late batch.
        """
        kept = []
        for task in sorted(wanted, key=lambda task: task.group):
            copy = task.state.tail if isinstance(task.state, Copied) else None
            if copy and copy.file and max(copy.tail.cut, copy.tail.last_plain_batch) > copy.tail.start:
                kept.append(copy.file.finish(task.topic.name, task.partition.partition, copy.tail.cut))
            else:
                self._out.discard_copy(task.group, is_tail=True)
        return tuple(kept)

    # -- reading -----------------------------------------------------------------------------------------------------

    async def _read(self, group: GroupId, first: LogIndex, last: LogIndex) -> tuple[LogEntry, ...]:
        data, start = await self.source.read_log(group, first, last)
        self._count_bytes_read(len(data))
        return () if start > first else decode_entries(data, group, first)

    def _count_bytes_read(self, size: int) -> None:
        self.progress.bytes += size
        self.on_progress(self.progress)


def decode_entries(data: bytes, group: int, first: int) -> tuple[LogEntry, ...]:
    """Decode the result of ``BackupSource.read_log``. Raises DataLoss if it has no entries."""
    part = _decode_snapshot_part(data)
    if not isinstance(part, SnapshotEntries) or not part.entries:
        raise DataLoss(f"a node sent no entries of Raft group {group} from index {first}")
    return part.entries


def _state_after_error(error: RaftmqError) -> Gone | Unreadable:
    return Gone() if isinstance(error, NotFound) else Unreadable(error.message)


def _ensure_tail_copy(task: PartitionTask) -> TailCopy:
    state = task.state
    assert isinstance(state, StateRead | Copied)
    if state.tail is None:
        machine = read_state(state.file.parts(), task.topic.kind, task.name)
        tail = Tail(TopicPartition(task.topic.topic_id, task.partition.partition), machine)
        state.tail = TailCopy(tail, state.head.chain)
    return state.tail


def _can_extend_earlier_copy(earlier: EarlierCopy, head: SnapshotHead) -> bool:
    """Return whether an earlier copy has the compacted segment and the start of the log that belong to `head`."""
    overlaps = earlier.first_index <= head.raft_start <= earlier.head.meta.index <= head.meta.index
    return overlaps and earlier.head.base == head.base


def _is_coordinator(task: PartitionTask) -> bool:
    return task.topic.kind is not TopicKind.RECORDS


def _has_all_coordinators(wanted: Iterable[PartitionTask]) -> bool:
    return all(task.is_readable for task in wanted if task.topic.kind is TopicKind.TRANSACTIONS)


def _apply_metadata_part(log: MetadataReplayer, part: SnapshotPart) -> SnapshotPart:
    try:
        log.apply_part(part)
    except CorruptEntry as error:
        raise DataLoss(f"a node sent damaged metadata: {error}") from error
    return part


def _decode_snapshot_part(data: bytes) -> SnapshotPart:
    """Decode one snapshot chunk received from a node. Malformed data raises DataLoss, because the transport detects
    damage in transit, so the node must have sent it that way.
    """
    try:
        return decode_part(peer_pb2.SnapshotPart.FromString(data))
    except (MalformedFrame, ValueError) as error:
        raise DataLoss(f"a node sent unreadable data: {error}") from error


def _append_checked_part(log: IncomingSnapshot[PartitionMachine], part: SnapshotPart) -> None:
    """Add a chunk of entries to the copy of a partition's log. Raises DataLoss if the entries do not continue that
    log.
    """
    try:
        log.accept_part(part)
    except CorruptEntry as error:
        raise DataLoss(str(error)) from error


async def for_each_limited[T, R](items: Iterable[T], work: Callable[[T], Awaitable[R]], at_once: int) -> list[R]:
    """Call `work` for each item, at most `at_once` at a time. The first error cancels the others."""
    room = asyncio.Semaphore(at_once)

    async def work_with_slot(item: T) -> R:
        async with room:
            return await work(item)

    tasks = [asyncio.create_task(work_with_slot(item)) for item in items]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
