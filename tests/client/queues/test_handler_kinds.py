"""Tests that no kind of handler, however it ends, makes a queue worker lose or repeat a message."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from raftmq.client.blocking import BlockingWorker
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.queues.message import QueueMessage
from raftmq.client.retry import RetryPolicy
from raftmq.errors import InvalidArgument, NoLeader, RaftmqError
from tests.support.client.leases import FailureRecordingPartition, work

DONE: list[int] = []


def plain(message: QueueMessage) -> None:
    DONE.append(message.offset)


async def asynchronous(message: QueueMessage) -> None:
    await asyncio.sleep(0)
    DONE.append(message.offset)


class Packer:
    def pack(self, message: QueueMessage) -> None:
        plain(message)

    async def pack_later(self, message: QueueMessage) -> None:
        await asynchronous(message)


class AsyncCallable:
    async def __call__(self, message: QueueMessage) -> None:
        await asynchronous(message)


def with_box(_box: int, message: QueueMessage) -> None:
    plain(message)


KINDS: dict[str, Callable[[Any], object]] = {
    "plain": plain,
    "asynchronous": asynchronous,
    "method": Packer().pack,
    "asynchronous method": Packer().pack_later,
    "object": AsyncCallable(),
    "partial": partial(with_box, 7),
    "partial of an asynchronous one": partial(asynchronous),
    "returns a coroutine": lambda message: asynchronous(message),
}


@pytest.fixture
def done() -> list[int]:
    DONE.clear()
    return DONE


@pytest.mark.parametrize("kind", KINDS)
async def test_worker_runs_every_kind_of_callable_as_a_handler(kind: str, done: list[int]) -> None:
    """A sync handler must not be treated as failed after it has done its work."""
    partition = FailureRecordingPartition(3)
    await work(partition.worker(), KINDS[kind], 3)
    assert (done, sorted(partition.acked), partition.retried) == ([0, 1, 2], [b"0", b"1", b"2"], [])


@pytest.mark.parametrize("kind", KINDS)
def test_blocking_worker_runs_every_kind_of_callable_as_a_handler(kind: str, done: list[int]) -> None:
    """The worker must not acknowledge messages without running an async handler."""
    thread = LoopThread()
    partition = FailureRecordingPartition(3)
    with BlockingWorker(thread, partition.worker()) as worker:

        def close_at_end() -> None:
            while len(partition.acked) < 3:
                thread.run(asyncio.sleep(0))
            worker.close()

        closing = threading.Thread(target=close_at_end)
        closing.start()
        worker.run(KINDS[kind])
        closing.join()
    thread.stop()
    assert (done, partition.retried) == ([0, 1, 2], [])


async def test_sync_handler_does_not_block_the_event_loop() -> None:
    begun = asyncio.Event()
    may_end = threading.Event()
    loop = asyncio.get_running_loop()

    def handle(_: QueueMessage) -> None:
        loop.call_soon_threadsafe(begun.set)
        assert may_end.wait(60)

    partition = FailureRecordingPartition(1)
    working = asyncio.create_task(work(partition.worker(), handle))
    await begun.wait()
    may_end.set()
    await working
    assert partition.acked == [b"0"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("is_async", [True, False])
async def test_queue_handler_that_forgets_to_await_its_dead_letter_call_still_dead_letters_the_message(
    is_async: bool,
) -> None:
    """A handler ported from the blocking client calls `message.park(...)` without await. The message must not be
    acknowledged."""

    def park(message: QueueMessage) -> None:
        message.park("no such address")  # type: ignore[unused-coroutine]

    async def park_without_await(message: QueueMessage) -> None:
        park(message)

    partition = FailureRecordingPartition(1)
    await work(partition.worker(), park_without_await if is_async else park)
    assert (partition.parked, partition.acked) == (["no such address"], [])


async def test_queue_message_stays_unsettled_after_its_dead_letter_request_is_rejected() -> None:
    partition = FailureRecordingPartition(2)
    partition.rejection = InvalidArgument("has no capital letters", field="reason")
    async with partition.worker() as worker:
        message = await anext(worker)
        with pytest.raises(InvalidArgument):
            await message.park("No")
        assert not message.is_settled
        partition.rejection = None
        await message.park("no")

        partition.rejection = InvalidArgument("has no capital letters", field="reason")
        async with await anext(worker) as message:
            with pytest.raises(InvalidArgument):
                await message.park("No")
    assert (partition.parked, partition.acked) == (["no"], []), "who wants it parked does not want it acknowledged"
    assert partition.retried == ["InvalidArgument: reason: has no capital letters"]


async def test_handler_exception_is_logged_with_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    partition = FailureRecordingPartition(1)
    partition.is_last_attempt = True

    def deep_inside(order: dict[str, int]) -> int:
        return order["amount"]

    await work(partition.worker(), lambda _: deep_inside({}))
    assert partition.retried == ["KeyError: 'amount'"]
    assert "in deep_inside" in caplog.text
    assert "it is now a dead letter (raftmq queue peek orders billing)" in caplog.text


async def test_queue_message_is_retried_as_a_failure_if_its_handler_awaits_a_cancelled_future(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Otherwise the message would be redelivered immediately and endlessly, with no error reported."""
    partition = FailureRecordingPartition(1)
    prices = asyncio.get_running_loop().create_future()
    prices.cancel()

    async def handle(_: QueueMessage) -> None:
        await prices

    await work(partition.worker(), handle)
    assert partition.retried == ["CancelledError: an operation that the handler was awaiting was cancelled"]
    assert "was not handled" in caplog.text


async def test_retry_policy_awaits_an_async_on_wait_callback_between_attempts() -> None:
    messages: list[str] = []

    async def tell(error: RaftmqError, _waited_ms: int) -> None:
        await asyncio.sleep(0)
        messages.append(error.message)

    async def attempt() -> bool:
        if not messages:
            raise NoLeader("nobody leads")
        return True

    policy = RetryPolicy(initial_ms=1, max_ms=1, on_wait=tell)
    assert await policy.call(attempt, lambda _: True, timeout_ms=60_000)
    assert messages == ["nobody leads"]


@pytest.mark.parametrize(("attempt", "fails"), [(3, False), (12, True)])
async def test_cancelled_queue_handler_requeues_its_message_and_counts_a_failure_only_after_many_attempts(
    attempt: int, fails: bool
) -> None:
    """This happens with ``asyncio.timeout`` around a message's block. The message must not be redelivered forever."""
    partition = FailureRecordingPartition(1)
    async with partition.worker() as worker:
        message = await anext(worker)
        message.attempt = attempt
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), message:
                await asyncio.Event().wait()
        assert (partition.given_back, len(partition.retried)) == ([] if fails else [b"0"], fails)


@pytest.mark.parametrize("is_async", [True, False])
async def test_sys_exit_in_a_handler_releases_the_message_and_propagates(is_async: bool) -> None:
    def leave(_: QueueMessage) -> None:
        sys.exit(3)

    async def leave_later(message: QueueMessage) -> None:
        leave(message)

    partition = FailureRecordingPartition(1)
    async with partition.worker() as worker:
        with pytest.raises(SystemExit) as caught:
            await worker.run(leave_later if is_async else leave)
    assert (caught.value.code, partition.given_back[:1], partition.acked) == (3, [b"0"], [])


@pytest.mark.parametrize("is_async", [True, False])
def test_sys_exit_in_a_blocking_handler_releases_the_message_and_propagates(is_async: bool) -> None:
    """The worker must not hang."""

    def leave(_: object) -> None:
        sys.exit(3)

    async def leave_later(message: object) -> None:
        leave(message)

    thread = LoopThread()
    partition = FailureRecordingPartition(1)
    with pytest.raises(SystemExit) as caught, BlockingWorker(thread, partition.worker()) as worker:
        worker.run(leave_later if is_async else leave)
    thread.stop()
    assert (caught.value.code, partition.given_back[:1], partition.acked) == (3, [b"0"], [])
