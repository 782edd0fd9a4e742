"""The workloads that use topics directly, without work queues, consumer groups or transactions.

They are steady producers, consumers, requests for end offsets, successive owners of one producer id, and clients that
repeatedly create, list and delete topics.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import grpc
import grpc.aio

from raftmq.client import Acks, BatchReceipt, Client, ConsumedBatch, ConsumedRecord, NewRecord, Producer, RecordReceipt
from raftmq.common import grpc_status
from raftmq.common.tls.client import open_channel
from raftmq.core.records.batch import make_batch
from raftmq.errors import FencedProducer, RaftmqError
from raftmq.testing.chaos.experiment import AskLatest, Churn, Produce, Zombie
from raftmq.testing.chaos.workloads.measured_rate import MeasuredRate
from raftmq.testing.chaos.workloads.shared_state import BACK_OFF_S, TICK_S, LoadContext, decode, encode, outcome_name
from raftmq.testing.clients.outcomes import reason_of
from raftmq.testing.clients.producer import track_send
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2

REQUEST_TIMEOUT_MS = 3_000
IN_FLIGHT_MAX = 64
"""The most batches per partition that the client allows in flight. With fewer, it would absorb an overload itself."""


@dataclass
class ProducerLoop:
    plan: Produce
    load: LoadContext
    name: str
    number: int = 0
    """The number of the last record or batch."""
    in_flight: Counter[int] = field(default_factory=Counter)
    """The number of sends without an outcome, by partition."""

    async def run(self) -> None:
        load = self.load
        plan = self.plan
        for name in load.producer_names(self.name, idempotent=plan.idempotent):
            try:
                # Leaving the block waits until everything is settled.
                async with load.client() as client, self._producer(client) as producer:
                    async for count in self._batches_due():
                        for _ in range(count):
                            if not await self._send_or_skip_batch(producer, name):
                                break
            except RaftmqError as error:
                await load.record_client_death(name, error)

    def _batches_due(self) -> AsyncIterator[int]:
        if isinstance(self.plan.rate, int):
            return self.load.batches_due(self.plan.rate / self.plan.producers, self.plan.batch)
        assert self.load.measured_rate is not None
        return self._batches_due_at_measured_rate(self.load.measured_rate)

    async def _batches_due_at_measured_rate(self, pace: MeasuredRate) -> AsyncIterator[int]:
        loop = asyncio.get_running_loop()
        batch = self.plan.batch
        last = loop.time()
        owed = 0.0
        while await self.load.pause(TICK_S):
            room = max(0, pace.window(batch) * self.load.partitions - self.in_flight.total())
            owed = min(owed + (loop.time() - last) * pace.offered_rate / batch, room)
            last = loop.time()
            yield int(owed)
            owed %= 1

    def _producer(self, client: Client) -> Producer:
        return client.producer(
            self.load.topic,
            acks=Acks.ALL if self.plan.acks == "all" else Acks.QUORUM,
            idempotent=self.plan.idempotent,
            delivery_timeout_ms=self.plan.delivery_timeout_ms,
            request_timeout_ms=REQUEST_TIMEOUT_MS,
            max_in_flight=IN_FLIGHT_MAX if self.load.measured_rate and self.plan.idempotent else None,
        )

    async def _send_or_skip_batch(self, producer: Producer, name: str) -> bool:
        """Send or omit the next batch. Return False if it must wait for its partition instead."""
        load = self.load
        plan = self.plan
        recorder = self.load.recorder
        pace = self.load.measured_rate
        key = b"%s %d" % (self.name.encode(), (self.number + 1) % plan.keys)
        partition = load.partition_of(key)
        if pace is not None and self.in_flight[partition] >= pace.window(plan.batch):
            if pace.waits_for_slowest_partition:
                return False
            self.number += 1
            return True
        self.number += 1
        values = [recorder.new_value() for _ in range(plan.batch)]
        due = {}
        at_ms = 0
        if plan.deliver_after_ms:
            due = {"due": recorder.now_us + plan.deliver_after_ms * 1000}
            at_ms = time.time_ns() // 1_000_000 + 1 + plan.deliver_after_ms  # round up, so that it is not before `due`
        op = recorder.record_invocation(
            "send", client=name, partition=load.partition_name(partition), values=values, **due
        )
        callbacks = partial(self._record_success, op, partition), partial(self._record_failure, op, partition)
        self.in_flight[partition] += 1
        if plan.batch == 1:
            value = encode(values[0], plan.value_bytes)
            await track_send(producer.enqueue(value, key, partition, deliver_at_ms=at_ms), *callbacks)
        else:
            records = [NewRecord(encode(value, plan.value_bytes), key, deliver_at_ms=at_ms) for value in values]
            await track_send(producer.enqueue_batch(records, partition), *callbacks)
        return True

    def _record_failure(self, op: int, partition: int, error: BaseException) -> None:
        self.in_flight[partition] -= 1
        self.load.recorder.settle("send", op, outcome_name(error), error=reason_of(error), message=str(error)[:200])

    def _record_success(self, op: int, partition: int, receipt: RecordReceipt | BatchReceipt) -> None:
        self.in_flight[partition] -= 1
        if isinstance(receipt, RecordReceipt):
            batch = receipt.batch
            offset = receipt.offset
        else:
            batch = receipt
            offset = receipt.base_offset
        self.load.recorder.settle(
            "send",
            op,
            "ok",
            offset=-1 if offset is None else offset,
            epoch=batch.leader_epoch,
            duplicate=batch.duplicate,
            attempts=batch.attempts,
        )


# -- consumers ---------------------------------------------------------------------------------------------------------


UNAVAILABLE_TIMEOUT_MS = 20_000
LATEST_TIMEOUT_MS = 5_000


async def consume(load: LoadContext, name: str) -> None:
    """Consume in consecutive sessions, each of which continues where the previous one ended."""
    positions = load.positions[name] = dict.fromkeys(range(load.partitions), 0)
    session = 0
    async with load.client() as client:
        while True:
            session += 1
            try:
                async with client.consumer(
                    load.topic,
                    start=positions,
                    on_trimmed="earliest",
                    max_wait_ms=500,
                    prefetch_bytes=64 * 1024,
                    unavailable_timeout_ms=UNAVAILABLE_TIMEOUT_MS,
                ) as consumer:
                    async for batch in consumer.batches():
                        positions[batch.partition] = batch.next_offset
                        record(load, "poll", batch, client=name, session=session)
            except RaftmqError as error:
                await load.record_client_death(name, error)


def record(load: LoadContext, f: str, batch: ConsumedBatch, **fields: object) -> None:
    """Record a batch that was read, with one line per run of consecutive offsets that share a leader epoch."""
    load.recorder.counts[f"{f} ok"] += len(batch.records)
    stretch: list[int] = []
    first = batch.records[0]
    for record in batch.records:
        if record.offset != first.offset + len(stretch) or record.leader_epoch != first.leader_epoch:
            _record_consumed_batch(load, f, batch, first, stretch, fields)
            first = record
            stretch = []
        stretch.append(decode(record.value))
    _record_consumed_batch(load, f, batch, first, stretch, fields)


def _record_consumed_batch(
    load: LoadContext, f: str, batch: ConsumedBatch, first: ConsumedRecord, values: list[int], fields: dict[str, object]
) -> None:
    load.recorder.write(
        f,
        **fields,
        partition=load.partition_name(batch.partition),
        offset=first.offset,
        epoch=first.leader_epoch,
        values=values,
    )


async def poll_latest_offsets(plan: AskLatest, load: LoadContext) -> None:
    async with load.client() as client:
        while await load.pause(plan.every_ms / 1000):
            with suppress(RaftmqError), load.operation("latest") as answer:
                offsets = await client.list_offsets(load.topic, timeout_ms=LATEST_TIMEOUT_MS)
                bounds = {load.partition_name(b.partition): (b.log_start_offset, b.high_watermark) for b in offsets}
                answer["bounds"] = bounds


# -- successive owners of a producer id --------------------------------------------------------------------------------

# Zombies use the generated stubs, because the client library stops using a producer id once it is fenced.


CALL_TIMEOUT_S = 3.0
PARTITION = 0
GIVES_UP_AFTER = 20
"""The number of consecutive rejections after which a fenced owner stops."""


class ProducerTakeoverLoop:
    def __init__(self, plan: Zombie, load: LoadContext, name: str) -> None:
        self._plan = plan
        self._load = load
        self._name = name
        self._stubs = [
            broker_pb2_grpc.BrokerStub(channel)
            for channel in (
                open_channel(address, load.tls, [("grpc.enable_http_proxy", 0)])
                for address in load.bootstrap.split(",")
            )
        ]
        self._stub_index = 0

    async def run(self) -> None:
        """Keep starting producers that take over the same producer id, each fencing the previous one, until the load
        ends.
        """
        owners: set[asyncio.Task[None]] = set()
        producer = epoch = 0
        while not self._load.stopping.is_set():
            try:
                answer = await self._init_producer(producer, epoch)
            except RaftmqError:
                await self._load.pause(BACK_OFF_S)
                continue
            producer = answer.producer_id
            epoch = answer.producer_epoch
            owner = asyncio.create_task(self._produce_as_owner(producer, epoch))
            owners.add(owner)
            owner.add_done_callback(owners.discard)
            await self._load.pause(self._plan.takeover_ms / 1000)
        await asyncio.gather(*owners)

    async def _produce_as_owner(self, producer: int, epoch: int) -> None:
        """Produce with this producer id and epoch until it is fenced, an outcome is unknown or the load ends."""
        name = f"{self._name} epoch {epoch}"
        load = self._load
        load.recorder.write("client", client=name, idempotent=True, producer=str(producer), epoch=epoch)
        sequence = rejections = 0
        while rejections < GIVES_UP_AFTER and await load.pause(self._plan.every_ms / 1000):
            value = load.recorder.new_value()
            record = types_pb2.Record(value=encode(value, 0))
            batch = make_batch([record], producer_id=producer, producer_epoch=epoch, first_sequence=sequence)
            op = load.recorder.record_invocation(
                "send", client=name, partition=load.partition_name(PARTITION), values=[value]
            )
            outcome = await self._produce_with_retries(op, batch)
            if outcome == "ok":
                sequence = sequence + 1
                rejections = 0
            elif outcome == "info":
                return  # the sequence number may have been used, so this producer cannot continue
            else:
                rejections += 1

    async def _produce_with_retries(self, op: int, batch: types_pb2.RecordBatch) -> str:
        load = self._load
        doubtful = False
        while True:
            try:
                receipt = (await self._produce(batch)).receipt
            except RaftmqError as error:
                doubtful = doubtful or outcome_name(error) == "info"
                if error.retriable and not load.stopping.is_set():
                    await load.pause(BACK_OFF_S)
                    continue
                outcome = "info" if doubtful else "fail"
                load.recorder.settle("send", op, outcome, error=reason_of(error))
                load.recorder.counts["fenced"] += isinstance(error, FencedProducer)
                return outcome
            offset = receipt.base_offset if receipt.HasField("base_offset") else -1
            load.recorder.settle(
                "send", op, "ok", offset=offset, epoch=receipt.leader_epoch, duplicate=receipt.duplicate
            )
            return "ok"

    async def _init_producer(self, producer: int, epoch: int) -> broker_pb2.InitProducerResponse:
        request = broker_pb2.InitProducerRequest(producer_id=producer, producer_epoch=epoch)
        return await _await_call(self._next_stub().InitProducer(request, timeout=CALL_TIMEOUT_S))

    async def _produce(self, batch: types_pb2.RecordBatch) -> broker_pb2.ProduceResponse:
        request = broker_pb2.ProduceRequest(topic=self._load.topic, partition=PARTITION, batch=batch)
        return await _await_call(self._next_stub().Produce(request, timeout=CALL_TIMEOUT_S))

    def _next_stub(self) -> broker_pb2_grpc.BrokerAsyncStub:
        """Return a stub for the next node in turn. Any node accepts any call."""
        self._stub_index += 1
        return self._stubs[self._stub_index % len(self._stubs)]


async def _await_call[T](call: Awaitable[T]) -> T:
    """Await a call, and raise its failure as a RaftmqError."""
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        metadata = tuple(error.trailing_metadata() or ())
        raise grpc_status.decode(error.code().name, error.details() or "", metadata) from error  # type: ignore[arg-type]


# -- topics ------------------------------------------------------------------------------------------------------------


CALL_TIMEOUT_MS = 5_000
ERA_US = 6_000_000


async def churn(plan: Churn, load: LoadContext, rng: random.Random) -> None:
    async with load.client() as client:
        while await load.pause(plan.every_ms / 1000 * rng.uniform(0.5, 1.5)):
            action = rng.choice(("create", "delete", "list", "list"))
            # Switch to new names every few seconds, because nothing can be checked for a name after an unknown outcome.
            era = load.recorder.now_us // ERA_US
            topic = "" if action == "list" else f"churn-{era}-{rng.randrange(plan.names)}"
            with suppress(RaftmqError), load.operation("topic", action=action, topic=topic) as answer:
                answer["topics"] = await _run_topic_action(client, action, topic)


async def _run_topic_action(client: Client, action: str, topic: str) -> dict[str, int]:
    """Create, delete or list topics, as `action` says, and return the topic ids in the response by name."""
    if action == "create":
        made = await client.admin.create_topic(topic, partitions=1, timeout_ms=CALL_TIMEOUT_MS)
        return {made.name: made.topic_id}
    if action == "delete":
        await client.admin.delete_topic(topic, timeout_ms=CALL_TIMEOUT_MS)
        return {}
    return {topic.name: topic.topic_id for topic in await client.admin.list_topics(timeout_ms=CALL_TIMEOUT_MS)}
