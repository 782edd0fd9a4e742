"""Tests transactions in the handlers of a concurrent worker."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raftmq import NewRecord, QueueSettings, errors
from raftmq.node.coordinator import transactions as coordinator
from tests.support.client.blocking import program

pytestmark = pytest.mark.extended
HOUR_MS = 3_600_000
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


async def test_cluster_soon_forgets_the_ids_that_a_client_has_chosen(cluster, client, bills, monkeypatch):
    """Otherwise a crash loop would use up the cluster's transactional ids."""
    monkeypatch.setattr(coordinator, "FORGET_LOOK_MS", 0)
    for name in (None, "billing"):
        async with client.transaction(name, timeout_ms=HOUR_MS) as transaction:
            await transaction.send("bills", "a")

    async def known_after(unused_ms):
        monkeypatch.setattr(coordinator, "GENERATED_FORGOTTEN_MS", coordinator.GENERATED_FORGOTTEN_MS - unused_ms)
        cluster.pass_time(1)
        return [one.id for one in await client.transactions.list()]

    assert len(await known_after(HOUR_MS)) == 2  # its transaction may still be about to send
    assert await known_after(HOUR_MS) == ["billing"]
    monkeypatch.undo()
    monkeypatch.setattr("raftmq.client.transactions.manager.GENERATED_IDLE_S", -1)
    async with client.transaction(timeout_ms=HOUR_MS) as transaction:
        await transaction.send("bills", "b")
    assert bills.values() == [b"a", b"a", b"b"]
