"""The Kafka workload: idempotent producers and members of one consumer group, using confluent-kafka.

They record the same history as raftmq's own clients, and the same properties apply. All members of a group count as one
consumer, so together they must receive every record.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

from raftmq.testing.chaos.experiment import KafkaClients
from raftmq.testing.chaos.workloads.group import CommittedOffsetPoller
from raftmq.testing.chaos.workloads.shared_state import TICK_S, LoadContext, decode, encode

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

AT_ONCE = 200
"""The maximum number of messages that a member takes before it yields to other tasks."""


def why_unavailable(*, tls: bool) -> str:
    """Return why this workload cannot run here, or an empty string if it can."""
    if tls:
        return "this workload does not support TLS"
    return (
        ""
        if find_spec("confluent_kafka")
        else "this workload needs the package confluent-kafka: pip install confluent-kafka"
    )


def group_name(number: int) -> str:
    return f"kafka-readers-{number + 1}"


def start(plan: KafkaClients, load: LoadContext, number: int, seed: int) -> None:
    for i in range(plan.producers):
        load.start(f"kafka-produce-{number}-{i}", _ProducerLoop(plan, load, f"kafka-{number + 1}.{i + 1}").run())
    name = group_name(number)
    for i in range(plan.members):
        member = _Member(plan, load, name, f"kafka-member-{number + 1}.{i + 1}", random.Random(f"{seed}/{number}/{i}"))
        load.start_worker_task(f"kafka-member-{number}-{i}", member.run())
    if plan.members:
        CommittedOffsetPoller(load, name).watch(f"kafka-ask-{number}")


@dataclass
class _ProducerLoop:
    plan: KafkaClients
    load: LoadContext
    name: str
    number: int = 0

    async def run(self) -> None:
        from confluent_kafka import KafkaException, Producer

        load = self.load
        settings = {
            "bootstrap.servers": load.kafka_bootstrap,
            "enable.idempotence": True,
            "delivery.timeout.ms": self.plan.delivery_timeout_ms,
            "linger.ms": 5,
            "log_level": 0,  # node failures are expected here
        }
        for name in load.producer_names(self.name):
            producer = Producer(settings)
            try:
                async for count in load.batches_due(self.plan.rate / self.plan.producers):
                    producer.poll(0)
                    for _ in range(count):
                        self._send_next(producer, name)
            except KafkaException as error:
                load.recorder.write("died", client=name, error=error.args[0].name(), message=error.args[0].str())
            while len(producer):  # every record has an outcome once the delivery timeout has passed
                producer.poll(0)
                await asyncio.sleep(TICK_S)

    def _send_next(self, producer: Producer, name: str) -> None:
        load = self.load
        recorder = self.load.recorder
        self.number += 1
        key = b"%s %d" % (self.name.encode(), self.number % self.plan.keys)
        partition = load.partition_of(key)
        value = recorder.new_value()
        op = recorder.record_invocation("send", client=name, partition=load.partition_name(partition), values=[value])
        try:
            producer.produce(
                load.topic,
                encode(value, self.plan.value_bytes),
                key,
                partition,
                on_delivery=partial(self._on_delivery, op),
            )
        except Exception as error:
            recorder.settle("send", op, "fail", error=type(error).__name__)
            if not isinstance(error, BufferError):  # the producer's queue is full
                raise

    def _on_delivery(self, op: int, error: KafkaError | None, message: Message) -> None:
        recorder = self.load.recorder
        if error is not None:
            recorder.settle("send", op, "info", error=error.name(), message=error.str())
        else:
            offset = message.offset()  # librdkafka has none if a later batch's acknowledgement implied this one
            recorder.settle("send", op, "ok", offset=-1 if offset is None else max(offset, -1))


@dataclass
class _Member:
    """A member that repeatedly joins, reads, commits and leaves. After the load ends, it stays in the group."""

    plan: KafkaClients
    load: LoadContext
    group: str
    name: str
    rng: random.Random
    assigned: int = 0
    """The number of assignments so far. After each one, the member restarts from the committed offsets."""
    runs: list[tuple[int, int, list[int]]] = field(default_factory=list)
    """The partition, first offset and values of records that were read but are not yet in the history."""
    read: dict[int, int] = field(default_factory=dict)
    """The offset after the last record read since the assignment, by partition."""
    committed: dict[int, int] = field(default_factory=dict)
    op: int | None = None
    """The commit that is in flight."""

    async def run(self) -> None:
        while True:
            await self._run_session()
            await self.load.pause(self.rng.uniform(0.0, 0.5))

    async def _run_session(self) -> None:
        from confluent_kafka import Consumer

        load = self.load
        loop = asyncio.get_running_loop()
        settings = {
            "bootstrap.servers": load.kafka_bootstrap,
            "group.id": self.group,
            "client.id": self.name,
            "session.timeout.ms": self.plan.session_timeout_ms,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "on_commit": self._on_commit_result,
            "log_level": 0,
        }
        consumer = Consumer(settings)
        ends = loop.time() + self.plan.life_ms / 1000 * self.rng.uniform(0.5, 1.5)
        try:
            consumer.subscribe([load.topic], on_assign=self._on_assign, on_revoke=self._on_revoke)
            while load.stopping.is_set() or loop.time() < ends:
                count = 0
                while count < AT_ONCE and (message := consumer.poll(0)) is not None:
                    count += 1
                    self._record_message(message)
                self._record_consumed_ranges()
                self._commit(consumer)
                await asyncio.sleep(0 if count else TICK_S)
        finally:
            self._on_revoke()
            if self.op is not None:
                load.recorder.settle("commit", self.op, "info", error="LEFT")
                self.op = None
            await asyncio.to_thread(consumer.close)

    def _on_assign(self, _consumer: Consumer, _partitions: list[TopicPartition]) -> None:
        self.assigned += 1

    def _on_revoke(self, *_: object) -> None:
        """Handle revoked or lost partitions: add the consumed records to the history, and forget the uncommitted
        offsets.

        ``close`` also calls this, when nothing is left to record.
        """
        self._record_consumed_ranges()
        self.read.clear()
        self.committed.clear()

    def _record_message(self, message: Message) -> None:
        partition, offset, runs = message.partition(), message.offset(), self.runs
        if message.error() is not None or partition is None or offset is None:
            return
        if not runs or runs[-1][0] != partition or runs[-1][1] + len(runs[-1][2]) != offset:
            runs.append((partition, offset, []))
        runs[-1][2].append(decode(message.value()))

    def _record_consumed_ranges(self) -> None:
        """Add the consumed records to the history, with one line per range of consecutive offsets."""
        recorder = self.load.recorder
        for partition, offset, values in self.runs:
            name = self.load.partition_name(partition)
            end = offset + len(values)
            recorder.counts["poll ok"] += len(values)
            recorder.write(
                "poll",
                client=self.group,
                session=f"{self.name}.{self.assigned}",
                partition=name,
                offset=offset,
                epoch=-1,
                values=values,
            )
            # "timely" turns off the ownership check. A member whose session has expired may still receive records that
            # it has fetched, and Kafka clients do not expose the generation under which they read.
            recorder.write(
                "given", group=self.group, member=self.name, partition=name, offset=offset, next=end, timely=False
            )
            self.read[partition] = end
        self.runs.clear()

    def _commit(self, consumer: Consumer) -> None:
        """Start an asynchronous commit of the consumed offsets, unless one is in flight."""
        from confluent_kafka import KafkaException, TopicPartition

        load = self.load
        if self.op is not None or not self.read or self.read == self.committed:
            return
        offsets = dict(self.read)
        self.op = op = load.recorder.record_invocation(
            "commit",
            group=self.group,
            member=self.name,
            epoch=-1,
            offsets={load.partition_name(partition): offset for partition, offset in offsets.items()},
        )
        try:
            consumer.commit(
                offsets=[TopicPartition(load.topic, *position) for position in offsets.items()], asynchronous=True
            )
        except KafkaException as error:
            self.op = None
            load.recorder.settle("commit", op, "fail", error=error.args[0].name())

    def _on_commit_result(self, error: KafkaError | None, partitions: list[TopicPartition]) -> None:
        """Record the outcome of an offset commit. The Kafka client calls this from ``poll``, and also from ``close``
        when no commit is in flight."""
        op = self.op
        self.op = None
        if op is None:
            return
        recorder = self.load.recorder
        if error is not None:
            recorder.settle("commit", op, "info", error=error.name())
            return
        refused = {
            self.load.partition_name(partition.partition): partition.error.name()
            for partition in partitions
            if partition.error is not None
        }
        recorder.settle("commit", op, "ok", refused=refused)
        self.committed = {partition.partition: partition.offset for partition in partitions if partition.error is None}
