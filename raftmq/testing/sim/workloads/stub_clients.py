"""Clients that use raw gRPC stubs to call random nodes, and retry only requests that have a message id.

They reach nodes that the real client avoids: lagging replicas, and leaders that do not know that they were deposed.
Other clients in this module publish to an exchange while its bindings change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import count

from raftmq.client.net import protobuf_conversion
from raftmq.client.types import Acks, ConsumedRecord, NewRecord, PartitionOffsets, RecordReceipt
from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.records.batch import decode_records, partition_for_key
from raftmq.errors import OffsetOutOfRange, Outcome, RaftmqError, UnknownExchange, UnknownTopic, Unroutable
from raftmq.testing.sim.models.client_history import Partition, Send
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done
from raftmq.testing.sim.world.client import SimChannel
from raftmq.v1 import broker_pb2, types_pb2


@frozen
class StubClientPlan:
    """The behaviour of one client that calls gRPC stubs directly. Times are in milliseconds."""

    topic: str
    partitions: int
    acks: Acks
    pause_ms: float
    timeout_ms: int


async def call_random_nodes(task: ClientTask, plan: StubClientPlan, channels: Sequence[SimChannel]) -> None:
    """Call random nodes until the run is over: one loop sends records, and another reads end offsets and records."""
    client = _StubClient(task, plan)
    await asyncio.gather(
        _call_repeatedly(task, plan, channels, (client.send,)),
        _call_repeatedly(task, plan, channels, (client.ask, client.ask, client.fetch)),
    )


async def send_with_message_ids(task: ClientTask, plan: StubClientPlan, channels: Sequence[SimChannel]) -> None:
    """Send records one at a time with a message id, retrying each until it is acknowledged and sometimes after that."""
    number = 0
    while not task.should_stop():
        number += 1
        partition = Partition(plan.topic, task.rng.randrange(plan.partitions))
        await _send_with_message_id(task, plan, channels, partition, f"{task.name}:{number}")
        await task.rest(task.rng.expovariate(1.0) * plan.pause_ms / 1000)


async def _send_with_message_id(
    task: ClientTask, plan: StubClientPlan, channels: Sequence[SimChannel], partition: Partition, message_id: str
) -> None:
    send = task.oracle.begin_send(message_id.encode(), partition, plan.acks)
    request = broker_pb2.ProduceRequest(
        topic=partition.topic,
        partition=partition.number,
        records=[types_pb2.Record(value=send.value)],
        acks=plan.acks.value,
        message_id=message_id,
    )
    attempts = 0
    worst = None
    while send.answer is not Answer.OK or task.rng.random() < 0.2:
        attempts += 1
        channel = task.rng.choice(channels)
        try:
            answer = await channel.call(rpc_methods.PRODUCE, request, timeout_ms=plan.timeout_ms)
        except RaftmqError as error:
            task.oracle.counts[f"named {error.reason}"] += 1
            worst = error if worst is None or error.outcome is not Outcome.NOT_APPLIED else worst
            if task.should_stop():
                break
            await task.rest(task.rng.expovariate(1.0) * plan.pause_ms / 1000)
            continue
        receipt = RecordReceipt(protobuf_conversion.receipt(answer.receipt, latency_us=0, attempts=attempts), 0)
        if send.answer is Answer.OK:
            assert (receipt.duplicate, receipt.offset) == (True, send.offset), f"{message_id}: {send}, then {receipt}"
        else:
            task.oracle.note_send_succeeded(send, receipt)
    if send.answer is not Answer.OK:
        assert worst is not None
        task.oracle.note_send_failed(send, worst)


async def send_with_record_ids(task: ClientTask, plan: StubClientPlan, channels: Sequence[SimChannel]) -> None:
    """Test deduplication by record id: two concurrent loops send Produce requests for one partition to random nodes.

    Every record in a request has an id. A request mixes new records with retries of unacknowledged ones, in random
    order, and may repeat an id. A record whose id is already acknowledged, or appears earlier in the request, gets a
    different value that must never be stored. The history checks then detect a record that is stored twice, and a
    stored record that was not the first with its id.
    """
    sender = _RecordIdSender(task, plan, Partition(plan.topic, task.rng.randrange(plan.partitions)))
    await asyncio.gather(sender.run(channels), sender.run(channels))
    for send, error in sender.open.values():
        if error is not None:
            task.oracle.note_send_failed(send, error)


class _RecordIdSender:
    def __init__(self, task: ClientTask, plan: StubClientPlan, partition: Partition) -> None:
        self.open: dict[bytes, tuple[Send, RaftmqError | None]] = {}
        """The unacknowledged records, each with its most informative error. Their value is also their id."""
        self._task = task
        self._plan = plan
        self._partition = partition
        self._numbers = count(1)
        self._completed_sends: list[Send] = []

    async def run(self, channels: Sequence[SimChannel]) -> None:
        task = self._task
        rng = self._task.rng
        while not task.should_stop():
            chosen = [send for send, _ in self.open.values() if rng.random() < 0.7]
            for _ in range(rng.randint(0, 2) if len(self.open) < 4 else 0):
                value = f"{task.name}:{next(self._numbers)}".encode()
                send = task.oracle.begin_send(value, self._partition, self._plan.acks)
                self.open[send.value] = send, None
                chosen += [send] * rng.choice((1, 1, 2))
            chosen += rng.sample(self._completed_sends, min(len(self._completed_sends), rng.randint(0, 2)))
            rng.shuffle(chosen)
            if chosen:
                await self._produce_records(rng.choice(channels), chosen)
            await task.rest(rng.expovariate(1.0) * 2 * self._plan.pause_ms / 1000)

    async def _produce_records(self, channel: SimChannel, sends: Sequence[Send]) -> None:
        request = broker_pb2.ProduceRequest(
            topic=self._partition.topic, partition=self._partition.number, acks=self._plan.acks.value
        )
        for send in sends:
            is_taken = send.answer is Answer.OK or send.value.decode() in request.record_ids
            request.records.add(value=b"came second" if is_taken else send.value)
            request.record_ids.append(send.value.decode())
        try:
            answer = await channel.call(rpc_methods.PRODUCE, request, timeout_ms=self._plan.timeout_ms)
        except RaftmqError as error:
            self._task.oracle.counts[f"named {error.reason}"] += 1
            for send in sends:
                open_send = self.open.get(send.value)
                if open_send is not None and (open_send[1] is None or error.outcome is not Outcome.NOT_APPLIED):
                    self.open[send.value] = send, error
            return
        whole = protobuf_conversion.receipt(answer.receipt, latency_us=0, attempts=1)
        for send, place in zip(sends, answer.receipt.places, strict=True):
            self._task.oracle.counts["records left out for their ids"] += place.duplicate
            if send.answer is Answer.OK:
                assert place.offset == send.offset, (
                    f"{send} was acknowledged again at a different offset, {place.offset}"
                )
            elif place.duplicate and len(sends) > 1:
                await self._produce_records(channel, [send])  # only this call reveals the original's log entry
            else:
                self._task.oracle.note_send_succeeded(
                    send, RecordReceipt(replace(whole, base_offset=place.offset, count=1), 0)
                )
                del self.open[send.value]
                self._completed_sends.append(send)


_Work = Callable[[SimChannel, Partition], Awaitable[None]]


async def _call_repeatedly(
    task: ClientTask, plan: StubClientPlan, channels: Sequence[SimChannel], works: Sequence[_Work]
) -> None:
    while not task.should_stop():
        channel = task.rng.choice(channels)
        partition = Partition(plan.topic, task.rng.randrange(plan.partitions))
        boot = channel.boot
        try:
            await task.rng.choice(works)(channel, partition)
        except RaftmqError as error:
            # All topics were created before any restart, so only a node's first process may not know them yet.
            if boot > 1 and isinstance(error, UnknownTopic):
                raise AssertionError(f"a restarted node (boot {boot}) does not know {partition}: {error}") from error
            task.oracle.counts[f"thin {error.reason}"] += 1
        await task.rest(task.rng.expovariate(1.0) * plan.pause_ms / 1000)


class _StubClient:
    def __init__(self, task: ClientTask, plan: StubClientPlan) -> None:
        self._task = task
        self._oracle = task.oracle
        self._plan = plan
        self._send_count = 0
        self._last_record_entry: tuple[Partition, int, int] | None = None
        """The log entry of the last record."""

    async def send(self, channel: SimChannel, partition: Partition) -> None:
        """Send one or more records in separate concurrent calls, without a producer id."""
        calls = self._task.rng.choice((1, 1, 2, 5))
        ended = await asyncio.gather(
            *(self._send_one(channel, partition) for _ in range(calls)), return_exceptions=True
        )
        for error in ended:
            if error is not None:
                raise error

    async def _send_one(self, channel: SimChannel, partition: Partition) -> None:
        self._send_count += 1
        send = self._oracle.begin_send(f"{self._task.name}:{self._send_count}".encode(), partition, self._plan.acks)
        request = broker_pb2.ProduceRequest(
            topic=partition.topic,
            partition=partition.number,
            records=[types_pb2.Record(value=send.value)],
            acks=self._plan.acks.value,
            no_forward=self._task.rng.random() < 0.1,
        )
        try:
            answer = await channel.call(rpc_methods.PRODUCE, request, timeout_ms=self._plan.timeout_ms)
        except RaftmqError as error:
            self._oracle.note_send_failed(send, error)
        else:
            self._oracle.note_send_succeeded(
                send, RecordReceipt(protobuf_conversion.receipt(answer.receipt, latency_us=0, attempts=1), 0)
            )
            entry = (partition, answer.receipt.leader_epoch, answer.receipt.log_index)
            self._oracle.counts["entries shared by requests"] += entry == self._last_record_entry
            self._last_record_entry = entry

    async def ask(self, channel: SimChannel, partition: Partition) -> None:
        """Request the end offset of the partition. The read is linearizable on any node."""
        since = self._oracle.begin_offsets_request()
        request = broker_pb2.ListOffsetsRequest(topic=partition.topic, partitions=[partition.number])
        answer = await channel.call(rpc_methods.LIST_OFFSETS, request, timeout_ms=self._plan.timeout_ms)
        self._oracle.note_offset_bounds(since, partition.topic, [protobuf_conversion.offsets(answer.partitions[0])])

    async def fetch(self, channel: SimChannel, partition: Partition) -> None:
        """Fetch from one of the last 20 acknowledged offsets, or from the end.

        Half of the fetches, at random, require the node to have all acknowledged records. A fetch at an even offset may
        be served by a follower.
        """
        end = self._oracle.ends.get(partition, 0)
        offset = self._task.rng.randint(max(0, end - 20), end)
        least = end if self._task.rng.random() < 0.5 else 0
        since = self._oracle.begin_offsets_request()
        request = broker_pb2.FetchRequest(
            topic=partition.topic,
            partition=partition.number,
            offset=offset,
            max_bytes=500,
            min_offset=least,
            any_replica=offset % 2 == 0,
        )
        try:
            answer = await channel.call(rpc_methods.FETCH, request, timeout_ms=self._plan.timeout_ms)
        except OffsetOutOfRange as error:
            if int(error.metadata["log_start_offset"]) > offset:
                self._oracle.note_out_of_range(partition, offset, error)
                return
            raise AssertionError(
                f"{partition}: cannot read offset {offset}, although records below {end} were acknowledged: {error}"
            ) from error
        bounds = PartitionOffsets(partition.number, answer.log_start_offset, answer.high_watermark, 0)
        self._oracle.note_offset_bounds(since, partition.topic, [bounds], least)
        for stored in answer.batches:
            for position, record in enumerate(decode_records(stored.header, stored.records)):
                at = stored.base_offset + position
                consumed = ConsumedRecord(partition.topic, partition.number, at, None, record.value, (), None, 0, 0)
                self._oracle.note_polled(self._task.name, partition, at, consumed)


# The publishers' own bindings last for the whole run, so every node, even a restarted or lagging one, must route a
# record to the topic of its routing key and no other. Values therefore stay unique.


ENTRY, INNER = "entry", "inner"
"""Two chained exchanges, so that every record is routed twice."""
NOISE = ("noise-0", "noise-1", "noise-2")
NOISE_KEY = "noise"


async def publish(task: ClientTask, plan: StubClientPlan, topics: Mapping[str, int]) -> None:
    """Set up the exchanges and bindings, then publish records one at a time, retrying each until it is acknowledged."""
    await _declare_exchanges_and_bindings(task, sorted(topics))
    number = 0
    while not task.should_stop():
        number += 1
        message_id = f"{task.name}:{number}"
        topic = task.rng.choice(sorted(topics))
        partition = Partition(topic, partition_for_key(message_id.encode(), topics[topic]))
        await _publish_until_acknowledged(task, plan, partition, message_id)
        await asyncio.sleep(task.rng.expovariate(1.0) * plan.pause_ms / 1000)


async def _declare_exchanges_and_bindings(task: ClientTask, topics: Sequence[str]) -> None:
    """Declare the exchanges and bindings, with retries. Both operations are idempotent."""
    exchanges = task.client.exchanges

    async def attempt() -> None:
        await exchanges.declare(INNER, "direct")
        await exchanges.declare(ENTRY, "topic")
        for topic in topics:
            await exchanges.bind(INNER, topic=topic, routing_key=topic)
            await exchanges.bind(ENTRY, to_exchange=INNER, routing_key=f"{topic}.#")

    await retry_until_done(attempt)


async def _publish_until_acknowledged(
    task: ClientTask, plan: StubClientPlan, partition: Partition, message_id: str
) -> None:
    send = task.oracle.begin_send(message_id.encode(), partition, plan.acks)
    worst: RaftmqError | None = None
    while send.answer is not Answer.OK:
        try:
            published = await task.client.publish_batch(
                ENTRY,
                [NewRecord(send.value)],
                routing_key=partition.topic,
                mandatory=True,
                acks=plan.acks,
                message_id=message_id,
                timeout_ms=plan.timeout_ms,
            )
        except (UnknownExchange, Unroutable) as error:
            raise AssertionError(f"{message_id} was not routed to {partition} despite its bindings: {error}") from error
        except RaftmqError as error:
            task.oracle.counts[f"published {error.reason}"] += 1
            worst = error if worst is None or error.outcome is not Outcome.NOT_APPLIED else worst
            if task.should_stop():
                task.oracle.note_send_failed(send, worst)
                return
            await asyncio.sleep(task.rng.expovariate(1.0) * plan.pause_ms / 1000)
            continue
        [reached] = published.topics
        [receipt] = reached.receipts
        assert (receipt.topic, receipt.partition) == partition, f"{message_id} for {partition} went to {receipt}"
        task.oracle.counts["records published"] += 1
        task.oracle.note_send_succeeded(send, RecordReceipt(receipt, 0))


async def churn_bindings(task: ClientTask, topics: Sequence[str], pause_ms: float) -> None:
    """Keep declaring, binding, unbinding and deleting exchanges that no record is routed to, as background noise."""
    exchanges = task.client.exchanges
    rng = task.rng
    while not task.should_stop():
        name = rng.choice(NOISE)
        topic = rng.choice(topics)
        try:
            match rng.randrange(5):
                case 0:
                    await exchanges.declare(name, "topic")
                case 1:
                    await exchanges.delete(name, force=True)
                case 2:
                    await exchanges.bind(ENTRY, to_exchange=name, routing_key=NOISE_KEY)
                case 3:
                    await exchanges.unbind(ENTRY, to_exchange=name, routing_key=NOISE_KEY)
                case _:
                    await exchanges.bind(name, topic=topic, routing_key="#")
            task.oracle.counts["bindings changed"] += 1
        except RaftmqError as error:
            task.oracle.counts[f"bindings {error.reason}"] += 1
        await task.rest(rng.uniform(0.2, 2.0) * pause_ms / 1000)
