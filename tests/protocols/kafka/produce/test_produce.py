"""Kafka's Produce on a simulated cluster: the direct append to a partition, and the dispatcher call that is its
fallback."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.core.records.batch import check_batch, make_batch, plain_records
from raftmq.errors import KeyRequired, RaftmqError
from raftmq.node.broker.dispatch.checked_append import CheckedAppend
from raftmq.node.client_context import ClientContext
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import types_pb2
from tests.support.kafka.batches import batch_of, lower_kafka_size_limit
from tests.support.kafka.connection import Connection
from tests.support.kafka.simulated import allow, batch, enforce_acls, new_topic, now, one_node
from tests.support.protocols.simulated import FrontEndCluster

RECORD = types_pb2.Record(value=b"an order")


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        yield cluster


def send(kafka: Connection, topic: str, records: bytes, *partitions: int) -> None:
    data = [{"name": topic, "partition_data": [{"index": index, "records": records} for index in partitions]}]
    kafka.send(ApiKey.PRODUCE, 9, transactional_id=None, acks=-1, timeout_ms=5_000, topic_data=data)


async def results(kafka: Connection) -> dict[int, Any]:
    return {one.index: one for one in (await kafka.receive(ApiKey.PRODUCE, 9)).responses[0].partition_responses}


@pytest.mark.parametrize("value", [b"small", b"large" * 4_000])
def test_kafka_produce_appends_to_partitions_without_going_through_the_rpc_dispatcher(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, value: bytes
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 3)
        monkeypatch.setattr(ClientContext, "call", None)
        async with cluster.kafka_requests(1) as kafka:
            for _ in range(2):
                send(kafka, topic, batch(value), 0, 1, 2)
            for offset in range(2):
                assert [one.base_offset for one in (await results(kafka)).values()] == [offset] * 3

    cluster.run(scenario())


@pytest.mark.parametrize("producer", [{}, {"id": 7, "epoch": 0}])
def test_pipelined_single_and_multi_partition_produces_get_offsets_in_request_order(
    cluster: FrontEndCluster, producer: dict[str, int]
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 3)
        requests = [(0, 2), (0,), (0,), (2, 0), (0,)]
        async with cluster.kafka_requests(1) as kafka:
            for number, partitions in enumerate(requests):
                named = {**producer, "sequence": number} if producer else {}
                send(kafka, topic, batch(b"x" * (20_000 if number % 2 else 1), **named), *partitions)
            assert [(await results(kafka))[0].base_offset for _ in requests] == [0, 1, 2, 3, 4]

    cluster.run(scenario())


def test_kafka_batches_stay_in_order_if_one_takes_the_rpc_path_and_the_next_the_local_fast_path(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = ClientContext.begin_append
    begun = count()
    monkeypatch.setattr(ClientContext, "begin_append", lambda *call: next(begun) > 0 and begin(*call))

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            data = [{"name": topic, "partition_data": [{"index": 0, "records": batch(b"an order")}] * 2}]
            response = await kafka.call(ApiKey.PRODUCE, acks=-1, timeout_ms=5_000, topic_data=data)
        assert [one.base_offset for one in response.responses[0].partition_responses] == [0, 1]

    cluster.run(scenario())


def test_invalid_kafka_batch_does_not_fail_other_batches(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            for records in (
                batch(b"a"),
                batch(b"b" * 20_000, id=0, epoch=1, sequence=0),
                batch(b"b")[:-1] + b"?",
                batch(b"c"),
            ):
                send(kafka, topic, records, 0, 1)
            found = [await results(kafka) for _ in range(4)]
        codes = [ErrorCode.NONE, ErrorCode.INVALID_REQUEST, ErrorCode.CORRUPT_MESSAGE, ErrorCode.NONE]
        assert [one[0].error_code for one in found] == codes
        assert (found[3][0].base_offset, found[3][1].error_code) == (1, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)

    cluster.run(scenario())


@pytest.mark.parametrize(("limit", "size"), [(1_048_576, 1_700_000), (4_096, 10_000)])
def test_the_size_limit_applies_to_the_compressed_batch(cluster: FrontEndCluster, limit: int, size: int) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1, max_batch_bytes=limit)
        async with cluster.kafka_requests(1) as kafka:
            for codec, code in (("zstd", ErrorCode.NONE), ("none", ErrorCode.MESSAGE_TOO_LARGE)):
                send(kafka, topic, batch_of(codec, records=[(None, b"x" * size, [])]), 0)
                assert (await results(kafka))[0].error_code == code

    cluster.run(scenario())


@pytest.mark.parametrize("codec", ["zstd", "snappy"])
@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("producer", [{}, {"id": 7, "epoch": 0, "sequence": 0}])
def test_batch_that_is_too_large_to_decompress_gets_an_error_that_clients_do_not_retry(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, codec: str, policy: str, producer: dict[str, int]
) -> None:
    lower_kafka_size_limit(monkeypatch, 200_000)

    async def scenario() -> None:
        topic = await new_topic(cluster, 1, cleanup_policy=policy)
        async with cluster.kafka_requests(1) as kafka:
            send(kafka, topic, batch_of(codec, records=[(b"key", bytes(300_000), [])], **producer), 0)
            assert (await results(kafka))[0].error_code == ErrorCode.MESSAGE_TOO_LARGE

    cluster.run(scenario())


def test_unauthorized_produce_reveals_nothing_about_the_topic(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1, max_batch_bytes=4_096, cleanup_policy="compact")
        enforce_acls(cluster, monkeypatch)
        async with cluster.kafka_requests(1) as kafka:
            for value in (b"without a key", b"too large" * 1_000):
                send(kafka, topic, batch(value), 0)
                assert (await results(kafka))[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION

    cluster.run(scenario())


def test_revoking_a_write_acl_fails_the_next_produce_on_an_open_kafka_connection(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        await allow(cluster, topic, "describe")
        rules = await allow(cluster, topic, "write")
        enforce_acls(cluster, monkeypatch)
        monkeypatch.setattr(ClientContext, "call", None)
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            send(kafka, topic, batch(b"allowed"), 0)
            assert (await results(kafka))[0].error_code == ErrorCode.NONE
            await client.admin.remove_rules(rules)
            send(kafka, topic, batch(b"denied"), 0)
            assert (await results(kafka))[0].error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED

    cluster.run(scenario())


def test_throttled_kafka_batches_are_delayed_in_order(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            await client.admin.set_quota("test", produce_bytes_per_s=10_000)
            began = now()
            for _ in range(3):
                send(kafka, topic, batch(b"x" * 20_000), 0)
            arrivals = [((await results(kafka))[0].base_offset, round(now() - began)) for _ in range(3)]
            await client.admin.delete_quota("test")
        assert arrivals == [(0, 0), (1, 1), (2, 3)]

    cluster.run(scenario())


def test_local_produce_fast_path_appends_rejects_keyless_compacted_records_and_skips_unknown_topics(
    cluster: FrontEndCluster,
) -> None:
    core = cluster.sim.node_cores[0]
    counts = CallCounts()
    client = ClientContext(core.access, counts)
    checked = check_batch(make_batch([RECORD]), max_batch_bytes=1_000)

    async def append(topic: str, records: Any, partition: int = 0) -> Ack | RaftmqError | None:
        result = asyncio.get_running_loop().create_future()
        is_begun = client.begin_append(CheckedAppend(topic, partition, records, Acks.ALL, 5_000), result.set_result)
        return await result if is_begun else None

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        table = await new_topic(cluster, 1, cleanup_policy="compact")
        for offset, records in enumerate((checked, plain_records([RECORD]))):
            assert (await append(topic, records)).base_offset == offset
            assert type(await append(table, records)) is KeyRequired
            assert await append("missing", records) is await append(topic, records, -1) is None
        path = rpc_methods.PRODUCE.path
        assert counts.snapshot() == {(path, "OK"): 2, (path, KeyRequired.reason): 2}
        assert core.local_partitions.held_bytes == 0

    cluster.run(scenario())
