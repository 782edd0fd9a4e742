"""A real node stays within its memory limit, whatever multiplies the bytes. Each seed draws a mix of such loads."""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random

import grpc
import pytest
import tenacity

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config.models import Limits
from raftmq.node.scheduling.memory_budget import COPIES
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import broker_pb2, broker_pb2_grpc
from tests.integration.clusters import configuration, end
from tests.protocols.amqp.client import connected
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection, connect
from tests.support.kafka.simulated import by_partition, fetch_response

pytestmark = pytest.mark.integration

MIB = 2**20
LIMIT = 384 * MIB


@pytest.fixture
async def node(tmp_path):
    config = configuration(tmp_path, count=1).model_copy(update={"limits": Limits(memory_bytes=LIMIT)})
    running = LocalCluster(config)
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
    finally:
        await end(running)


def peak_bytes(node):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid(1)}/status").read_text())[1])


def reset_peak(node):
    Path(f"/proc/{node.pid(1)}/clear_refs").write_text("5")


def is_told_to_retry(error):
    return isinstance(error, grpc.aio.AioRpcError) and error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED


@tenacity.retry(retry=tenacity.retry_if_result(ErrorCode.NOT_ENOUGH_REPLICAS.__eq__), wait=tenacity.wait_fixed(0.2))
async def produce(kafka, topic, records):
    """Return the error code. Like a real client, retry while the node is short of memory."""
    data = [{"name": topic, "partition_data": [{"index": 0, "records": records}]}]
    response = await kafka.call(ApiKey.PRODUCE, acks=-1, timeout_ms=60_000, topic_data=data)
    return response.responses[0].partition_responses[0].error_code


def kafka_address(node):
    return f"127.0.0.1:{node.config.nodes[0].kafka_port}"


async def fan_out(node, rng):
    size = rng.choice((1, 4, 12)) * MIB
    async with connected(node) as amqp:
        for number in range(40):
            await amqp.declare(f"copy-{number}")
            await amqp.bind(f"copy-{number}", "amq.fanout")
        await amqp.publish("", *[rng.randbytes(size)] * (12 * MIB // size), exchange="amq.fanout")
        assert not amqp.refused


async def decompress(node, rng):
    size = rng.choice((6, 15, 30)) * MIB
    async with raftmq.connect(node.bootstrap) as client, connect(kafka_address(node)) as kafka:
        await client.admin.create_topic("packed", partitions=1)
        assert not await produce(kafka, "packed", batch_of("zstd", records=[(None, bytes(size), [])]))

    @tenacity.retry(retry=tenacity.retry_if_exception(is_told_to_retry), wait=tenacity.wait_fixed(0.2))
    async def read():
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(node.bootstrap, options) as channel:
            response = await broker_pb2_grpc.BrokerStub(channel).Fetch(request)
            assert len((response.records or response.batches)[0].SerializeToString()) > size

    request = broker_pb2.FetchRequest(topic="packed", partition=0, offset=0, plain_records=rng.random() < 0.5)
    await asyncio.gather(*(read() for _ in range(450 * MIB // size)))


async def flood(node, rng):
    async with raftmq.connect(node.bootstrap) as client, AsyncExitStack() as stack:
        await client.admin.create_topic("scans", partitions=1, retention_bytes=10 * MIB)
        request = broker_pb2.ProduceRequest(topic="scans", records=[{"value": rng.randbytes(600_000)}])
        data, options = request.SerializeToString(), [("grpc.use_local_subchannel_pool", 1)]
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(node.bootstrap, options)) for _ in "1234"]
        calls = [rng.choice(channels).unary_unary("/raftmq.v1.Broker/Produce")(data) for _ in range(1_000)]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert any(isinstance(result, bytes) for result in results)
    assert all(isinstance(result, bytes) or result.code() == grpc.StatusCode.RESOURCE_EXHAUSTED for result in results)


async def freeze_readers(node, rng):
    """Frozen Kafka consumers take all of their user's share, and a healthy one still gets its record."""
    async with raftmq.connect(node.bootstrap) as client, connect(kafka_address(node)) as kafka:
        await client.admin.create_topic("backlog", partitions=1, max_batch_bytes=8 * MIB)
        assert not await produce(kafka, "backlog", batch_of(records=[(None, rng.randbytes(7 * MIB), [])]))
        partitions = [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": MIB}]
        writers = []
        for _ in range(24):
            frozen = socket.socket()
            frozen.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            frozen.connect(("127.0.0.1", node.config.nodes[0].kafka_port))
            reader, writer = await asyncio.open_connection(sock=frozen)
            writer.transport.pause_reading()
            writers.append(writer)
            for _ in range(3):
                topics = [{"topic": "backlog", "partitions": partitions}]
                Connection(reader, writer).send(ApiKey.FETCH, 4, min_bytes=1, max_bytes=MIB, topics=topics)
        try:
            for _ in range(3):
                while not by_partition(await fetch_response(kafka, "backlog", {0: 0}))[0].records:
                    pass
        finally:
            for writer in writers:
                with suppress(OSError):
                    writer.transport.abort()


async def test_grpc_streams_that_are_never_read_do_not_stop_a_healthy_consumer(node):
    async with raftmq.connect(node.bootstrap) as client, AsyncExitStack() as stack:
        await client.admin.create_topic("backlog", partitions=1)
        async with client.producer("backlog") as producer:
            for number in range(30):
                await producer.send(Random(number).randbytes(900_000))
        subscription = {"topic": "backlog", "partition": 0, "offset": 0}
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
        streams = []
        for _ in range(60):
            channel = await stack.enter_async_context(grpc.aio.insecure_channel(node.bootstrap, options))
            streams.append(broker_pb2_grpc.BrokerStub(channel).Subscribe())
            await streams[-1].write(broker_pb2.SubscribeRequest(subscription=subscription, records=1_000))
        async with client.consumer("backlog", start="earliest", until="high_watermark") as consumer:
            assert len([record async for record in consumer]) == 30
    assert "stalled connection closed" in node.log_tail(1, 100)


async def test_kafka_request_that_the_memory_limit_cannot_hold_is_rejected_unread(node):
    async with raftmq.connect(node.bootstrap) as client, connect(kafka_address(node)) as kafka:
        await client.admin.create_topic("scans", partitions=1)
        assert await produce(kafka, "scans", bytes(95 * MIB)) == ErrorCode.MESSAGE_TOO_LARGE
    assert peak_bytes(node) < LIMIT


async def test_fetch_of_a_large_plain_record_takes_little_more_than_the_copies_that_it_reserves(node):
    size = 30 * MIB
    async with raftmq.connect(node.bootstrap) as client, connect(kafka_address(node)) as kafka:
        await client.admin.create_topic("packed", partitions=1)
        assert not await produce(kafka, "packed", batch_of("zstd", records=[(None, bytes(size), [])]))
    reset_peak(node)
    before = peak_bytes(node)
    async with grpc.aio.insecure_channel(node.bootstrap, [("grpc.max_receive_message_length", -1)]) as channel:
        request = broker_pb2.FetchRequest(topic="packed", partition=0, offset=0, plain_records=True)
        assert len((await broker_pb2_grpc.BrokerStub(channel).Fetch(request)).records[0].record.value) == size
    assert peak_bytes(node) - before < (COPIES + 1.5) * size


LOADS = (fan_out, decompress, flood, freeze_readers)


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 20))])
async def test_node_stays_within_its_memory_limit(node, seed):
    rng = Random(seed)
    loads = {LOADS[seed % len(LOADS)], LOADS[-1 - seed % 2], rng.choice(LOADS)}
    await asyncio.gather(*(load(node, Random(seed)) for load in sorted(loads, key=LOADS.index)))
    assert peak_bytes(node) < 1.1 * LIMIT
