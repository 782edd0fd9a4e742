"""Simulates the gRPC Work stream on which ``ReceiveStreams`` sends Receive calls to the real handler of a node.

Each request and its response travel as one ``network.Call``, so they suffer the same faults as unary calls. The handler
is a separate task on the node, which runs from the first request until it fails or the client cancels the stream.
"""

from __future__ import annotations

import asyncio

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.testing.sim.world.network import Network
from raftmq.testing.sim.world.node import NodeProcess
from raftmq.testing.sim.world.process import Process
from raftmq.v1 import queue_pb2

TIMEOUT_S = 3_600.0
"""A stream has no deadline. This timeout is longer than any run, so the client must enforce its own."""


class SimWorkStream:
    """The client's end of a Work stream, with the methods of ``grpc.aio.StreamStreamCall`` that the client uses."""

    def __init__(self, network: Network, process: Process, node: NodeId) -> None:
        self._network = network
        self._process = process
        self._node = node
        self._request = b""
        self._handler: _ServerStream | None = None
        self._is_reset = False
        """Whether the client's cancellation has reached the node."""

    async def write(self, request: queue_pb2.WorkRequest) -> None:
        """Store the request, which the next `read` sends."""
        self._request = request.SerializeToString()

    async def read(self) -> queue_pb2.WorkResponse:
        """Send the stored request, and return its response. Raises RaftmqError."""
        counts = self._network.stream_receives
        is_reused = self._handler is not None
        try:
            data = await self._network.call(self._process, self._node, self._serve, TIMEOUT_S)
        except RaftmqError:
            counts["stream receives failed"] += 1
            raise
        except asyncio.CancelledError:
            counts["stream receives timed out or cancelled"] += 1
            raise
        counts["stream receives answered"] += 1
        counts["stream receives answered on a reused stream"] += is_reused
        return queue_pb2.WorkResponse.FromString(data)

    def done(self) -> bool:
        """Return whether the client knows that the stream has ended, because the node is down and the link is not cut.

        In all other cases, only the next request shows that a stream is broken.
        """
        return (
            self._network.find(self._node) is None and self._network.find_cut(self._process.number, self._node) is None
        )

    def cancel(self) -> None:
        """Reset the stream, which cancels its handler after the network's latency."""
        self._network.after_latency(self._reset)

    def _reset(self) -> None:
        self._is_reset = True
        if self._handler is not None:
            self._handler.process.post(self._handler.task.cancel)

    async def _serve(self, target: NodeProcess) -> bytes:
        if self._is_reset or (self._handler is not None and self._handler.process is not target):
            raise grpc_status.decode("UNAVAILABLE", "the stream was reset", ())
        self._handler = self._handler or _ServerStream(target)
        return await self._handler.answer(self._request)


class _ServerStream:
    """The node's end of a Work stream. It belongs to one process, so it does not survive a restart."""

    def __init__(self, process: NodeProcess) -> None:
        self.process = process
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._results: asyncio.Queue[bytes | RaftmqError] = asyncio.Queue()
        self.task = process.loop.create_task(self._run())

    async def answer(self, request: bytes) -> bytes:
        """Pass a request to the handler, and return its response. Raises the RaftmqError that ended the stream."""
        self._requests.put_nowait(request)
        result = await self._results.get()
        if isinstance(result, RaftmqError):
            raise result
        return result

    def __aiter__(self) -> _ServerStream:
        return self

    async def __anext__(self) -> bytes:
        return await self._requests.get()

    async def _run(self) -> None:
        try:
            await self.process.serve_bidirectional_stream(rpc_methods.WORK.path, self, self._results.put)
        except RaftmqError as error:
            self._results.put_nowait(error)
        except Exception as bug:  # noqa: BLE001  an unhandled error in a stream's handler fails the run
            self.process.loop.failures.append(bug)
