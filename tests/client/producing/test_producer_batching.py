"""The application does not suffer from how the producer has batched its records."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.client import Client
from raftmq.client.producing import producer as producing
from raftmq.client.producing import sender
from raftmq.errors import DeadlineExceeded, InvalidArgument, QueueFull
from tests.clock import LoopClock, pass_time
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


async def test_batch_that_exceeds_the_free_depth_of_a_queue_is_split(cluster: Cluster, client: Client) -> None:
    [partition] = cluster.create("t")
    cluster.script("Produce", Fault(refuse=QueueFull("the queue is nearly full", retry_after_ms=1)))
    values = [b"%d" % number for number in range(8)]
    async with client.producer("t") as producer:
        for value in values:
            producer.send_nowait(value)
    assert ([batch.header.count for batch in partition.batches], partition.values()) == ([4, 4], values)


async def test_idle_producer_sends_keys_to_their_new_partitions_in_order(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"earlier", key=b"a")
        added = cluster.alter("t", partitions=2)[1]
        await pass_time(clock, 2 * producing.TOPIC_AGE_MAX_S)
        sends = [asyncio.create_task(producer.send(b"%d" % number, key=b"a")) for number in range(3)]
        await asyncio.sleep(0)
    await asyncio.gather(*sends)
    assert added.values() == [b"0", b"1", b"2"]


async def test_record_is_retried_for_its_own_delivery_timeout(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    [partition] = cluster.create("t")
    outage = asyncio.Event()
    cluster.script("Produce", *[Fault(gate=outage)] * 100)
    async with client.producer("t", delivery_timeout_ms=60_000) as producer:
        first = await producer.enqueue(b"in flight")
        await cluster.called("Produce", 1)
        old = await producer.enqueue(b"old")
        await pass_time(clock, 2 * sender.SPAN_MAX_MS / 1000)
        await pass_time(clock, 50)
        young = await producer.enqueue(b"young")
        await pass_time(clock, 12)
        cluster.forget_script("Produce")
        outage.set()
        results = await asyncio.gather(first, old, young, return_exceptions=True)
    assert isinstance(results[1], DeadlineExceeded)
    assert b"young" in partition.values()


async def test_failure_is_logged_only_if_nothing_waits_for_its_receipt(
    cluster: Cluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.create("t")
    cluster.script("Produce", *[Fault(refuse=InvalidArgument("rejected"))] * 2)
    async with client.producer("t") as producer:
        with pytest.raises(InvalidArgument):
            await producer.send(b"awaited")
        assert not caplog.records
        ignored = await producer.enqueue(b"ignored")
        await asyncio.wait({ignored})
        await asyncio.sleep(0)
        assert [record.name for record in caplog.records] == ["raftmq.producer"]
        assert ignored.exception()
