"""Activity statistics for this node's topics, consumer groups and work queues (queue groups), sampled every ten
seconds.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees, everything
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.histogram import Spread
from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.queues.delivery_state import GroupCounts, QueueCounter, QueueGroup, RecordState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.broker.dispatch.client_activity import ACTIVE_S
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.group_admin import Lag
from raftmq.node.broker.monitoring.alerts import note
from raftmq.node.broker.monitoring.group_diagnostics import BEHIND_MS, is_stuck
from raftmq.node.broker.monitoring.metric_history import INTERVAL_MS, History
from raftmq.node.broker.monitoring.queue_history import QueueHistory, QueueLevels
from raftmq.node.broker.monitoring.queue_trends import SAMPLES, QueueSample, QueueTrends
from raftmq.node.controller.controller import Controller
from raftmq.node.coordinator.group_coordinator import Coordinator
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.leader.append import Flow, Traffic
from raftmq.node.replica.local_partitions import LocalPartitions
from raftmq.node.replica.queues.driver import log_tick_now
from raftmq.node.replica.replica import Replica
from raftmq.v1 import connections_pb2, monitoring_pb2

KnownLags = Callable[[], Sequence[tuple[str, str, int, Lag]]]
"""Returns the recent (group, topic, partition, lag) of the consumer groups that this node coordinates."""
ACKNOWLEDGED_WITHIN = 0.99
LETTERS_DATED = 1_000
"""Number of dead letters per partition whose age a new leader inspects."""


@frozen
class Usage:
    """The resource usage of this process. Sizes are in bytes."""

    cpu_s: float = 0.0
    """CPU time since the process started."""
    memory: int = 0
    disk: int = 0
    disk_free: int = 0


@frozen
class Rates:
    """Per-second traffic of one topic on this node."""

    records_in: float
    bytes_in: float
    records_out: float
    bytes_out: float


class _QueueReading(NamedTuple):
    """The backlog and counters of one queue in one partition, read for the periodic activity statistics."""

    key: tuple[int, int]
    topic: str
    sample: QueueSample
    levels: QueueLevels
    """The queue's backlog. The rates are 0."""
    acknowledged: int


RATES = ("records_in", "bytes_in", "records_out", "bytes_out")
_SUMMED = (
    *("ready", "waiting", "leased", "delayed", "parked", "unseen", "open_breakers", "parked_lately"),
    *("consumers", "published_per_s", "acknowledged_per_s"),
)


class Activity:
    """Samples this node's activity while ``run`` runs. `measure` returns the CPU, memory and disk usage of the
    process."""

    def __init__(
        self,
        local_partitions: LocalPartitions,
        controller: Controller,
        coordinator: Coordinator,
        clock: Clock,
        traffic: Traffic | None = None,
        lags: KnownLags = tuple,
        measure: Callable[[], Usage] = Usage,
        connections: ConnectionTable | None = None,
    ) -> None:
        self.history = History()
        self.queue_history = QueueHistory()
        self._connections = connections or ConnectionTable()
        self._acknowledged: Mapping[tuple[int, int], int] = {}
        """The acknowledgement counts at the last sample, by queue group and Raft group."""
        self._readings: dict[GroupId, tuple[int, list[_QueueReading]]] = {}
        """The applied index and the queue groups of each partition that this node led at the last sample."""
        self._read_in: MetadataImage | None = None
        self.measure = measure
        self._local_partitions = local_partitions
        self._controller = controller
        self._coordinator = coordinator
        self._traffic = traffic or Traffic()
        self._lags = lags
        self._clock = clock
        self._started_ms = clock.wall_ms()
        self._usage = Usage()
        self._trends = QueueTrends()
        self._counted: Mapping[str, tuple[int, int, int, int]] = {}
        """Records and bytes in and out since the start, by topic."""
        self._latencies: Sequence[int] = ()
        self._sampled_at = clock.tick()
        self.rates: Mapping[str, Rates] = {}
        """Traffic by topic over the last interval, omitting idle topics."""

    async def run(self) -> None:
        """Take a sample at the end of each interval."""
        self._usage, self._sampled_at = self.measure(), self._clock.tick()  # exclude the start of the process
        while True:
            await asyncio.sleep((INTERVAL_MS - self._clock.wall_ms() % INTERVAL_MS) / 1000 + 0.001)
            self.sample()

    def sample(self) -> None:
        """Take one sample. This costs microseconds per active topic, and much less per idle queue."""
        now = self._clock.tick()
        seconds = max(0.001, (now - self._sampled_at) / 1000)
        self._sampled_at = now
        image = self._controller.image
        produced, fetched = by_topic(self._traffic.produced, image), by_topic(self._traffic.fetched, image)
        before = self._counted
        self._counted = {
            topic: (produced[topic].records, produced[topic].bytes, fetched[topic].records, fetched[topic].bytes)
            for topic in {*produced, *fetched}
        }
        rates: dict[str, Rates] = {}
        for topic, counts in self._counted.items():
            earlier = before.get(topic, (0, 0, 0, 0))
            if counts != earlier:
                changes = zip(counts, earlier, strict=True)
                rates[topic] = Rates(*(max(0, count - was) / seconds for count, was in changes))
        self.rates = rates
        usage, last = self.measure(), self._usage
        self._usage = usage
        readings = self._read_queues()
        queues = {reading.key: reading.sample for reading in readings}
        self._trends.add(now, queues)
        spread = self._traffic.acknowledgement.spread()
        values = {
            **{name: sum(getattr(rate, name) for rate in rates.values()) for name in RATES},
            "ack_ms": 1000 * quantile(spread, self._latencies, ACKNOWLEDGED_WITHIN),
            "lag_ms": float(max((lag.age_ms for _, _, _, lag in self._lags()), default=0)),
            "dead_letters": float(sum(queue.parked for queue in queues.values())),
            "cpu": max(0.0, usage.cpu_s - last.cpu_s) / seconds,
        }
        self._latencies = spread.counts
        self.history.add(self._clock.wall_ms(), values)
        self._sample_queues(readings, seconds)
        self._connections.sample()

    def _read_queues(self) -> list[_QueueReading]:
        """Return the statistics of the work queues (queue groups) in the partitions that this node leads. A partition
        is read again only if it has applied an entry or the metadata has changed.
        """
        image = self._controller.image
        before = self._readings if image is self._read_in else {}
        self._readings, self._read_in = {}, image
        found: list[_QueueReading] = []
        for group_id, replica in self._local_partitions.replicas.led.items():
            known = before.get(group_id)
            if known is None or known[0] != replica.machine.applied_index:
                known = replica.machine.applied_index, [self._read(*one) for one in self._queues_of(replica)]
            self._readings[group_id] = known
            found += known[1]
        return found

    def _read(
        self, key: tuple[int, int], group: QueueGroup, machine: PartitionMachine, replica: Replica
    ) -> _QueueReading:
        ready = group.ready + replica.extents.hidden.visible(group.frontier, machine.next_offset)
        levels = QueueLevels(ready + len(group.waiting), group.leases.outstanding, 0, 0)
        topic, sample = self._controller.image.groups[replica.id][0], self._sample(key, group, replica)
        return _QueueReading(key, topic, sample, levels, group.counters[QueueCounter.ACKED])

    def _sample_queues(self, readings: Sequence[_QueueReading], seconds: float) -> None:
        before, acknowledged = self._acknowledged, {}
        levels: dict[int, QueueLevels] = {}
        for key, topic, _, own, count in readings:
            acknowledged[key], more = count, count - before.get(key, count)
            if more <= 0 and topic not in self.rates and key[0] not in levels:
                levels[key[0]] = own
                continue
            rates = self.rates.get(topic)
            total = levels.get(key[0]) or QueueLevels(0, 0, rates.records_in if rates else 0, 0)
            levels[key[0]] = total._replace(
                ready=total.ready + own.ready,
                unacknowledged=total.unacknowledged + own.unacknowledged,
                acknowledged_per_s=total.acknowledged_per_s + max(0, more) / seconds,
            )
        self._acknowledged = acknowledged
        self.queue_history.add(self._clock.wall_ms(), levels)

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

    def topics(self, names: Sequence[str] = (), sees: Sees = everything) -> list[monitoring_pb2.TopicActivity]:
        """Return the statistics of the topics for which this node leads a partition or coordinates a lagging consumer
        group.

        `names` restricts the topics unless it is empty, and `sees` filters the groups.
        """
        image = self._controller.image
        behind = _furthest_by_topic(lag for lag in self._lags() if sees(Resource.GROUP, lag[0]))
        found: list[monitoring_pb2.TopicActivity] = []
        for name in names or image.topics:
            topic = image.topics.get(name)
            if topic is None:
                continue
            led = [group for part in topic.partitions if (group := self._led(part.group)) is not None]
            if topic.kind is not TopicKind.RECORDS or not (led or name in behind):
                continue
            rates = self.rates.get(name, Rates(0, 0, 0, 0))
            message = monitoring_pb2.TopicActivity(
                topic=name,
                records=sum(replica.machine.next_offset - replica.machine.log_start_offset for replica in led),
                stored_bytes=sum(group.stored_bytes for group in led),
                remote_bytes=sum(group.remote_bytes for group in led),
                counted_partitions=len(led),
                records_in_per_s=rates.records_in,
                bytes_in_per_s=rates.bytes_in,
                records_out_per_s=rates.records_out,
                bytes_out_per_s=rates.bytes_out,
                under_replicated=sum(
                    len(self._local_partitions.in_sync(group.id)) < len(group.voters()) for group in led
                ),
            )
            if name in behind:
                message.slowest_group, message.lag, lag_ms = behind[name]
                message.lag_time.FromMilliseconds(lag_ms)
            found.append(message)
        return found

    def groups(self, sees: Sees = everything) -> list[monitoring_pb2.GroupActivity]:
        """Return the members, lag and progress of the consumer groups that this node coordinates. Lag counts only in
        the topics that the caller may see, according to the predicate `sees`.
        """
        lags: defaultdict[str, dict[tuple[str, int], Lag]] = defaultdict(dict)
        for name, topic, partition, lag in self._lags():
            if sees(Resource.TOPIC, topic):
                lags[name][topic, partition] = lag
        found: list[monitoring_pb2.GroupActivity] = []
        for group in self._coordinator.led_groups():
            read = {topic for member in group.members.values() for topic in member.topics}
            read |= {topic for topic, _ in lags[group.name]}
            known = lags[group.name].values()
            message = monitoring_pb2.GroupActivity(
                group=group.name, members=group.size, topics=sorted(read), lag=sum(lag.records for lag in known)
            )
            message.lag_time.FromMilliseconds(max((lag.age_ms for lag in known), default=0))
            message.progress = progress(group, lags[group.name], self._controller.image, self._clock.wall_ms())
            found.append(message)
        return found

    def queues(self) -> list[monitoring_pb2.QueueActivity]:
        """Return each queue's message counts in the partitions that this node leads, and its consumers on this node."""
        image, tick = self._controller.image, self._clock.tick()
        found: dict[tuple[str, str], monitoring_pb2.QueueActivity] = {}
        for key, group, machine, replica in self._led_queues():
            known, counts = image.queue_groups[key[0]], GroupCounts.of(group)
            sample = self._sample(key, group, replica)
            unseen = replica.extents.hidden.visible(counts.frontier, machine.next_offset)
            part = monitoring_pb2.QueueActivity(
                topic=image.groups[replica.id][0],
                group=known.name,
                paused=known.settings.paused,
                ready=counts.ready,
                waiting=counts.waiting,
                leased=counts.leased,
                delayed=counts.delayed,
                parked=counts.parked,
                unseen=unseen,
                parked_lately=self._trends.parked_lately(key, sample),
                open_breakers=int(group.breaker_until > log_tick_now(replica, machine, self._clock)),
                workers=() if known.name == AMQP else group.leases.holders,  # nodes lease for AMQP consumers
            )
            if unattended_ms := self._trends.unattended_ms(key, sample, tick):
                part.unattended_for.FromMilliseconds(unattended_ms)
            if (row := found.setdefault((part.topic, part.group), part)) is not part:
                add_queue(row, part)
            elif (levels := self.queue_history.latest(known.id)) is not None:
                row.published_per_s, row.acknowledged_per_s = levels.published_per_s, levels.acknowledged_per_s
        self._add_consumers(found)
        return list(found.values())

    def _add_consumers(self, rows: dict[tuple[str, str], monitoring_pb2.QueueActivity]) -> None:
        for connection in self._connections:
            for consumer in connection.consumers():
                if consumer.is_queue and not consumer.is_transient and consumer.idle_s < ACTIVE_S:
                    topic, group = consumer.topic, consumer.group
                    if (topic, group) not in rows:
                        rows[topic, group] = monitoring_pb2.QueueActivity(topic=topic, group=group)
                    if connection.protocol == AMQP:
                        rows[topic, group].consumers += 1
                    else:
                        rows[topic, group].workers.append(consumer.name)

    def lease_holders(self, topic: str = "") -> Iterator[connections_pb2.LeaseHolder]:
        """Yield the workers with unacknowledged messages in the partitions that this node leads, for `topic` or all
        topics.
        """
        image, now_ms = self._controller.image, self._clock.wall_ms()
        for (queue_id, group_id), group, _, _ in self._led_queues():
            name, partition = image.groups[GroupId(group_id)]
            if not group.leases.outstanding or topic not in ("", name):
                continue
            held, oldest_ms = Counter[str](), dict[str, int]()
            for _, lease in group.leases:
                if lease.outstanding:
                    held[lease.worker] += lease.outstanding.bit_count()
                    oldest_ms.setdefault(lease.worker, now_ms)
                    oldest_ms[lease.worker] = min(oldest_ms[lease.worker], lease.granted_ms or now_ms)
            for worker, count in held.items():
                holder = connections_pb2.LeaseHolder(
                    topic=name,
                    group=image.queue_groups[queue_id].name,
                    partition=partition,
                    worker=worker,
                    unacknowledged=count,
                )
                holder.oldest_unacknowledged.FromMilliseconds(now_ms - oldest_ms[worker])
                yield holder

    def _sample(self, key: tuple[int, int], group: QueueGroup, replica: Replica) -> QueueSample:
        parked, recent = len(group.parked.offsets), list[int]()
        if not self._trends.knows(key):
            now_ms = self._clock.wall_ms()
            letters = map(group.parked.get, islice(group.offsets_in(RecordState.PARKED), LETTERS_DATED))
            ages = ((now_ms - letter.wall_ms) // INTERVAL_MS for letter in letters if letter is not None)
            recent = [age for age in ages if age < SAMPLES]
        ready = group.ready + replica.extents.hidden.visible(group.frontier, replica.machine.last_stable_offset)
        return QueueSample(parked, ready > 0 and not group.leases.outstanding, group.closed + parked, recent)

    def _led_queues(self) -> Iterator[tuple[tuple[int, int], QueueGroup, PartitionMachine, Replica]]:
        """Yield each work queue (queue group) in each partition that this node leads, keyed by (queue group id, Raft
        group id).
        """
        for replica in self._local_partitions.replicas.groups.values():
            if replica.is_leader:
                yield from self._queues_of(replica)

    def _queues_of(self, replica: Replica) -> Iterator[tuple[tuple[int, int], QueueGroup, PartitionMachine, Replica]]:
        image, machine = self._controller.image, replica.machine
        if isinstance(machine, PartitionMachine) and replica.id in image.groups:
            for queue_id, group in machine.queues.groups.items():
                if queue_id in image.queue_groups:
                    yield (queue_id, replica.id), group, machine, replica

    def short(self) -> monitoring_pb2.ShortPartitions:
        """Return the partitions that this node leads and that are under-replicated or have too few in-sync replicas to
        accept writes.
        """
        image, found = self._controller.image, monitoring_pb2.ShortPartitions()
        for group_id, replica in self._local_partitions.replicas.groups.items():
            if replica.is_leader and (place := image.groups.get(group_id)) is not None:
                in_sync = len(self._local_partitions.in_sync(group_id))
                if 0 < in_sync < image.topics[place[0]].settings.min_in_sync_replicas:
                    note(found.unwritable, *place)
                elif 0 < in_sync < len(replica.voters()):
                    note(found.under_replicated, *place)
        return found

    def _led(self, group_id: GroupId) -> Replica | None:
        group = self._local_partitions.replicas.group(group_id)
        return group if group is not None and group.is_leader else None


def add_queue(row: monitoring_pb2.QueueActivity, part: monitoring_pb2.QueueActivity) -> None:
    """Add one node's message counts for a queue, `part`, to the totals in `row`, which cover other partitions."""
    for column in _SUMMED:
        setattr(row, column, getattr(row, column) + getattr(part, column))
    row.workers.extend(part.workers)
    if row.leased:
        row.ClearField("unattended_for")
    elif part.unattended_for.ToMilliseconds() > row.unattended_for.ToMilliseconds():
        row.unattended_for.CopyFrom(part.unattended_for)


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


def by_topic(flows: Mapping[GroupId, Flow], image: MetadataImage) -> defaultdict[str, Flow]:
    """Sum the traffic of each topic's partitions."""
    found: defaultdict[str, Flow] = defaultdict(Flow)
    for group, flow in flows.items():
        if group in image.groups:
            sums = found[image.groups[group][0]]
            sums.batches += flow.batches
            sums.records += flow.records
            sums.bytes += flow.bytes
    return found


def _furthest_by_topic(lags: Iterable[tuple[str, str, int, Lag]]) -> dict[str, tuple[str, int, int]]:
    """Return, by topic, the name, lag in records and lag in ms of the consumer group with the oldest unread record."""
    records: Counter[tuple[str, str]] = Counter()
    ages: dict[tuple[str, str], int] = {}
    for group, topic, _, lag in lags:
        records[topic, group] += lag.records
        ages[topic, group] = max(ages.get((topic, group), 0), lag.age_ms)
    found: dict[str, tuple[str, int, int]] = {}
    for (topic, group), age_ms in ages.items():
        if records[topic, group] and age_ms >= found.get(topic, ("", 0, 0))[2]:
            found[topic] = (group, records[topic, group], age_ms)
    return found


def quantile(spread: Spread, before: Sequence[int], share: float) -> float:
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
