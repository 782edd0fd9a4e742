"""Lets a simulated worker use the push mode of the Work stream: a subscription, credit, and settlements on the stream.

``raftmq.client`` does not use that mode, so a channel translates its calls. A Receive call grants credit and returns
the next pushed response, and a settlement travels on a stream. The worker and its history stay the same, and so do the
invariants that judge them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

from raftmq.client.client import Client
from raftmq.client.net.connection import Address, CallSize, ConnectionPool
from raftmq.client.retry import RetryPolicy
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import NodeId
from raftmq.common.rpc import AnyMethod
from raftmq.errors import RaftmqError
from raftmq.testing.sim.world.client import SimChannel
from raftmq.testing.sim.world.node import CLIENT_PORT, NodeProcess
from raftmq.testing.sim.world.work_stream import TIMEOUT_S
from raftmq.v1 import queue_pb2

if TYPE_CHECKING:
    from raftmq.testing.sim.world.cluster import SimCluster
    from raftmq.testing.sim.world.network import Network
    from raftmq.testing.sim.world.process import Process

SETTLEMENTS: dict[AnyMethod, str] = {
    rpc_methods.ACK: "ack",
    rpc_methods.RELEASE: "release",
    rpc_methods.RETRY: "retry",
    rpc_methods.PARK: "park",
    rpc_methods.EXTEND: "extend",
    rpc_methods.ACK_AND_PUBLISH: "ack_and_publish",
}
"""The field of ``WorkRequest`` that carries each call."""
WAIT_MIN_S = 0.02
"""How long a Receive call without ``max_wait`` waits, because a stream never reports that the queue is empty."""

Serve = Callable[[NodeProcess], Awaitable[bytes]]


def push_client(cluster: SimCluster, process: Process) -> Client:
    """Create a client in `process` whose queue workers use push mode."""

    def connect(address: Address) -> PushChannel:
        return PushChannel(cluster.network, process, NodeId(address.port - CLIENT_PORT))

    addresses = ",".join(f"n{node}:{CLIENT_PORT + node}" for node in cluster.nodes)
    retry = RetryPolicy(rng=process.rng)
    pool = ConnectionPool(None, connect)
    return Client(addresses, connect_timeout_ms=20_000, retry=retry, address_map=None, pool=pool)


class PushChannel(SimChannel):
    """A channel to one node, with a Work stream for each partition that the worker receives from."""

    def __init__(self, network: Network, process: Process, node: NodeId) -> None:
        super().__init__(network, process, node)
        self._streams: dict[int, _Stream] = {}

    async def call(self, method: AnyMethod, request: Any, *, timeout_ms: int, load: CallSize | None = None) -> Any:
        """Make the call on a stream if it is a Receive call, or a settlement while a stream is open."""
        stream = next((stream for stream in self._streams.values() if stream.is_open), None)
        with self._marking_node_on_failure():
            if method is rpc_methods.RECEIVE:
                return await self._receive(request)
            if method in SETTLEMENTS and stream is not None:
                return await stream.settle(method, request, timeout_ms)
        return await super().call(method, request, timeout_ms=timeout_ms, load=load)

    async def _receive(self, request: queue_pb2.ReceiveRequest) -> queue_pb2.ReceiveResponse:
        stream = self._streams.get(request.partition)
        if stream is not None and (request.leave or not stream.is_open or stream.worker != request.worker):
            self._streams.pop(request.partition).half_close()
        if request.leave:
            return queue_pb2.ReceiveResponse()
        if request.partition not in self._streams:
            send = partial(self._network.call, self._process, self._node, timeout_s=TIMEOUT_S)
            self._streams[request.partition] = _Stream(send, request, self._network.stream_receives)
        wait_s = max(WAIT_MIN_S, request.max_wait.ToMilliseconds() / 1000)
        return await self._streams[request.partition].receive(request.max_messages, wait_s)

    async def close(self) -> None:
        for stream in self._streams.values():
            stream.half_close()


class _Stream:
    """The client's end of a stream. Each message travels as one ``network.Call``, and one at a time in each direction,
    so a fault stalls or ends the stream but never reorders it or leaves a gap.
    """

    def __init__(
        self, send: Callable[[Serve], Awaitable[bytes]], receive: queue_pb2.ReceiveRequest, counts: Counter[str]
    ) -> None:
        self.worker = receive.worker
        self.is_open = True
        self._send = send
        self._counts = counts
        self._loop = asyncio.get_running_loop()
        self._handler = _ServerStream()
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._credit_grant_times: deque[float] = deque()
        """When each unspent message of credit was granted."""
        self._pushed_responses: asyncio.Queue[tuple[queue_pb2.ReceiveResponse, float] | RaftmqError] = asyncio.Queue()
        """The unread responses, each with the earliest time at which its lease can have begun."""
        self._pending_settlements: dict[int, asyncio.Future[queue_pb2.VerdictResult]] = {}
        self._correlation_ids = count(1)
        first = queue_pb2.WorkRequest(subscription=receive)
        first.subscription.ClearField("attempt_id")
        first.subscription.ClearField("acks")  # the client sends them again if the response does not confirm them
        self._write(first)
        self._tasks = [
            self._loop.create_task(self._repeat_until_error(work)) for work in (self._write_next, self._read_next)
        ]

    async def receive(self, messages: int, wait_s: float) -> queue_pb2.ReceiveResponse:
        """Top up the credit to `messages`, and return the next pushed response, or an empty one after `wait_s`."""
        began = self._loop.time()
        if self._pushed_responses.empty() and (missing := messages - len(self._credit_grant_times)) > 0:
            self._credit_grant_times += [began] * missing
            self._write(queue_pb2.WorkRequest(credit=queue_pb2.WorkCredit(messages=missing)))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                pushed = await self._pushed_responses.get()
            if isinstance(pushed, RaftmqError):
                raise pushed
            response, leased = pushed
            response.waited.FromMicroseconds(int((leased - began) * 1e6) - 1000)  # negative if it was pushed earlier
            return response
        return queue_pb2.ReceiveResponse()

    async def settle(self, method: AnyMethod, request: Any, timeout_ms: int) -> Any:
        """Send a settlement, and return its result as the response of the unary call."""
        number = next(self._correlation_ids)
        waiting = self._pending_settlements[number] = self._loop.create_future()
        self._write(queue_pb2.WorkRequest(correlation_id=number, **{SETTLEMENTS[method]: request}))
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                result = await waiting
        except TimeoutError:
            self._reset_with_error(grpc_status.decode("UNAVAILABLE", "the stream has stalled", ()))
            raise grpc_status.decode("DEADLINE_EXCEEDED", "no answer", ()) from None
        if result.HasField("error"):
            raise grpc_status.from_message(result.error)
        self._counts[f"push streams: {SETTLEMENTS[method]}"] += 1
        self._counts["push streams: settlements refused"] += len(result.failures)
        result.ClearField("correlation_id")
        return method.response(**{field.name: value for field, value in result.ListFields()})

    def half_close(self) -> None:
        """Send nothing more. The node ends the stream once it has answered the settlements in flight."""
        self.is_open = False
        self._requests.put_nowait(b"")

    def _write(self, request: queue_pb2.WorkRequest) -> None:
        self._requests.put_nowait(request.SerializeToString())

    async def _write_next(self) -> None:
        await self._send(partial(self._handler.write, await self._requests.get()))

    async def _read_next(self) -> None:
        response = queue_pb2.WorkResponse.FromString(await self._send(self._handler.read))
        if response.HasField("verdict"):
            waiting = self._pending_settlements.pop(response.verdict.correlation_id)
            if not waiting.done():
                waiting.set_result(response.verdict)
            return
        pushed = len(response.messages.messages)
        assert 0 < pushed <= len(self._credit_grant_times), (
            f"{pushed} messages were pushed on a credit of {len(self._credit_grant_times)}"
        )
        self._counts["push streams: messages"] += pushed
        granted = max(self._credit_grant_times.popleft() for _ in range(pushed))
        self._pushed_responses.put_nowait(
            (response.messages, granted + response.messages.waited.ToMilliseconds() / 1000)
        )

    async def _repeat_until_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            while True:
                await work()
        except RaftmqError as error:
            self._reset_with_error(error)
        except Exception as bug:  # noqa: BLE001  nobody awaits this task, so a callback fails the run
            self._loop.call_soon(_raise, bug)

    def _reset_with_error(self, error: RaftmqError) -> None:
        """Reset the stream. Whatever the error, the settlements in flight may have been applied."""
        self.is_open = False
        self._pushed_responses.put_nowait(error)
        for waiting in self._pending_settlements.values():
            if not waiting.done():
                waiting.set_exception(_stream_reset_error())
        for task in self._tasks:
            task.cancel()


class _ServerStream:
    """The node's end of a stream. It belongs to one process, so it does not survive a restart."""

    def __init__(self) -> None:
        self._process: NodeProcess | None = None
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._responses: asyncio.Queue[bytes | RaftmqError] = asyncio.Queue()

    async def write(self, request: bytes, target: NodeProcess) -> bytes:
        """Pass on a request. An empty one closes the client's side."""
        self._attach_to_process(target)
        self._requests.put_nowait(request)
        return b""

    async def read(self, target: NodeProcess) -> bytes:
        """Return the next response, or raise the error that ended the stream. Cancelling this resets the stream."""
        self._attach_to_process(target)
        try:
            response = await self._responses.get()
        except asyncio.CancelledError:
            self._task.cancel()
            raise
        if isinstance(response, RaftmqError):
            raise response
        return response

    def _attach_to_process(self, target: NodeProcess) -> None:
        if self._process is None:
            self._process, self._task = target, target.loop.create_task(self._serve(target))
        if self._process is not target:
            raise _stream_reset_error()

    async def _serve(self, target: NodeProcess) -> None:
        async def requests() -> AsyncIterator[bytes]:
            while request := await self._requests.get():
                yield request

        try:
            await target.serve_bidirectional_stream(rpc_methods.WORK.path, requests(), self._responses.put)
            self._responses.put_nowait(_stream_reset_error())
        except RaftmqError as error:
            self._responses.put_nowait(error)
        except Exception as bug:  # noqa: BLE001  an unhandled error in a stream's handler fails the run
            target.loop.failures.append(bug)


def _stream_reset_error() -> RaftmqError:
    return grpc_status.decode("UNAVAILABLE", "the stream was reset", ())


def _raise(error: Exception) -> None:
    raise error
