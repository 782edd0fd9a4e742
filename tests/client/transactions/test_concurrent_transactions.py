"""Tests transactions in the handlers of a concurrent worker."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raftmq import NewRecord, QueueSettings, errors
from tests.support.client.blocking import program

pytestmark = pytest.mark.extended
VALUES = [b"%02d" % number for number in range(20)]


@pytest.fixture
async def bills(cluster, client):
    await client.admin.create_topic("orders", partitions=1, queue_groups={"billing": QueueSettings(attempts_max=1)})
    await client.send_once("orders", list(map(NewRecord, VALUES)), message_id="m")
    return cluster.create("bills")[0]


@pytest.mark.parametrize(("name", "together"), [(None, 4), ("billing-1", 1)])
async def test_concurrent_handlers_each_commit_their_transaction(client, bills, name, together):
    all_open = asyncio.Barrier(together)
    ids = set()

    async def bill(message):
        async with client.transaction(name) as transaction:
            ids.add(transaction.id)
            await transaction.send("bills", message.value)
            await transaction.ack(message)
            await all_open.wait()

    async with client.queue("orders", "billing") as worker:
        await worker.run(bill, concurrency=4, until="empty")
    assert sorted(bills.values()) == VALUES
    assert len(ids) == together


@pytest.mark.parametrize(("name", "together"), [(None, 4), ("billing-1", 1)])
async def test_concurrent_threads_each_commit_their_transaction(cluster, bills, name, together):
    all_open = threading.Barrier(together)

    def work(client):
        def bill(message):
            with client.transaction(name) as transaction:
                transaction.send("bills", message.value)
                transaction.ack(message)
                all_open.wait()

        with client.queue("orders", "billing") as worker:
            worker.run(bill, concurrency=4, until="empty")

    await program(cluster, work)
    assert sorted(bills.values()) == VALUES


async def test_thread_does_not_wait_for_its_own_transaction(cluster):
    def work(client):
        with client.transaction("a"), pytest.raises(errors.PreconditionFailed, match="already open"):
            client.transaction("a", timeout_ms=3_600_000).open()

    await program(cluster, work)


async def test_transaction_gives_up_waiting_for_its_id_and_leaves_it_usable(client, clock):
    async with client.transaction("a"):
        waiting = asyncio.create_task(client.transaction("a", timeout_ms=1_000).__aenter__())
        await asyncio.sleep(0)
        clock.advance(2)
        with pytest.raises(errors.PreconditionFailed, match="already open"):
            await waiting
    async with client.transaction("a"):
        pass
