"""Sends the publishes that wait together in one PublishMany call, and a lone publish as an ordinary call.

This is one attempt of each request. Every caller retries separately, perhaps in another group, which is safe because
each request has a message id.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, cast

from raftmq.client.net.router import HasHeader, Router
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import Outcome, RaftmqError, Unavailable
from raftmq.v1 import broker_pb2, exchanges_pb2

Request = exchanges_pb2.PublishRequest | broker_pb2.ProduceRequest

REQUESTS_MAX = 128
"""The node's limit for one call."""
GROUP_BYTES_MAX = 256 * 1024
REQUEST_BYTES_MAX = 64 * 1024
"""A larger request is sent at once and alone, because a group would only copy it."""
LINGER_S = 0.01
"""While the latest call is in flight and younger than this, new requests wait for it to end."""
SHORT_TIMEOUT_MS = 100
"""A request with less time than this does not linger."""
PAUSE_S = 10.0
"""How long requests are sent alone after a node has rejected a whole group, as one without PublishMany does."""


@dataclass(slots=True, eq=False)
class _Waiter:
    request: Request
    size: int
    deadline: float
    response: asyncio.Future[Any]
    """The response, or None if the caller must send the request itself."""
    group: _Group | None = None


@dataclass(slots=True, eq=False)
class _Group:
    unanswered: int
    callers: int
    """The number of callers that have not returned yet."""
    sent_at: float
    task: asyncio.Task[None] | None = None


class GroupingSender:
    """Sends the Publish and Produce requests of one client."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._waiters: list[_Waiter] = []
        self._latest: _Group | None = None
        """The group that was sent last, until all its callers have returned."""
        self._flush_handle: asyncio.Handle | None = None
        self._paused_until = float("-inf")
        self._tasks: set[asyncio.Task[None]] = set()

    async def send[Reply: HasHeader](self, method: Method[Any, Reply], request: Request, timeout_ms: int) -> Reply:
        """Send `request` to any node, without retries. Raises RaftmqError."""
        self._router.metadata.check_loop()
        loop = asyncio.get_running_loop()
        now = loop.time()
        request.ClearField("timeout")
        if now < self._paused_until or (size := request.ByteSize()) > REQUEST_BYTES_MAX:
            return await self._send_alone(method, request, timeout_ms)
        waiter = _Waiter(request, size, now + timeout_ms / 1000, loop.create_future())
        self._waiters.append(waiter)
        if timeout_ms < SHORT_TIMEOUT_MS:
            self._flush_soon()
        elif self._flush_handle is None:
            if self._latest is None or now >= (until := self._latest.sent_at + LINGER_S):
                self._flush_soon()
            else:
                self._flush_handle = loop.call_at(until, self._flush)
        try:
            if (response := await waiter.response) is None:
                return await self._send_alone(method, request, _ms_until(waiter.deadline))
            return cast("Reply", response)
        finally:
            if waiter.group is not None:
                self._leave(waiter.group)

    async def _send_alone[Reply: HasHeader](
        self, method: Method[Any, Reply], request: Request, timeout_ms: int
    ) -> Reply:
        request.timeout.FromMilliseconds(timeout_ms)
        return await self._router.send_to_any_node(method, request, timeout_ms=timeout_ms, judge=lambda _: False)

    def _leave(self, group: _Group) -> None:
        group.callers -= 1
        if group.callers:
            return
        if group.unanswered and group.task is not None:
            group.task.cancel()  # nobody waits for the rest
        if group is self._latest:
            self._latest = None
            if self._waiters:
                self._flush_soon()

    def _flush_soon(self) -> None:
        """Flush after the tasks that are ready now, which may be about to publish too."""
        if self._flush_handle is not None:
            self._flush_handle.cancel()
        self._flush_handle = asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        waiters, self._waiters, self._flush_handle = self._waiters, [], None
        now = asyncio.get_running_loop().time()
        for members in _split([waiter for waiter in waiters if not waiter.response.done()], now):
            group = self._latest = _Group(len(members), len(members), now)
            for waiter in members:
                waiter.group = group
            if len(members) == 1:
                members[0].response.set_result(None)
            else:
                group.task = asyncio.create_task(self._send_group(group, members), name="raftmq-publishes")
                self._tasks.add(group.task)
                group.task.add_done_callback(self._tasks.discard)

    async def _send_group(self, group: _Group, members: list[_Waiter]) -> None:
        failure: Exception = Unavailable("the node ended the call without a result", outcome=Outcome.UNKNOWN)
        try:
            await self._call(group, members)
        except RaftmqError as error:
            failure = error if error.retriable else self._pause_after(error)
        except Exception as error:  # noqa: BLE001  the callers raise it
            failure = error
        finally:
            for waiter in members:
                if not waiter.response.done():
                    waiter.response.set_exception(failure.copy() if isinstance(failure, RaftmqError) else failure)

    def _pause_after(self, error: RaftmqError) -> Unavailable:
        """Return the error that makes each caller retry alone, which also renews a session that has expired."""
        self._paused_until = asyncio.get_running_loop().time() + PAUSE_S
        return Unavailable(f"several publishes could not be sent in one call: {error.message}", outcome=error.outcome)

    async def _call(self, group: _Group, members: list[_Waiter]) -> None:
        timeout_ms = _ms_until(min(waiter.deadline for waiter in members))
        message = exchanges_pb2.PublishManyRequest()
        message.timeout.FromMilliseconds(timeout_ms)
        for waiter in members:
            if isinstance(waiter.request, exchanges_pb2.PublishRequest):
                message.items.add(publish=waiter.request)
            else:
                message.items.add(produce=waiter.request)
        metadata = self._router.metadata
        responses = metadata.channels()[0].read(rpc_methods.PUBLISH_MANY, message, timeout_ms=timeout_ms)
        async with aclosing(responses):
            async for response in responses:
                for result in response.results:
                    group.unanswered -= 1
                    if not (future := members[result.position].response).done():
                        self._complete(future, result)

    def _complete(self, future: asyncio.Future[Any], result: exchanges_pb2.PublishManyResult) -> None:
        if result.HasField("error"):
            future.set_exception(grpc_status.from_message(result.error))
            return
        response = result.published if result.HasField("published") else result.produced
        self._router.metadata.image.check_cluster(response.header.cluster_id)
        future.set_result(response)


def _split(waiters: list[_Waiter], now: float) -> list[list[_Waiter]]:
    """Divide `waiters` into groups within the limits of a call.

    A call ends at the earliest deadline of its requests, so their timeouts may differ by a factor of two at most.
    """
    groups: list[list[_Waiter]] = []
    filling: dict[int, tuple[list[_Waiter], int]] = {}
    for waiter in waiters:
        magnitude = int((waiter.deadline - now) * 1000).bit_length()
        members, size = filling.get(magnitude, ([], 0))
        if not members or len(members) == REQUESTS_MAX or size + waiter.size > GROUP_BYTES_MAX:
            members, size = [], 0
            groups.append(members)
        members.append(waiter)
        filling[magnitude] = members, size + waiter.size
    return groups


def _ms_until(deadline: float) -> int:
    return max(1, round((deadline - asyncio.get_running_loop().time()) * 1000))
