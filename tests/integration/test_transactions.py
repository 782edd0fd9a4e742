"""Transactions on three real nodes stay atomic when nodes or clients fail."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.client.queues.message import QueueMessage
from raftmq.common.ids import NodeId
from raftmq.errors import FencedProducer, RaftmqError
from tests.integration.workload import until
from tests.support.integration.exchanges import example

pytestmark = pytest.mark.integration

MANUAL = Path(__file__).parents[2] / "docs" / "build/python.md"
ORDERS = 400
GROUP = "billing"


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in ("orders", "bills", "totals"):
            await client.admin.create_topic(topic, partitions=2, replication_factor=3)
        async with client.producer("orders") as producer:
            for number in range(ORDERS):
                await producer.enqueue(b"%d" % number, b"%d" % number)
        yield client


async def read(client: Client, topic: str) -> list[bytes | None]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [record.value async for record in consumer]


async def bill_all(cluster: LocalCluster, worker: str) -> None:
    """Bill orders, whatever happens, until this is cancelled. Each transaction also says how many it has billed."""
    async with (
        raftmq.connect(cluster.bootstrap) as client,
        client.consumer("orders", group=GROUP, max_bytes=1_000) as orders,
    ):
        async for batch in orders.batches():
            with suppress(RaftmqError):  # its records come again, unless they are billed
                async with client.transaction(worker, orders, timeout_ms=20_000) as transaction:
                    for order in batch.records:
                        await transaction.send("bills", order.value, order.key)
                    await transaction.send("totals", b"%d" % len(batch.records))


async def test_transactions_process_each_record_once_while_nodes_are_killed(
    client: Client, cluster: LocalCluster
) -> None:
    async def billed(least: int) -> bool:
        with suppress(RaftmqError):
            group = await client.groups.describe(GROUP)
            return sum(part.committed or 0 for part in group.partitions if part.topic == "orders") >= least
        return False

    working = [asyncio.create_task(bill_all(cluster, name)) for name in ("one", "two")]
    try:
        for node in cluster.nodes:
            await until(lambda node=node: billed(ORDERS * node // 6))  # type: ignore[misc]
            await cluster.kill(NodeId(node))
            await cluster.start(NodeId(node))
            await cluster.wait_ready()
        await until(lambda: billed(ORDERS))
    finally:
        for worker in working:
            worker.cancel()
        ended = await asyncio.gather(*working, return_exceptions=True)
    assert {type(end) for end in ended} == {asyncio.CancelledError}
    bills = await read(client, "bills")
    totals = await read(client, "totals")
    assert sorted(map(int, filter(None, bills))) == list(range(ORDERS))
    assert sum(map(int, filter(None, totals))) == ORDERS, "of each transaction all is there, or nothing"


async def test_new_producer_with_the_same_transactional_id_fences_the_old_one(
    client: Client, cluster: LocalCluster
) -> None:
    """The successor aborts the open transaction, and the old producer learns of it at its next call."""
    async with raftmq.connect(cluster.bootstrap) as successor:

        async def hang() -> None:
            async with client.transaction("billing") as transaction:
                await (await transaction.send("bills", b"late"))
                async with successor.transaction("billing") as following:
                    await following.send("bills", b"in time")

        with pytest.raises(FencedProducer, match="this client is fenced"):
            await hang()
    assert await read(client, "bills") == [b"in time"]


async def test_transaction_acks_a_queue_message_atomically_with_its_output(client: Client) -> None:
    """A message whose transaction fails is tried again, and one that is billed is not."""
    failed = list[int]()
    done = asyncio.Event()

    async def bill(message: QueueMessage) -> None:
        async with client.transaction("billing") as transaction:
            await transaction.ack(message)
            await transaction.send("bills", message.value)
            if message.offset == 180 and message.failures < 2:
                failed.append(message.partition)
                raise ValueError("not yet")

    async def is_over() -> bool:
        _, counts = await client.queues.describe_group("orders", "workers")
        return sum(count.acked for count in counts) == 40

    await client.queues.set_group("orders", "workers", raftmq.QueueSettings(backoff_first_ms=1))
    await client.admin.delete_records("orders", {0: 180, 1: 180})
    async with client.queue("orders", "workers") as worker:
        working = asyncio.create_task(worker.run(bill, stop=done))
        await until(is_over)
        done.set()
        await working
    bills = await read(client, "bills")
    assert len(bills) == len(set(bills)) == 40
    assert sorted(failed) == [0, 0, 1, 1]


async def test_billing_example_and_documented_transaction_snippet_produce_bills(cluster: LocalCluster) -> None:
    """The manual's snippet runs until it is cancelled."""
    bills = await example("billing").main(cluster.bootstrap)
    assert bills == [b"to pay: order %d" % number for number in range(30)]

    [block] = re.findall(
        r"^```python\n((?:(?!```).)*?client\.transaction\(.*?)^```", MANUAL.read_text(), re.DOTALL | re.M
    )
    program = block.replace("127.0.0.1:9401", cluster.bootstrap).replace("asyncio.run(main())", "")
    known: dict[str, Any] = {}
    exec(compile(program, str(MANUAL), "exec"), known)
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer("orders") as producer:
            await producer.send(b"socks")
        working = asyncio.create_task(known["main"]())
        async with client.consumer("bills", start="earliest") as consumer:
            assert await anext(bill async for bill in consumer if bill.value == b"to pay: socks")
        working.cancel()
        await asyncio.wait({working})
