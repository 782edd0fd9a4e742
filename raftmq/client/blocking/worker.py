"""Provides the blocking versions of the queue worker and of its messages."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from time import monotonic
from typing import (
    TYPE_CHECKING,
    Any,
    Self,
)

from raftmq.client.blocking.facade import Facade, waited
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.blocking.stop import for_event_loop
from raftmq.client.callbacks import is_async
from raftmq.client.handling.functions import Handle, Hook, check_handler
from raftmq.client.handling.jobs import Job
from raftmq.client.handling.stopping import RunUntil
from raftmq.client.queues.acknowledgements import AckReceipt
from raftmq.client.queues.message import QueueMessage as QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.times import Duration, to_ms
from raftmq.client.types import Acks, NewRecord


class BlockingMessage[V = bytes | None]:
    """A queue message with the fields and methods of `QueueMessage`, whose methods block.

    In a coroutine that runs on the client's own thread, await the methods as you would those of `QueueMessage`.
    """

    topic: str
    group: str
    partition: int
    offset: int
    token: bytes
    key: bytes | None
    value: V
    id: str | None
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None
    append_time_ms: int
    first_delivery_time_ms: int | None
    time_ms: int
    attempt: int
    failures: int
    is_settled: bool
    lease_left_ms: int

    ack = waited(QueueMessage.ack)
    ack_and_publish = waited(QueueMessage.ack_and_publish)
    release = waited(QueueMessage.release)
    retry = waited(QueueMessage.retry)
    park = waited(QueueMessage.park)
    reply = waited(QueueMessage.reply)
    extend = waited(QueueMessage.extend)

    def __init__(self, thread: LoopThread, inner: QueueMessage[V]) -> None:
        self._thread = thread
        self._inner = inner

    @property
    def inner(self) -> QueueMessage[V]:
        """The wrapped asynchronous `QueueMessage`. Use it only on the client's event loop thread."""
        return self._inner

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return (lambda work: work) if self._thread.is_current else self._thread.run

    if not TYPE_CHECKING:  # the fields are declared above

        def __getattr__(self, name: str) -> Any:
            return getattr(self._inner, name)

    def __dir__(self) -> Iterable[str]:
        return {*super().__dir__(), *type(self).__annotations__}

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        self._inner._enter_block(threading.get_ident())
        return self

    def __exit__(self, *raised: Any) -> None:
        inner = self._inner
        if not (inner._leave_block(*raised) and inner._worker._acknowledge_in_background(inner, from_thread=True)):
            self._thread.run(inner._settle_after_block(raised[1]))


class BlockingWorker[V = bytes | None](Facade[QueueWorker[V]]):
    """The blocking version of `QueueWorker`. Iteration yields each message as a `BlockingMessage`."""

    _what = "worker"

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def group(self) -> str:
        return self._inner.group

    def get(self, timeout_ms: Duration) -> BlockingMessage[V] | None:
        """Return the next message, or None if none arrives within `timeout_ms`."""
        deadline = monotonic() + to_ms(timeout_ms) / 1000
        return self._take(lambda: self._thread.run(self._wait_for_message(deadline - monotonic())))

    def run(
        self,
        handle: Callable[[BlockingMessage[V]], object] | Callable[[QueueMessage[V]], Awaitable[object]],
        *,
        concurrency: int = 1,
        around: Hook | None = None,
        stop: threading.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Pass every message to `handle` until `stop` is set or `close` is called. See `QueueWorker.run`.

        `handle` runs on `concurrency` threads, and may call the client, including `close`. An ``async def`` handler
        runs in the client's event loop, receives a `QueueMessage`, and must not block.
        """
        thread = self._thread
        handler = self._for_inner(handle)
        ending = for_event_loop(stop)
        is_idle = threading.Event()
        is_idle.set()

        async def run() -> None:
            is_idle.clear()
            try:
                await self._inner.run(handler, concurrency=concurrency, around=around, stop=ending, until=until)
            finally:
                is_idle.set()

        try:
            thread.run(run())
        finally:
            is_idle.wait()  # after Ctrl-C, the running handlers finish first

    def handled_by(
        self,
        handle: Callable[[BlockingMessage[V]], object] | Callable[[QueueMessage[V]], Awaitable[object]],
        *,
        concurrency: int = 1,
    ) -> Job:
        """Create a job for `BlockingClient.serve`. See `QueueWorker.handled_by`."""
        self._was_opened = True  # the service opens it, and the handler may use it
        return self._inner.handled_by(self._for_inner(handle), concurrency=concurrency)

    def _for_inner(self, handle: Handle) -> Handle:
        """Return a handler for the asynchronous worker, which passes a `BlockingMessage` to a plain function."""
        check_handler(handle)
        thread = self._client_thread
        return handle if is_async(handle) else lambda message: handle(BlockingMessage(thread, message))

    if TYPE_CHECKING:

        def ack_and_publish(
            self,
            messages: Sequence[BlockingMessage[V]],
            records: Sequence[NewRecord],
            *,
            processed_keys: Sequence[bytes] = (),
            acks: Acks = Acks.ALL,
        ) -> AckReceipt: ...

    else:

        def ack_and_publish(self, messages: Sequence[BlockingMessage[V]], *args: Any, **kwargs: Any) -> AckReceipt:
            """Atomically acknowledge messages and publish records. See `QueueWorker.ack_and_publish`."""
            held = [message.inner for message in messages]
            return self._thread.run(self._inner.ack_and_publish(held, *args, **kwargs))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> BlockingMessage[V]:
        message = self._take(lambda: self._thread.run(self._wait_for_message(None)))
        if message is None:
            raise StopIteration
        return message

    def _take(self, wait: Callable[[], bool]) -> BlockingMessage[V] | None:
        thread = self._thread
        thread.check()
        message = self._inner._take_on_thread(wait)
        return None if message is None else BlockingMessage(thread, message)

    async def _wait_for_message(self, timeout_s: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await self._inner._buffer.wait_for_message()
        return False
