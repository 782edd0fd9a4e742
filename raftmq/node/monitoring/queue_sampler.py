"""The counts, rates and progress of the work queues (queue groups) in the partitions that this node leads."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from google.protobuf.message import Message

from raftmq.common.ids import GroupId
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.partition.queues.delivery_state import GroupCounts, QueueGroup, RecordState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.client_activity import ACTIVE_S
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Clock
from raftmq.node.monitoring.metric_history import INTERVAL_MS
from raftmq.node.monitoring.queue_ages import READERS, QueueAges
from raftmq.node.monitoring.queue_backlog import backlog_of
from raftmq.node.monitoring.queue_history import QueueHistory, QueueLevels
from raftmq.node.monitoring.queue_progress import BacklogSample, ProgressSummary, QueueProgress, State
from raftmq.node.monitoring.queue_trends import SAMPLES, Key, QueueSample, QueueTrends
from raftmq.node.monitoring.stuck_queues import add_progress, finalize_queue_state
from raftmq.node.monitoring.transient_queues import TransientQueues
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.queues.driver import log_tick_now
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.read_ahead import STEP_AHEAD, may_read_ahead
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.replica import Replica
from raftmq.v1 import connections_pb2, monitoring_pb2

LETTERS_DATED = 1_000
"""Number of dead letters per partition whose age a new leader inspects."""
FORWARDING_MS = 5_000
"""A dead letter may take this long to reach its destination before it counts as a problem."""
_SUMMED = (
    *("ready", "waiting", "leased", "delayed", "parked", "unseen", "open_breakers", "parked_lately"),
    *("consumers", "published_per_s", "acknowledged_per_s", "redelivered_per_s", "discarded", "forwarding"),
)


class _QueueReading(NamedTuple):
    """The backlog and counters of one queue in one partition, read for the periodic activity statistics."""

    key: tuple[int, int]
    topic: str
    sample: QueueSample
    levels: QueueLevels
    """The queue's backlog. The rates are 0."""
    backlog: BacklogSample


class QueueSampler:
    """Keeps what the periodic samples of the queues have shown, and combines it with their current counts."""

    def __init__(
        self,
        replicas: LocalReplicas,
        local_partitions: LocalPartitions,
        controller: Controller,
        clock: Clock,
        connections: ConnectionTable,
        local_queues: LocalQueues | None = None,
    ) -> None:
        self.transient = TransientQueues()
        self.ask_cluster: Callable[[str], Awaitable[Iterable[monitoring_pb2.QueueActivity]]] | None = None
        """Returns the cluster's rows of a topic's queues, or of all queues. The Monitoring service sets it."""
        self._queues_without_consumers: set[tuple[str, str]] = set()
        """The queues with several partitions that, according to the whole cluster, have no consumer."""
        self._local_queues = local_queues
        self._replicas = replicas
        self._controller = controller
        self._clock = clock
        self.history = QueueHistory()
        self._connections = connections
        self._last_ack_counts: Mapping[tuple[int, int], int] = {}
        """The acknowledgement counts at the last sample, by queue group and Raft group."""
        self._readings: dict[GroupId, tuple[int, list[_QueueReading]]] = {}
        """The applied index and the queue groups of each partition that this node led at the last sample."""
        self._last_sample_image: MetadataImage | None = None
        self._trends = QueueTrends()
        self._progress = QueueProgress[Key]()
        self._ages = QueueAges(replicas, local_partitions)
        self._readings_by_queue: Mapping[tuple[int, int], _QueueReading] = {}
        self._backlogs: Mapping[tuple[int, int], BacklogSample] = {}

    def sample(self, seconds: float, published: Mapping[str, float]) -> int:
        """Take a sample `seconds` after the last one, and return the number of dead letters. `published` has the
        records per second of each active topic.
        """
        readings = self._read_queues()
        self._trends.add({reading.key: reading.sample for reading in readings})
        self._readings_by_queue = {reading.key: reading for reading in readings}
        self._backlogs = {reading.key: reading.backlog for reading in readings}
        wall_ms = self._clock.wall_ms()
        self._progress.add(
            wall_ms, seconds, self._backlogs, lambda key: self._ages.age_ms(key, self._backlogs[key], wall_ms)
        )
        self.transient.sample(wall_ms, seconds)
        self._add_history(readings, seconds, published)
        return sum(reading.sample.parked for reading in readings)

    async def complete_last_sample(self) -> None:
        """Add what the last sample could not know without reading the log or asking other nodes."""
        await self._ages.refresh(self._backlogs, self._clock.wall_ms())
        await asyncio.gather(self._read_past_scheduled(), self._confirm_no_consumers())

    async def _read_past_scheduled(self) -> None:
        """Have queues without consumers read past their scheduled messages, so that these do not count as ready."""
        if self._local_queues is None:
            return
        image = self._controller.image
        unread = [
            key
            for key, latest in self._progress.latest.items()
            if (now := self._backlogs[key]).unread_from is not None
            and not (now.ready or latest.is_busy)
            and now.promise.wait_ms
            and (now.oldest != now.unread_from or self._ages.is_scheduled(key))
        ]

        async def read(local_queues: LocalQueues) -> None:
            while unread:
                key = unread.pop()
                record = image.queue_groups.get(key[0])
                topic = image.topics.get(self._readings_by_queue[key].topic)
                replica = self._replicas.led_replicas.get(GroupId(key[1]))
                if record is None or topic is None or topic.mirror_source or replica is None:
                    continue
                with suppress(RaftmqError):  # The unread messages then count as ready.
                    calls, end = await local_queues.group(replica.id, record), replica.machine.last_stable_offset
                    while (state := calls.state) and state.frontier < end and not state.ready and may_read_ahead(state):
                        await calls.enqueue_step(state, min(end, state.frontier + STEP_AHEAD))

        if unread:
            with suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_MS / 4000):
                    await asyncio.gather(*(read(self._local_queues) for _ in range(READERS)))

    async def _confirm_no_consumers(self) -> None:
        """Ask the cluster about unattended queues whose consumers may be busy with another node's partitions."""
        latest = self._progress.latest
        topics = {self._readings_by_queue[key].topic for key, progress in latest.items() if progress.unattended_ms}
        topics = {topic for topic in topics if self._is_partitioned(topic)}
        rows: Iterable[monitoring_pb2.QueueActivity] = ()
        if topics and self.ask_cluster is not None:
            rows = await self.ask_cluster(topics.pop() if len(topics) == 1 else "")
        self._queues_without_consumers = {(row.topic, row.group) for row in rows if row.HasField("unattended_for")}

    def _is_partitioned(self, name: str) -> bool:
        topic = self._controller.image.topics.get(name)
        return topic is not None and len(topic.partitions) > 1

    def _read_queues(self) -> list[_QueueReading]:
        """Return the statistics of the work queues (queue groups) in the partitions that this node leads. A partition
        is read again only if it has applied an entry or the metadata has changed.
        """
        image = self._controller.image
        before = self._readings if image is self._last_sample_image else {}
        self._readings = {}
        self._last_sample_image = image
        readings: list[_QueueReading] = []
        for group_id, replica in self._replicas.led_replicas.items():
            cached = before.get(group_id)
            if cached is None or cached[0] != replica.machine.applied_index:
                cached = replica.machine.applied_index, [self._read(*queue) for queue in self._queues_of(replica)]
            self._readings[group_id] = cached
            readings += cached[1]
        return readings

    def _read(
        self, key: tuple[int, int], group: QueueGroup, machine: PartitionMachine, replica: Replica
    ) -> _QueueReading:
        ready = group.ready + replica.extents.hidden.visible(group.frontier, machine.next_offset)
        levels = QueueLevels(ready + len(group.waiting), group.leases.outstanding, 0, 0)
        topic = self._controller.image.groups[replica.id][0]
        sample = self._sample_dead_letters(key, group)
        return _QueueReading(key, topic, sample, levels, self._backlog(key, group, machine, replica))

    def _backlog(self, key: Key, group: QueueGroup, machine: PartitionMachine, replica: Replica) -> BacklogSample:
        unseen = replica.extents.hidden.visible(group.frontier, machine.last_stable_offset)
        tick_zero_ms = self._clock.wall_ms() - log_tick_now(replica, machine, self._clock)
        return backlog_of(group, self._controller.image.queue_groups[key[0]].settings, unseen, tick_zero_ms)

    def _add_history(self, readings: Sequence[_QueueReading], seconds: float, published: Mapping[str, float]) -> None:
        before = self._last_ack_counts
        acknowledged = {}
        levels: dict[int, QueueLevels] = {}
        for key, topic, _, queue_levels, backlog in readings:
            count = backlog.acknowledged
            acknowledged[key], more = count, count - before.get(key, count)
            if more <= 0 and topic not in published and key[0] not in levels:
                levels[key[0]] = queue_levels
                continue
            total = levels.get(key[0]) or QueueLevels(0, 0, published.get(topic, 0), 0)
            levels[key[0]] = total._replace(
                ready=total.ready + queue_levels.ready,
                unacknowledged=total.unacknowledged + queue_levels.unacknowledged,
                acknowledged_per_s=total.acknowledged_per_s + max(0, more) / seconds,
            )
        self._last_ack_counts = acknowledged
        self.history.add(self._clock.wall_ms(), levels)

    def gauges(self) -> dict[tuple[str, str], tuple[State, int]]:
        """Return the state and the oldest message's age, in milliseconds, of each queue that had work at the last
        sample, by topic and group.
        """
        queues = self._controller.image.queue_groups
        led = self._replicas.led_replicas
        wall_ms = self._clock.wall_ms()
        ages_ms: dict[tuple[str, str], int] = {}
        rows: dict[tuple[str, str], monitoring_pb2.QueueActivity] = {}
        for key, latest in self._progress.latest.items():
            if (group_record := queues.get(key[0])) is None:
                continue
            place = self._readings_by_queue[key].topic, group_record.name
            ages_ms[place] = max(ages_ms.get(place, 0), self._ages.age_ms(key, self._backlogs[key], wall_ms))
            is_suspect = latest.unattended_ms or latest.state != monitoring_pb2.QUEUE_STATE_HEALTHY
            if is_suspect and (replica := led.get(GroupId(key[1]))) is not None:
                for part in (self._partition_activity(*queue) for queue in self._queues_of(replica) if queue[0] == key):
                    if (row := rows.setdefault(place, part)) is not part:
                        add_queue_counts(row, part)
        gauges = {place: (monitoring_pb2.QUEUE_STATE_HEALTHY, age_ms) for place, age_ms in ages_ms.items()}
        for place, row in rows.items():
            row.is_busy |= self._is_partitioned(row.topic) and place not in self._queues_without_consumers
            finalize_queue_state(row)
            gauges[place] = row.state, ages_ms[place]
        for _, row in self.transient.stuck_queues():
            gauges[row.topic, row.group] = row.state, row.oldest_age.ToMilliseconds()
        return gauges

    def rows(self, topic: str = "") -> list[monitoring_pb2.QueueActivity]:
        """Return each queue's message counts in the partitions that this node leads, and its consumers on this node.
        `topic` restricts the counts unless it is empty.
        """
        image = self._controller.image
        rows: dict[tuple[str, str], monitoring_pb2.QueueActivity] = {}
        for key, group, machine, replica in self._led_queues():
            if topic not in ("", image.groups[replica.id][0]):
                continue
            part = self._partition_activity(key, group, machine, replica)
            if (row := rows.setdefault((part.topic, part.group), part)) is not part:
                add_queue_counts(row, part)
            elif (levels := self.history.latest(key[0])) is not None:
                row.published_per_s = levels.published_per_s
                row.acknowledged_per_s = levels.acknowledged_per_s
        self._add_consumers(rows)
        return list(rows.values())

    def _partition_activity(
        self, key: Key, group: QueueGroup, machine: PartitionMachine, replica: Replica
    ) -> monitoring_pb2.QueueActivity:
        """Return the current counts of a queue in one partition, and what its samples have shown."""
        image = self._controller.image
        wall_ms = self._clock.wall_ms()
        group_record, counts, (topic, partition) = (
            image.queue_groups[key[0]],
            GroupCounts.of(group),
            image.groups[replica.id],
        )
        part = monitoring_pb2.QueueActivity(
            topic=topic,
            group=group_record.name,
            paused=group_record.settings.paused,
            ready=counts.ready,
            waiting=counts.waiting,
            leased=counts.leased,
            delayed=counts.delayed,
            parked=counts.parked,
            unseen=replica.extents.hidden.visible(counts.frontier, machine.next_offset),
            parked_lately=self._trends.recent_dead_letter_count(key, self._sample_dead_letters(key, group)),
            open_breakers=int(group.breaker_until > log_tick_now(replica, machine, self._clock)),
            workers=() if group_record.name == AMQP else group.leases.holders,  # nodes lease for AMQP consumers
        )
        if counts.parked and group_record.settings.dead_letter_remove and group_record.settings.has_dead_letters:
            first = group.parked.get(next(group.offsets_in_state(RecordState.PARKED)))
            part.forwarding = counts.parked if first is not None and wall_ms - first.wall_ms < FORWARDING_MS else 0
        latest = self._progress.latest.get(key)
        if latest is not None:
            now = self._backlog(key, group, machine, replica)
            sampled = self._backlogs[key]
            if age_ms := self._ages.age_ms(key, now, wall_ms):
                part.oldest_age.FromMilliseconds(age_ms)
            if now.delivered != sampled.delivered:
                latest = latest._replace(unattended_ms=0)
            if now.promise.wait_ms != sampled.promise.wait_ms:
                latest = None
        add_progress(part, latest or ProgressSummary(), partition)
        return part

    def _add_consumers(self, rows: dict[tuple[str, str], monitoring_pb2.QueueActivity]) -> None:
        for connection in self._connections:
            for consumer in connection.consumers():
                if consumer.is_queue and not consumer.is_transient and consumer.idle_s < ACTIVE_S:
                    topic = consumer.topic
                    group = consumer.group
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
        image = self._controller.image
        now_ms = self._clock.wall_ms()
        for (queue_id, group_id), group, _, _ in self._led_queues():
            name, partition = image.groups[GroupId(group_id)]
            if not group.leases.outstanding or topic not in ("", name):
                continue
            held = Counter[str]()
            oldest_ms = dict[str, int]()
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

    def _sample_dead_letters(self, key: Key, group: QueueGroup) -> QueueSample:
        parked = len(group.parked.offsets)
        recent = list[int]()
        if not self._trends.is_tracked(key):
            now_ms = self._clock.wall_ms()
            letters = map(group.parked.get, islice(group.offsets_in_state(RecordState.PARKED), LETTERS_DATED))
            ages = ((now_ms - letter.wall_ms) // INTERVAL_MS for letter in letters if letter is not None)
            recent = [age for age in ages if age < SAMPLES]
        return QueueSample(parked, recent)

    def _led_queues(self) -> Iterator[tuple[tuple[int, int], QueueGroup, PartitionMachine, Replica]]:
        """Yield each work queue (queue group) in each partition that this node leads, keyed by (queue group id, Raft
        group id).
        """
        for replica in self._replicas.groups.values():
            if replica.is_leader:
                yield from self._queues_of(replica)

    def _queues_of(self, replica: Replica) -> Iterator[tuple[tuple[int, int], QueueGroup, PartitionMachine, Replica]]:
        image = self._controller.image
        machine = replica.machine
        if isinstance(machine, PartitionMachine) and replica.id in image.groups:
            for queue_id, group in machine.queues.groups.items():
                if queue_id in image.queue_groups:
                    yield (queue_id, replica.id), group, machine, replica


def add_queue_counts(row: monitoring_pb2.QueueActivity, part: monitoring_pb2.QueueActivity) -> None:
    """Add one node's message counts for a queue, `part`, to the totals in `row`, which cover other partitions."""
    for column in _SUMMED:
        setattr(row, column, getattr(row, column) + getattr(part, column))
    row.workers.extend(part.workers)
    if (part.state, part.state_for.ToMilliseconds()) > (row.state, row.state_for.ToMilliseconds()):
        row.state = part.state
        _copy_field(row, part, "state_for")
        _copy_field(row, part, "stuck_message")
    if part.oldest_age.ToMilliseconds() > row.oldest_age.ToMilliseconds():
        row.oldest_age.CopyFrom(part.oldest_age)
    row.is_busy |= part.is_busy
    if part.unattended_for.ToMilliseconds() > row.unattended_for.ToMilliseconds():
        row.unattended_for.CopyFrom(part.unattended_for)


def _copy_field(row: Message, part: Message, name: str) -> None:
    row.ClearField(name)
    if part.HasField(name):
        getattr(row, name).CopyFrom(getattr(part, name))
