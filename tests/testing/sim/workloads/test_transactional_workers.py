"""Tests exactly-once consume-transform-produce on simulated nodes that fail: each order gets one bill."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest

import raftmq
from raftmq.client import Client
from raftmq.errors import RaftmqError
from raftmq.testing.sim import Cluster
from tests.support.sim.billing import disturb

pytestmark = pytest.mark.extended

ORDERS = 30
WORK_S = 0.2
"""Longer than a transaction takes: so faults meet most of them half way."""


async def place_orders(client: Client) -> None:
    async with client, client.producer("orders") as producer:
        for number in range(ORDERS):
            await producer.send(b"%d" % number)


async def bill_records(client: Client, worker: str) -> None:
    """Bill each order, and continue after any error, because the consumer redelivers what was not billed."""
    mistakes = Random(worker)
    async with client, client.consumer("orders", group="billing", session_timeout_ms=6_000) as orders:
        async for order in orders:
            with suppress(RaftmqError, ZeroDivisionError):
                async with client.transaction(worker, orders, timeout_ms=10_000) as transaction:
                    await transaction.send("bills", order.value, order.value)
                    await asyncio.sleep(WORK_S)
                    await transaction.send("copies", order.value)
                    assert mistakes.random() > 0.1 or 1 / 0


async def bill_messages(client: Client, worker: str) -> None:
    mistakes = Random(worker)

    async def bill(message: raftmq.QueueMessage) -> None:
        async with client.transaction(worker, timeout_ms=10_000) as transaction:
            await transaction.ack(message)
            await transaction.send("bills", message.value, message.value)
            await asyncio.sleep(WORK_S)
            await transaction.send("copies", message.value)
            assert mistakes.random() > 0.1 or 1 / 0

    async with client:
        rules = raftmq.QueueSettings(lease_ms=3_000, attempts_max=1_000, backoff_first_ms=1)
        await client.queues.set_group("orders", "billing", rules)
        async with client.queue("orders", "billing") as queue:
            await queue.run(bill)


async def billed(client: Client, topic: str) -> list[int]:
    async with client, client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return sorted([int(bill.value or b"") async for bill in consumer])


@pytest.mark.parametrize(("work", "seed"), [(bill_records, 101), (bill_messages, 114)])
def test_transactional_workers_process_each_input_once_while_nodes_fail(work: Callable[..., object], seed: int) -> None:
    with Cluster(nodes=3, seed=seed) as cluster:
        for topic in ("orders", "bills", "copies"):
            cluster.create_topic(topic, partitions=2)
        cluster.run(place_orders(cluster.client()))
        working = [cluster.spawn(work(cluster.client(), worker)) for worker in ("one", "two")]  # type: ignore[arg-type]
        rng = Random(seed)
        for _ in range(4):
            disturb(cluster, rng)
        bills: list[int] = []
        while len(set(bills)) < ORDERS:
            cluster.pass_time(2)
            bills = cluster.run(billed(cluster.client(), "bills"), limit_s=120)
        cluster.pass_time(10)  # in which nothing more comes
        assert not any(worker.done() for worker in working)
        assert cluster.run(billed(cluster.client(), "bills")) == list(range(ORDERS))
        assert cluster.run(billed(cluster.client(), "copies")) == list(range(ORDERS))
