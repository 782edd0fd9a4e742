"""How a test of your own uses the simulated cluster: a consumer that must count every order once, whatever happens."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.client import Client
from raftmq.testing.sim import Cluster

pytestmark = pytest.mark.extended


async def place_orders(client: Client, numbers: range) -> None:
    async with client, client.producer("orders") as producer:
        for number in numbers:
            await producer.send(b"order %d" % number)


async def count_orders(client: Client, until: int) -> list[bytes]:
    """The code under test."""
    orders: list[bytes] = []
    async with client, client.consumer("orders", start="earliest") as consumer:
        async for record in consumer:
            orders.append(record.value or b"")
            if len(orders) == until:
                break
    return orders


def test_consumer_reads_each_record_once_across_leader_changes() -> None:
    with Cluster(nodes=3, seed=7) as cluster:
        cluster.create_topic("orders")
        counting = cluster.spawn(count_orders(cluster.client(), until=30))
        cluster.run(place_orders(cluster.client(), range(10)))

        first = cluster.leader("orders")
        cluster.isolate(first)
        cluster.run(place_orders(cluster.client(), range(10, 20)))
        cluster.heal()

        cluster.kill(cluster.leader("orders"))
        cluster.run(place_orders(cluster.client(), range(20, 30)))

        assert cluster.wait(counting) == [b"order %d" % number for number in range(30)]


def test_produce_waits_while_the_cluster_has_no_quorum_and_succeeds_once_the_network_heals() -> None:
    with Cluster(seed=1) as cluster:
        cluster.create_topic("orders")
        cluster.isolate(1)
        cluster.isolate(2)
        placing = cluster.spawn(place_orders(cluster.client(), range(1)))
        cluster.pass_time(10)
        assert not placing.done(), "no node has a majority"
        cluster.heal()
        cluster.wait(placing)
        assert cluster.run(count_orders(cluster.client(), until=1)) == [b"order 0"]


def test_using_a_simulated_client_on_a_real_event_loop_raises_an_error_that_explains_the_fix() -> None:
    with Cluster(nodes=1) as cluster, pytest.raises(RuntimeError, match="works only in the cluster's own event loop"):
        asyncio.run(place_orders(cluster.client(), range(1)))


def test_same_seed_gives_the_same_simulated_duration() -> None:
    def run() -> float:
        with Cluster(seed=3) as cluster:
            cluster.create_topic("orders")
            cluster.run(place_orders(cluster.client(), range(5)))
            return cluster.now

    assert run() == run()
