"""Iterations that go on after a call that was cancelled, interrupted, or ended by an error."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client import Client
from raftmq.client._net.event_loop import LoopThread, Waited
from raftmq.client.blocking import BlockingGroupConsumer, BlockingWorker
from raftmq.errors import NoLeader
from tests.client.fake_group import Coordinator, Told, blocking_consumer, consumer
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.usefixtures("records")


async def _cancelled(batches: Any) -> None:
    """What a limit on the time does to who waits for the next batch."""
    waiting = asyncio.ensure_future(anext(batches))
    for _ in range(5):
        await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert waiting.cancelled()


async def test_batches_go_on_after_a_pause(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer, client.consumer("t", start=0) as reader:
        batches = reader.batches()
        await _cancelled(batches)
        await producer.send(b"after the pause")
        assert (await anext(batches)).records[0].value == b"after the pause"


async def test_batches_of_a_member_go_on_after_a_pause() -> None:
    async with consumer(Coordinator(), Told()) as member:
        batches = member.batches()
        assert (await anext(batches)).records[0].offset == 0
        member.pause()
        await _cancelled(batches)
        member.resume()
        assert (await anext(batches)).records[0].offset == 1


class Interrupted(LoopThread):
    """Ctrl-C comes in the moment in which there is a result."""

    is_due = False

    def run(self, work: Any) -> Any:
        result = super().run(work)
        if self.is_due:
            self.is_due = False
            raise KeyboardInterrupt
        return result


@pytest.fixture
def thread() -> Any:
    thread = Interrupted()
    yield thread
    thread.stop()


def test_what_came_when_the_wait_was_interrupted_is_given_next(thread: Interrupted) -> None:
    source = iter(range(3))

    async def take() -> int | None:
        return next(source, None)

    numbers = Waited(lambda: thread, take)
    assert next(numbers) == 0
    thread.is_due = True
    with pytest.raises(KeyboardInterrupt):
        next(numbers)
    assert list(numbers) == [1, 2]


def test_a_worker_goes_on_after_an_error(thread: Interrupted) -> None:
    """Whoever takes its end for that of the queue would leave messages there."""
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


def test_what_the_program_has_not_seen_is_not_done(thread: Interrupted) -> None:
    """Though it leaves the block without an exception."""
    coordinator, inner = blocking_consumer(thread, "after")
    with BlockingGroupConsumer(thread, inner) as member:
        assert next(member).offset == 0
        thread.is_due = True
        with pytest.raises(KeyboardInterrupt):
            next(member)
    assert coordinator.committed == 1


def test_closing_does_not_say_that_the_record_in_hand_is_done(thread: Interrupted) -> None:
    """A service's main thread closes it on SIGTERM, while another one works."""
    coordinator, inner = blocking_consumer(thread, "after")
    with BlockingGroupConsumer(thread, inner) as member:
        assert [next(member).offset, next(member).offset] == [0, 1]
        member.close()
    assert coordinator.committed == 1
