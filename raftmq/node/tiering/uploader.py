"""Uploads the entries that exceed a tiered topic's local retention, and then lets them leave the disks.

    read committed entries ──> PUT ──> read the index back ──> OffloadCommand ──> EvictCommand

Any step may fail, or be repeated by another leader. That leaves at most an unlisted object, because every attempt has a
new name, and the state machine evicts only what its manifest lists.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, takewhile

import structlog

from raftmq.common.ids import GroupId, LogIndex
from raftmq.config.models import TieredStorage
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition import commands
from raftmq.core.partition.manifest import NONCE_BYTES, HiddenRange, RemoteSegment
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.log_entry import CorruptEntry, LogEntry
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import Clock
from raftmq.node.object_store.interface import ObjectStoreError
from raftmq.node.replica.local_partitions import LocalPartitions
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.replica import Replica
from raftmq.node.storage.segments.file_format import encode_append
from raftmq.node.tiering.bucket import Bucket, Compute
from raftmq.settings import TopicSettings

_log = structlog.get_logger(__name__)

INTERVAL_S = 1.0
AT_ONCE = 2
"""The maximum number of partitions that upload or evict at the same time."""
BLOCK_BYTES = 1024 * 1024
EVICTED_MAX = 64
COMMAND_MS = 10_000
DEFAULT_LOCAL_MS = 86_400_000


class Uploader:
    def __init__(
        self,
        config: TieredStorage,
        bucket: Bucket,
        partitions: LocalPartitions,
        image: Callable[[], MetadataImage],
        clock: Clock,
        compute: Compute,
        entropy: Callable[[int], bytes],
    ) -> None:
        self._config, self._bucket, self._partitions, self._image = config, bucket, partitions, image
        self._clock, self._compute, self._entropy = clock, compute, entropy
        self._working: dict[GroupId, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(AT_ONCE)

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(INTERVAL_S)
                for group in sorted(self._partitions.replicas.led.keys() - self._working.keys()):
                    if self._tiered(group) is not None:
                        self._working[group] = tasks.create_task(self._work(group))

    def _tiered(self, group: GroupId) -> tuple[Replica, PartitionMachine, TopicSettings] | None:
        replica, found = self._partitions.replicas.led.get(group), self._image().partition(group)
        if replica is None or found is None or not found[0].settings.tiered or not replica.can_serve():
            return None
        machine = replica.machine
        if not isinstance(machine, PartitionMachine) or replica.is_compacted:
            return None
        return replica, machine, found[0].settings

    async def _work(self, group: GroupId) -> None:
        try:
            while True:
                async with self._turns:
                    if (led := self._tiered(group)) is None or not (
                        await self._evict(*led) or await self._upload(*led)
                    ):
                        return
        except (ObjectStoreError, CorruptEntry) as error:
            _log.warning("an upload failed", group=group, error=str(error))
        except RaftmqError:
            pass  # leadership was lost, or the entries were trimmed: the next run starts over
        finally:
            del self._working[group]

    async def _evict(self, replica: Replica, machine: PartitionMachine, settings: TopicSettings) -> bool:
        """Evict the listed segments that exceed local retention, and return whether there were any."""
        extents, wall_ms = replica.extents, self._clock.wall_ms()

        def is_due(one: RemoteSegment) -> bool:
            return _exceeds(settings, wall_ms - one.last_wall_ms, extents.size_from(LogIndex(one.last_index + 1)))

        due = list(takewhile(is_due, islice(machine.manifest.from_index(machine.raft_start), EVICTED_MAX)))
        if not due:
            return False
        kept_from, _ = self._partitions.replicas.maintenance.removable(
            replica, self._clock.tick(), self._partitions.replicas.maintenance.held_bytes_max
        )
        ends = [LogIndex(one.last_index + 1) for one in due if one.last_index < kept_from]
        if ends:
            await self._propose(replica, commands.EvictCommand(ends[-1]))
        return bool(ends)

    async def _upload(self, replica: Replica, machine: PartitionMachine, settings: TopicSettings) -> bool:
        """Upload the next segment if one is due, and return whether the manifest lists it."""
        extents, manifest, config = replica.extents, machine.manifest, self._config
        offset, stable = max(manifest.next_offset, machine.log_start_offset), machine.last_stable_offset
        oldest = next((extent for extent in extents if extent.next_offset > offset), None)
        if oldest is None or offset >= stable:
            return False
        first = manifest.end(machine.raft_start)
        if manifest.next_offset <= machine.log_start_offset:
            first = max(first, oldest.first_index)
        age_ms, size = extents.age_ms(oldest, self._clock.wall_ms()), extents.size_from(first)
        if not _exceeds(settings, age_ms, size) or (size < config.segment_bytes and age_ms < config.segment_ms):
            return False
        last = LogIndex(min(machine.applied_index, replica.node.persisted_index))
        if first > last:
            return False
        read = await self._partitions.reader.read_entries(replica.generation, first, last, config.segment_bytes)
        entries = [entry for entry in read if entry.next_offset <= stable]
        if not entries:
            return False
        begin, end = entries[0].base_offset, entries[-1].next_offset
        records, hidden_bytes = extents.hidden.between(begin, end)
        hidden = (HiddenRange(begin, end, records, hidden_bytes),) if records else ()
        segment, content = await self._compute(partial(_encode, entries, hidden, self._entropy(NONCE_BYTES)))
        if not machine.may_offload(segment):
            return False
        await self._bucket.put(replica.id, segment, content)
        await self._propose(replica, commands.OffloadCommand(segment))
        return manifest.next_index > first

    async def _propose(self, replica: Replica, command: commands.TierCommand) -> None:
        if self._partitions.replicas.led.get(replica.id) is replica and replica.can_serve():
            stamp = replica.stamp(self._clock.tick(), self._clock.wall_ms())
            draft = Proposal(commands.version_of(command), 0, commands.encode(command), stamp=stamp)
            await self._partitions.command(replica.id, draft, COMMAND_MS)


def _exceeds(settings: TopicSettings, age_ms: int, newer_bytes: int) -> bool:
    """Return whether entries of this age, followed by that many bytes, exceed the topic's local retention."""
    most_bytes = settings.local_retention_bytes
    most_ms = settings.local_retention_ms or (0 if most_bytes else DEFAULT_LOCAL_MS)
    return 0 < most_ms <= age_ms or 0 < most_bytes <= newer_bytes


def _encode(entries: Sequence[LogEntry], hidden: tuple[HiddenRange, ...], nonce: bytes) -> tuple[RemoteSegment, bytes]:
    first, last = entries[0], entries[-1]
    content, blocks, crc = encode_append((), 0, entries, block_bytes=BLOCK_BYTES, page_bytes=1)
    size, record_bytes = sum(entry.size for entry in entries), sum(entry.size for entry in entries if entry.count)
    segment = RemoteSegment(
        first.index, last.index, first.base_offset, last.next_offset, size, record_bytes, first.wall_ms, last.wall_ms,
        hidden, nonce, len(content), blocks, crc,
    )  # fmt: skip
    return segment.checked(), content
