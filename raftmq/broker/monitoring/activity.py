"""What this node does, in numbers: its topics, consumer groups and queue groups, and a sample every ten seconds."""

from __future__ import annotations

import asyncio
import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice

from raftmq.access.permissions import Sees, everything
from raftmq.access.rules import Resource
from raftmq.broker.group_admin import Lag
from raftmq.broker.monitoring.concerns import note
from raftmq.broker.monitoring.explaining_groups import BEHIND_MS, is_stuck
from raftmq.broker.monitoring.history import INTERVAL_MS, History
from raftmq.broker.monitoring.trends import SAMPLES, QueueSample, QueueTrends
from raftmq.consumer_groups.group import ConsumerGroup
from raftmq.consumer_groups.types import TopicPartition
from raftmq.controller.controller import Controller
from raftmq.coordinator.coordinator import Coordinator
from raftmq.frozen import frozen
from raftmq.ids import GroupId
from raftmq.measure import Spread
from raftmq.metadata.image import MetadataImage, TopicRecord
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.queues.group import GroupCounts, QueueGroup, RecordState
from raftmq.ports import Clock
from raftmq.records.state import TopicKind
from raftmq.replica.append import Flow, Traffic
from raftmq.replica.local_partitions import LocalPartitions
from raftmq.replica.queues.queue_leader import log_tick_now
from raftmq.replica.replica import Replica
from raftmq.v1 import monitoring_pb2

KnownLags = Callable[[], Sequence[tuple[str, str, int, Lag]]]
"""(group, topic, partition, lag) of consumer groups that this node coordinates, as of the last seconds."""
ACKNOWLEDGED_WITHIN = 0.99
LETTERS_DATED = 1_000
"""Dead letters of a partition whose age a new leader looks at."""


@frozen
class Usage:
    """What this process uses of its machine, in bytes."""

    cpu_s: float = 0.0
    """Since it started."""
    memory: int = 0
    disk: int = 0
    disk_free: int = 0


@frozen
class Rates:
    """Of one topic at this node, a second."""

    records_in: float
    bytes_in: float
    records_out: float
    bytes_out: float


RATES = ("records_in", "bytes_in", "records_out", "bytes_out")


class Activity:
    """``run`` until cancelled. `measure`: the server sets it; without it nothing is known of the process."""

    def __init__(
        self,
        host: LocalPartitions,
        cluster: Controller,
        coordinator: Coordinator,
        clock: Clock,
        traffic: Traffic | None = None,
        lags: KnownLags = tuple,
    ) -> None:
        self.history = History()
        self.measure: Callable[[], Usage] = Usage
        self._host = host
        self._cluster = cluster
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
        """By topic, over the last interval; topics without traffic are left out."""

    async def run(self) -> None:
        """Take a sample at the end of each interval."""
        while True:
            await asyncio.sleep((INTERVAL_MS - self._clock.wall_ms() % INTERVAL_MS) / 1000 + 0.001)
            self.sample()

    def sample(self) -> None:
        """Costs microseconds for each topic with traffic and each queue group."""
        now = self._clock.tick()
        seconds = max(0.001, (now - self._sampled_at) / 1000)
        self._sampled_at = now
        image = self._cluster.image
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
        queues = {key: self._sample(key, group, replica) for key, group, _, replica in self._led_queues()}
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

    def usage(self) -> monitoring_pb2.NodeUsage:
        """As of the last sample."""
        usage = self._usage
        message = monitoring_pb2.NodeUsage(
            node_id=self._cluster.node_id,
            disk_bytes=usage.disk,
            disk_free_bytes=usage.disk_free,
            memory_bytes=usage.memory,
            cpu=self.history.newest.get("cpu", 0.0),
        )
        message.started.FromMilliseconds(self._started_ms)
        return message

    # -- lists -------------------------------------------------------------------------------------------------------

    def topics(self, names: Sequence[str] = (), sees: Sees = everything) -> list[monitoring_pb2.TopicActivity]:
        """Topics of which this node leads a partition, or coordinates a group that is behind. `names`: only these;
        empty: all. `sees`: which groups count."""
        image = self._cluster.image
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
                records=sum(group.machine.next_offset - group.machine.log_start_offset for group in led),
                stored_bytes=sum(group.stored_bytes for group in led),
                counted_partitions=len(led),
                records_in_per_s=rates.records_in,
                bytes_in_per_s=rates.bytes_in,
                records_out_per_s=rates.records_out,
                bytes_out_per_s=rates.bytes_out,
                under_replicated=sum(len(self._host.in_sync(group.id)) < len(group.voters()) for group in led),
            )
            if name in behind:
                message.slowest_group, message.lag, lag_ms = behind[name]
                message.lag_time.FromMilliseconds(lag_ms)
            found.append(message)
        return found

    def groups(self, sees: Sees = everything) -> list[monitoring_pb2.GroupActivity]:
        """Consumer groups that this node coordinates. `sees`: which topics count."""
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
            message.progress = progress(group, lags[group.name], self._cluster.image, self._clock.wall_ms())
            found.append(message)
        return found

    def queues(self) -> list[monitoring_pb2.QueueActivity]:
        """Queue groups, as far as this node leads their partitions."""
        image, tick = self._cluster.image, self._clock.tick()
        found: dict[int, monitoring_pb2.QueueActivity] = {}
        for key, group, machine, replica in self._led_queues():
            known, counts = image.queue_groups[key[0]], GroupCounts.of(group)
            sample = self._sample(key, group, replica)
            unseen = replica.extents.hidden.visible(counts.frontier, machine.next_offset)
            part = monitoring_pb2.QueueActivity(
                topic=image.groups[replica.id][0], group=known.name, paused=known.settings.paused, ready=counts.ready,
                waiting=counts.waiting, leased=counts.leased, delayed=counts.delayed, parked=counts.parked,
                unseen=unseen, parked_lately=self._trends.parked_lately(key, sample),
                open_breakers=int(group.breaker_until > log_tick_now(replica, machine, self._clock)),
            )  # fmt: skip
            if unattended_ms := self._trends.unattended_ms(key, sample, tick):
                part.unattended_for.FromMilliseconds(unattended_ms)
            if found.setdefault(known.id, part) is not part:
                add_queue(found[known.id], part)
        return list(found.values())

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
        """Each queue group in each partition that is led here, first the numbers of the two."""
        image = self._cluster.image
        for group_id, replica in self._host.replicas.groups.items():
            machine = replica.machine
            if isinstance(machine, PartitionMachine) and machine.queues and replica.is_leader:
                for queue_id, group in machine.queues.groups.items():
                    if queue_id in image.queue_groups and group_id in image.groups:
                        yield (queue_id, group_id), group, machine, replica

    def short(self) -> monitoring_pb2.ShortPartitions:
        """The partitions that this node leads, and that lack replicas in sync."""
        image, found = self._cluster.image, monitoring_pb2.ShortPartitions()
        for group_id, replica in self._host.replicas.groups.items():
            if replica.is_leader and (place := image.groups.get(group_id)) is not None:
                in_sync = len(self._host.in_sync(group_id))
                if 0 < in_sync < image.topics[place[0]].settings.min_in_sync_replicas:
                    note(found.unwritable, *place)
                elif 0 < in_sync < len(replica.voters()):
                    note(found.under_replicated, *place)
        return found

    def _led(self, group_id: GroupId) -> Replica | None:
        group = self._host.replicas.group(group_id)
        return group if group is not None and group.is_leader else None


def add_queue(row: monitoring_pb2.QueueActivity, part: monitoring_pb2.QueueActivity) -> None:
    """Add what `part` tells of other partitions."""
    for column in ("ready", "waiting", "leased", "delayed", "parked", "unseen", "open_breakers", "parked_lately"):
        setattr(row, column, getattr(row, column) + getattr(part, column))
    if row.leased:
        row.ClearField("unattended_for")
    elif part.unattended_for.ToMilliseconds() > row.unattended_for.ToMilliseconds():
        row.unattended_for.CopyFrom(part.unattended_for)


def progress(
    group: ConsumerGroup, lags: Mapping[tuple[str, int], Lag], image: MetadataImage, now_ms: int
) -> monitoring_pb2.GroupProgress.ValueType:
    """`lags`: by topic and partition."""
    if group.offsets and not lags:
        return monitoring_pb2.GROUP_PROGRESS_UNSPECIFIED
    behind = {key: lag for key, lag in lags.items() if lag.records and key[0] in image.topics}
    if not group.size:
        return monitoring_pb2.GROUP_PROGRESS_ABANDONED if behind else monitoring_pb2.GROUP_PROGRESS_IDLE
    for (topic, partition), lag in behind.items():
        committed = group.offsets.get(TopicPartition(image.topics[topic].topic_id, partition))
        if is_stuck(lag.age_ms, None if committed is None else now_ms - committed.wall_ms):
            return monitoring_pb2.GROUP_PROGRESS_STUCK
    is_slow = any(lag.age_ms >= BEHIND_MS for lag in behind.values())
    return monitoring_pb2.GROUP_PROGRESS_SLOW if is_slow else monitoring_pb2.GROUP_PROGRESS_KEEPS_UP


def declared_name(topic: TopicRecord) -> str:
    """The name by which RabbitMQ's clients have declared `topic` as a queue; empty: they have not."""
    try:
        name = json.loads(topic.settings.amqp_settings or "{}")["name"]
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""
    return name.encode(errors="replace").decode() if isinstance(name, str) else ""


def by_topic(flows: Mapping[GroupId, Flow], image: MetadataImage) -> defaultdict[str, Flow]:
    """Sums over the partitions of each topic."""
    found: defaultdict[str, Flow] = defaultdict(Flow)
    for group, flow in flows.items():
        if group in image.groups:
            sums = found[image.groups[group][0]]
            sums.batches += flow.batches
            sums.records += flow.records
            sums.bytes += flow.bytes
    return found


def _furthest_by_topic(lags: Iterable[tuple[str, str, int, Lag]]) -> dict[str, tuple[str, int, int]]:
    """(group, records, milliseconds) of the consumer group whose oldest unread record has waited for longest."""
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
    """The value below which `share` of those lie that came after `before`, evenly spread within each bound; NaN: none
    came."""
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
