"""Tests how the producer counts buffered bytes, and how callers wait for buffer space."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftmq import errors
from raftmq.client import Client
from raftmq.errors import Outcome
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("key", [None, b"", b"key"])
async def test_send_nowait_and_enqueue_count_the_same_buffer_bytes(
    cluster: Cluster, client: Client, key: bytes | None
) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        for size in (0, 1, 200, 20_000):
            before = producer.buffered_bytes
            producer.send_nowait(bytes(size), key)
            between = producer.buffered_bytes
            await producer.enqueue(bytes(size), key)  # joins the batch that is open now
            assert producer.buffered_bytes - between == between - before


async def test_full_producer_buffer_blocks_enqueue_and_fails_send_nowait(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    async with client.producer("t", buffer_bytes=1_000) as producer:
        await producer.enqueue(bytes(700))
        with pytest.raises(errors.Overloaded) as caught:
            producer.send_nowait(bytes(700))
        assert caught.value.outcome is Outcome.NOT_APPLIED
        waiting = asyncio.ensure_future(producer.enqueue(bytes(700)))
        behind = asyncio.ensure_future(producer.enqueue(b"small, but not first in line"))
        await cluster.called("Produce", 1)
        assert not waiting.done()
        assert not behind.done()
        with pytest.raises(errors.MessageTooLarge):
            await producer.enqueue(bytes(2_000))
        gate.set()
        assert (await (await waiting)).offset == 1
        assert (await (await behind)).offset is not None
        await producer.flush()
        assert producer.buffered_bytes == 0


async def test_callers_get_producer_buffer_space_in_fifo_order(cluster: Cluster, client: Client) -> None:
    """This also holds when space is free but the waiting caller has not been woken yet."""
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    async with client.producer("t", buffer_bytes=1_000) as producer:
        first = await producer.enqueue(bytes(700))

        async def send_another() -> None:
            await first
            await producer.enqueue(b"later")

        another = asyncio.ensure_future(send_another())
        waiting = asyncio.ensure_future(producer.enqueue(bytes(800)))
        await cluster.called("Produce", 1)
        gate.set()
        await asyncio.gather(another, waiting)
    assert partition.values() == [bytes(700), bytes(800), b"later"]


async def test_tight_enqueue_loop_does_not_starve_the_sender(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t", max_batch_bytes=1_000) as producer:
        first = await producer.enqueue(b"first")
        handed_in = 0
        while not first.done() and handed_in < 200_000:  # how many it takes is the machine's affair
            await producer.enqueue(bytes(10))
            handed_in += 1
        assert first.done()
        assert producer.buffered_bytes < 32 << 20, "there was room all the time"


async def test_tight_producer_enqueue_loop_with_zero_linger_produces_equally_sized_batches(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t")
    async with client.producer("t", max_batch_bytes=1_000, linger_ms=0, max_in_flight=64) as producer:
        await producer.send(b"opens the pipeline")
        receipts = [await producer.enqueue(bytes(100)) for _ in range(200)]
    batches = Counter(receipt.result().batch.base_offset for receipt in receipts)
    assert len(set(list(batches.values())[1:-1])) == 1, batches


async def test_cancelled_wait_for_buffer_space_unblocks_the_next_caller(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(gate=gate))
    async with client.producer("t", buffer_bytes=1_000) as producer:
        await producer.enqueue(bytes(500))
        await cluster.called("Produce", 1)
        waiting = asyncio.ensure_future(producer.enqueue(bytes(900)))
        behind = asyncio.ensure_future(producer.enqueue(bytes(100)))
        await asyncio.sleep(0)
        waiting.cancel()
        receipt = await behind
        assert cluster.count("Produce") == 1, "it was let in only when the batch that is held gave up"
        gate.set()
        await receipt
        assert waiting.cancelled()
    assert producer.buffered_bytes == 0
