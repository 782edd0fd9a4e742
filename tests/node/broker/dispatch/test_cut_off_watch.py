"""When a node counts as cut off, and what becomes of its clients, in simulated time."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import product
from string import ascii_lowercase

import pytest

from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.network import CutMode
from tests.node.controller.nodes import Nodes, running
from tests.protocols.amqp.client import rejection
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended


def refusing(cluster: SimCluster) -> set[int]:
    return {core.me.node for core in cluster.node_cores if core.dispatcher.connections.rejection}


def split(cluster: SimCluster, side: set[int]) -> None:
    for inside, outside in product(sorted(side), sorted(cluster.nodes.keys() - side)):
        cluster.network.cut(inside, outside, CutMode.DROP)
        cluster.network.cut(outside, inside, CutMode.DROP)


def refuses_within(cluster: Nodes, timeouts: float) -> bool:
    return cluster.run(int(timeouts * cluster.plan.election_ms * 1000), lambda: bool(refusing(cluster)))


@pytest.mark.parametrize("factors", [(), (3,), (1, 3)])
def test_isolated_node_refuses_clients_after_four_timeouts_until_it_is_back(factors: tuple[int, ...]) -> None:
    with running() as cluster:
        for factor in factors:
            cluster.create_topic(f"orders-{factor}", partitions=3, replicas=factor)
        split(cluster, {1})
        assert not refuses_within(cluster, 3.5)
        assert refuses_within(cluster, 1)
        assert not cluster.run(30_000_000, lambda: refusing(cluster) != {1})
        cluster.network.heal_all()
        cluster.until(lambda: not refusing(cluster))


def test_node_whose_partitions_work_without_a_controller_keeps_its_clients() -> None:
    with running(nodes=5) as cluster:
        (partition,) = cluster.create_topic("orders").partitions
        cluster.pass_time(1)
        pair = {replica.node for replica in partition.replicas[:2]}
        for node in sorted(cluster.nodes.keys() - pair):
            split(cluster, {node})
        cluster.pass_time(20)
        assert all(cluster.at(node).controller() is None for node in pair)
        assert refusing(cluster) == cluster.nodes.keys() - pair


@pytest.mark.parametrize("nodes", [1, 3])
def test_node_with_only_unreplicated_partitions_keeps_its_clients(nodes: int) -> None:
    with running(nodes) as cluster:
        cluster.create_topic("scratch", partitions=3, replicas=1)
        cluster.pass_time(1)
        split(cluster, {1})
        assert not refuses_within(cluster, 20)


def test_processes_of_an_isolated_host_refuse_clients_although_they_reach_each_other() -> None:
    with running(processes=2) as cluster:
        cluster.create_topic("orders", partitions=6)
        split(cluster, {1, 1001})
        cluster.until(lambda: refusing(cluster) == {1, 1001})


def test_node_that_starts_alone_gives_its_peers_time_and_then_refuses_clients() -> None:
    with running() as cluster:
        for node in (2, 3):
            cluster.stop(node)
        cluster.restart(1)
        assert not refuses_within(cluster, 3.5)
        assert refuses_within(cluster, 2)


@pytest.mark.parametrize("paused", [(1,), (1, 2, 3)])
def test_own_pause_evicts_no_client(paused: tuple[int, ...]) -> None:
    with running() as cluster:
        for round_number in range(10):
            for node in paused:
                cluster.process(node).pause()
            cluster.pass_time(15)
            for node in paused:
                cluster.process(node).resume()
            assert not refuses_within(cluster, 5 + round_number / 10)


def test_overloaded_peers_get_more_time() -> None:
    with running() as cluster:
        for timeouts in (1, 1, 2, 2, 3, 3, 6):
            for node in (2, 3):
                cluster.process(node).pause()
            assert not refuses_within(cluster, timeouts)
            for node in (2, 3):
                cluster.process(node).resume()
            assert not refuses_within(cluster, 1)


def test_cut_off_node_closes_the_connections_of_every_protocol() -> None:
    async def check(cluster: FrontEndCluster) -> None:
        async with cluster.kafka(1) as kafka, cluster.amqp(1) as amqp, cluster.sqs(1) as sqs:
            url = (await sqs.ask("CreateQueue", QueueName="orders"))["QueueUrl"]
            split(cluster.sim, {1})
            with pytest.raises((EOFError, ConnectionError)):
                await sqs.ask("ReceiveMessage", QueueUrl=url, WaitTimeSeconds=20)
            with pytest.raises((EOFError, ConnectionError)):
                await kafka.metadata("orders")
            assert (await rejection(amqp.delivery())).code == 320

    with front_end_cluster() as cluster:
        cluster.run(check(cluster))


def test_poll_that_a_silent_node_has_forwarded_takes_no_message() -> None:
    async def check(cluster: FrontEndCluster) -> None:
        async with cluster.sqs(1) as sqs, cluster.grpc() as grpc:
            url = (await sqs.ask("CreateQueue", QueueName="orders"))["QueueUrl"]
            leader = (await grpc.admin.describe_topic("orders")).partitions[0].replicas[0]
        other = leader % 3 + 1
        async with cluster.sqs(leader) as near, cluster.sqs(other) as far:
            poll = asyncio.create_task(far.ask("ReceiveMessage", QueueUrl=url, WaitTimeSeconds=20))
            await asyncio.sleep(1)
            cluster.sim.nodes[other].process.pause()
            await asyncio.sleep(1.2 * cluster.sim.plan.election_ms / 1000)
            await near.ask("SendMessage", QueueUrl=url, MessageBody="x")
            assert "Messages" in await near.ask("ReceiveMessage", QueueUrl=url, WaitTimeSeconds=1)
            poll.cancel()

    with front_end_cluster() as cluster:
        cluster.run(check(cluster))


def test_amqp_consumer_that_has_moved_does_not_wait_for_the_node_that_it_left() -> None:
    async def time_to_consume(cluster: FrontEndCluster) -> float:
        loop = asyncio.get_running_loop()
        async with cluster.amqp(2) as amqp:
            await amqp.declare("orders")
            cluster.sim.nodes[1].process.pause()
            await asyncio.sleep(8)
            began = loop.time()
            await amqp.consume("orders")
            return loop.time() - began

    with front_end_cluster() as cluster:
        assert cluster.run(time_to_consume(cluster)) < 0.5


def test_kafka_member_is_not_sent_away_before_the_next_coordinator_can_be_found() -> None:
    """A kafka-go reader looks for the coordinator only once, and at its first address, before it drops its id."""

    async def find(cluster: FrontEndCluster, node: int, name: str) -> int:
        async with cluster.kafka_requests(node) as kafka:
            return int((await kafka.call(ApiKey.FIND_COORDINATOR, coordinator_keys=[name])).coordinators[0].node_id)

    async def check(cluster: FrontEndCluster) -> None:
        await find(cluster, 1, "group")
        await asyncio.sleep(3)
        name, *_ = [name for name in ascii_lowercase if await find(cluster, 1, name) == 1]
        async with cluster.kafka_requests(1) as kafka:
            split(cluster.sim, {1})
            with suppress(EOFError, ConnectionError):
                code = None
                while code != ErrorCode.NOT_COORDINATOR:
                    await asyncio.sleep(0.1)
                    code = (await kafka.call(ApiKey.HEARTBEAT, 0, group_id=name)).error_code
        assert await find(cluster, 2 if refusing(cluster.sim) else 1, name) in (2, 3)

    with front_end_cluster() as cluster:
        cluster.run(check(cluster))
