"""Counts what the obvious programs cost for 10,000 records: wakeups of another thread, and calls to the nodes.

Each bound is a small fraction of the records, and several times what a busy machine needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Any

import pytest

import raftmq
from raftmq.blocking import BlockingClient
from raftmq.client import Client
from tests.clock import LoopClock
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster
from tests.support.client.consumer import fill

RECORDS = 10_000
CROSSINGS_MAX = 1_000
CALLS_MAX = 500


@pytest.fixture
def nodes() -> int:
    return 1


@pytest.fixture
async def crossings(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The calls with which one thread has woken the client's event loop."""
    nodes_loop = asyncio.get_running_loop()
    found = []
    wake = asyncio.BaseEventLoop.call_soon_threadsafe

    def counting(loop: asyncio.BaseEventLoop, callback: Callable[..., object], *args: Any, **options: Any) -> Any:
        if loop is not nodes_loop:
            found.append(callback)
        return wake(loop, callback, *args, **options)

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_soon_threadsafe", counting)
    return found


def enqueue(client: BlockingClient) -> None:
    with client.producer("bills") as producer:
        for _ in range(RECORDS):
            producer.enqueue(b"bill")


def transact(client: BlockingClient) -> None:
    with client.transaction("billing") as transaction:
        for _ in range(RECORDS):
            transaction.send("bills", b"bill")


def read_in_group(client: BlockingClient) -> None:
    with client.consumer("orders", group="billing") as consumer:
        assert len(list(islice(consumer, RECORDS))) == RECORDS


def loop_over_messages(client: BlockingClient) -> None:
    with client.queue("orders", "billing") as worker:
        for message in islice(worker, RECORDS):
            with message:
                pass


def relay_with_plain_handler(client: BlockingClient) -> None:
    def handle(message: raftmq.blocking.BlockingMessage) -> None:
        producer.enqueue(message.value)
        if message.offset == RECORDS - 1:
            worker.close()

    with client.producer("bills") as producer, client.queue("orders", "billing") as worker:
        worker.run(handle)


@pytest.mark.parametrize("work", [enqueue, transact, read_in_group, loop_over_messages, relay_with_plain_handler])
async def test_blocking_program_works_in_batches(
    cluster: Cluster, crossings: list[object], work: Callable[[BlockingClient], None]
) -> None:
    fill(cluster.create("orders")[0], 10, size=RECORDS // 10)
    cluster.create("bills")
    await program(cluster, work)
    assert 0 < len(crossings) < CROSSINGS_MAX
    assert len(cluster.calls) < CALLS_MAX


def transact_for_each_batch(client: BlockingClient) -> None:
    with client.consumer("orders", group="invoicing") as consumer:
        for batch in consumer.batches():
            with client.transaction("billing", consumer) as transaction:
                for record in batch.records:
                    transaction.send("bills", record.value)
            if batch.next_offset == batch.high_watermark:
                return


def read_alone(client: BlockingClient) -> None:
    with client.consumer("orders", start="earliest") as consumer:
        assert [record.offset for record in islice(consumer, RECORDS)] == list(range(RECORDS))


async def test_records_that_were_stored_one_by_one_are_read_in_batches(
    cluster: Cluster, crossings: list[object]
) -> None:
    """The programs share one topic, because filling it takes far longer than reading it."""
    fill(cluster.create("orders")[0], RECORDS, size=1)
    cluster.create("bills")
    for work in (read_alone, read_in_group, transact_for_each_batch):
        crossings.clear()
        earlier_calls = len(cluster.calls)
        await program(cluster, work)
        assert 0 < len(crossings) < CROSSINGS_MAX, work.__name__
        assert len(cluster.calls) - earlier_calls < CALLS_MAX, work.__name__


async def test_batches_shrink_when_the_application_slows_down(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    fill(cluster.create("orders")[0], 200, size=1)
    sizes = []
    async with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
        async for batch in consumer.batches():
            sizes.append(len(batch.records))
            if len(sizes) >= 4:
                clock.advance(2 * len(batch.records))
    assert sizes[0] == 1 < sizes[3]
    assert set(sizes[4:]) == {1}


async def test_loop_over_messages_acknowledges_in_batches(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("orders")[0], 10, size=RECORDS // 10)
    async with client.queue("orders", "billing") as worker:
        for _ in range(RECORDS):
            async with await anext(worker):
                pass
    assert len(cluster.calls) < CALLS_MAX
    assert (await client.queues.describe_group("orders", "billing"))[1][0].acked == RECORDS
