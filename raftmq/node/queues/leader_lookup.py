"""Looks up the objects that serve queue requests in the partitions that this node leads, for a whole partition or for
one queue group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raftmq.common.ids import GroupId, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.queues.driver import OnParked, QueueDriver
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.node.queues.record_cache import CACHE_BYTES, RecordCache
from raftmq.node.queues.settings import SettingsContext
from raftmq.node.replica.local_replicas import LocalReplicas

SERVING_MS = 5_000
"""How long a call waits for a newly elected leader to start serving."""


class LocalQueues:
    """The entry point to the queues of all partitions that this node leads.

    Every method runs on the event loop, and raises NotLeader unless this node leads the partition. ``entropy`` returns
    the given number of random bytes, and ``settings_context`` returns the context of a partition's topic. `cache_bytes`
    limits the decoded records of all partitions together.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        partitions: LocalPartitions,
        clock: Clock,
        entropy: Callable[[int], bytes],
        settings_context: Callable[[GroupId], SettingsContext],
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        self._replicas = replicas
        self._partitions = partitions
        self.flow = partitions.scheduler.background
        """The flow of background work on queues."""
        self.clock = clock
        self._random_bytes = entropy
        self._settings_context = settings_context
        self.cache = RecordCache(cache_bytes)
        self._drivers: dict[GroupId, QueueDriver] = {}
        self.on_parked: OnParked = lambda *_: None
        """The callback for new dead letters. It must be set before the first call."""

    @property
    def drivers(self) -> Mapping[GroupId, QueueDriver]:
        """The objects that serve the queue groups of the partitions that this node leads, or led a moment ago."""
        return self._drivers

    async def group(self, partition: GroupId, record: QueueGroupRecord) -> GroupCalls:
        """Return the object that serves a queue group's calls in a partition, waiting briefly if this node has only
        just been elected leader.
        """
        await self._replicas.wait_until_serving(partition, Tick(self.clock.tick() + SERVING_MS))
        return GroupCalls(self.driver(partition), record)

    def serving(self, partition: GroupId, record: QueueGroupRecord) -> GroupCalls | None:
        """Like ``group``, but return None instead of waiting or raising."""
        replica = self._replicas.led_replicas.get(partition)
        return GroupCalls(self.driver(partition), record) if replica is not None and replica.can_serve() else None

    def ready(self, partition: GroupId, record: QueueGroupRecord) -> int:
        """Return the number of a queue group's messages in a partition that are ready for delivery or not yet read from
        the log, or 0 if this node does not serve the partition.
        """
        group = self.serving(partition, record)
        return 0 if group is None else group.leader.ready

    def idle(self, partition: GroupId, record: QueueGroupRecord) -> GroupLeader | None:
        """Return a queue group's leader if this node serves the partition and the group is idle, and otherwise None."""
        group = self.serving(partition, record)
        return group.leader if group is not None and group.leader.is_idle else None

    def driver(self, partition: GroupId) -> QueueDriver:
        """Return the object that serves a partition's queue groups in the current term, creating it if necessary.
        Raises NotLeader.
        """
        replica = self._replicas.expect_leader(partition)
        driver = self._drivers.get(partition)
        if driver is None or not driver.leads(replica):
            if driver is not None:
                driver.close()
            driver = self._drivers[partition] = QueueDriver(
                replica, self._replicas, self._partitions, self.clock, self.cache, self._random_bytes,
                partial(self._settings_context, partition), self.on_parked, self._drivers.pop,
            )  # fmt: skip
        return driver

    def end_waiting_receives(self, partitions: Iterable[GroupId]) -> None:
        """End the receive calls that are waiting in these partitions. Call this when their topic has gained partitions,
        so that the callers poll all of them from then on."""
        for partition in partitions:
            if (driver := self._drivers.get(partition)) is not None:
                for group in driver.leader.groups.values():
                    group.end_waits()

    def expire(self) -> None:
        """Evict the cached records that have not been used for a while. Call this periodically."""
        self.cache.expire()
