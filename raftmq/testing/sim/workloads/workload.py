"""The producers, consumers and administrators that run during faults.

Like applications, they use only the public client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.client.client import Client
from raftmq.client.producing.producer import Producer
from raftmq.client.types import Acks
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import DataLoss, NotFound, OffsetOutOfRange, Outcome, RaftmqError
from raftmq.testing.clients.producer import track_send
from raftmq.testing.sim.models.client_history import OperationRecorder, Partition

if TYPE_CHECKING:
    from raftmq.testing.sim.scenarios.scenario_generator import Plan


@dataclass(slots=True)
class ClientTask:
    name: str
    client: Client
    oracle: OperationRecorder
    rng: Random
    _is_over: bool = False
    _resting: dict[asyncio.Future[None], None] = field(default_factory=dict)

    def should_stop(self) -> bool:
        """Whether the run is over and the client should stop."""
        return self._is_over

    async def rest(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the run is over."""
        if self._is_over:
            return
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, _wake, woken)
        self._resting[woken] = None
        try:
            await woken
        finally:
            timer.cancel()
            del self._resting[woken]

    def end(self) -> None:
        """Signal the end of the run. Must be called on the client's loop."""
        self._is_over = True
        for woken in self._resting:
            _wake(woken)


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


@frozen
class ProducerPlan:
    """How one producer behaves. Times in milliseconds."""

    topic: str
    partitions: int
    acks: Acks
    idempotent: bool
    in_flight: int
    pause_ms: float
    burst: int
    delivery_ms: int
    request_ms: int


Dress = Callable[[Random], dict[str, Any]]
"""Draws the optional fields of a record, as arguments of ``Producer.enqueue``."""


async def produce(task: ClientTask, plan: ProducerPlan, dress: Dress = lambda rng: {}) -> None:
    """Send bursts of records until the run is over; then wait for every answer."""
    number = 0
    while not task.should_stop():
        try:
            async with task.client.producer(
                plan.topic,
                acks=plan.acks,
                idempotent=plan.idempotent,
                linger_ms=2,
                max_in_flight=plan.in_flight,
                max_batch_records=8,
                delivery_timeout_ms=plan.delivery_ms,
                request_timeout_ms=plan.request_ms,
            ) as producer:
                number = await _send_bursts(task, plan, producer, number, dress)
        except RaftmqError as error:
            # Replace a producer after a fatal error (fencing or a sequence gap), as a restarted program would.
            task.oracle.counts[f"producer ended {error.reason}"] += 1
            await task.rest(0.2)


async def _send_bursts(task: ClientTask, plan: ProducerPlan, producer: Producer, number: int, dress: Dress) -> int:
    rng = task.rng
    client = f"{task.name} from {number}"
    if plan.idempotent:
        task.oracle.record.idempotent.add(task.oracle.record.clients.number_for(client))
    while not task.should_stop():
        partition = Partition(plan.topic, rng.randrange(plan.partitions))
        for _ in range(rng.randint(1, plan.burst)):
            number += 1
            value = f"{task.name}:{number}".encode() + b"." * rng.choice((0, 0, 0, 200))
            send = task.oracle.begin_send(value, partition, plan.acks, client)
            enqueue = producer.enqueue(value, partition=partition.number, **dress(rng))
            await track_send(
                enqueue, partial(task.oracle.note_send_succeeded, send), partial(task.oracle.note_send_failed, send)
            )
        await task.rest(rng.expovariate(1.0) * plan.pause_ms / 1000)
    return number


async def consume(task: ClientTask, topic: str, partition: int, max_bytes: int, pause_ms: float = 0.0) -> None:
    """Consume a partition from its start, tracking the offset. `pause_ms` is the average time spent on a record."""
    expected = 0
    key = Partition(topic, partition)
    while not task.should_stop():
        try:
            async with task.client.consumer(
                topic,
                start={partition: expected},
                partitions=[partition],
                max_bytes=max_bytes,
                max_wait_ms=task.rng.choice((50, 200, 1_000)),
                unavailable_timeout_ms=5_000,
            ) as consumer:
                async for record in consumer:
                    task.oracle.note_polled(task.name, key, expected, record)
                    expected = record.offset + 1
                    if task.should_stop():
                        return
                    if pause_ms:
                        await task.rest(task.rng.expovariate(1.0) * pause_ms / 1000)
        except OffsetOutOfRange as error:
            expected = task.oracle.note_out_of_range(key, expected, error)
        except RaftmqError as error:
            task.oracle.counts[f"consumer {error.reason}"] += 1
            # An unreadable disk loses no data, because other replicas hold the same records.
            if not error.retriable and not isinstance(error, (NotFound, DataLoss)):
                raise
            await task.rest(0.1)


async def poll_offset_bounds(task: ClientTask, topic: str) -> None:
    while not task.should_stop():
        since = task.oracle.begin_offsets_request()
        try:
            answers = await task.client.list_offsets(topic, timeout_ms=4_000)
            task.oracle.note_offset_bounds(since, topic, answers)
        except RaftmqError as error:
            task.oracle.counts[f"bounds {error.reason}"] += 1
        await task.rest(task.rng.uniform(0.02, 0.4))


async def churn_topics(task: ClientTask, pause_ms: float) -> None:
    """Repeatedly create and delete topics with a few names."""
    while not task.should_stop():
        name = f"churn-{task.rng.randrange(3)}"
        change = task.oracle.begin_topic_change("create" if task.rng.random() < 0.6 else "delete", name)
        try:
            if change.action == "create":
                topic = await task.client.admin.create_topic(name, partitions=task.rng.randint(1, 2), timeout_ms=6_000)
                task.oracle.note_topic_changed(change, topic.topic_id)
            else:
                await task.client.admin.delete_topic(name, timeout_ms=6_000)
                task.oracle.note_topic_changed(change)
        except RaftmqError as error:
            task.oracle.note_topic_change_failed(change, error)
        await task.rest(task.rng.uniform(0.2, 2.0) * pause_ms / 1000)


async def alter_topics(task: ClientTask, topics: Sequence[str], pause_ms: float) -> None:
    """Repeatedly change the deduplication window of topics, each time conditional on the version that was read.

    The windows are wide enough for every record of a run, so that nothing that clients were promised changes.
    """
    while not task.should_stop():
        name = task.rng.choice(topics)
        count = task.rng.choice((5_000, 10_000, 20_000))
        try:
            seen = await task.client.admin.describe_topic(name, timeout_ms=4_000)
            altered = await task.client.admin.alter_topic(
                name, message_id_window_count=count, expected_version=seen.version, timeout_ms=6_000
            )
            changed = count != seen.message_id_window_count
            assert (altered.version, altered.message_id_window_count) == (seen.version + changed, count), (
                f"{seen}, then {altered}"
            )
            task.oracle.counts["topics altered"] += changed
        except RaftmqError as error:
            task.oracle.counts[f"alter {error.reason}"] += 1
        await task.rest(task.rng.uniform(0.2, 2.0) * pause_ms / 1000)


async def create(task: ClientTask, plan: Plan) -> None:
    """Create the topics of the run, retrying until that succeeds."""
    for name, partitions in sorted(plan.topics.items()):

        async def attempt(name: str = name, partitions: int = partitions) -> None:
            try:
                await task.client.admin.create_topic(
                    name,
                    partitions=partitions,
                    replication_factor=plan.replication_factor,
                    min_in_sync_replicas=plan.min_in_sync,
                    retention_ms=plan.retention.age_ms,
                    retention_bytes=plan.retention.size_bytes,
                    timeout_ms=10_000,
                    **({} if plan.depth is None else plan.depth.settings(name)),
                )
            except RaftmqError as error:
                created = error.reason == "DEADLINE_EXCEEDED" and error.outcome is Outcome.APPLIED
                if error.reason != "ALREADY_EXISTS" and not created:
                    raise

        await retry_until_done(attempt)


async def retry_until_done(attempt: Callable[[], Awaitable[object]]) -> None:
    """Retry `attempt` for as long as its error is retriable or NotFound, which a lagging node may return."""
    while True:
        try:
            await attempt()
        except RaftmqError as error:
            if not error.retriable and not isinstance(error, NotFound):
                raise
            await asyncio.sleep(0.1)
        else:
            return


async def read_whole_partition(client: Client, topic: str, number: int) -> list[tuple[int, bytes, int]]:
    """Read a whole partition, and return the (offset, value, leader epoch) of each record."""
    while True:
        try:
            async with client.consumer(
                topic, start="earliest", partitions=[number], until="high_watermark"
            ) as consumer:
                return [(r.offset, r.value or b"", r.leader_epoch) async for r in consumer]
        except OffsetOutOfRange:
            continue  # records were removed between the offset lookup and the first read
