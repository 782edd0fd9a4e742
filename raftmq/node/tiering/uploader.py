"""Uploads the entries that exceed a tiered topic's local retention, and then lets them leave the disks.

    read committed entries ──> PUT ──> read it back ──> OffloadCommand ──> check the store ──> EvictCommand

Any step may fail, or be repeated by another leader. That leaves at most an unlisted object, because every attempt has a
new name, and the state machine evicts only what its manifest lists. The uploader also drops expired segments from the
manifest, but it never deletes an object.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count, islice, takewhile

import structlog

from raftmq.common.ids import GroupId, LogIndex
from raftmq.config.models import TieredStorage
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition import commands
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.core.records.manifest import NONCE_BYTES, HiddenRange, RemoteSegment
from raftmq.errors import DataLoss, RaftmqError
from raftmq.node.io_interfaces import Clock, LogAnchor, StorageError
from raftmq.node.object_store.interface import ObjectStoreError, StoreMisconfigured
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.log import Proposal, Stamp
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.tiering import segment_object
from raftmq.node.tiering.bucket import Bucket, OffLoopRunner
from raftmq.node.tiering.losses import MISSING
from raftmq.node.tiering.ownership import BucketOwnership
from raftmq.settings import TopicSettings

_log = structlog.get_logger(__name__)

IDLE_TURNS = 10
"""A partition whose log and settings have not changed is visited only in one of this many turns."""
AT_ONCE = 2
"""The maximum number of segments that are in memory or being uploaded."""
BACKOFF_TURNS_MAX = 30
EVICTED_MAX = 64
WITNESSES_MAX = 8
"""The number of a partition's evicted segments that are looked for, to see whether this is still the store that they
went to, and the number of other partitions that are consulted."""
COMMAND_MS = 10_000
DEFAULT_LOCAL_MS = 86_400_000


class Uploader:
    def __init__(
        self,
        config: TieredStorage,
        bucket: Bucket,
        ownership: BucketOwnership,
        replicas: LocalReplicas,
        reader: LogReader,
        maintenance: LogMaintenance,
        image: Callable[[], MetadataImage],
        clock: Clock,
        compute: OffLoopRunner,
        entropy: Callable[[int], bytes],
    ) -> None:
        self._config = config
        self._bucket = bucket
        self._ownership = ownership
        self._replicas = replicas
        self._reader = reader
        self._maintenance = maintenance
        self._image = image
        self._clock = clock
        self._compute = compute
        self._entropy = entropy
        self._partitions_in_progress: set[GroupId] = set()
        self._upload_slots = asyncio.Semaphore(AT_ONCE)
        self._backoff_intervals = 0
        self.interval_s = 1.0
        self.uploaded_bytes = self.failures = 0
        self.compacted: set[GroupId] = set()
        """The partitions that this node leads and cannot upload, because they were compacted before their metadata
        recorded that."""

    async def run(self) -> None:
        """Run until cancelled."""
        visited: dict[GroupId, tuple[LogIndex, TopicSettings]] = {}
        async with asyncio.TaskGroup() as tasks:
            for turn in count():
                await asyncio.sleep(self.interval_s)
                before, visited, led = visited, {}, self._replicas.led_replicas
                self.compacted &= led.keys()
                for group in sorted(led.keys() - self._partitions_in_progress):
                    if (led_partition := self._led_tiered_partition(group)) is not None:
                        visited[group] = led_partition[1].applied_index, led_partition[2]
                        if visited[group] != before.get(group) or (turn + group) % IDLE_TURNS == 0:
                            self._partitions_in_progress.add(group)
                            tasks.create_task(self._run_due_steps(group))

    def _led_tiered_partition(self, group: GroupId) -> tuple[Replica, PartitionMachine, TopicSettings] | None:
        """Return a partition that this node leads, if it is or was tiered."""
        replica = self._replicas.led_replicas.get(group)
        topic_and_partition = self._image().partition(group)
        if (
            replica is None
            or topic_and_partition is None
            or not (topic_and_partition[0].settings.tiered or topic_and_partition[0].was_tiered)
        ):
            return None
        if not replica.can_serve() or not isinstance(machine := replica.machine, PartitionMachine):
            return None
        if machine.compaction_target is None:
            return replica, machine, topic_and_partition[0].settings
        if not topic_and_partition[0].settings.tiered:
            self.compacted.discard(group)
        elif group not in self.compacted:
            self.compacted.add(group)
            _log.error(
                "a partition that was compacted cannot be tiered", topic=topic_and_partition[0].name, group=group
            )
        return None

    async def _run_due_steps(self, group: GroupId) -> None:
        try:
            while (led := self._led_tiered_partition(group)) is not None and await self._expire_evict_or_upload(*led):
                pass
        except RaftmqError:
            pass  # leadership was lost, or a command timed out: the next visit starts over
        finally:
            self._partitions_in_progress.remove(group)

    async def _expire_evict_or_upload(
        self, replica: Replica, machine: PartitionMachine, settings: TopicSettings
    ) -> bool:
        """Do the next thing that is due, and return whether there was one."""
        delay_ms = self._config.delete_delay_ms
        if machine.manifest.can_expire(machine.log_start_offset, self._stamp(replica).wall_ms, delay_ms):
            await self._propose(replica, commands.ExpireSegmentsCommand(delay_ms))
            return True
        if not settings.tiered:
            return False
        due = self._evictable_segments(replica, machine, settings)
        if not due and self._next_upload_index(replica, machine, settings) is None:
            return False
        segment = None
        async with self._upload_slots:
            try:
                if due:
                    await self._verify_before_eviction(replica, due)
                else:
                    segment = await self._upload(replica.id)
            except (ObjectStoreError, CorruptEntry, StorageError, DataLoss) as error:
                self.failures += 1
                _log.warning("an upload failed", group=replica.id, error=str(error))
                # The pause keeps its slot, so that an outage costs little CPU time however many partitions wait.
                self._backoff_intervals = min(2 * self._backoff_intervals or 1, BACKOFF_TURNS_MAX)
                await asyncio.sleep(self._backoff_intervals * self.interval_s)
                return False
        if due:
            await self._propose(replica, commands.EvictCommand(LogIndex(due[-1].last_index + 1)))
            return True
        if segment is None:
            return False
        self._backoff_intervals = 0
        self.uploaded_bytes += segment.object_bytes
        await self._propose(replica, commands.OffloadCommand(segment, self._bucket.cluster_id))
        return machine.manifest.next_index > segment.first_index

    def _evictable_segments(
        self, replica: Replica, machine: PartitionMachine, settings: TopicSettings
    ) -> list[RemoteSegment]:
        """Return the listed segments that exceed local retention and that no follower waits for."""
        extents = replica.extents
        wall_ms = self._clock.wall_ms()
        maintenance = self._maintenance

        def is_due(segment: RemoteSegment) -> bool:
            return _exceeds_local_retention(
                settings, wall_ms - segment.last_wall_ms, extents.size_from(LogIndex(segment.last_index + 1))
            )

        due = list(takewhile(is_due, islice(machine.manifest.from_index(machine.raft_start), EVICTED_MAX)))
        if not due:
            return []
        kept_from, _ = maintenance.removable_prefix(replica, self._clock.tick(), maintenance.held_bytes_max)
        return [segment for segment in due if segment.last_index < kept_from]

    async def _verify_before_eviction(self, replica: Replica, due: Sequence[RemoteSegment]) -> None:
        """Read the segments that are about to leave the disks from the store, and store the damaged ones again.

        They were read back after their upload, but that may be long ago.

        Raises StoreMisconfigured if it has none of a sample of the segments that this and other partitions evicted
        earlier. It is then another store, or one that loses everything. Raises DataLoss if an object cannot be rebuilt.
        """
        others = (
            self._sample_evicted_segments(other) for other in self._replicas.groups.values() if other is not replica
        )
        witnesses = self._sample_evicted_segments(replica) + [
            witness for candidates in islice(filter(None, others), WITNESSES_MAX) for witness in candidates
        ]
        if witnesses and await self._are_all_missing(witnesses):
            raise StoreMisconfigured(
                "the store lacks the objects that were uploaded earlier, so no records leave the disks: correct "
                "tiered_storage, put the objects back, or delete their records with 'raftmq topic delete-records'"
            )
        for segment in due:
            is_live = segment.next_offset > replica.machine.log_start_offset
            if is_live and await self._bucket.diagnose_segment(replica.id, segment, whole=True):
                await self._reupload_segment(replica, segment)

    async def _are_all_missing(self, segments: Sequence[tuple[GroupId, RemoteSegment]]) -> bool:
        for group, segment in segments:
            try:
                if await self._bucket.diagnose_segment(group, segment) != MISSING:
                    return False
            except StoreMisconfigured:  # An archived object exists. Any other cause also fails the next request.
                return False
        return True

    def _sample_evicted_segments(self, replica: Replica) -> list[tuple[GroupId, RemoteSegment]]:
        """Return the newest segments that a partition has evicted, newest first, and its oldest one."""
        manifest = replica.manifest
        start = replica.machine.log_start_offset
        if manifest is None or manifest.cluster_id != self._bucket.cluster_id:
            return []
        segments = manifest.live_segments_before(replica.row.raft_start, start, WITNESSES_MAX)[::-1]
        if len(segments) == WITNESSES_MAX:
            segments[-1] = next(manifest.segments_after_offset(start))
        return [(replica.id, segment) for segment in segments]

    async def _reupload_segment(self, replica: Replica, segment: RemoteSegment) -> None:
        if segment.first_index < replica.row.raft_start:
            raise DataLoss(
                f"the object {segment.name} is lost and its first records were deleted, so it cannot be rebuilt: no "
                f"records leave the disks until it is put back, or those before {segment.next_offset} are deleted"
            )
        entries = list[LogEntry]()
        index = segment.first_index
        while index <= segment.last_index:
            entries += await self._reader.read_entries(
                replica.generation, index, segment.last_index, segment_object.BLOCK_BYTES
            )
            index = LogIndex(entries[-1].index + 1)
        await self._bucket.put(
            replica.id, segment, await self._compute(partial(segment_object.rebuild_from_entries, segment, entries))
        )
        _log.warning("an object was stored again", group=replica.id, object=segment.name)

    def _next_upload_index(
        self, replica: Replica, machine: PartitionMachine, settings: TopicSettings
    ) -> LogIndex | None:
        """Return the index from which to read the next segment, if one is due."""
        extents = replica.extents
        manifest = machine.manifest
        config = self._config
        offset = max(manifest.next_offset, machine.log_start_offset)
        if offset >= machine.last_stable_offset:
            return None
        oldest = next((extent for extent in extents if extent.next_offset > offset), None)
        if oldest is None:
            return None
        first = max(manifest.end(machine.raft_start), replica.row.raft_start)
        if manifest.next_offset <= machine.log_start_offset:
            first = max(first, oldest.first_index)
        age_ms = self._clock.wall_ms() - oldest.last_wall_ms
        size = extents.size_from(first)
        is_worthwhile = size >= config.segment_bytes or age_ms >= config.segment_ms
        return first if is_worthwhile and _exceeds_local_retention(settings, age_ms, size) else None

    async def _upload(self, group: GroupId) -> RemoteSegment | None:
        """Store the next segment, if it is still due. Raises the errors of the store and of the disk."""
        if (led := self._led_tiered_partition(group)) is None or (first := self._next_upload_index(*led)) is None:
            return None
        replica, machine, _ = led
        await self._ownership.require_shared_bucket(
            [voter.store for voter in replica.node.membership.voters - {replica.me}]
        )
        try:
            previous, entries = await self._read(replica, machine, first)
        except DataLoss:
            if self._replicas.led_replicas.get(group) is replica and replica.row.raft_start <= first:
                raise
            return None  # the entries were trimmed or deleted during the read
        if not entries:
            return None
        begin = entries[0].base_offset
        end = entries[-1].next_offset
        records, hidden_bytes = replica.extents.hidden.between(begin, end)
        hidden = (HiddenRange(begin, end, min(records, end - begin), hidden_bytes),) if records else ()
        segment, content = await self._compute(
            partial(segment_object.encode, previous, entries, hidden, self._entropy(NONCE_BYTES))
        )
        if not machine.may_offload(segment):
            return None
        await self._bucket.put(group, segment, content)
        return segment

    async def _read(
        self, replica: Replica, machine: PartitionMachine, index: LogIndex
    ) -> tuple[LogAnchor, list[LogEntry]]:
        """Return the entries of the segment that begins at `index` or, if retention has overtaken the manifest, at the
        log start. Also return what precedes them. The reads are small, so that they do not hold up consumers.
        """
        read = partial(self._reader.read_entries, replica.generation)
        last = LogIndex(min(machine.applied_index, replica.node.persisted_index))
        stable = machine.last_stable_offset
        start = machine.log_start_offset if machine.manifest.next_offset <= machine.log_start_offset else None
        previous = replica.row.anchor
        entries = list[LogEntry]()
        room = self._config.segment_bytes
        if not replica.can_serve() or not replica.row.raft_start <= index <= last:
            return previous, entries
        if index > replica.row.raft_start:
            previous = _anchor(replica.header(LogIndex(index - 1)))  # at once, because it may be about to be evicted
        while index <= last:
            for entry in await read(index, last, min(room, segment_object.BLOCK_BYTES)):
                if entry.next_offset > stable or (entries and entry.size > room):
                    return previous, entries
                if entries or start is None or entry.next_offset > start:
                    entries.append(entry)
                    room = max(1, room - entry.size)
                else:
                    previous = _anchor(entry)
                index = LogIndex(entry.index + 1)
        return previous, entries

    def _stamp(self, replica: Replica) -> Stamp:
        return replica.stamp(self._clock.tick(), self._clock.wall_ms())

    async def _propose(self, replica: Replica, command: commands.TierCommand) -> None:
        if self._replicas.led_replicas.get(replica.id) is replica and replica.can_serve():
            draft = Proposal(
                commands.required_entry_version(command), 0, commands.encode(command), stamp=self._stamp(replica)
            )
            await self._replicas.command(replica.id, draft, COMMAND_MS)


def _exceeds_local_retention(settings: TopicSettings, age_ms: int, newer_bytes: int) -> bool:
    """Return whether entries of this age, followed by that many bytes, exceed the topic's local retention."""
    most_bytes = settings.local_retention_bytes
    most_ms = settings.local_retention_ms or (0 if most_bytes else DEFAULT_LOCAL_MS)
    return 0 < most_ms <= age_ms or 0 < most_bytes <= newer_bytes


def _anchor(entry: LogEntry) -> LogAnchor:
    return LogAnchor(entry.term, entry.chain, entry.next_offset, entry.log_tick, entry.wall_ms)
