"""Tests that iteration continues after a call was cancelled, was interrupted or raised an error."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Any

import pytest

from raftmq.client import Client
from raftmq.client.blocking import BlockingGroupConsumer, BlockingWorker
from raftmq.client.blocking.facade import Waited
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.errors import InvalidArgument
from tests.client.fake_group import Coordinator, PartitionListener, blocking_consumer, consumer
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster
from tests.support.client.consumer import fill
from tests.support.client.leases import Partition

pytestmark = pytest.mark.usefixtures("records")


async def _cancelled(batches: Any) -> None:
    """Cancel a wait for the next batch, as a timeout does."""
    waiting = asyncio.ensure_future(anext(batches))
    for _ in range(5):
        await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()


async def test_consumer_batch_iterator_survives_a_cancelled_wait(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer, client.consumer("t", start=0) as reader:
        batches = reader.batches()
        await _cancelled(batches)
        await producer.send(b"after the pause")
        assert (await anext(batches)).records[0].value == b"after the pause"


async def test_group_consumer_batch_iterator_survives_a_cancelled_wait() -> None:
    async with consumer(Coordinator(), PartitionListener()) as member:
        batches = member.batches()
        assert (await anext(batches)).records[0].offset == 0
        member.pause()
        await _cancelled(batches)
        member.resume()
        assert (await anext(batches)).records[0].offset == 1


class InterruptedLoopThread(LoopThread):
    """A loop thread that raises KeyboardInterrupt just as a result arrives."""

    is_due = False

    def run(self, work: Any) -> Any:
        result = super().run(work)
        if self.is_due:
            self.is_due = False
            raise KeyboardInterrupt
        return result


@pytest.fixture
def thread() -> Any:
    thread = InterruptedLoopThread()
    yield thread
    thread.stop()


def test_blocking_iterator_loses_no_item_when_next_raises_keyboard_interrupt(thread: InterruptedLoopThread) -> None:
    source = iter(range(3))

    async def take() -> list[int]:
        return list(islice(source, 1))

    numbers = Waited(lambda: thread, take)
    assert next(numbers) == 0
    thread.is_due = True
    with pytest.raises(KeyboardInterrupt):
        next(numbers)
    assert list(numbers) == [1, 2]


def test_blocking_worker_iteration_continues_after_an_error(thread: InterruptedLoopThread) -> None:
    """A caller that mistook the end of the iteration for the end of the queue would leave messages behind."""
    partition = Partition(1)
    rejections = [InvalidArgument("not now")]

    async def to_partition(*call: Any, **more: Any) -> Any:
        if rejections:
            raise rejections.pop()
        return await Partition.to_partition(partition, *call, **more)

    partition.to_partition = to_partition
    with BlockingWorker(thread, partition.worker()) as worker:
        messages = iter(worker)
        with pytest.raises(InvalidArgument):
            next(messages)
        next(messages).ack()
    assert partition.acked == [b"0"]


def test_sync_group_consumer_does_not_commit_a_record_if_keyboard_interrupt_prevented_its_delivery(
    thread: InterruptedLoopThread,
) -> None:
    """This holds even though the block exits without an exception."""
    coordinator, inner = blocking_consumer(thread, "after")
    with BlockingGroupConsumer(thread, inner) as member:
        assert next(member).offset == 0
        thread.is_due = True
        with pytest.raises(KeyboardInterrupt):
            next(member)
    assert coordinator.committed == 1


def test_closing_a_consumer_does_not_commit_the_record_in_progress(thread: InterruptedLoopThread) -> None:
    """A service's main thread closes the consumer on SIGTERM while another thread is processing a record."""
    coordinator, inner = blocking_consumer(thread, "after")
    with BlockingGroupConsumer(thread, inner) as member:
        assert [next(member).offset, next(member).offset] == [0, 1]
        member.close()
    assert coordinator.committed == 1


@pytest.mark.parametrize("options", [{"start": "earliest", "until": "high_watermark"}, {"group": "g"}])
async def test_cancellation_reaches_a_loop_whose_body_never_awaits(
    cluster: Cluster, client: Client, clock: LoopClock, options: dict[str, str]
) -> None:
    fill(cluster.create("t")[0], 1, size=100)
    seen = []

    async def read() -> None:
        async with client.consumer("t", **options) as consumer:
            async for record in consumer:
                if not seen:
                    reading.cancel()
                seen.append(record)
                clock.advance(0.6)

    reading = asyncio.create_task(read())
    await asyncio.wait({reading})
    assert reading.cancelled()
    assert len(seen) <= 2


async def test_second_loop_over_a_member_is_refused(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.consumer("t", group="g") as member:
        first = asyncio.ensure_future(anext(member))
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="another task or thread is iterating"):
            await asyncio.wait_for(anext(member), 20)
        fill(partition, 1)
        assert (await first).offset == 0
