"""Quotas, the memory limit and routing by headers, on real processes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.client.net.connection import NodeChannel
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.config.models import Limits, NodeEntry
from raftmq.errors import MemoryPressure, Outcome, QuotaExceeded, RaftmqError
from raftmq.v1 import broker_pb2, types_pb2
from tests.integration.clusters import end, free_ports
from tests.integration.workload import until
from tests.support.integration.observe import over_all, scrape, total
from tests.support.rpc import METHODS

pytestmark = pytest.mark.integration

TOPIC = "orders"
TIMEOUT_MS = 60_000
KIB = 1024
MIB = 1024 * 1024
MEMORY_BYTES = 32 * MIB
"""Less than the interpreter and its libraries take."""


async def test_headers_exchange_routes_by_header_and_quotas_throttle_fetches_and_requests(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic(TOPIC, partitions=1, replication_factor=3)
        await check_headers_exchange(client)
        await check_fetch_quota(client, cluster)
        await check_request_quota(client, cluster)


async def check_headers_exchange(client: Client) -> None:
    """A binding matches all or any of its headers, and an empty value matches every value."""
    for topic in ("all", "any"):
        await client.admin.create_topic(topic, partitions=1, replication_factor=3)
    await client.exchanges.declare("parcels", "headers")
    headers = {"country": b"fr", "express": b""}
    await client.exchanges.bind("parcels", topic="all", headers=headers, match="all")
    await client.exchanges.bind("parcels", topic="any", headers=headers, match="any")
    expected: list[tuple[dict[str, bytes], set[str]]] = [
        ({"country": b"fr", "express": b"yes", "other": b"x"}, {"all", "any"}),
        ({"country": b"fr"}, {"any"}),
        ({"country": b"de", "express": b"no"}, {"any"}),
        ({"country": b"de"}, set()),
        ({}, set()),
    ]
    for number, (message_headers, topics) in enumerate(expected):
        published = await client.publish(
            "parcels", b"%d" % number, headers=list(message_headers.items()), mandatory=False
        )
        assert {topic.topic for topic in published.topics} == topics, message_headers
    for topic in ("all", "any"):
        async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
            values = [record.value async for record in consumer]
        assert values == [b"%d" % number for number, (_, topics) in enumerate(expected) if topic in topics]


async def call(client: Client, method: str, request: Any) -> Any:
    """Make one call without retries, and raise the node's error."""
    node: NodeChannel = client._router.metadata.channels()[0]
    return await node.call(METHODS[f"Broker.{method}"], request, timeout_ms=TIMEOUT_MS)


def produce(size: int, topic: str = TOPIC) -> broker_pb2.ProduceRequest:
    """Return a request with a record of that size and a timeout of one minute."""
    request = broker_pb2.ProduceRequest(topic=topic, partition=0, records=[types_pb2.Record(value=bytes(size))])
    request.timeout.FromMilliseconds(TIMEOUT_MS)
    return request


async def check_fetch_quota(operator: Client, cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap, client_id="reader") as reader:
        await call(operator, "Produce", produce(100 * KIB))
        await operator.admin.set_quota("reader", fetch_bytes_per_s=KIB)
        fetch = broker_pb2.FetchRequest(topic=TOPIC, partition=0, offset=0)

        async def refused() -> bool:
            try:
                await call(reader, "Fetch", fetch)
            except QuotaExceeded as error:
                actual = (error.outcome, error.metadata["quota"], error.retry_after_ms > 10_000)
                return actual == (Outcome.NOT_APPLIED, "fetch_bytes_per_s", True)
            return False

        await until(refused)
        await call(reader, "Produce", produce(1))  # that is another quota
        await call(operator, "Fetch", fetch)  # and that another client
        assert await over_all(cluster, "raftmq_quota_refused_total", quota="fetch_bytes_per_s") >= 1


async def check_request_quota(operator: Client, cluster: LocalCluster) -> None:
    async with raftmq.connect(cluster.bootstrap, client_id="busy") as busy:
        await operator.admin.set_quota("busy", requests_per_s=1)

        async def refused() -> bool:
            """Of many requests at once most are too many, however slow each of them is."""
            calls = [call(busy, "ListOffsets", broker_pb2.ListOffsetsRequest(topic=TOPIC)) for _ in range(20)]
            errors = [one for one in await asyncio.gather(*calls, return_exceptions=True) if isinstance(one, Exception)]
            assert all(isinstance(error, QuotaExceeded) for error in errors), errors
            assert all(
                error.metadata["quota"] == "requests_per_s" for error in errors if isinstance(error, RaftmqError)
            )
            return bool(errors)

        await until(refused)
        assert [quota.client_id for quota in await busy.admin.list_quotas()] == ["busy", "reader"], "for free"
        await call(operator, "ListOffsets", broker_pb2.ListOffsetsRequest(topic=TOPIC))
        assert await over_all(cluster, "raftmq_quota_refused_total", quota="requests_per_s") >= 1


@pytest.fixture
async def small(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Start one node whose process exceeds its memory limit, so that calls get a sixteenth of the limit."""
    client, peer, http = free_ports(3)
    entry = NodeEntry(id=1, client_port=client, peer_port=peer, http_port=http, data=tmp_path / "n1")
    config = ClusterConfig(cluster="small", nodes=(entry,), limits=Limits(memory_bytes=MEMORY_BYTES))
    running = LocalCluster(config)
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
    finally:
        await end(running)


async def test_node_under_memory_pressure_rejects_large_requests_and_keeps_running(small: LocalCluster) -> None:
    pid = small.pid(NodeId(1))
    async with raftmq.connect(small.bootstrap) as client:
        for topic, limit in ((TOPIC, 0), ("full", 1)):
            await client.admin.create_topic(
                topic, partitions=1, replication_factor=1, max_batch_bytes=2 * MIB,
                max_depth_records=limit, overflow="block",
            )  # fmt: skip
        await call(client, "Produce", produce(1, "full"))
        # It waits for room in its partition; its bytes are counted as a request, and as a batch.
        waiting = asyncio.create_task(call(client, "Produce", produce(400 * KIB, "full")))

        async def in_flight() -> bool:
            return total(await scrape(small, NodeId(1)), "raftmq_memory_calls_bytes") > 800 * KIB

        await until(in_flight)
        for size in (900 * KIB, 1_500 * KIB):  # too large as a batch besides, and as a request already
            with pytest.raises(MemoryPressure) as refused:
                await call(client, "Produce", produce(size))
            assert refused.value.outcome is Outcome.NOT_APPLIED
            assert refused.value.retry_after_ms > 0
            assert refused.value.metadata["limit"] == str(MEMORY_BYTES)
        assert (await call(client, "Produce", produce(1))).receipt.base_offset == 0
        samples = await scrape(small, NodeId(1))
        assert total(samples, "raftmq_memory_refused_total") == 2
        assert total(samples, "raftmq_memory_calls_allowed_bytes") == 2 * MIB
        assert not waiting.done()

        async with client.queue("full", "workers", prefetch=1) as worker:
            message = await worker.get(TIMEOUT_MS)
            assert message is not None
            await message.ack()
            assert (await waiting).receipt.base_offset == 1

        async def taken() -> bool:
            try:
                answer = await call(client, "Produce", produce(900 * KIB))
            except MemoryPressure:
                return False
            return bool(answer.receipt.base_offset == 1)

        await until(taken)
    assert small.pid(NodeId(1)) == pid
