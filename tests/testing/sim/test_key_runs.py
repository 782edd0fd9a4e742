"""Tests Python workers that lease several messages of one key together, and one-off receives, on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext, suppress
from random import Random
from typing import Any

import pytest

import raftmq
from raftmq.client import Client
from raftmq.client.queues.acknowledgements import Settler
from raftmq.errors import LeaseExpired
from raftmq.testing.sim import Cluster
from raftmq.v1 import queue_pb2
from tests.support.sim.billing import disturb

pytestmark = pytest.mark.extended

Handle = Callable[[raftmq.QueueMessage], Awaitable[None]]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(nodes=3, seed=3) as made:
        made.create_topic("orders")
        yield made


async def fill(client: Client, keys: str, **settings: Any) -> None:
    """Produce one message for each letter of `keys`, with that letter as its key."""
    rules = raftmq.QueueSettings(**{"ordered_by_key": True, "backoff_first_ms": 50, "attempts_max": 0} | settings)
    await client.queues.set_group("orders", "g", rules)
    async with client.producer("orders") as producer:
        await producer.send_batch([raftmq.NewRecord(b"", key.encode()) for key in keys], partition=0)


async def work(client: Client, handle: Handle, key_run_max: int = 10, concurrency: int = 4) -> None:
    """Run a worker until only dead letters are left."""
    stop = asyncio.Event()
    async with client.queue("orders", "g", key_run_max=key_run_max, prefetch=100) as worker:
        running = asyncio.create_task(worker.run(handle, concurrency=concurrency, stop=stop))
        while True:
            with suppress(raftmq.RaftmqError):
                _, (counts,) = await client.queues.describe_group("orders", "g")
                if counts.backlog == counts.parked:
                    break
            await asyncio.sleep(0.02)
        stop.set()
        await running


def handled(
    cluster: Cluster, keys: str, handle: Handle | None = None, ack_error: type[Exception] | None = None, **settings: Any
) -> list[tuple[int, int]]:
    """Return the offset and attempt of each message that the handler receives.

    Closing the worker must raise `ack_error`, if that is given.
    """
    given: list[tuple[int, int]] = []

    async def noting(message: raftmq.QueueMessage) -> None:
        given.append((message.offset, message.attempt))
        if handle is not None:
            await handle(message)

    async def whole(client: Client) -> None:
        async with client:
            await fill(client, keys, **settings)
            with pytest.raises(ack_error) if ack_error else nullcontext():
                await work(client, noting)

    cluster.run(whole(cluster.client()))
    return given


def test_leasing_same_key_messages_in_batches_is_faster_and_still_handles_them_in_order(cluster: Cluster) -> None:
    given = list[int]()
    took = list[float]()

    async def handle(message: raftmq.QueueMessage) -> None:
        given.append(message.offset)
        await asyncio.sleep(0)
        given.append(message.offset)

    async def timed(client: Client, key_run_max: int) -> None:
        async with client:
            await fill(client, "a" * 100)
            began = cluster.now
            await work(client, handle, key_run_max)
            took.append(cluster.now - began)

    for key_run_max in (1, 50):
        cluster.run(timed(cluster.client(), key_run_max))
    assert given == sorted([*range(200)] * 2)
    assert took[1] < took[0] / 4


async def fails(message: raftmq.QueueMessage) -> None:
    raise ValueError("as planned")


async def gives_up_its_lease(message: raftmq.QueueMessage) -> None:
    await message.extend(0, alone=True)


async def abandons_message(message: raftmq.QueueMessage) -> None:
    message.settled()


@pytest.mark.quick
@pytest.mark.parametrize("failure", [fails, raftmq.QueueMessage.release, gives_up_its_lease, abandons_message])
def test_redelivered_message_is_not_overtaken_within_its_key(cluster: Cluster, failure: Handle) -> None:
    async def handle(message: raftmq.QueueMessage) -> None:
        if (message.offset, message.attempt) == (1, 1):
            await failure(message)

    ack_error = LeaseExpired if failure is gives_up_its_lease else None
    assert handled(cluster, "aaaa", handle, ack_error, lease_ms=2_000) == [(0, 1), (1, 1), (1, 2), (2, 1), (3, 1)]


def test_handler_gets_messages_of_one_key_once_and_in_order_even_if_one_is_dead_lettered_or_slow(
    cluster: Cluster,
) -> None:
    async def handle(message: raftmq.QueueMessage) -> None:
        if message.offset == 1:
            await message.park("as planned")
        await asyncio.sleep(3 if message.offset == 2 else 0)

    assert handled(cluster, "aaaaa", handle) == [(offset, 1) for offset in range(5)]


@pytest.mark.quick
@pytest.mark.parametrize("by_itself", [False, True])
def test_failed_ack_redelivers_the_message_and_the_later_ones_of_its_same_key_batch(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, by_itself: bool
) -> None:
    """The handler has already seen the later messages by then, and all of them are redelivered."""
    call = Settler._call_with_retries
    lost = list[Any]()

    async def losing(self: Settler, method: Any, request: Any) -> Any:
        if isinstance(request, queue_pb2.AckRequest) and not lost:
            lost.append(request)
            await asyncio.sleep(0.5)
            raise raftmq.errors.Unavailable("as planned")
        return await call(self, method, request)

    async def handle(message: raftmq.QueueMessage) -> None:
        await asyncio.sleep(0.01)
        if by_itself and (message.offset, message.attempt) == (2, 1):
            with pytest.raises(LeaseExpired, match="the same key was not acknowledged"):
                await message.ack()

    monkeypatch.setattr(Settler, "_call_with_retries", losing)
    monkeypatch.setattr(Settler, "take_acks_to_piggyback", lambda _: [])
    assert [offset for offset, _ in handled(cluster, "aaa", handle, raftmq.Unavailable, lease_ms=2_000)] == [
        0,
        1,
        2,
        0,
        1,
        2,
    ]


def test_iterator_yields_a_keys_next_message_only_after_the_previous_ack(cluster: Cluster) -> None:
    async def whole(client: Client) -> None:
        async with client:
            await fill(client, "aaab")
            async with client.queue("orders", "g", key_run_max=10, prefetch=10) as worker:
                first = await anext(worker)
                other = await anext(worker)
                assert (first.offset, other.offset, await worker.get(100)) == (0, 3, None)
                await first.ack()
                second = await anext(worker)
                await second.ack()
                await other.ack()
            assert second.first_delivery_time_ms == first.first_delivery_time_ms is not None
            (last,) = await client.queues.receive("orders", "g")
            assert (last.offset, last.attempt) == (2, 1), "it was given back unseen"

    cluster.run(whole(cluster.client()))


def test_queue_messages_stay_in_order_per_key_apart_from_redeliveries_while_nodes_fail(cluster: Cluster) -> None:
    keys = "ab" * 150
    rng = Random(5)
    given = list[int]()

    async def handle(message: raftmq.QueueMessage) -> None:
        await asyncio.sleep(0.1 * rng.random())
        assert rng.random() > 0.05, "as planned"
        given.append(message.offset)

    async def whole(client: Client, *, fills: bool = False) -> None:
        async with client:
            await (fill(client, keys, lease_ms=1_000, late_acks=True) if fills else work(client, handle))

    cluster.run(whole(cluster.client(), fills=True))
    working = [cluster.spawn(whole(cluster.client())) for _ in range(2)]
    for _ in range(4):
        disturb(cluster, rng)
    for worker in working:
        cluster.wait(worker, limit_s=120)
    last = list(dict.fromkeys(reversed(given)))[::-1]
    for key in (0, 1):
        assert [offset for offset in last if offset % 2 == key] == list(range(key, len(keys), 2))


def test_one_receive_returns_messages_of_several_partitions_that_can_be_acked_after_lease_expiry(
    cluster: Cluster,
) -> None:
    cluster.create_topic("wide", partitions=9)

    async def whole(client: Client) -> None:
        async with client, client.producer("wide") as producer:
            await client.queues.set_group("wide", "g", raftmq.QueueSettings(late_acks=True))
            for partition in range(9):
                await producer.send(b"%d" % partition, partition=partition)
            messages = await client.queues.receive("wide", "g", 9, lease_ms=100)
            assert len(messages) >= 3
            assert all(message.value == b"%d" % message.partition for message in messages)
            await asyncio.sleep(2)
            assert not (await client.queues.settle("wide", "g", [one.token for one in messages], "ack")).refused
            _, counts = await client.queues.describe_group("wide", "g")
            assert sum(one.done for one in counts) == len(messages)

    cluster.run(whole(cluster.client()))
