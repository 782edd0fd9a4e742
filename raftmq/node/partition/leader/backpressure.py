"""Tracks which partitions led by this node are full and which consumer group or work queue (queue group) is furthest
behind, for backlog limits, logging and status.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache, partial

import structlog

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, PartitionId, QueueId, Tick
from raftmq.core.metadata.cross_protocol_queues import apply_shared_limits
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.leader.append import AppendRequest
from raftmq.node.partition.leader.depth_limits import DepthContext, depth_calculators
from raftmq.node.partition.leader.queue_full import CONSUMER_GROUP, QUEUE_GROUP, NamedGroup, build_queue_full_error
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.settings import Overflow

_log = structlog.get_logger(__name__)

LOG_EVERY_MS = 10_000
"""Minimum interval between log lines about the same full partition."""

PartitionOf = Callable[[GroupId], tuple[str, PartitionId] | None]
"""Returns the topic and partition that a Raft group replicates, or None if this node does not know them."""


@frozen
class OverflowEvent:
    """An overflow event: a produce request arrived while the partition was full."""

    at: Tick
    overflow: Overflow
    what: str
    """What happened to the records: "refused" or "dropped"."""


@dataclass(slots=True)
class BlockedProducers:
    """The producers that wait for space in one partition. The holder of the lock retries, and the others wait."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    count: int = 0
    rejection: Mapping[str, str] = field(default_factory=dict)
    """The metadata of the first producer's latest error. It also applies to those behind it."""


class Backpressure:
    """Supplies the backlog limits for appends, and records and logs when they are exceeded. `partition_of` and
    `name_of_queue` return the user-facing names of a partition and of a work queue (queue group).
    """

    def __init__(
        self,
        maintenance: LogMaintenance,
        clock: Clock,
        partition_of: PartitionOf,
        name_of_queue: Callable[[QueueId], str],
    ) -> None:
        self.overflows = maintenance.overflows
        self.overflows.listen(self._note_overflow)
        self.full: dict[tuple[GroupId, str], OverflowEvent] = {}
        """The last overflow of each partition, and of each queue group by its name; the partition's own is under ""."""
        self._blocked_producers: dict[GroupId, BlockedProducers] = {}
        self._consumed_positions = maintenance.consumed_positions
        self._clock = clock
        self._partition_of = partition_of
        self._name_of_queue = name_of_queue
        self._logged_at: dict[tuple[GroupId, str], Tick] = {}

    def room(self, group_id: GroupId, request: AppendRequest, now: Tick) -> DepthContext | None:
        """Return the backlog limits and consumer positions to check the append `request` against, or None if no backlog
        limit applies."""
        limits = request.limits
        if not (limits.depth or limits.queue_groups):
            return None
        positions = self._consumed_positions
        queues = positions.queues(group_id) if limits.queue_groups else None
        limited = apply_shared_limits(limits.queue_groups, partial(_is_idle_behind, queues)) if queues else ()
        groups = depth_calculators(queues, limited, request.settled) if queues else ()
        low = positions.lowest_unconsumed(group_id)
        kept_from = positions.first_offset_to_keep(group_id, now)
        settled = sum(len(op.offsets) for op in request.settled)
        is_known = positions.is_known(group_id, now)
        behind = partial(self.slowest_reader, group_id)
        return DepthContext(limits.depth, low, self.overflows, kept_from, is_known, groups, settled, behind)

    def slowest_reader(self, group_id: GroupId) -> NamedGroup | None:
        """Return the consumer group or work queue (queue group) that is furthest behind in a partition, if known."""
        slowest = self._consumed_positions.furthest_behind(group_id)
        if isinstance(slowest, str) or slowest is None:
            return NamedGroup(CONSUMER_GROUP, slowest) if slowest else None
        return NamedGroup(QUEUE_GROUP, self._name_of_queue(slowest) or str(slowest))

    @asynccontextmanager
    async def wait_in_line(self, group: GroupId, until: Tick) -> AsyncIterator[BlockedProducers]:
        """Wait behind the producers that are blocked on a partition. Raises QueueFull if any is left at `until`."""
        line = self._blocked_producers.setdefault(group, BlockedProducers())
        line.count += 1
        try:
            try:
                async with asyncio.timeout(max(0, until - self._clock.tick()) / 1000):
                    await line.lock.acquire()
            except TimeoutError:
                metadata = {"overflow": Overflow.BLOCK.name, **line.rejection, "waiting": "true"}
                raise build_queue_full_error(metadata) from None
            try:
                yield line
            finally:
                line.lock.release()
        finally:
            line.count -= 1
            if not line.count:
                del self._blocked_producers[group]

    def forget_deleted(self, image: MetadataImage) -> None:
        """Drop the overflows of partitions and queue groups that no longer exist."""

        @cache
        def queue_names(topic_id: int) -> set[str]:
            return {queue_group.name for queue_group in image.queue_groups_of(topic_id)}

        for group, queue in list(self._logged_at):
            if (topic_and_partition := image.partition(group)) is None:
                self.overflows.forget(group)
            elif not queue or queue in queue_names(topic_and_partition[0].topic_id):
                continue
            del self._logged_at[group, queue]
            self.full.pop((group, queue), None)

    def _note_overflow(self, group: GroupId, overflow: Overflow, what: str, records: int, queue: str) -> None:
        now = self._clock.tick()
        key = (group, queue)
        self.full[key] = OverflowEvent(now, overflow, what)
        if key not in self._logged_at or now - self._logged_at[key] >= LOG_EVERY_MS:
            self._logged_at[key] = now
            topic, partition = self._partition_of(group) or (None, None)
            about: dict[str, object] = {"topic": topic, "partition": partition, "group": group}
            if queue:
                about["queue"] = queue
            elif behind := self.slowest_reader(group):
                about["behind"] = str(behind)
            full = "queue group is full" if queue else "partition is full"
            _log.warning(full, **about, policy=overflow.name.lower(), what=what, records=records)


def _is_idle_behind(queues: Queues, group: QueueGroupRecord, other: QueueGroupRecord) -> bool:
    """Return whether the work queue (queue group) `group` has no message in flight, and more messages left to deliver
    than `other`.
    """
    idle, active = (queues.groups.get(QueueId(record.id)) for record in (group, other))
    if idle is None or active is None or idle.leases.outstanding:
        return False
    return idle.frontier - idle.ready - len(idle.waiting) < active.frontier - active.ready - len(active.waiting)
