"""Tests that a queue worker keeps the leases of messages in progress, and releases the others."""

from __future__ import annotations

import asyncio
import logging
import threading
from typing import Any, cast

import pytest
import uvloop

from raftmq.client.queues.leases import Lease, LeasedDelivery, LeaseRenewer
from raftmq.client.queues.message import QueueMessage
from tests.clock import LoopClock
from tests.support.client.leases import LEASE_MS, Partition, until


async def test_one_call_extends_the_leases_of_active_and_prefetched_messages(clock: LoopClock) -> None:
    partition = Partition(3)
    async with partition.worker(prefetch=3) as worker:
        held = [await anext(worker), await anext(worker)]
        await until(lambda: not partition.ready)
        for times in range(1, 3):
            clock.advance(LEASE_MS / 3_000)
            await until(lambda times=times: len(partition.extended) >= times)  # type: ignore[misc]
            assert held[0].lease_left_ms > LEASE_MS / 2
        for message in held:
            await message.ack()
        assert len({token for call in partition.extended for token in call}) == len(partition.extended[-1])
        calls = len(partition.extended)
        last = await anext(worker)
        await last.ack()
        clock.advance(LEASE_MS / 1_000)
        await asyncio.sleep(0)
    assert len(partition.extended) == calls, "nobody has anything any more"
    assert partition.acked == [b"0", b"1", b"2"]


async def test_queue_worker_with_a_fixed_lease_lets_a_hung_handlers_lease_expire_and_keeps_receiving(
    clock: LoopClock,
) -> None:
    """The worker then receives the next message, even with a prefetch of one."""
    partition = Partition(2)
    async with partition.worker(prefetch=1, lease_ms=LEASE_MS) as worker:
        hanging = await anext(worker)
        clock.advance(LEASE_MS / 1_000)
        following = await anext(worker)
        assert (following.offset, hanging.lease_left_ms, partition.extended) == (1, 0, [])
        await following.ack()
        hanging.settled()


async def test_queue_worker_releases_messages_the_application_dropped_without_acking_and_keeps_receiving(
    clock: LoopClock, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker must keep receiving beyond its prefetch limit, and log one warning."""
    partition = Partition(100)
    async with partition.worker() as worker:
        assert [(await anext(worker)).offset for _ in range(100)] == [*range(100)]
        await until(lambda: caplog.records)
        assert partition.given_back == []
        for _ in range(4):
            calls = len(partition.extended)
            clock.advance(LEASE_MS / 3_000)
            await until(lambda calls=calls: len(partition.extended) > calls or partition.given_back)  # type: ignore[misc]
        await until(lambda: len(partition.given_back) >= 99)
    (warning,) = [line for line in caplog.messages if "without being settled" in line]
    assert "ack, release, retry or park" in warning


async def test_queue_message_garbage_collected_in_another_thread_frees_its_prefetch_slot(
    caplog: pytest.LogCaptureFixture,
) -> None:
    partition = Partition(2)
    async with partition.worker(prefetch=1) as worker:
        dropped = [await anext(worker)]
        thread = threading.Thread(target=dropped.clear)
        thread.start()
        thread.join()
        assert (await anext(worker)).offset == 1


async def test_queue_worker_releases_prefetched_messages_that_wait_behind_a_slow_handler(clock: LoopClock) -> None:
    """One worker must not hold prefetched messages while others are idle."""
    partition = Partition(40)
    async with partition.worker() as worker:
        for _ in range(20):
            await (await anext(worker)).ack()
        slow = await anext(worker)
        await until(lambda: len(worker._buffer.ready) > 1)
        unstarted = len(worker._buffer.ready)
        clock.advance(1)
        await until(lambda: len(partition.given_back) >= unstarted)
        assert b"%d" % slow.offset not in partition.given_back
        await slow.ack()
        await (await anext(worker)).ack()


async def test_queue_worker_cancels_its_long_poll_while_a_slow_message_is_being_processed(clock: LoopClock) -> None:
    """A pending receive would take the next message from an idle worker."""
    partition = Partition(0)
    async with partition.worker() as worker:
        await until(lambda: partition.waiting)
        partition.come(7)
        slow = await anext(worker)
        clock.advance(1)
        await until(lambda: not partition.waiting)
        await slow.ack()
        taking = asyncio.ensure_future(anext(worker))
        await until(lambda: partition.waiting)
        taking.cancel()


async def test_worker_warns_of_a_slow_handler_and_a_blocked_event_loop(
    clock: LoopClock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    partition = Partition(1)
    async with partition.worker() as worker:
        message: QueueMessage = await anext(worker)
        clock.advance(LEASE_MS / 100)
        await until(lambda: caplog.records)
        await message.ack()
    assert "worked on for 600 s" in caplog.messages[0]
    assert "asyncio.to_thread" in caplog.messages[1]


async def _hold_late_messages() -> None:
    leases = LeaseRenewer(lambda partition: cast("Any", None), lambda _: None, LEASE_MS)
    late = Lease(LEASE_MS, asyncio.get_running_loop().time() - LEASE_MS)
    for offset in range(2):
        leases.start_renewing([LeasedDelivery("orders", 0, offset, b"", late)], late)
    await leases.close()


def test_worker_lease_tracking_accepts_an_already_expired_lease_on_uvloop() -> None:
    """uvloop returns no timer handle for a call that is already due."""
    uvloop.run(_hold_late_messages())
