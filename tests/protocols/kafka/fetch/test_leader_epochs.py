"""Leader epochs (KIP-320), on a simulated cluster. All sleeps are in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftmq.protocols.kafka.admin.topics import _partition_metadata
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import broker_pb2
from tests.support.kafka.connection import Connection
from tests.support.kafka.simulated import batch, fetch, produce
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


async def metadata(kafka: Connection) -> Any:
    return (await kafka.call(ApiKey.METADATA, 9, topics=[{"name": "orders"}])).topics[0].partitions[0]


async def end_of(kafka: Connection, leader_epoch: int) -> int:
    topics = [{"topic": "orders", "partitions": [{"partition": 0, "leader_epoch": leader_epoch}]}]
    (partition,) = (await kafka.call(ApiKey.OFFSET_FOR_LEADER_EPOCH, topics=topics)).topics[0].partitions
    assert partition.error_code == 0
    return partition.end_offset


async def fetch_error(kafka: Connection, leader_epoch: int) -> int:
    partition = {"partition": 0, "fetch_offset": 5, "partition_max_bytes": 1000, "current_leader_epoch": leader_epoch}
    return (await fetch(kafka, "orders", {}, topics=[{"topic": "orders", "partitions": [partition]}]))[0].error_code


async def fill(cluster: FrontEndCluster, node: int, count: int, acks: int = -1) -> int:
    """Append records through their leader, and return its epoch."""
    async with cluster.kafka_requests(node) as kafka:
        for _ in range(count):
            await produce(kafka, "orders", 0, batch(b"an order"), acks=acks)
        return (await metadata(kafka)).leader_epoch


async def create(cluster: FrontEndCluster) -> int:
    async with cluster.grpc() as client, cluster.kafka_requests(1) as kafka:
        await client.admin.create_topic("orders", partitions=1)
        await asyncio.sleep(3)
        return (await metadata(kafka)).leader_id


def test_consumer_learns_where_a_recovery_has_truncated_the_log() -> None:
    async def recover() -> None:
        await asyncio.sleep(20)
        recovery = cluster.sim.nodes[survivor].node_core.recovery
        await recovery.execute_plan((await recovery.plan())[0].id)

    async def check() -> None:
        await asyncio.sleep(20)
        new_epoch = await fill(cluster, survivor, 6, acks=1)
        async with cluster.kafka_requests(survivor) as kafka:
            assert [await end_of(kafka, epoch) for epoch in (old_epoch, new_epoch)] == [3, 9]
            errors = [await fetch_error(kafka, epoch) for epoch in (old_epoch, new_epoch, -1)]
            assert errors == [ErrorCode.FENCED_LEADER_EPOCH, 0, 0]

    with front_end_cluster() as cluster:
        cluster.sim.checker.mute()  # It allows no loss of committed records.
        nodes = cluster.sim.nodes
        leader = cluster.run(create(cluster))
        survivor, other = sorted(nodes.keys() - {leader})
        cluster.run(fill(cluster, leader, 3))
        nodes[survivor].kill()
        nodes[survivor].store.kill()
        old_epoch = cluster.run(fill(cluster, leader, 2))
        nodes[leader].kill()
        nodes[other].kill()
        cluster.run(asyncio.sleep(1))
        nodes[survivor].boot()
        cluster.run(asyncio.sleep(1))
        cluster.sim.finish(nodes[survivor].process, recover(), 120)
        cluster.run(check())


def test_metadata_has_no_leader_epoch_while_the_leader_is_unknown() -> None:
    partition = broker_pb2.PartitionInfo(replicas=[1, 2, 3])
    assert _partition_metadata(partition, {1})["leader_epoch"] == -1
