"""Reserves memory for the records that other nodes return to calls that this node forwards.

A response's size is unknown until it arrives, and a long poll may get none for a minute. So a call reserves as much as
the latest response from its partition took, for as long as a response takes if records are ready. A read whose response
comes later or is larger, and does not fit then, drops it and is repeated into a reservation of the right size. Leased
messages are first released as undelivered, so that their lease does not run during that wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import partial

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyRpc
from raftmq.errors import RaftmqError
from raftmq.node.scheduling.memory_budget import UNCOUNTED_BYTES, MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, await_with_priority, is_budget_exhausted, pause
from raftmq.v1 import queue_pb2

RESERVED_S = 0.5
"""A call without a response after this time is taken to wait for records, and releases its reservation."""
SOURCES_MAX = 4_096
KEPT_BYTES = 256 * 1024
"""Leased messages that exceed their reservation by at most this are kept, because a release takes a log entry."""

Forward = Callable[[str, bytes], Awaitable[bytes]]
"""Sends a request for the method with the given path to the node that answers the call."""


class ForwardedResponses:
    def __init__(self, budget: MemoryBudget) -> None:
        self._memory_budget = budget
        self._sizes: dict[Hashable, int] = {}
        """The size of the latest response from each source, if that was not small. The oldest comes first."""

    async def receive(self, source: Hashable, forward: Forward, method: AnyRpc, request: bytes) -> bytes:
        """Forward `request`, and return its response. The call's deadline ends the waits for memory."""
        with Reservation(self._memory_budget, Purpose.RESPONSES) as memory:
            send = partial(forward, method.path, request)
            response = await _reserve_and_forward(memory, self._sizes.get(source, 0), send)
            size = len(response)
            self._remember_size(source, size)
            if method.reads and not memory.fits(size):
                del response
                response = await _reserve_and_forward(memory, size, send)
            elif method is rpc_methods.RECEIVE and size > memory.size + KEPT_BYTES and not memory.fits(size):
                tokens, acked = _tokens_and_acks_of(response)
                del response
                response = await _release_and_receive_again(memory, size, forward, request, tokens, acked)
            if is_budget_exhausted():
                memory.resize(len(response))
                await pause()
            return response

    def _remember_size(self, source: Hashable, size: int) -> None:
        self._sizes.pop(source, None)
        if size > UNCOUNTED_BYTES:
            self._sizes[source] = size
            if len(self._sizes) > SOURCES_MAX:
                del self._sizes[next(iter(self._sizes))]


def reserve_memory_until_sent(budget: MemoryBudget, flow: Flow, response: bytes) -> None:
    """Count a response to another node until the current task, which sends it, has ended."""
    if len(response) > UNCOUNTED_BYTES and (task := asyncio.current_task()) is not None:
        unsent = Reservation(budget, Purpose.RESPONSES, flow)
        unsent.resize(len(response))
        task.add_done_callback(lambda _: unsent.release())


def _tokens_and_acks_of(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the tokens in a response to Receive, and a response that has only the results of its acknowledgements."""
    response = queue_pb2.ReceiveResponse.FromString(data)
    acked = queue_pb2.ReceiveResponse(acked=response.acked if response.HasField("acked") else None)
    return [message.token for message in response.messages], acked.SerializeToString()


async def _release_and_receive_again(
    memory: Reservation, size: int, forward: Forward, data: bytes, tokens: list[bytes], acked: bytes
) -> bytes:
    request = queue_pb2.ReceiveRequest.FromString(data)
    release = queue_pb2.ReleaseRequest(topic=request.topic, group=request.group, tokens=tokens, undelivered=True)
    request.ClearField("acks")
    request.ClearField("max_wait")
    request.reuse_attempt_id = bool(request.attempt_id)
    try:
        await forward(rpc_methods.RELEASE.path, release.SerializeToString())
        await memory.acquire(size)
        return await forward(rpc_methods.RECEIVE.path, request.SerializeToString()) + acked
    except RaftmqError:
        if acked:  # A retry of the whole call would report them as rejected.
            return acked
        raise


async def _reserve_and_forward(memory: Reservation, size: int, forward: Callable[[], Awaitable[bytes]]) -> bytes:
    if not size:
        return await await_with_priority(forward())
    await memory.acquire(size)
    timer = asyncio.get_running_loop().call_later(RESERVED_S, memory.release)
    try:
        return await await_with_priority(forward())
    finally:
        timer.cancel()
