"""No protocol gets an undecodable batch acknowledged, and no reader stops at one that is already stored."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.client import Client
from raftmq.common import rpc_methods
from raftmq.common.auth.principals import ANONYMOUS
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import decode_records, make_batch
from raftmq.errors import CorruptBatch
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.testing.sim.invariants import log as log_invariants
from raftmq.v1 import broker_pb2, types_pb2
from tests.support.kafka.batches import MemoryRecords, batch_of, lower_kafka_size_limit, with_payload
from tests.support.kafka.connection import Connection
from tests.support.kafka.simulated import fetch, new_topic, one_node, produce
from tests.support.protocols.simulated import FrontEndCluster
from tests.support.replica.queue_records import garbage, unchecked_appends

VALUES = [b"%04d" % number * 250 for number in range(60)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        yield cluster


@pytest.fixture
def may_store_malformed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the simulator from decoding what is committed, which it would report as a violation."""
    monkeypatch.setattr(log_invariants, "decode_records", lambda header, _: range(header.count))


def call(cluster: FrontEndCluster, method: Any, request: Any) -> Any:
    core = cluster.sim.node_cores[0]

    async def on_node() -> Any:
        return await core.dispatcher.call(method, request, CallContext.for_new_call(10_000, ANONYMOUS))

    return cluster.run(on_node())


def truncated(count: int, **producer: int) -> bytes:
    return with_payload(batch_of(records=[(None, b"v", [])] * count, **producer)[kafka_batch.PREFIX_BYTES : -1])


def send(kafka: Connection, topic: str, records: bytes) -> None:
    data = [{"name": topic, "partition_data": [{"index": 0, "records": records}]}]
    kafka.send(ApiKey.PRODUCE, 9, transactional_id=None, acks=-1, timeout_ms=5_000, topic_data=data)


async def result(kafka: Connection) -> Any:
    return (await kafka.receive(ApiKey.PRODUCE, 9)).responses[0].partition_responses[0]


def test_kafka_batches_keep_their_order_while_malformed_ones_are_rejected(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            counts = [2_000, 1, 30, 2_000, 1]  # checked on a thread, or at once
            for count in counts:
                send(kafka, topic, batch_of("zstd", records=[(None, b"v", [])] * count))
                send(kafka, topic, truncated(count))
            offset = 0
            for count in counts:
                assert (await result(kafka)).base_offset == offset
                assert (await result(kafka)).error_code == ErrorCode.INVALID_RECORD
                offset += count

    cluster.run(scenario())


@pytest.mark.parametrize("count", [3, 50_000])
def test_grpc_produce_rejects_malformed_batches_of_both_formats(cluster: FrontEndCluster, count: int) -> None:
    topic = cluster.run(new_topic(cluster, 1))
    for batch in (garbage(count), kafka_batch.read_batch(truncated(min(count, 600)))):
        with pytest.raises(CorruptBatch):
            call(cluster, rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=topic, partition=0, batch=batch))
    good = make_batch([types_pb2.Record(value=b"x")] * count, codec=types_pb2.CODEC_ZSTD)
    request = broker_pb2.ProduceRequest(topic=topic, partition=0, batch=good)
    assert call(cluster, rpc_methods.PRODUCE, request).receipt.base_offset == 0


@pytest.fixture
def topic(cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, may_store_malformed: None) -> str:
    """A topic with 3 malformed records, VALUES in a batch that is too large, 20 malformed ones, and "last"."""
    lower_kafka_size_limit(monkeypatch, 20_000)
    topic = cluster.run(new_topic(cluster, 1))
    large = batch_of("gzip", records=[(None, value, []) for value in VALUES])
    with unchecked_appends():
        for batch in (garbage(3), kafka_batch.read_batch(large), kafka_batch.read_batch(truncated(20))):
            call(cluster, rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=topic, partition=0, batch=batch))
    last = broker_pb2.ProduceRequest(topic=topic, partition=0, records=[types_pb2.Record(value=b"last")])
    call(cluster, rpc_methods.PRODUCE, last)
    return topic


EXPECTED = [*enumerate(VALUES, 3), (83, b"last")]


def test_consumer_reads_past_stored_batches(cluster: FrontEndCluster, topic: str) -> None:
    async def read(client: Client, start: int) -> list[tuple[int, bytes | None]]:
        async with client.consumer(topic, start=start, prefetch_bytes=1) as consumer:
            records = [await anext(consumer) for offset, _ in EXPECTED if offset >= start]
        return [(record.offset, record.value) for record in records]

    async def scenario() -> None:
        async with cluster.grpc() as client:
            assert await read(client, 0) == EXPECTED
            assert await read(client, 40) == EXPECTED[37:]

    cluster.run(scenario())


@pytest.mark.parametrize("plain_records", [False, True])
def test_fetch_gets_past_stored_batches_for_a_caller_that_continues_after_its_last_record(
    cluster: FrontEndCluster, topic: str, plain_records: bool
) -> None:
    found: list[tuple[int, bytes]] = []
    request = broker_pb2.FetchRequest(
        topic=topic, partition=0, offset=0 if plain_records else 3, max_bytes=1, plain_records=plain_records
    )
    while request.offset <= 83:
        response = call(cluster, rpc_methods.FETCH, request)
        found += [(stored.offset, stored.record.value) for stored in response.records]
        for batch in response.batches:
            found += enumerate(
                [record.value for record in decode_records(batch.header, batch.records)], batch.base_offset
            )
        assert found[-1][0] >= request.offset
        request.offset = found[-1][0] + 1
    assert found == EXPECTED


def test_queue_delivers_a_large_batch_and_dead_letters_only_malformed_records(
    cluster: FrontEndCluster, topic: str
) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client, client.queue(topic, "workers") as worker:
            found = []
            for _ in EXPECTED:
                message = await worker.get(10_000)
                found.append((message.offset, message.value))
                await message.ack()
            assert sorted(found) == EXPECTED
            await asyncio.sleep(1)  # virtual time
            assert (await client.queues.describe_group(topic, "workers"))[1][0].parked == 23

    cluster.run(scenario())


@pytest.mark.usefixtures("may_store_malformed")
def test_kafka_consumer_gets_a_gap_for_a_malformed_grpc_batch(cluster: FrontEndCluster) -> None:
    topic = cluster.run(new_topic(cluster, 1))
    with unchecked_appends():
        call(cluster, rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=topic, partition=0, batch=garbage(3)))

    async def scenario() -> None:
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 0, batch_of(records=[(None, b"last", [])]))
            batches = MemoryRecords((await fetch(kafka, topic, {0: 0}))[0].records)
            assert [[record.offset for record in batch] for batch in batches] == [[], [3]]

    cluster.run(scenario())
