"""Tests that a handler runs in one place, and that each error and time limit ends in one verdict with its cause."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from raftmq.client import QueueMessage
from raftmq.client.queues.prefetch import PREFETCH_BYTES_MAX, Demand
from raftmq.errors import InvalidArgument
from tests.clock import LoopClock
from tests.support.client.leases import FailureRecordingPartition, until, work


async def test_plain_handler_stays_on_its_thread_after_it_has_returned_a_coroutine() -> None:
    threads = []

    def handle(message: QueueMessage) -> object:
        threads.append(threading.current_thread())
        return message.park("invalid") if message.offset == 0 else None

    partition = FailureRecordingPartition(3)
    await work(partition.worker(), handle, 3)
    assert len(threads) == 3
    assert threading.current_thread() not in threads
    assert (partition.parked, sorted(partition.acked)) == (["invalid"], [b"1", b"2"])


@pytest.mark.parametrize("is_async", [True, False])
async def test_handler_does_not_see_the_context_variables_of_an_earlier_one(is_async: bool) -> None:
    tenant = ContextVar("tenant", default=None)
    seen = []

    def handle(message: QueueMessage) -> None:
        seen.append(tenant.get())
        tenant.set(message.offset)

    async def handle_in_task(message: QueueMessage) -> None:
        handle(message)

    await work(FailureRecordingPartition(3).worker(prefetch=3), handle_in_task if is_async else handle, 3)
    assert seen == [None] * 3


async def test_plain_handlers_run_concurrently_although_their_messages_arrive_one_by_one() -> None:
    together = threading.Barrier(3)
    partition = FailureRecordingPartition(1)

    async def feed() -> None:
        for waiting in (1, 2):
            await until(lambda: together.n_waiting == waiting)  # noqa: B023
            partition.come(waiting)

    await asyncio.gather(feed(), work(partition.worker(), lambda _: together.wait(60), 3, concurrency=3))
    assert len(partition.acked) == 3


def generator(_message: QueueMessage) -> Iterator[None]:
    yield


async def test_generator_is_never_acknowledged() -> None:
    partition = FailureRecordingPartition(1)
    with pytest.raises(InvalidArgument, match="generator"):
        await work(partition.worker(), generator)
    await work(partition.worker(), lambda message: generator(message))
    assert partition.acked == []
    assert "must not be a generator" in partition.retried[0]


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError


def caused() -> Exception:
    error = RuntimeError("the mail was not sent")
    error.__cause__ = ConnectionRefusedError("port 25")
    return error


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (Unprintable, "Unprintable"),
        (lambda: BaseException("no exit"), "BaseException: no exit"),
        (caused, "RuntimeError: the mail was not sent (caused by ConnectionRefusedError: port 25)"),
        (
            lambda: ExceptionGroup("", [KeyError(1), ExceptionGroup("", [OSError("full")])]),
            "KeyError: 1; OSError: full",
        ),
    ],
)
async def test_retry_names_the_real_cause(make: Callable[[], BaseException], text: str) -> None:
    async def handle(_: QueueMessage) -> None:
        raise make()

    partition = FailureRecordingPartition(1)
    await work(partition.worker(), handle)
    assert partition.retried == [text]


@pytest.mark.parametrize(
    ("verdict", "text"),
    [
        (lambda message: message.retry(error=ValueError("no number")), "ValueError: no number"),
        (lambda message: message.retry(error=7), "InvalidArgument: error: must be a str or an exception, not int"),
        (lambda message: message.retry(delay_ms="1s"), "InvalidArgument: delay_ms: must be a number, not str"),
        (lambda message: message.park(None), "InvalidArgument: reason: must be a str, not NoneType"),
    ],
)
async def test_verdict_with_an_odd_argument_still_settles_the_message(verdict: Any, text: str) -> None:
    partition = FailureRecordingPartition(1)
    await work(partition.worker(), verdict)
    assert (partition.retried, partition.acked) == ([text], [])


@pytest.mark.parametrize("kind", ["plain", "async", "async that catches its cancellation"])
async def test_handler_that_exceeds_the_time_limit_gets_one_verdict(clock: LoopClock, kind: str) -> None:
    begun = []
    may_end = threading.Event()

    def hang(message: QueueMessage) -> None:
        begun.append(message.offset)
        assert may_end.wait(60)

    async def hang_in_task(message: QueueMessage) -> None:
        begun.append(message.offset)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if kind == "async":
                raise

    partition = FailureRecordingPartition(1)
    working = asyncio.create_task(work(partition.worker(lease_ms=60_000), hang if kind == "plain" else hang_in_task))
    await until(lambda: begun)
    for extensions in (1, 2):  # the lease lasts beyond the limit, so that the verdict arrives in time
        clock.advance(21)
        await until(lambda: len(partition.extended) == extensions)  # noqa: B023
    assert partition.retried == []
    clock.advance(19)
    await until(lambda: partition.retried)
    may_end.set()
    await working
    assert partition.retried == ["TimeoutError: the handler did not finish within the worker's lease_ms of 60000 ms"]
    assert (partition.acked, partition.given_back) == ([], [])


@pytest.mark.parametrize("prefetch", [None, 50])
@pytest.mark.parametrize(("rate", "ahead"), [(20, 1), (2_000, 50)])
def test_worker_of_a_rate_limited_queue_prefetches_a_moment_of_its_rate(
    prefetch: int | None, rate: int, ahead: int
) -> None:
    demand = Demand(prefetch)
    demand.note_response(0.0, is_rate_limited=True)
    for step in range(10 * rate):
        demand.note_delivered(step / rate)
        demand.note_request(step / rate)
    assert demand.count_to_fetch(unstarted=0) == (ahead if prefetch or rate == 20 else 100)


def test_worker_stops_prefetching_at_its_byte_limit_but_still_serves_a_waiting_handler() -> None:
    demand = Demand(None)
    for _ in range(20):
        demand.note_delivered(0)
        demand.note_request(0)
    demand.asking = 1
    assert demand.count_to_fetch(unstarted=0, held_bytes=PREFETCH_BYTES_MAX - 1) > 1_000
    assert demand.count_to_fetch(unstarted=0, held_bytes=PREFETCH_BYTES_MAX) == 1


async def test_worker_that_slows_down_releases_what_it_cannot_handle_soon(clock: LoopClock) -> None:
    partition = FailureRecordingPartition(1_500)
    async with partition.worker() as worker:
        while len(worker._buffer.ready) < 500:
            await (await anext(worker)).ack()
        for _ in range(5):
            async with await anext(worker):
                clock.advance(0.5)  # never so long that it counts as idle
        await until(lambda: len(partition.given_back) > 400)


async def test_get_without_a_wait_returns_a_ready_message_although_the_loop_needs_a_turn(clock: LoopClock) -> None:
    async with FailureRecordingPartition(1).worker() as worker:
        await worker.polled(60_000)
        clock.advance(0.1)
        message = await worker.get(0)
        assert message is not None
        await message.ack()
