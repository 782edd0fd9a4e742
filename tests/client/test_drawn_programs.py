"""Draws small relay programs for both clients, and checks that none of them loses work, however it ends.

A program reads "orders" and sends one record to "bills" for each. Meanwhile leaders move, responses are lost, bills are
rejected for good, and the program breaks, raises or is interrupted.
"""

from __future__ import annotations

import asyncio
import random
import threading
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.core.records.batch import make_batch
from raftmq.v1 import types_pb2
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.either_client import Interrupted, block, done, following, interrupted_following, on_client

pytestmark = [
    pytest.mark.parametrize("kind", ["asyncio", "blocking"]),
    pytest.mark.parametrize("seed", [*range(3), *(pytest.param(n, marks=pytest.mark.extended) for n in range(3, 20))]),
    # Ctrl-C can come between creating a coroutine and handing it to the client's thread.
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]

ORDERS = 20
"""Each seed draws programs until this many orders are committed."""
TWO_BATCHES = 50
"""The bytes up to which batches are joined, so that no program runs out of orders."""


class Bug(Exception):
    """An error of the program itself."""


class World:
    """The cluster, the faults that are drawn for it, and what the programs have done."""

    def __init__(self, cluster: Cluster, seed: int, batches: int) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.orders = cluster.create("orders", partitions=2)
        (self.bills,) = cluster.create("bills")
        self.all_orders = []
        for partition in self.orders:
            for first in range(0, 3 * batches, 3):
                values = [b"%d/%d" % (partition.number, first + step) for step in range(3)]
                partition.append(make_batch([types_pb2.Record(value=value) for value in values]))
                self.all_orders += values
        self.finished: set[bytes] = set()
        """The orders whose handling has ended without an exception."""
        self.enqueued: list[bytes] = []
        """The bills that the current program has enqueued."""

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def disturb(self) -> None:
        if self.chance(0.06):
            with suppress(errors.PreconditionFailed):  # that node leads already
                self.cluster.move_leader(self.rng.choice(["orders", "bills"]), 0, self.rng.choice([1, 2]))
        if self.chance(0.06):
            self.cluster.script(self.rng.choice(["Produce", "CommitOffsets", "Ack"]), Fault(lose_answer=True))
        if self.chance(0.06):
            self.cluster.script("Produce", Fault(refuse=errors.CorruptBatch("as drawn")))

    async def take(self, iterator: Any) -> Any:
        """Return the next item. A program that is interrupted either asks again or gives up."""
        self.disturb()
        while self.chance(0.25):
            try:
                return await interrupted_following(iterator, self.rng.randrange(12))
            except Interrupted:
                if self.chance(0.3):
                    raise
        return await following(iterator)

    async def bill(self, send: Any, order: bytes) -> None:
        if self.chance(0.05):
            raise Bug
        await done(send(order))
        self.enqueued.append(order)

    async def run(self, kind: str, program: Any) -> None:
        """Run a program. If it ends without an error, all of its records must be stored."""
        self.enqueued = []
        before = Counter(self.bills.values())
        with suppress(Bug, Interrupted, errors.CorruptBatch, errors.LeaseExpired):
            if await on_client(kind, self.cluster, partial(program, self)):
                assert not Counter(self.enqueued) - (Counter(self.bills.values()) - before)

    async def committed_orders(self, client: Client) -> list[bytes]:
        committed = {}
        with suppress(errors.UnknownGroup):
            committed = await client.groups.committed("billing")
        return [b"%d/%d" % (key[1], offset) for key, end in committed.items() for offset in range(end.offset)]


async def member_program(world: World, client: Any) -> bool:
    rng = world.rng
    options = {"commit": rng.choice(["after", "after", "manual"]), "commit_interval_ms": rng.choice([1, 1_000])}
    managers = [client.producer("bills"), client.consumer("orders", group="billing", max_bytes=TWO_BATCHES, **options)]
    is_reversed = world.chance(0.5)
    async with block(managers[is_reversed]), block(managers[not is_reversed]):
        producer, consumer = managers
        in_batches = world.chance(0.4)
        iterator = consumer.batches() if in_batches else consumer
        with suppress(*rng.sample([Bug, Interrupted], rng.randrange(3))):
            for _ in range(rng.randrange(1, 10)):
                try:
                    taken = await world.take(iterator)
                except Interrupted:
                    if world.chance(0.5):
                        await done(consumer.commit())  # everything that was returned is finished
                    raise
                if world.chance(0.05):
                    break
                for record in taken.records if in_batches else [taken]:
                    await world.bill(producer.enqueue, record.value)
                    world.finished.add(record.value)
                if world.chance(0.2):
                    await done(consumer.commit())
    return True


async def member_run_program(world: World, client: Any) -> bool:
    """Let a member's `run` make some calls, and end it by a stop, a cancellation or closing the member."""
    is_blocking = isinstance(client, raftmq.blocking.BlockingClient)
    stop = threading.Event() if is_blocking else asyncio.Event()
    left = iter(range(world.rng.randrange(10)))
    member = client.consumer("orders", group="billing", commit_interval_ms=world.rng.choice([1, 1_000]))

    async def handle(record: Any) -> None:
        world.disturb()
        if next(left, None) is None:
            (stop.set if world.chance(0.5) else member.close if is_blocking else running.cancel)()
        for _ in range(0 if is_blocking else world.rng.randrange(3)):
            await asyncio.sleep(0)
        await world.bill(producer.send if world.chance(0.3) else producer.enqueue, record.value)
        world.finished.add(record.value)

    def handle_on_thread(record: Any) -> None:
        with suppress(StopIteration):
            handle(record).send(None)

    async with block(client.producer("bills")) as producer, block(member):
        if is_blocking:
            member.run(handle_on_thread, stop=stop)
        else:
            running = asyncio.create_task(member.run(handle, stop=stop))
            await asyncio.wait({running})
            assert running.cancelled() or running.result() is None
    return True


async def transaction_program(world: World, client: Any) -> bool:
    rng = world.rng
    options = {"commit": rng.choice(["after", "manual"]), "commit_interval_ms": rng.choice([1, 1_000])}
    async with block(client.consumer("orders", group="billing", max_bytes=TWO_BATCHES, **options)) as consumer:
        in_batches = world.chance(0.3)
        iterator = consumer.batches() if in_batches else consumer

        async def collect(count: int, take: Any) -> list[Any]:
            taken = [await take(iterator) for _ in range(count)]
            return [record for batch in taken for record in batch.records] if in_batches else taken

        for turn in range(rng.randrange(1, 5)):
            # Until its first transaction, a consumer cannot know that asking for the next record means nothing.
            before = await collect(rng.randrange(4), world.take if turn else following)
            with suppress(Bug, errors.CorruptBatch):
                async with block(client.transaction("billing", consumer)) as transaction:
                    for record in before + await collect(rng.randrange(3), world.take):
                        await world.bill(partial(transaction.send, "bills"), record.value)
    return False


async def worker_program(world: World, client: Any, *, messages: int) -> bool:
    rng = world.rng
    style = rng.choice(["blocks", "acks", "run"])
    async with block(client.producer("bills")) as producer, block(client.queue("orders", "billing")) as worker:

        async def handle(message: Any) -> None:
            await world.bill(producer.enqueue, message.value)
            world.finished.add(message.value)

        if style == "run":
            await run_worker(world, worker, handle, messages)
        while style == "blocks" and messages:
            messages -= 1
            with suppress(*[Bug] * world.chance(0.7)):
                async with block(await world.take(worker)) as message:
                    await handle(message)
        while style == "acks" and messages:
            held = [await world.take(worker) for _ in range(min(messages, rng.randrange(1, 4)))]
            messages -= len(held)
            for message in held:
                await handle(message)
            for message in held:
                await done(message.ack())
    return True


async def run_worker(world: World, worker: Any, handle: Any, messages: int) -> None:
    """Let `run` handle this many messages, and end it by a stop, a cancellation or closing the worker."""
    left = iter(range(messages - 1, 0, -1))
    concurrency = world.rng.choice([1, 4])
    if isinstance(worker, raftmq.QueueWorker):
        stop = asyncio.Event()

        async def handle_in_task(message: Any) -> None:
            world.disturb()
            if next(left, None) is None:
                (running.cancel if world.chance(0.5) else stop.set)()
            for _ in range(world.rng.randrange(3)):
                await asyncio.sleep(0)
            await handle(message)

        running = asyncio.create_task(worker.run(handle_in_task, concurrency=concurrency, stop=stop))
        await asyncio.wait({running})
        assert running.cancelled() or running.result() is None
        return
    failures = []

    def handle_on_thread(message: Any) -> None:
        world.disturb()
        if next(left, None) is None:
            try:
                worker.close()
            except errors.RaftmqError as error:
                failures.append(error)
        with suppress(StopIteration):
            handle(message).send(None)

    worker.run(handle_on_thread, concurrency=concurrency)
    if failures:
        raise failures[0]


@pytest.mark.parametrize("program", [member_program, pytest.param(member_run_program, marks=pytest.mark.extended)])
async def test_member_commits_only_finished_orders_whose_bills_are_stored(
    cluster: Cluster, client: Client, seed: int, kind: str, program: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftmq.client.consuming.record_loop.BACKOFF_FIRST_S", 0.001)
    world = World(cluster, seed, batches=20)
    committed = set()
    while len(committed) < ORDERS:
        await world.run(kind, program)
        committed = set(await world.committed_orders(client))
        assert committed <= world.finished
        assert committed <= set(world.bills.values())


async def test_transactions_bill_exactly_the_committed_orders(
    cluster: Cluster, client: Client, seed: int, kind: str
) -> None:
    world = World(cluster, seed, batches=25)
    billed = []
    while len(billed) < ORDERS:
        await world.run(kind, transaction_program)
        async with client.consumer("bills", start=0, until="high_watermark") as bills:
            billed = [bill.value async for bill in bills]
        assert sorted(billed) == sorted(await world.committed_orders(client))


async def test_worker_acknowledges_only_finished_orders_whose_bills_are_stored(
    cluster: Cluster, client: Client, seed: int, kind: str
) -> None:
    world = World(cluster, seed, batches=5)
    settings = raftmq.QueueSettings(lease_ms=2_000, attempts_max=0, backoff_first_ms=1, backoff_max_ms=1)
    await client.queues.set_group("orders", "billing", settings)
    left = len(world.all_orders)
    while left:
        await world.run(kind, partial(worker_program, messages=min(left, world.rng.randrange(1, 12))))
        cluster.pass_time(2.5)  # the leases of messages that the program has dropped
        counts = (await client.queues.describe_group("orders", "billing"))[1]
        left = len(world.all_orders) - sum(partition.acked for partition in counts)
    assert world.finished == set(world.all_orders)
    assert set(world.bills.values()) == set(world.all_orders)
