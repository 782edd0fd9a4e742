"""Shared stream handling: reading, sending, credit, and ending a stream from either side.

A stream's handler runs in one task that sends responses. A second task reads requests, because a client may send at any
moment. Reader errors and node shutdown reach the handler through ``Stream.end``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.principals import Caller
from raftmq.common.rpc import StreamMethod
from raftmq.core.records.protobuf_wire import parse_request
from raftmq.node.broker.dispatch.client_activity import ClientActivity, ConsumedSource
from raftmq.node.broker.security.quotas import StreamAllowance
from raftmq.node.net.interceptor import CallCounts, to_client_error
from raftmq.v1 import types_pb2

Send = Callable[[bytes], Awaitable[None]]
"""Writes one serialised response. It returns once gRPC has accepted the response, so it blocks while the client is not
reading."""


CheckCaller = Callable[[], Awaitable[object]]
"""Checks that the caller's credentials are still valid. Raises Unauthenticated."""


async def _skip_credential_check() -> None:
    """Skip the credential recheck, because the caller is authenticated by its connection."""


class Stream:
    """A bidirectional stream with a client."""

    def __init__(
        self,
        method: StreamMethod[Any, Any],
        requests: AsyncIterator[bytes],
        send: Send,
        allowance: StreamAllowance,
        caller: Caller,
        address: str = "",
        check_caller: CheckCaller = _skip_credential_check,
        activity: ClientActivity | None = None,
        counts: CallCounts | None = None,
    ) -> None:
        """Wrap the request iterator and `send` function of one streaming call by `caller`.

        `address` is the client's host without the port, and `activity` has its connection's statistics.
        """
        self.name = method.path
        self.caller = caller
        self.address = address
        self.check_caller = check_caller
        self.allowance = allowance
        self._request_class = method.request
        self._requests = requests
        self._send = send
        self._activity = activity
        self._counts = counts
        self._consumed_source: ConsumedSource | None = None
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def requests(self) -> AsyncIterator[Any]:
        """Yield the client's requests until it half-closes the stream. Only one task may read. Bad requests raise."""
        async for data in self._requests:
            request = parse_request(self._request_class, data)
            del data
            if self._activity is not None and self._consumed_source is None:  # only the first subscription counts
                self._consumed_source = self._activity.begin(request)
            yield request
            del request  # the next one may be a long time in coming

    async def send(self, response: Message) -> None:
        if self._activity is not None:
            self._activity.note_response(self._consumed_source, response)
        await self._send(response.SerializeToString())

    def report_request_error(self, error: Exception) -> types_pb2.Error:
        """Count one request that failed without ending the stream as a failed call, and return its error message."""
        message = to_client_error(self.name, error)
        if self._counts is not None:
            self._counts.add(self.name, message.reason)
        return message

    def end(self, error: Exception) -> None:
        """Ask the stream's handler to stop with `error`, unless an earlier error is already set."""
        if not self._ended.done():
            self._ended.set_exception(error)

    def end_if_failed(self, task: asyncio.Task[None]) -> None:
        """End the stream with the error of a finished task. Make this the done callback of every task that reads or
        sends and whose result is not awaited, because both can fail at any time."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.end(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    async def await_unless_ended[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work`. If the stream is ended first, cancel `work` and raise the stream's error."""
        task = asyncio.ensure_future(work)
        task.add_done_callback(_mark_error_retrieved)
        try:
            either: set[asyncio.Future[Any]] = {task, self._ended}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                self._ended.result()
            return task.result()
        finally:
            if not task.done():
                task.cancel()
                await asyncio.wait({task})

    def close(self) -> None:
        """Clean up after the handler has finished."""
        activity = self._activity
        self._activity = None
        if activity is not None:
            activity.end(self._consumed_source)
        if self._ended.done():
            self._ended.exception()  # retrieved, whether the handler raised it or not
        else:
            self._ended.cancel()


def _mark_error_retrieved(task: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an error as a bug if its reader is cancelled first, as when the client disconnects."""
    if not task.cancelled():
        task.exception()


CREDIT_MAX = 2**63 - 1


class Credit:
    """The flow-control credit of a stream: how many items and bytes the client allows the server to send. Each grant of
    credit from the client adds to the balance.

    A kind of credit (records or bytes) that was never granted is unlimited, but nothing is sent before the first grant.
    The message that exhausts a balance is sent whole, so a balance can go negative once.
    """

    def __init__(self) -> None:
        self._items: int | None = None
        self._bytes: int | None = None
        self._closed = False
        self._changed = asyncio.Event()

    @property
    def items(self) -> int:
        """The number of items that the credit allows to be sent now."""
        return CREDIT_MAX if self._items is None else self._items

    @property
    def bytes(self) -> int:
        return CREDIT_MAX if self._bytes is None else self._bytes

    @property
    def is_positive(self) -> bool:
        is_granted = self._items is not None or self._bytes is not None
        return is_granted and self.items > 0 and self.bytes > 0

    def grant(self, items: int, size: int) -> None:
        if items:
            self._items = min((self._items or 0) + items, CREDIT_MAX)
        if size:
            self._bytes = min((self._bytes or 0) + size, CREDIT_MAX)
        self._changed.set()

    def spend(self, items: int, size: int) -> None:
        if self._items is not None:
            self._items -= items
        if self._bytes is not None:
            self._bytes -= size

    def close(self) -> None:
        """Signal that no more credit will be granted."""
        self._closed = True
        self._changed.set()

    async def wait_for_credit(self) -> bool:
        """Wait until there is credit to send, and return True. Return False if the credit is used up and closed."""
        while not self.is_positive:
            if self._closed:
                return False
            self._changed.clear()
            await self._changed.wait()
        return True
