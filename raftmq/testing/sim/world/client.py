"""Runs the real ``raftmq.client`` over the simulated network in place of sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from raftmq.client.client import Client
from raftmq.client.net.connection import Address, CallSize, ConnectionPool, NodeChannel
from raftmq.client.net.produce_stream import Abandon, Done
from raftmq.client.net.receive_streams import ReceiveStreams
from raftmq.client.retry import RetryPolicy
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.ids import NodeId
from raftmq.common.rpc import AnyMethod, StreamMethod
from raftmq.errors import Outcome, RaftmqError, Unavailable
from raftmq.testing.sim.world.network import Network
from raftmq.testing.sim.world.node import CLIENT_PORT, NodeProcess
from raftmq.testing.sim.world.process import Process
from raftmq.testing.sim.world.response_stream import ResponseStream
from raftmq.testing.sim.world.work_stream import SimWorkStream

STREAM_DELAY_MAX_S = 0.15


class SimChannel(NodeChannel):
    """A channel to one node, without gRPC."""

    def __init__(self, network: Network, process: Process, node: NodeId, *, receive_streams: bool = False) -> None:
        """Create a channel. With `receive_streams`, Receive calls go through ``ReceiveStreams``, as in production."""
        self._avoid_until = 0.0
        self._network = network
        self._process = process
        self._node = node
        self._receive_streams = ReceiveStreams(self._unary_receive, self._open_work_stream) if receive_streams else None

    @property
    def boot(self) -> int:
        """The boot count of the process that now runs on the node, or 0 if there is none."""
        process = self._network.find(self._node)
        return 0 if process is None else process.info.boot

    async def call(self, method: AnyMethod, request: Any, *, timeout_ms: int, load: CallSize | None = None) -> Any:
        """Send a request over the simulated network, and return the response. Latency does not depend on its size."""
        if self._receive_streams is not None and method is rpc_methods.RECEIVE:
            with self._marking_node_on_failure():
                return await self._receive_streams(request, timeout=timeout_ms / 1000, metadata=None)
        return await self._unary_call(method, request, timeout_ms)

    async def _unary_receive(self, request: Any, *, timeout: float, metadata: None) -> Any:
        return await self._unary_call(rpc_methods.RECEIVE, request, round(timeout * 1000))

    def _open_work_stream(self, *, metadata: None) -> SimWorkStream:
        return SimWorkStream(self._network, self._process, self._node)

    async def _unary_call(self, method: AnyMethod, request: Any, timeout_ms: int) -> Any:
        data = request.SerializeToString()

        async def serve(target: NodeProcess) -> bytes:
            return await target.serve_client(method.path, data, timeout_ms)

        return method.response.FromString(await self._call_over_network(serve, timeout_ms))

    async def produce(self, request: Any, *, timeout_ms: int, load: CallSize | None = None) -> Any:
        """Send a produce request over the simulated network. Each is a separate call, so it may overtake an earlier
        one.
        """
        return await self.call(rpc_methods.PRODUCE, request, timeout_ms=timeout_ms)

    def submit(self, request: Any, timeout_ms: int, done: Done) -> Abandon:
        """Start a produce request, and pass its response or error to `done`. Return a function that cancels the
        request.
        """
        results = [done]

        def end(result: Any) -> None:
            if results:
                results.pop()(result)

        async def send() -> None:
            try:
                end(await self.produce(request, timeout_ms=timeout_ms))
            except RaftmqError as error:
                end(error)

        def abandon() -> None:
            task.cancel()
            end(Unavailable("the request was cancelled", outcome=Outcome.UNKNOWN))

        request.timeout.FromMilliseconds(timeout_ms)
        task = self._process.loop.create_task(send())
        return abandon

    async def read(self, method: StreamMethod[Any, Any], request: Any, *, timeout_ms: int) -> AsyncGenerator[Any]:
        """Call a server-streaming method over the simulated network, and yield its responses.

        Downloads that are opened together start at different times, so they see different states of the cluster. Their
        responses travel together, after the node has sent the last one.
        """
        if method.produces:
            stream = ResponseStream(method.path, request.SerializeToString())
            loop = self._process.loop
            deadline = loop.time() + timeout_ms / 1000
            try:
                while data := await self._call_over_network(stream.next_response, timeout_ms):
                    yield method.response.FromString(data)
                    timeout_ms = max(1, int((deadline - loop.time()) * 1000))
            finally:
                self._network.after_latency(stream.reset)
            return
        await asyncio.sleep(self._process.rng.random() * STREAM_DELAY_MAX_S)
        answers: list[bytes] = []

        async def serve(target: NodeProcess) -> bytes:
            answers.extend(await target.serve_client_stream(method.path, request.SerializeToString()))
            return b""

        await self._call_over_network(serve, timeout_ms)
        for answer in answers:
            yield method.response.FromString(answer)

    async def _call_over_network(self, serve: Callable[[NodeProcess], Awaitable[bytes]], timeout_ms: int) -> bytes:
        with self._marking_node_on_failure():
            return await self._network.call(self._process, self._node, serve, timeout_ms / 1000)

    @contextmanager
    def _marking_node_on_failure(self) -> Iterator[None]:
        """Mark the node as failed if the block raises a transport error."""
        try:
            yield
        except RaftmqError as error:
            if grpc_status.is_transport_error(error) or (
                isinstance(error, Unavailable) and error.message.startswith("no connection")
            ):
                self._note_failure()
            raise

    async def close(self) -> None:
        """Close the idle Work streams. There is no connection to close."""
        if self._receive_streams is not None:
            self._receive_streams.close()


def sim_client(
    network: Network, process: Process, nodes: Iterable[int], rng: Random, *, receive_streams: bool = False
) -> Client:
    """Create a ``raftmq.Client`` that runs in `process` and knows all `nodes`."""

    def connect(address: Address) -> SimChannel:
        if asyncio.get_running_loop() is not process.loop:
            raise RuntimeError(
                "the client of a simulated cluster works only in the cluster's own event loop: make the test a plain "
                "function, and hand its coroutine to `cluster.run(...)`"
            )
        return SimChannel(network, process, NodeId(address.port - CLIENT_PORT), receive_streams=receive_streams)

    pool = ConnectionPool(None, connect)
    addresses = ",".join(f"n{node}:{CLIENT_PORT + node}" for node in nodes)
    return Client(addresses, connect_timeout_ms=20_000, retry=RetryPolicy(rng=rng), address_map=None, pool=pool)
