"""Activity statistics for this node's topics, consumer groups and work queues (queue groups), sampled every ten
seconds.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees, allow_everything
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.histogram import HistogramSnapshot
from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import StateMachine, TopicKind
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.group_admin import Lag
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.unused_topics import StreamPosition
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Clock
from raftmq.node.monitoring.alerts import count_affected_partition
from raftmq.node.monitoring.group_diagnostics import BEHIND_MS, is_stuck
from raftmq.node.monitoring.metric_history import INTERVAL_MS, MetricHistory
from raftmq.node.monitoring.queue_sampler import QueueSampler
from raftmq.node.partition.leader.append import Flow, Traffic
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.replica import Replica
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.v1 import monitoring_pb2

KnownLags = Callable[[], Sequence[tuple[str, str, int, Lag]]]
"""Returns the recent (group, topic, partition, lag) of the consumer groups that this node coordinates. The
consumers of its AMQP streams count as a group without a name."""
ACKNOWLEDGED_WITHIN = 0.99


@frozen
class ResourceUsage:
    """The resource usage of this process. Sizes are in bytes."""

    cpu_s: float = 0.0
    """CPU time since the process started."""
    memory: int = 0
    disk: int = 0
    disk_free: int = 0


@frozen
class TopicRates:
    """Per-second traffic of one topic on this node."""

    records_in: float
    bytes_in: float
    records_out: float
    bytes_out: float


RATES = ("records_in", "bytes_in", "records_out", "bytes_out")


class ActivitySampler:
    """Samples this node's activity while ``run`` runs. `measure` returns the CPU, memory and disk usage of the
    process."""

    def __init__(
        self,
        replicas: LocalReplicas,
        local_partitions: LocalPartitions,
        controller: Controller,
        coordinator: Coordinator,
        clock: Clock,
        traffic: Traffic | None = None,
        lags: KnownLags = tuple,
        measure: Callable[[], ResourceUsage] = ResourceUsage,
        connections: ConnectionTable | None = None,
        local_queues: LocalQueues | None = None,
    ) -> None:
        self.history = MetricHistory()
        self._connections = connections or ConnectionTable(Scheduler())
        self.queues = QueueSampler(replicas, local_partitions, controller, clock, self._connections, local_queues)
        self.measure = measure
        self._replicas = replicas
        self._controller = controller
        self._coordinator = coordinator
        self._traffic = traffic or Traffic()
        self._lags = lags
        self._clock = clock
        self._started_ms = clock.wall_ms()
        self._usage = ResourceUsage()
        self._traffic_totals_by_topic: Mapping[str, tuple[int, int, int, int]] = {}
        """Records and bytes in and out since the start, by topic."""
        self._last_ack_latency_buckets: Sequence[int] = ()
        self._sampled_at = clock.tick()
        self.rates: Mapping[str, TopicRates] = {}
        """Traffic by topic over the last interval, omitting idle topics."""

    async def run(self) -> None:
        """Take a sample at the end of each interval."""
        self._usage, self._sampled_at = self.measure(), self._clock.tick()  # exclude the start of the process
        while True:
            await asyncio.sleep((INTERVAL_MS - self._clock.wall_ms() % INTERVAL_MS) / 1000 + 0.001)
            self.sample()
            await self.queues.complete_last_sample()

    def sample(self) -> None:
        """Take one sample. This costs microseconds per active topic, and much less per idle queue."""
        now = self._clock.tick()
        seconds = max(0.001, (now - self._sampled_at) / 1000)
        self._sampled_at = now
        image = self._controller.image
        produced = sum_traffic_by_topic(self._traffic.produced, image)
        fetched = sum_traffic_by_topic(self._traffic.fetched, image)
        before = self._traffic_totals_by_topic
        self._traffic_totals_by_topic = {
            topic: (produced[topic].records, produced[topic].bytes, fetched[topic].records, fetched[topic].bytes)
            for topic in {*produced, *fetched}
        }
        rates: dict[str, TopicRates] = {}
        for topic, counts in self._traffic_totals_by_topic.items():
            earlier = before.get(topic, (0, 0, 0, 0))
            if counts != earlier:
                changes = zip(counts, earlier, strict=True)
                rates[topic] = TopicRates(*(max(0, count - was) / seconds for count, was in changes))
        self.rates = rates
        usage = self.measure()
        last = self._usage
        self._usage = usage
        dead_letters = self.queues.sample(seconds, {topic: rate.records_in for topic, rate in rates.items()})
        spread = self._traffic.acknowledgement.snapshot()
        values = {
            **{name: sum(getattr(rate, name) for rate in rates.values()) for name in RATES},
            "ack_ms": 1000 * quantile(spread, self._last_ack_latency_buckets, ACKNOWLEDGED_WITHIN),
            "lag_ms": float(max((lag.age_ms for _, _, _, lag in self._lags()), default=0)),
            "dead_letters": float(dead_letters),
            "cpu": max(0.0, usage.cpu_s - last.cpu_s) / seconds,
        }
        self._last_ack_latency_buckets = spread.counts
        self.history.add(self._clock.wall_ms(), values)
        self._connections.sample()

    def usage(self) -> monitoring_pb2.NodeUsage:
        """Return the resource usage at the last sample."""
        usage = self._usage
        message = monitoring_pb2.NodeUsage(
            node_id=self._controller.node_id,
            disk_bytes=usage.disk,
            disk_free_bytes=usage.disk_free,
            memory_bytes=usage.memory,
            cpu=self.history.newest.get("cpu", 0.0),
        )
        message.started.FromMilliseconds(self._started_ms)
        return message

    # -- lists -------------------------------------------------------------------------------------------------------

    def topics(self, names: Sequence[str] = (), sees: Sees = allow_everything) -> list[monitoring_pb2.TopicActivity]:
        """Return the statistics of the topics for which this node leads a partition or coordinates a lagging consumer
        group.

        `names` restricts the topics unless it is empty, and `sees` filters the groups.
        """
        image = self._controller.image
        behind = _slowest_group_by_topic(lag for lag in self._lags() if not lag[0] or sees(Resource.GROUP, lag[0]))
        activities: list[monitoring_pb2.TopicActivity] = []
        for name in names or image.topics:
            topic = image.topics.get(name)
            if topic is None:
                continue
            led = [group for part in topic.partitions if (group := self._led_replica(part.group)) is not None]
            if topic.kind is not TopicKind.RECORDS or not (led or name in behind):
                continue
            rates = self.rates.get(name, TopicRates(0, 0, 0, 0))
            message = monitoring_pb2.TopicActivity(
                topic=name,
                records=sum(_stored_records(replica.machine) for replica in led),
                stored_bytes=sum(group.stored_bytes for group in led),
                remote_bytes=sum(group.remote_bytes for group in led),
                counted_partitions=len(led),
                records_in_per_s=rates.records_in,
                bytes_in_per_s=rates.bytes_in,
                records_out_per_s=rates.records_out,
                bytes_out_per_s=rates.bytes_out,
                under_replicated=sum(len(self._replicas.in_sync(group.id)) < len(group.voters()) for group in led),
            )
            if name in behind:
                message.slowest_group, message.lag, lag_ms = behind[name]
                message.lag_time.FromMilliseconds(lag_ms)
            activities.append(message)
        return activities

    def groups(self, sees: Sees = allow_everything) -> list[monitoring_pb2.GroupActivity]:
        """Return the members, lag and progress of the consumer groups that this node coordinates. Lag counts only in
        the topics that the caller may see, according to the predicate `sees`.
        """
        lags: defaultdict[str, dict[tuple[str, int], Lag]] = defaultdict(dict)
        for name, topic, partition, lag in self._lags():
            if sees(Resource.TOPIC, topic):
                lags[name][topic, partition] = lag
        activities: list[monitoring_pb2.GroupActivity] = []
        for group in self._coordinator.led_groups():
            read = {topic for member in group.members.values() for topic in member.topics}
            read |= {topic for topic, _ in lags[group.name]}
            group_lags = lags[group.name].values()
            message = monitoring_pb2.GroupActivity(
                group=group.name, members=group.size, topics=sorted(read), lag=sum(lag.records for lag in group_lags)
            )
            message.lag_time.FromMilliseconds(max((lag.age_ms for lag in group_lags), default=0))
            message.progress = progress(group, lags[group.name], self._controller.image, self._clock.wall_ms())
            activities.append(message)
        return activities

    def under_replicated(self) -> monitoring_pb2.ShortPartitions:
        """Return the partitions that this node leads and that are under-replicated or have too few in-sync replicas to
        accept writes.
        """
        image = self._controller.image
        short_partitions = monitoring_pb2.ShortPartitions()
        for group_id, replica in self._replicas.groups.items():
            if replica.is_leader and (place := image.groups.get(group_id)) is not None:
                in_sync = len(self._replicas.in_sync(group_id))
                if 0 < in_sync < image.topics[place[0]].settings.min_in_sync_replicas:
                    count_affected_partition(short_partitions.unwritable, *place)
                elif 0 < in_sync < len(replica.voters()):
                    count_affected_partition(short_partitions.under_replicated, *place)
        return short_partitions

    def _led_replica(self, group_id: GroupId) -> Replica | None:
        group = self._replicas.group(group_id)
        return group if group is not None and group.is_leader else None


def progress(
    group: ConsumerGroup, lags: Mapping[tuple[str, int], Lag], image: MetadataImage, now_ms: int
) -> monitoring_pb2.GroupProgress.ValueType:
    """Classify a consumer group as keeping up, slow, stuck, idle or abandoned, from its lag in each partition."""
    if group.offsets and not lags:
        return monitoring_pb2.GROUP_PROGRESS_UNSPECIFIED
    behind = {key: lag for key, lag in lags.items() if lag.records and key[0] in image.topics}
    if not group.size:
        return monitoring_pb2.GROUP_PROGRESS_ABANDONED if behind else monitoring_pb2.GROUP_PROGRESS_IDLE
    for (topic, partition), lag in behind.items():
        committed = group.offsets.get(TopicPartition(image.topics[topic].topic_id, partition))
        if committed is None:  # a Kafka consumer may not have reached this partition yet
            committed = max(group.offsets.values(), key=lambda offset: offset.wall_ms, default=None)
        if is_stuck(lag.age_ms, None if committed is None else now_ms - committed.wall_ms):
            return monitoring_pb2.GROUP_PROGRESS_STUCK
    is_slow = any(lag.age_ms >= BEHIND_MS for lag in behind.values())
    return monitoring_pb2.GROUP_PROGRESS_SLOW if is_slow else monitoring_pb2.GROUP_PROGRESS_KEEPS_UP


def sum_traffic_by_topic(flows: Mapping[GroupId, Flow], image: MetadataImage) -> defaultdict[str, Flow]:
    """Sum the traffic of each topic's partitions."""
    flows_by_topic: defaultdict[str, Flow] = defaultdict(Flow)
    for group, flow in flows.items():
        if group in image.groups:
            sums = flows_by_topic[image.groups[group][0]]
            sums.batches += flow.batches
            sums.records += flow.records
            sums.bytes += flow.bytes
    return flows_by_topic


def stream_lags(positions: Iterable[StreamPosition], view: MetadataView) -> list[tuple[str, str, int, Lag]]:
    """Return the lag of each stream's slowest consumer on this node, in the form of `KnownLags`."""
    lags = {}
    now_ms = view.local_partitions.wall_ms()
    for position in sorted(positions, key=lambda position: -position.offset):
        if (topic := view.image.topics.get(position.topic)) is not None:
            replica = view.replicas.group(topic.partitions[0].group)
            end = max(position.end_offset, 0 if replica is None else replica.machine.next_offset)
            if end > position.offset:
                lags[topic.name] = Lag(end, end - position.offset, max(0, now_ms - position.since_ms))
    return [("", name, 0, lag) for name, lag in lags.items()]


def _slowest_group_by_topic(lags: Iterable[tuple[str, str, int, Lag]]) -> dict[str, tuple[str, int, int]]:
    """Return, by topic, the name, lag in records and lag in ms of the consumer group with the oldest unread record."""
    records: Counter[tuple[str, str]] = Counter()
    ages: dict[tuple[str, str], int] = {}
    for group, topic, _, lag in lags:
        records[topic, group] += lag.records
        ages[topic, group] = max(ages.get((topic, group), 0), lag.age_ms)
    furthest: dict[str, tuple[str, int, int]] = {}
    for (topic, group), age_ms in ages.items():
        if records[topic, group] and age_ms >= furthest.get(topic, ("", 0, 0))[2]:
            furthest[topic] = (group, records[topic, group], age_ms)
    return furthest


def quantile(spread: HistogramSnapshot, before: Sequence[int], share: float) -> float:
    """Return a quantile (`share`, from 0 to 1) of the values that a histogram has gained since it had the bucket counts
    `before`, or NaN if it has gained none.

    Values are interpolated linearly within a bucket.
    """
    counts = [count - was for count, was in zip(spread.counts, before or [0] * len(spread.counts), strict=True)]
    wanted = share * sum(counts)
    if not wanted:
        return math.nan
    low = passed = 0.0
    for bound, count in zip((*spread.bounds, spread.bounds[-1]), counts, strict=True):
        if count and passed + count >= wanted:
            return low + (bound - low) * (wanted - passed) / count
        passed += count
        low = bound
    return low


def _stored_records(machine: StateMachine) -> int:
    held = machine.held_before_log if isinstance(machine, PartitionMachine) else 0
    return machine.next_offset - machine.log_start_offset + held
