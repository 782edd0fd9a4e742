"""Tests that the callbacks of the blocking client, and the objects passed to them, never hang."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.blocking import BlockingGroupConsumer, BlockingMessage
from raftmq.client.blocking.client import _wrap_in_own_thread
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.consuming.membership import Partition
from raftmq.client.queues.message import Lease, QueueMessage
from raftmq.v1 import queue_pb2
from tests.client.fake_group import KEY, blocking_consumer
from tests.support.client.settling import Holder

pytestmark = pytest.mark.usefixtures("records")


@pytest.fixture
def thread() -> Any:
    thread = LoopThread()
    yield thread
    thread.stop()


def test_blocking_on_revoked_callback_can_commit_offsets(thread: LoopThread) -> None:
    def flush(_partitions: Sequence[Partition]) -> None:
        member.commit({KEY: 2})

    coordinator, inner = blocking_consumer(thread)
    inner._settings = replace(inner._settings, on_revoked=_wrap_in_own_thread(flush))
    with BlockingGroupConsumer(thread, inner) as member:
        assert [next(member).offset, next(member).offset] == [0, 1]
    assert coordinator.committed == 2


@pytest.mark.parametrize("is_async", [True, False])
def test_sys_exit_in_on_assigned_reaches_the_calling_thread(thread: LoopThread, is_async: bool) -> None:
    """The consumer must not hang."""

    def leave(_partitions: Sequence[Partition]) -> None:
        sys.exit(3)

    async def leave_later(partitions: Sequence[Partition]) -> None:
        leave(partitions)

    _, inner = blocking_consumer(thread)
    callback = _wrap_in_own_thread(leave_later if is_async else leave)
    inner._settings = replace(inner._settings, on_assigned=callback)
    with pytest.raises(SystemExit) as caught, BlockingGroupConsumer(thread, inner) as member:
        next(member)
    assert caught.value.code == 3


def test_cancelling_a_blocking_rebalance_callback_waits_until_the_callback_returns(thread: LoopThread) -> None:
    """Otherwise the callback could be called again while the first call is still running."""
    began = threading.Event()
    may_end = threading.Event()
    ended = []

    def slow(_partitions: Sequence[Partition]) -> None:
        began.set()
        may_end.wait()
        ended.append(True)

    async def cancelled() -> bool:
        task = asyncio.ensure_future(_called())
        await asyncio.to_thread(began.wait)
        task.cancel()
        await asyncio.sleep(0)
        assert not task.done()
        may_end.set()
        await asyncio.wait({task})
        return task.cancelled()

    async def _called() -> None:
        answer: Any = _wrap_in_own_thread(slow)([KEY])
        await answer
        await asyncio.sleep(0)

    assert thread.run(cancelled())
    assert ended == [True]


def test_blocking_message_exposes_its_fields_and_remaining_lease(thread: LoopThread) -> None:
    async def make() -> QueueMessage:
        now = asyncio.get_running_loop().time()
        return QueueMessage(Holder(), queue_pb2.QueueMessage(), Lease(3_600_000, now))

    message = BlockingMessage(thread, thread.run(make()))
    fields = [name for name in dir(QueueMessage) if not name.startswith("_")]
    assert {"lease_left_ms", "value"} < {name for name in fields if not callable(getattr(message, name))}
    assert 0 < message.lease_left_ms <= 3_600_000


def test_blocking_client_call_from_its_own_event_loop_thread_raises_runtime_error(thread: LoopThread) -> None:
    async def nothing() -> None: ...

    async def wait() -> None:
        thread.run(nothing())

    with pytest.raises(RuntimeError, match="because that would deadlock"):
        thread.run(wait())
