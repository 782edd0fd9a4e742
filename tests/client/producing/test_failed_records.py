"""Tests that a failed or unsent record never looks like success: to a flush, a block, a worker or a group member."""

from __future__ import annotations

import asyncio
import concurrent.futures
from contextlib import suppress
from typing import Any

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, NewRecord
from raftmq.common import rpc_methods
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill
from tests.support.client.either_client import block, done, following, on_client
from tests.support.client.leases import until

REJECTED = Fault(refuse=errors.CorruptBatch("as planned"))
both_clients = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


async def acked(client: Any) -> int:
    return (await client.queues.describe_group("orders", "billing"))[1][0].acked


@both_clients
@pytest.mark.parametrize("way", ["result", "exception", "clear"])
@pytest.mark.parametrize("in_batch", [False, True])
async def test_failure_stands_until_the_program_takes_it(cluster: Cluster, kind: str, way: str, in_batch: bool) -> None:
    (bills,) = cluster.create("bills")
    cluster.script("Produce", REJECTED)

    async def work(client: Any) -> None:
        async with block(client.producer("bills")) as producer:
            receipt = await done(producer.enqueue_batch([NewRecord(b"a")] * 2) if in_batch else producer.enqueue(b"a"))
            for _ in range(2):
                with pytest.raises(errors.CorruptBatch, match="clear_failures"):
                    await done(producer.flush())
                await done(producer.send(b"b"))
            if way == "clear":
                assert [type(error) for error in producer.clear_failures()] == [errors.CorruptBatch]
            else:
                with suppress(errors.CorruptBatch):
                    getattr(receipt, way)()
            await done(producer.flush())

    await on_client(kind, cluster, work)
    assert bills.values() == [b"b", b"b"]


@both_clients
@pytest.mark.parametrize("raised", [None, SystemExit(0), KeyError("the program's own")])
async def test_end_of_a_block_raises_a_failure_unless_it_would_hide_another(
    cluster: Cluster, kind: str, raised: BaseException | None
) -> None:
    cluster.create("bills")
    cluster.script("Produce", REJECTED)

    async def script(client: Any) -> None:
        async with block(client.producer("bills")) as producer:
            await done(producer.enqueue(b"a"))
            if raised is not None:
                raise raised

    with pytest.raises(KeyError if isinstance(raised, KeyError) else errors.CorruptBatch, match="as planned"):
        await on_client(kind, cluster, script)


@both_clients
async def test_closing_the_client_delivers_the_records_of_open_producers(cluster: Cluster, kind: str) -> None:
    (bills,) = cluster.create("bills")

    async def script(client: Any) -> None:
        producer = client.producer("bills")
        await done(producer.open() if kind == "blocking" else producer.__aenter__())
        await done(producer.enqueue(b"a"))

    await on_client(kind, cluster, script)
    assert bills.values() == [b"a"]
    cluster.script("Produce", REJECTED)
    with pytest.raises(errors.CorruptBatch):
        await on_client(kind, cluster, script)


async def test_failure_of_a_cancelled_send_stands(cluster: Cluster, client: Client) -> None:
    cluster.create("bills")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate, refuse=REJECTED.refuse))
    producer = await client.producer("bills").__aenter__()
    sending = asyncio.create_task(producer.send(b"a"))
    await cluster.called("Produce", 1)
    sending.cancel()
    gate.set()
    with pytest.raises(errors.CorruptBatch):
        await producer.close()


async def test_futures_of_the_blocking_producer_work_with_the_standard_library(cluster: Cluster) -> None:
    cluster.create("bills")
    called = []

    def work(client: raftmq.blocking.BlockingClient) -> None:
        with client.producer("bills") as producer:
            futures = [producer.enqueue(b"a") for _ in range(50)]
            futures[0].add_done_callback(called.append)
            assert set(concurrent.futures.as_completed(futures[:25], 60)) == set(futures[:25])
            producer.flush()
            assert called == futures[:1]
            assert not concurrent.futures.wait(futures, 0).not_done
            assert [future.result().offset for future in futures] == list(range(50))

    await program(cluster, work)


async def test_acknowledgement_waits_for_the_records_of_its_own_handler_only(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("orders")[0], 1, size=2)
    cluster.create("bills")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    stop = asyncio.Event()
    async with client.producer("bills") as bills, client.queue("orders", "billing", prefetch=2) as worker:

        async def handle(message: raftmq.QueueMessage) -> None:
            if message.offset == 0:
                await bills.enqueue(b"bill")
            else:
                stop.set()

        running = asyncio.create_task(worker.run(handle, stop=stop))
        await stop.wait()
        while not await acked(client):
            pass
        assert (await acked(client), running.done()) == (1, False)
        gate.set()
        await running
        assert await acked(client) == 2


async def test_worker_drains_a_full_queue_while_its_client_waits_to_fill_it(cluster: Cluster, client: Client) -> None:
    """An acknowledgement that waited for all records of the client would wait for itself."""
    await client.admin.create_topic("orders", queue_groups={"billing": raftmq.QueueSettings(max_depth_records=2)})

    async def drain() -> None:
        async with client.queue("orders", "billing") as worker:
            for _ in range(8):
                await (await anext(worker)).ack()

    async with client.producer("orders", max_batch_records=1) as producer, asyncio.TaskGroup() as tasks:
        tasks.create_task(drain())
        for _ in range(8):
            await producer.enqueue(b"order", partition=0)
    assert await acked(client) == 8


@both_clients
async def test_message_is_retried_with_the_error_of_its_record(cluster: Cluster, kind: str) -> None:
    """That deals with the failure, so the producer's flush works again, and only the worker reports it."""
    fill(cluster.create("orders")[0], 1, size=1)
    (bills,) = cluster.create("bills")
    cluster.script("Produce", REJECTED)

    async def relay(client: Any, producer: Any) -> None:
        async with block(client.queue("orders", "billing")) as worker:
            for _ in range(2):
                async with block(await following(worker)) as message:
                    await done(producer.enqueue(b"%d" % message.attempt))

    async def work(client: Any) -> None:
        await done(client.queues.set_group("orders", "billing", raftmq.QueueSettings(backoff_first_ms=1)))
        async with block(client.producer("bills")) as producer:
            with pytest.raises(errors.CorruptBatch, match="1 of the handled messages were not acknowledged"):
                await relay(client, producer)

    await on_client(kind, cluster, work)
    assert [retry.error for retry in cluster.requests(rpc_methods.RETRY)] == ["CorruptBatch: as planned"]
    assert bills.values() == [b"2"]


@both_clients
async def test_explicit_ack_raises_the_error_of_a_record_until_it_is_taken(cluster: Cluster, kind: str) -> None:
    fill(cluster.create("orders")[0], 1, size=2)
    cluster.create("bills")
    cluster.script("Produce", REJECTED)

    async def work(client: Any) -> None:
        async with block(client.producer("bills")) as producer, block(client.queue("orders", "billing")) as worker:
            first, second = await following(worker), await following(worker)
            receipt = await done(producer.enqueue(b"one bill for both"))
            with pytest.raises(errors.CorruptBatch):
                await done(first.ack())
            with pytest.raises(errors.CorruptBatch):
                await done(second.ack_and_publish([NewRecord(b"next step")]))
            with pytest.raises(errors.CorruptBatch):
                async with block(client.transaction("billing")) as transaction:
                    await done(transaction.ack(second))
            assert receipt.exception()
            await done(first.ack())
            await done(second.release())

    await on_client(kind, cluster, work)
    assert sum(len(request.tokens) for request in cluster.requests(rpc_methods.ACK)) <= 1


async def test_member_commits_nothing_and_raises_until_a_failure_is_taken(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("orders")[0], 1)
    cluster.create("bills")
    cluster.script("Produce", REJECTED)
    async with client.producer("bills") as bills, client.consumer("orders", group="g", commit_interval_ms=1) as orders:

        async def relay() -> None:
            async for order in orders:
                if order.offset == 0:
                    await bills.enqueue(b"bill")

        with pytest.raises(errors.CorruptBatch):
            await relay()
        with pytest.raises(errors.CorruptBatch):
            await orders.commit()
        assert (await client.groups.committed("g"))["orders", 0].offset == 0
        bills.clear_failures()
        relaying = asyncio.create_task(relay())
        await until(lambda: cluster.requests(rpc_methods.COMMIT_OFFSETS)[-1].offsets[0].offset == 3)
        relaying.cancel()


@pytest.mark.parametrize("commit", ["after", "manual"])
async def test_member_commits_nothing_when_a_taken_error_ends_its_loop(
    cluster: Cluster, client: Client, commit: Any
) -> None:
    fill(cluster.create("orders")[0], 1)
    cluster.create("bills")
    cluster.script("Produce", REJECTED)
    orders = client.consumer("orders", group="g", commit=commit, on_revoked=lambda _: orders.commit())
    with pytest.raises(errors.CorruptBatch):
        async with client.producer("bills") as bills, orders:
            await asyncio.gather(*[await bills.enqueue((await anext(orders)).value) for _ in range(3)])
    assert (await client.groups.committed("g"))["orders", 0].offset == 0


@both_clients
async def test_commit_in_a_callback_leaves_the_current_record_out(cluster: Cluster, kind: str) -> None:
    fill(cluster.create("orders")[0], 1)

    async def work(client: Any) -> None:
        orders = client.consumer("orders", group="g", commit="manual", on_revoked=lambda _: orders.commit())
        async with block(orders):
            while (await following(orders)).offset < 2:
                pass

    await on_client(kind, cluster, work)
    assert cluster.requests(rpc_methods.COMMIT_OFFSETS)[-1].offsets[0].offset == 2


async def test_ack_in_a_pool_of_tasks_waits_for_their_records(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("orders")[0], 1, size=2)
    cluster.create("bills")
    cluster.script("Produce", REJECTED)
    handed = asyncio.Queue[raftmq.QueueMessage]()

    async def relay() -> None:
        message = await handed.get()
        await bills.enqueue(b"bill")
        await message.ack()

    async with client.producer("bills") as bills, client.queue("orders", "billing") as worker:
        first, second = asyncio.create_task(relay()), asyncio.create_task(relay())
        handed.put_nowait(failed := await anext(worker))
        with pytest.raises(errors.CorruptBatch):
            await first
        handed.put_nowait(await anext(worker))
        await second  # the failure was before its time
        await failed.release()
        assert bills.clear_failures()
    assert await acked(client) == 1


@pytest.mark.parametrize("passes", range(0, 40, 3))
@pytest.mark.parametrize("stream", [False, True])
async def test_producer_delivers_its_records_after_the_program_cancels_all_tasks(
    cluster: Cluster, passes: int, stream: bool
) -> None:
    bills = cluster.create("bills")[0]
    before = asyncio.all_tasks()
    async with raftmq.connect(cluster.addresses) as client, client.producer("bills", stream=stream) as producer:
        if passes % 2:
            await producer.send(b"first")
        for number in range(passes + 1):
            await producer.enqueue(b"%d" % number)
            await asyncio.sleep(0)
        for task in asyncio.all_tasks() - before:
            if "raftmq/client" in task.get_coro().cr_code.co_filename:  # the others are those of the nodes
                task.cancel()
    assert bills.end == passes % 2 + passes + 1
