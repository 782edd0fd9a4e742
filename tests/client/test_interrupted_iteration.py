"""Tests that iteration continues after a call was cancelled, was interrupted or raised an error."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client import Client
from raftmq.client.blocking import BlockingGroupConsumer, BlockingWorker
from raftmq.client.net.event_loop import LoopThread, Waited
from raftmq.errors import NoLeader
from tests.client.fake_group import Coordinator, PartitionListener, blocking_consumer, consumer
from tests.support.client.cluster import Cluster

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

    async def take() -> int | None:
        return next(source, None)

    numbers = Waited(lambda: thread, take)
    assert next(numbers) == 0
    thread.is_due = True
    with pytest.raises(KeyboardInterrupt):
        next(numbers)
    assert list(numbers) == [1, 2]


def test_blocking_worker_iteration_continues_after_an_error(thread: InterruptedLoopThread) -> None:
    """A caller that mistook the end of the iteration for the end of the queue would leave messages behind."""
    answers: list[Any] = [NoLeader("no quorum"), SimpleNamespace(value=b"a"), None]

    class Worker:
        async def __anext__(self) -> Any:
            answer = answers.pop(0)
            if answer is None:
                raise StopAsyncIteration
            if isinstance(answer, NoLeader):
                raise answer
            return answer

    worker = BlockingWorker(thread, cast(Any, Worker()))
    worker._was_opened = True
    messages = iter(worker)
    with pytest.raises(NoLeader):
        next(messages)
    assert [message.value for message in messages] == [b"a"]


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
