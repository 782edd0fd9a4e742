"""Pipelined requests of one connection are stored in order, whatever they wait for. The cluster is simulated."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Iterator

import pytest

from raftmq.errors import NotReady
from raftmq.node.broker.dispatch.deadlines import UNKNOWN_NAME_WAIT_MS
from raftmq.protocols.kafka.produce.append_order import AppendOrder
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

COUNT = 30
SMALL, LARGE = b"small", b"large" * 4_000
"""Batches with the small value can be merged."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


async def leader_of_new(cluster: FrontEndCluster, topic: str, **settings: object) -> int:
    async with cluster.grpc() as client:
        await client.admin.create_topic(topic, partitions=1, **settings)
    await asyncio.sleep(5)  # virtual time
    async with cluster.kafka_requests(1) as kafka:
        response = await kafka.call(ApiKey.METADATA, 4, topics=[{"name": topic}])
    return response.topics[0].partitions[0].leader_id


def send(kafka: Connection, topic: str, value: bytes, key: bytes | None = b"key") -> None:
    data = [{"name": topic, "partition_data": [{"index": 0, "records": batch_of(records=[(key, value, [])])}]}]
    kafka.send(ApiKey.PRODUCE, 7, transactional_id=None, acks=-1, timeout_ms=60_000, topic_data=data)


async def results(kafka: Connection, count: int) -> list[int | str]:
    """Return the offset or the name of the error for each of `count` requests."""
    found = [(await kafka.receive(ApiKey.PRODUCE, 7)).responses[0].partition_responses[0] for _ in range(count)]
    return [ErrorCode(one.error_code).name if one.error_code else one.base_offset for one in found]


async def pipeline(cluster: FrontEndCluster, node: int, topic: str) -> list[int | str]:
    async with cluster.kafka_requests(node) as kafka:
        for number in range(COUNT):
            send(kafka, topic, LARGE if number % 3 else SMALL)
            await asyncio.sleep(0.01)
        return await results(kafka, COUNT)


def test_pipelined_kafka_and_amqp_writes_keep_their_order_when_throttled(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        leader = await leader_of_new(cluster, "throttled")
        async with cluster.grpc() as client, cluster.amqp(1) as amqp:
            await amqp.declare("slow")
            await client.admin.set_quota("", requests_per_s=15)
            await asyncio.sleep(1)
            offsets = await pipeline(cluster, leader, "throttled")
            bodies = [b"%d" % number for number in range(COUNT)]
            await amqp.publish("slow", *bodies)
            await client.admin.delete_quota("")
            assert offsets == list(range(COUNT))
            assert await amqp.drain("slow") == bodies

    cluster.run(scenario())


def test_pipelined_kafka_produces_keep_their_order_while_awaiting_metadata(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        leader = await leader_of_new(cluster, "late")
        loop = asyncio.get_running_loop()
        check = cluster.sim.node_cores[leader - 1].dispatcher.check
        known_at = loop.time() + 0.15

        def not_yet(name: str, *arguments: object) -> None:
            if loop.time() < known_at:
                raise NotReady("the metadata has not arrived")
            check(name, *arguments)

        monkeypatch.setattr(cluster.sim.node_cores[leader - 1].dispatcher, "check", not_yet)
        assert await pipeline(cluster, leader, "late") == list(range(COUNT))

    cluster.run(scenario())


def test_pipelined_produces_to_an_unknown_topic_all_fail_after_one_shared_metadata_wait(
    cluster: FrontEndCluster,
) -> None:
    async def scenario() -> None:
        for node in NODES:  # the controller's leader does not wait
            began = asyncio.get_running_loop().time()
            assert await pipeline(cluster, node, "missing") == ["UNKNOWN_TOPIC_OR_PARTITION"] * COUNT
            assert asyncio.get_running_loop().time() - began < 3 * UNKNOWN_NAME_WAIT_MS / 1000  # virtual time

    cluster.run(scenario())


def test_pipelined_kafka_produces_keep_their_order_when_one_gets_invalid_record(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        leader = await leader_of_new(cluster, "table", cleanup_policy="compact")
        async with cluster.kafka(leader) as client:
            kafka = Connection(client.reader, together := io.BytesIO())
            for value, key in ((SMALL, b"a"), (SMALL, None), (SMALL, b"b"), (LARGE, b"c")):
                send(kafka, "table", value, key)
            client.writer.write(together.getvalue())
            assert await results(kafka, 4) == [0, "INVALID_RECORD", 1, 2]

    cluster.run(scenario())


@pytest.mark.parametrize("was_given", [False, True])
async def test_append_cancelled_while_waiting_for_its_partition_does_not_block_later_appends(was_given: bool) -> None:
    order = AppendOrder()

    async def take() -> None:
        async with order.take_place_in_line("orders", 0):
            pass

    async with order.take_place_in_line("orders", 0) as turn:
        second = asyncio.create_task(take())
        third = asyncio.create_task(take())
        await asyncio.sleep(0)
        if was_given:
            turn.end()
        second.cancel()
    await third
    await take()
    assert second.cancelled()
