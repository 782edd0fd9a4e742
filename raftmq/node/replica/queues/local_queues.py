"""The queues of the partitions that this node leads: finds the leader of a partition's queues, or of one group."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from raftmq.common.ids import GroupId, Tick
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.node.interfaces import Clock
from raftmq.node.replica.local_partitions import LocalPartitions
from raftmq.node.replica.queues.group_leader import QueueGroupLeader
from raftmq.node.replica.queues.queue_leader import OnParked, QueueLeader
from raftmq.node.replica.queues.records import CACHE_BYTES, RecordCache
from raftmq.node.replica.queues.settings import SettingsContext
from raftmq.node.replica.reading import led, until_serving

SERVING_MS = 5_000
"""How long a call waits for a leader that has only just been elected."""


class LocalQueues:
    """Every method runs on the event loop, and raises NotLeader where another node (or none) leads the partition.

    ``entropy`` returns so many random bytes. ``settings_context`` is that of a partition's topic. `cache_bytes`: of
    decoded records, for all partitions.
    """

    def __init__(
        self,
        partitions: LocalPartitions,
        clock: Clock,
        entropy: Callable[[int], bytes],
        settings_context: Callable[[GroupId], SettingsContext],
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        self._partitions = partitions
        self.clock = clock
        self._entropy = entropy
        self._settings_context = settings_context
        self._cache = RecordCache(cache_bytes)
        self._leaders: dict[GroupId, QueueLeader] = {}
        self.on_parked: OnParked = lambda *_: None
        """To be set before the first call."""

    @property
    def leaders(self) -> Mapping[GroupId, QueueLeader]:
        """Of partitions that are led here, or were a moment ago."""
        return self._leaders

    async def group(self, partition: GroupId, record: QueueGroupRecord) -> QueueGroupLeader:
        """The leader of a queue group in a partition, once that serves."""
        await until_serving(self._partitions.replicas, self.clock, partition, Tick(self.clock.tick() + SERVING_MS))
        return self.leader(partition).group(record)

    def ready(self, partition: GroupId, record: QueueGroupRecord) -> int:
        """How many messages a group has that are ready or unseen; 0, and no error, where it is not served here."""
        replica = self._partitions.replicas.led.get(partition)
        return self.leader(partition).group(record).ready if replica is not None and replica.can_serve() else 0

    def leader(self, partition: GroupId) -> QueueLeader:
        """Of a partition that serves."""
        replica = led(self._partitions.replicas, partition)
        leader = self._leaders.get(partition)
        if leader is None or not leader.leads(replica):
            if leader is not None:
                leader.close()
            leader = self._leaders[partition] = QueueLeader(
                replica, self._partitions, self.clock, self._cache, self._entropy,
                partial(self._settings_context, partition), self.on_parked,
            )  # fmt: skip
        return leader

    def end_waits(self, partitions: Iterable[GroupId]) -> None:
        """Let calls that wait for messages of these partitions return. To be called when their topic has got more
        partitions: those who called ask all of them from then on."""
        for partition in partitions:
            if (leader := self._leaders.get(partition)) is not None:
                leader.end_waits()

    def expire(self) -> None:
        """To be called regularly: drop leaders of partitions that are not led here any more, with the state and the
        records that they keep, records that were not used lately, and calls that are too old to be repeated."""
        self._cache.expire()
        for partition, leader in list(self._leaders.items()):
            replica = self._partitions.replicas.group(partition)
            if leader.is_closed or replica is None or not replica.is_leader or replica.node.term != leader.term:
                leader.close()
                del self._leaders[partition]
            else:
                leader.receive_retries.expire()
