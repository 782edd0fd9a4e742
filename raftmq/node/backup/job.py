"""Makes a backup of a running cluster. It reads the partitions' states first, then their logs, and the metadata last.

The backup reads a partition's state first and its log later. In between, the log may lose its oldest records, by
retention or because a queue has finished with them. Then the backup reads the state again, and also the states of all
partitions in later stages (see `in_stages`).

If the cluster uses transactions, the backup also reads the entries that follow each state, until ``consistent_cut`` has
found a consistent cut. It does so right after the states, while these tails are short, and again if a state was read
again.

If a partition cannot be read because its disks are lost or damaged, the other partitions are still backed up, and the
manifest lists it as missing.

If the destination has an earlier copy of a partition, the backup reads nothing of an unchanged partition, and only the
state and the new entries of a changed one. The log's running checksum proves that they continue the earlier copy.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, NodeId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.image import MetadataImage, PartitionRecord, TopicRecord
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.core.records.log_entry import CorruptEntry, chain_follows
from raftmq.core.records.state_machine import VERSION_14_KINDS, PoisonEntry, TopicKind
from raftmq.errors import DataLoss, NotFound, PreconditionFailed, RaftmqError, Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.backup.backup_reader import NOT_THERE, MetadataLog, read_state
from raftmq.node.backup.consistent_cut import ConsistentCut, Tail
from raftmq.node.backup.destination import Copy, Destination, DirectoryDestination, EarlierCopy
from raftmq.node.backup.file_format import FileEntry, Manifest, MissingPartition, NoBackup
from raftmq.node.backup.offline_reader import DiskSource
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


class Source(Protocol):
    """The interface for reading from the cluster that is backed up. ``raftmq.client.cluster.Backups`` implements it.
    `node_id` 0 means any node."""

    async def log_end(self, group_id: int) -> int: ...
    async def log_ends(self, group_ids: Sequence[int]) -> Mapping[int, tuple[int, bytes]]: ...
    async def read_log(self, group_id: int, first: int, last: int) -> tuple[bytes, int]: ...
    def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncGenerator[bytes, None]: ...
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


@dataclass(slots=True, eq=False)
class _PartitionTask:
    """A partition to back up, and what has been read of it."""

    topic: TopicRecord
    partition: PartitionRecord
    stage: int = 0
    end: LogIndex = LogIndex(0)
    """The end of the log when the backup requested it. The state is at least that recent."""
    end_chain: bytes = b""
    """The log's running checksum at `end`, or empty if it is not known."""
    earlier: EarlierCopy | None = None
    """The copy that `file` extends, if any."""
    must_start_over: bool = False
    """Whether the destination's earlier copy has turned out to be useless."""
    file: Copy | None = None
    head: SnapshotHead | None = None
    entry: FileEntry | None = None
    tail: Tail | None = None
    """The entries after the state. They are read only if the cluster uses transactions."""
    tail_file: Copy | None = None
    tail_chain: bytes = b""
    """The log's running checksum at the last entry that was read."""
    is_counted: bool = False
    """Whether `BackupProgress.done` includes the partition."""
    is_gone: bool = False
    """Whether the topic was deleted during the backup, or the source disk has no replica of the partition."""
    problem: str = ""
    """Why the partition could not be read. It is empty if it was read, or not tried yet."""

    @property
    def is_readable(self) -> bool:
        return not (self.is_gone or self.problem)

    @property
    def nodes(self) -> list[NodeId]:
        return [replica.node for replica in self.partition.replicas]

    @property
    def name(self) -> str:
        return f"partition {self.partition.partition} of {self.topic.name}"


@dataclass(slots=True)
class BackupJob:
    """A backup in progress, written to an empty directory or another `Destination`. `on_progress` is called with each
    update of the progress."""

    source: Source
    destination: Path | Destination
    now_ms: Callable[[], int]
    on_progress: Callable[[BackupProgress], None] = lambda _: None
    progress: BackupProgress = field(default_factory=BackupProgress)
    at_once: int = AT_ONCE
    """Number of partitions that are read in parallel."""
    _metadata: MetadataLog = field(default_factory=MetadataLog)
    _placement: MetadataLog = field(default_factory=MetadataLog)
    """A second copy of the metadata, which is read only when a partition is retried."""
    _locating: asyncio.Lock = field(default_factory=asyncio.Lock)
    _has_paged_state: bool = False
    _cut_ms: int = 0
    _cut: ConsistentCut = field(default_factory=ConsistentCut)
    _out: Destination = field(init=False)

    def __post_init__(self) -> None:
        self._out = DirectoryDestination(self.destination) if isinstance(self.destination, Path) else self.destination

    async def run(self, cluster_name: str, cluster_id: str) -> Manifest:
        """Make the backup. The manifest names the partitions that could not be read.

        Raises NoBackup if the directory is not empty, RaftmqError, and the errors of the destination. After an error
        the destination holds no new backup that readers would accept.
        """
        self._out.begin()
        began_ms = self.now_ms()
        metadata = self._out.create(CONTROLLER_GROUP)
        metadata = await self._read_metadata(metadata)
        stages = in_stages(self._metadata.image)
        wanted = [partition for stage in stages for partition in stage]
        while stages:
            self.progress.partitions = len(wanted)
            had_coordinators = self._uses_transactions
            has_moved = await self._take(stages, wanted)
            metadata = await self._read_metadata(metadata)
            # Transactions in the cut may have written to topics that were created since the metadata was last read.
            with_new_topics = has_moved or self._uses_transactions != had_coordinators
            stages = _with_added(self._metadata.image, wanted, with_new_topics=with_new_topics)
            known = set(wanted)
            wanted += [partition for stage in stages for partition in stage if partition not in known]
        missing = self._settle(wanted)
        manifest = Manifest(
            backup_id=secrets.token_hex(16),
            raftmq_version=__version__,
            cluster_name=cluster_name,
            cluster_id=cluster_id,
            began_ms=began_ms,
            cut_ms=self._cut_ms or began_ms,
            ended_ms=self.now_ms(),
            files=(metadata.finish("", 0, self._metadata.next_index - 1), *_entries(wanted)),
            missing=missing,
            has_bases=any(one.entry is not None and one.head is not None and one.head.base for one in wanted),
            has_consistent_cut=self._cut.has_transactions and _has_all_coordinators(wanted),
            tails=self._finish_tails(wanted),
            has_metadata_snapshot=self._metadata.snapshot is not None,
            has_paged_state=self._has_paged_state,
        )
        await self._out.end(manifest)
        return manifest

    async def _take(self, stages: Sequence[Sequence[_PartitionTask]], wanted: Sequence[_PartitionTask]) -> bool:
        """Back up the lists of partitions in `stages`, one list after another, and choose where each log in `wanted`
        ends so that no transaction is split. Return whether more log entries had to be read for that.
        """
        for stage in stages:
            await self._take_states(stage)
        has_moved = await self._find_cut(wanted)
        # The logs of transaction coordinators are soon truncated, and a later state would make all tails longer.
        await _each([one for one in wanted if one.topic.kind is TopicKind.TRANSACTIONS], self._take_log, self.at_once)
        is_retaken = False
        for stage in stages:
            if is_retaken:
                await self._take_states([one for one in stage if one.topic.kind is not TopicKind.TRANSACTIONS])
            is_retaken = any(await _each(stage, self._take_log, self.at_once)) or is_retaken
        return await self._find_cut(wanted) or has_moved

    # -- metadata ----------------------------------------------------------------------------------------------------

    async def _read_metadata(self, file: Copy) -> Copy:
        """Append the entries of the metadata log that have not been read yet to `file`. If some of them were truncated,
        start the file again with a snapshot. Returns the file that holds the metadata."""
        async for log, part in self._catch_up(self._metadata):
            self._metadata = log
            if isinstance(part, SnapshotHead):
                file = self._out.create(CONTROLLER_GROUP)
            await file.add(part)
        return file

    async def _catch_up(self, log: MetadataLog) -> AsyncIterator[tuple[MetadataLog, SnapshotPart]]:
        """Apply the rest of the metadata log to `log`, or a snapshot to a new one. Yields each part with its log."""
        last = LogIndex(await self.source.log_end(CONTROLLER_GROUP))
        with suppress(PreconditionFailed):  # The entries were truncated.
            while log.next_index <= last:
                entries, _ = await self._read(CONTROLLER_GROUP, log.next_index, last)
                yield log, _take_metadata(log, entries)
            return
        log = MetadataLog()
        async for data in self.source.read_state(CONTROLLER_GROUP, last, 0):
            self._read_bytes(len(data))
            yield log, _take_metadata(log, _decoded(data))
        if log.next_index <= last:
            raise Unavailable("a node sent an incomplete snapshot of the metadata")

    async def _follow_moves(self, tasks: Iterable[_PartitionTask]) -> None:
        """Look up where the replicas are now. A drain may have moved all of them since the backup began.

        The backup's own copy of the metadata is left alone, because the choice of the cut depends on it.
        """
        with suppress(RaftmqError):
            async with self._locating:
                async for log, _ in self._catch_up(self._placement):
                    self._placement = log
            for one in tasks:
                if (found := self._placement.image.partition(one.partition.group)) is not None:
                    _, one.partition = found

    def _settle(self, wanted: Iterable[_PartitionTask]) -> tuple[MissingPartition, ...]:
        """Discard the backup files of partitions that were deleted during the backup or could not be read, and return
        the unreadable partitions that still exist.

        The comparison uses the newest metadata, because a restored cluster starts from it.
        """
        image, missing = self._metadata.image, list[MissingPartition]()
        for one in wanted:
            group = one.partition.group
            if group in image.groups and one.entry is None:
                problem = one.problem or NOT_THERE
                missing.append(MissingPartition(group, one.topic.name, one.partition.partition, problem))
            if group not in image.groups or one.entry is None:
                one.entry = None
                self._out.discard(group)
        return tuple(sorted(missing, key=lambda partition: partition.group))

    # -- partitions --------------------------------------------------------------------------------------------------

    async def _take_states(self, stage: Sequence[_PartitionTask]) -> None:
        """Read the state snapshots of these partitions. Failed reads are retried together for a while, and then
        recorded in each task's `problem`."""
        now = asyncio.get_running_loop().time
        left, until = [one for one in stage if not one.problem], now() + TIMEOUT_S
        while True:
            for one in left:
                self.progress.done -= one.is_counted
                one.entry, one.is_counted = None, False
            await self._find_ends(left)
            await _each([one for one in left if not one.problem], self._take_state, self.at_once)
            left = [one for one in left if one.problem]
            self.progress.waiting_for = left[0].name if left else ""
            self.on_progress(self.progress)
            if not left or now() >= until:
                return
            await asyncio.sleep(STATE_PAUSE_S)
            await self._follow_moves(left)

    async def _find_ends(self, stage: Sequence[_PartitionTask]) -> None:
        """Request the log ends in bulk, and then separately for each partition that the answer leaves out."""
        ends: Mapping[int, tuple[int, bytes]] = {}
        with suppress(RaftmqError):  # Older nodes lack the method. Other errors recur in the separate requests.
            ends = await self.source.log_ends([one.partition.group for one in stage])
        await _each(stage, lambda one: self._find_end(one, ends.get(one.partition.group)), ENDS_AT_ONCE)

    async def _find_end(self, one: _PartitionTask, known: tuple[int, bytes] | None) -> None:
        one.problem = ""
        try:
            async with asyncio.timeout(END_WITHIN_S):
                end, one.end_chain = known or (await self.source.log_end(one.partition.group), b"")
            one.end = LogIndex(end)
            await self.source.learn(one.nodes)
        except NotFound:
            one.is_gone = True
        except TimeoutError:
            one.problem = f"it has no leader; its replicas are on node {', '.join(map(str, sorted(one.nodes)))}"
        except RaftmqError as error:
            one.problem = error.message

    async def _take_state(self, one: _PartitionTask) -> None:
        """Read the partition's state from any replica that has every record acknowledged so far. The preferred leader
        is asked last."""
        if one.is_gone:
            return
        earlier = None if one.must_start_over else self._out.earlier(one.partition.group)
        if earlier is not None and _is_unchanged(earlier, one):
            file = earlier.reuse()
            self._took_state(one, file, earlier.head)
            one.entry = file.finish(one.topic.name, one.partition.partition, one.end)
            return
        for node in [*one.nodes[1:], one.nodes[0]]:
            try:
                await self._state_from(one, node, earlier)
            except RaftmqError as error:
                one.problem = error.message
            else:
                one.problem = ""
                return

    async def _state_from(self, one: _PartitionTask, node: NodeId, earlier: EarlierCopy | None) -> None:
        group, digest = one.partition.group, StateDigest()
        end: SnapshotEnd | None = None
        async with aclosing(self.source.read_state(group, one.end, node)) as stream:
            first = await anext(stream, None)
            if first is None or not isinstance(head := _decoded(first), SnapshotHead):
                raise Unavailable(f"node {node} sent a snapshot without a header")
            one.earlier = earlier if earlier is not None and _can_extend(earlier, head) else None
            file = self._out.create(group) if one.earlier is None else one.earlier.extend()
            # A compacted partition arrives whole, with its log.
            log = IncomingSnapshot(Generation(1), head, TopicKind.RECORDS) if head.base and not one.earlier else None
            await file.add(head)
            self._read_bytes(len(first))
            async for data in stream:
                match part := _decoded(data):
                    case SnapshotSegment() | SnapshotEntries() if log is not None:
                        _checked(log, part)
                    case SnapshotState():
                        digest.add(part.rows)
                        self._has_paged_state |= any(kind in VERSION_14_KINDS for kind, _, _ in part.rows)
                    case SnapshotEnd():
                        end = part
                await file.add(part)
                self._read_bytes(len(data))
                if end is not None and head.base and one.earlier:
                    break  # The earlier copy has the compacted segment that would follow.
        if end is None or head.meta.index < one.end or digest.value != end.digest:
            raise Unavailable(f"node {node} sent an incomplete snapshot")
        self._took_state(one, file, head)
        if log is not None:
            self._finish(one, log)

    def _took_state(self, one: _PartitionTask, file: Copy, head: SnapshotHead) -> None:
        self.progress.states += one.head is None
        one.file, one.head, one.tail, one.tail_file = file, head, None, None
        self._cut_ms = max(self._cut_ms, self.now_ms())
        self.on_progress(self.progress)

    async def _take_log(self, one: _PartitionTask) -> bool:
        """Copy a partition's log up to the index of its state snapshot. Returns whether the snapshot had to be read
        again."""
        for taken in range(RETAKEN_MAX):
            if one.is_gone or one.problem:
                return taken > 0
            try:
                is_whole = one.entry is not None or await self._copy(one)
            except NotFound:
                one.is_gone = True
                return taken > 0
            except RaftmqError as error:
                one.problem = error.message
                return taken > 0
            if is_whole:
                self.progress.done += not one.is_counted
                one.is_counted = True
                self.on_progress(self.progress)
                return taken > 0
            await self._take_states([one])
        one.problem = "retention deletes its oldest records faster than they can be copied: increase the retention"
        return True

    async def _copy(self, one: _PartitionTask) -> bool:
        """Copy a partition's log into its backup file. Returns False if the oldest entries were removed from the log
        after the partition's state snapshot was read.
        """
        head, file = one.head, one.file
        assert head is not None
        assert file is not None
        if one.earlier is not None:
            return await self._copy_new_entries(one, one.earlier.head, head, file)
        log, last = IncomingSnapshot(Generation(1), head, TopicKind.RECORDS), head.meta.index
        while log.next_index <= last:
            part, start = await self._read(one.partition.group, log.next_index, last)
            if start > log.next_index:
                return False
            _checked(log, part)
            await file.add(part)
        self._finish(one, log)
        return True

    async def _copy_new_entries(self, one: _PartitionTask, old: SnapshotHead, head: SnapshotHead, file: Copy) -> bool:
        """Copy the entries between an earlier copy's state and the new state. Returns False if they were removed, or if
        they do not continue that copy, as after a recovery from a lost quorum.
        """
        index, chain = old.meta.index, old.chain
        while index < head.meta.index:
            part, start = await self._read(one.partition.group, LogIndex(index + 1), head.meta.index)
            if start > index + 1:
                one.must_start_over = bool(head.base)  # Only a whole copy holds back compaction.
                return False
            for entry in part.entries:
                if not chain_follows(chain, entry):
                    one.must_start_over = True
                    return False
                index, chain = entry.index, entry.chain
            await file.add(part)
        if chain != head.chain:
            one.must_start_over = True
            return False
        one.entry = file.finish(one.topic.name, one.partition.partition, index)
        return True

    def _finish(self, one: _PartitionTask, log: IncomingSnapshot) -> None:
        """Finish the backup file of a fully copied partition. Raises DataLoss if the copied log does not end at the
        same entry as the partition's state snapshot.
        """
        head, file = one.head, one.file
        assert head is not None
        assert file is not None
        last = head.meta.index
        if log.next_index != last + 1 or (log.end.term, log.end.chain) != (head.meta.term, head.chain):
            raise DataLoss("the log entries received for a partition's backup do not end where its snapshot ends")
        one.entry = file.finish(one.topic.name, one.partition.partition, last)

    # -- the consistent cut ------------------------------------------------------------------------------------------

    @property
    def _uses_transactions(self) -> bool:
        """Whether the cluster uses transactions, so that the backup must avoid ending a log in the middle of one. This
        is false for a stopped node's disk, which has no later entries to read.
        """
        return TRANSACTIONS_TOPIC in self._metadata.image.topics and not isinstance(self.source, DiskSource)

    async def _find_cut(self, wanted: Sequence[_PartitionTask]) -> bool:
        """Read new log entries until the backup has a transactionally consistent end point in every log. Returns
        whether any had to be read. Raises Unavailable."""
        if not self._uses_transactions:
            return False
        self._track(wanted)
        if not self._cut.needs_round():
            return False
        for _ in range(ROUNDS_MAX):
            for stage in sorted({one.stage for one in wanted}):
                await self._take_tails([one for one in wanted if one.stage == stage and one.is_readable])
            self._track(wanted)
            self._cut_ms = max(self._cut_ms, self.now_ms())
            if self._cut.advance(has_all_coordinators=_has_all_coordinators(wanted)):
                return True
        raise Unavailable(
            "cannot take a consistent backup: logs with transactions are truncated faster than they can be read"
        )

    def _track(self, wanted: Iterable[_PartitionTask]) -> None:
        """Register each partition whose state snapshot has been read with ``ConsistentCut``, which chooses where its
        log ends in the backup so that no transaction is split.
        """
        tails = [self._tail(one) for one in wanted if one.is_readable]
        self._cut.tails = {tail.key: tail for tail in tails}

    def _tail(self, one: _PartitionTask) -> Tail:
        if one.tail is None:
            assert one.head is not None
            assert one.file is not None
            machine = read_state(one.file.parts(), one.topic.kind, one.name)
            one.tail = Tail(TopicPartition(one.topic.topic_id, one.partition.partition), one.stage, machine)
            one.tail_chain = one.head.chain
        one.tail.stage = one.stage
        return one.tail

    async def _take_tails(self, stage: Sequence[_PartitionTask]) -> None:
        """Read the new entries of these partitions, up to the current end of each log. If that fails for a partition,
        for example because its log was truncated past the entries read so far, start it over with a new state snapshot.
        """
        await self._find_ends(stage)
        copied = await _each(stage, self._copy_tail, self.at_once)
        failed = [one for one, is_copied in zip(stage, copied, strict=True) if not is_copied]
        for one in failed:
            one.problem = ""
        await self._take_states(failed)
        await _each(failed, self._take_log, self.at_once)
        for one in failed:
            if one.is_readable:
                self._tail(one).assume_dependencies()

    async def _copy_tail(self, one: _PartitionTask) -> bool:
        """Copy and replay the log entries that follow a partition's state snapshot, up to the index `one.end`. Returns
        False if they cannot be read.
        """
        if not one.is_readable:
            return one.is_gone
        group, tail = one.partition.group, self._tail(one)
        while (first := LogIndex(tail.machine.applied_index + 1)) <= one.end:
            try:
                part, start = await self._read(group, first, one.end)
            except RaftmqError:
                return False
            if start > first:
                return False
            for entry in part.entries:
                if not chain_follows(one.tail_chain, entry):
                    return False
                try:
                    tail.apply(entry)
                except PoisonEntry as error:
                    raise NoBackup(f"this raftmq cannot read {one.name}, and may be too old: {error}") from error
                one.tail_chain = entry.chain
            one.tail_file = one.tail_file or self._out.create(group, is_tail=True)
            await one.tail_file.add(part)
        return True

    def _finish_tails(self, wanted: Iterable[_PartitionTask]) -> tuple[FileEntry, ...]:
        """Finish the files of log entries that follow each partition's state snapshot, and delete those that the backup
        does not need for transactional consistency.
        """
        kept = []
        for one in sorted(wanted, key=lambda one: one.partition.group):
            if one.entry and one.tail and one.tail_file and one.tail.cut > one.tail.start:
                kept.append(one.tail_file.finish(one.topic.name, one.partition.partition, one.tail.cut))
            else:
                self._out.discard(one.partition.group, is_tail=True)
        return tuple(kept)

    # -- reading -----------------------------------------------------------------------------------------------------

    async def _read(self, group: GroupId, first: LogIndex, last: LogIndex) -> tuple[SnapshotEntries, int]:
        data, start = await self.source.read_log(group, first, last)
        self._read_bytes(len(data))
        if start > first:
            return SnapshotEntries(()), start
        part = _decoded(data)
        if not isinstance(part, SnapshotEntries) or not part.entries:
            raise DataLoss(f"a node sent no entries of Raft group {group} from index {first}")
        return part, start

    def _read_bytes(self, count: int) -> None:
        self.progress.bytes += count
        self.on_progress(self.progress)


def in_stages(image: MetadataImage) -> list[list[_PartitionTask]]:
    """Split all partitions into lists (stages), in the order in which the backup reads their state snapshots.

    Consumer group offsets come before the records that they refer to, and a topic comes before the topics that receive
    its dead letters. Transaction coordinators come last, so that they know every producer that appears in other
    partitions.
    """
    hops = _dead_letter_hops(image)
    stage = {
        name: 0 if topic.kind is TopicKind.CONSUMER_GROUPS else 1 + hops[name] for name, topic in image.topics.items()
    }
    last = max(stage.values(), default=0) + 1
    stage |= {name: last for name, topic in image.topics.items() if topic.kind is TopicKind.TRANSACTIONS}
    return [
        [_PartitionTask(image.topics[name], partition, number) for name in sorted(stage) if stage[name] == number
         for partition in image.topics[name].partitions]
        for number in range(max(stage.values(), default=-1) + 1)
    ]  # fmt: skip


def _dead_letter_hops(image: MetadataImage) -> Counter[str]:
    """Return, for each topic, the length of the longest dead-letter chain that leads to it, following all exchange
    bindings. An edge that closes a cycle is ignored.
    """
    names = {topic.topic_id: topic.name for topic in image.topics.values()}
    following: dict[str, list[str]] = {}  # exchanges have a "/" before their names
    for _, group in sorted(image.queue_groups.items()):
        if group.settings.has_dead_letters:
            target = group.settings.dead_letter_topic or f"/{group.settings.dead_letter_exchange}"
            following.setdefault(names[group.topic_id], []).append(target)
    sources = sorted(following)
    for name, exchange in image.exchanges.items():
        bound = [binding.topic or f"/{binding.exchange}" for binding in exchange.bindings]
        following[f"/{name}"] = [*bound, f"/{exchange.effective_alternate}"]
    # Depth-first search: a node finishes after all nodes that it leads to, except for its ancestors.
    finished: dict[str, int] = {}
    seen, path = set[str](), [("", iter(sources))]
    while path:
        if (place := next(path[-1][1], None)) is None:
            finished[path.pop()[0]] = len(finished)
        elif place not in seen:
            seen.add(place)
            path.append((place, iter(following.get(place, ()))))
    hops = Counter[str]()
    for place in reversed(finished):
        for target in following.get(place, ()):
            if finished[target] < finished[place]:
                hops[target] = max(hops[target], hops[place] + (not place.startswith("/")))
    return hops


def _with_added(
    image: MetadataImage, taken: Sequence[_PartitionTask], *, with_new_topics: bool
) -> list[list[_PartitionTask]]:
    """Return the lists of partitions to read next, in order, because partitions were added during the backup, or an
    empty list if none were added.

    The result has the new partitions and everything in later stages, except for transaction coordinators, which the
    search for a consistent cut keeps up to date. Topics that were created during the backup are left out, unless
    `with_new_topics` is set.
    """
    known = {one.partition.group: one for one in taken}
    topics = {one.topic.topic_id for one in taken}
    stages: list[list[_PartitionTask]] = []
    for stage in in_stages(image):
        is_later = any(stages)
        stages.append([])
        for one in stage:
            if (old := known.get(one.partition.group)) is not None:
                old.stage = one.stage
                if is_later and old.topic.kind is not TopicKind.TRANSACTIONS:
                    stages[-1].append(old)
            elif with_new_topics or one.topic.topic_id in topics:
                stages[-1].append(one)
    return [stage for stage in stages if stage]


def _is_unchanged(earlier: EarlierCopy, one: _PartitionTask) -> bool:
    """Return whether the log still ends at the same entry. After a recovery, another entry may have the same index."""
    return (earlier.head.meta.index, earlier.head.chain) == (one.end, one.end_chain)


def _can_extend(earlier: EarlierCopy, head: SnapshotHead) -> bool:
    """Return whether an earlier copy has the compacted segment and the start of the log that belong to `head`."""
    overlaps = earlier.first_index <= head.raft_start <= earlier.head.meta.index <= head.meta.index
    return overlaps and earlier.head.base == head.base


def _has_all_coordinators(wanted: Iterable[_PartitionTask]) -> bool:
    return all(one.is_readable for one in wanted if one.topic.kind is TopicKind.TRANSACTIONS)


def _entries(wanted: Iterable[_PartitionTask]) -> list[FileEntry]:
    return sorted(
        (partition.entry for partition in wanted if partition.entry is not None), key=lambda entry: entry.group
    )


def _take_metadata(log: MetadataLog, part: SnapshotPart) -> SnapshotPart:
    try:
        log.take(part)
    except CorruptEntry as error:
        raise DataLoss(f"a node sent damaged metadata: {error}") from error
    return part


def _decoded(data: bytes) -> SnapshotPart:
    """Decode one snapshot chunk received from a node. Malformed data raises DataLoss, because the transport detects
    damage in transit, so the node must have sent it that way.
    """
    try:
        return decode_part(peer_pb2.SnapshotPart.FromString(data))
    except (MalformedFrame, ValueError) as error:
        raise DataLoss(f"a node sent unreadable data: {error}") from error


def _checked(log: IncomingSnapshot, part: SnapshotPart) -> None:
    """Add a chunk of entries to the copy of a partition's log. Raises DataLoss if the entries do not continue that
    log.
    """
    try:
        log.take(part)
    except CorruptEntry as error:
        raise DataLoss(str(error)) from error


async def _each(
    stage: Sequence[_PartitionTask], work: Callable[[_PartitionTask], Awaitable[object]], at_once: int
) -> list[object]:
    """Call `work` for each partition in the list `stage`, at most `at_once` at a time. The first error cancels the
    others.
    """
    room = asyncio.Semaphore(at_once)

    async def worked(partition: _PartitionTask) -> object:
        async with room:
            return await work(partition)

    tasks = [asyncio.create_task(worked(partition)) for partition in stage]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
