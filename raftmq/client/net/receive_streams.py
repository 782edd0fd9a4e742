"""Sends the Receive requests of busy queue workers on Work streams, which take much less time than unary calls.

A stream is reused like an HTTP keep-alive connection. It carries one request at a time, and an error, a timeout or a
cancellation ends it. So a request has the same results on a stream as in a unary call.

A stream is opened only after the node has offered it in a response that left messages in the queue. Long polls are
unary calls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftmq.client.net.login import Metadata
from raftmq.common import grpc_status
from raftmq.v1 import queue_pb2

STREAMS_MAX = 64
"""The maximum number of idle streams on a connection. Further workers and partitions use unary calls."""
IDLE_S = 1.0
"""A stream that has not been used for between one and two times this long is closed."""
AVOID_S = 60.0
"""How long only unary calls are used after a stream has timed out. A proxy may not support streams."""

Key = tuple[str, str, str, int]
"""The topic, queue group, worker and partition of a stream's requests."""


@dataclass(slots=True)
class _Stream:
    metadata: Metadata | None
    """The credentials with which the stream is opened."""
    call: Any = None
    """The gRPC call, or None until the first request."""
    is_recent: bool = True
    """Whether the stream was used since the last check for idle streams."""

    def close(self) -> None:
        if self.call is not None:
            self.call.cancel()


class ReceiveStreams:
    """Stands in for the gRPC method Receive on one connection. `receive` and `work` are that connection's methods."""

    def __init__(self, receive: Callable[..., Any], work: Callable[..., Any]) -> None:
        self._receive = receive
        self._work_stream_rpc = work
        self._idle_streams: dict[Key, _Stream] = {}
        """The streams that have no request in flight."""
        self._idle_close_timer: asyncio.TimerHandle | None = None
        self._avoid_until = 0.0

    async def __call__(
        self, request: queue_pb2.ReceiveRequest, *, timeout: float, metadata: Metadata | None
    ) -> queue_pb2.ReceiveResponse:
        """Send `request`, and return its response. Raises AioRpcError or RaftmqError."""
        key = (request.topic, request.group, request.worker, request.partition)
        stream = None if request.max_wait.ByteSize() else self._take_idle_stream(key, metadata)
        if stream is not None:
            response = await self._send_and_receive(stream, request, timeout)
        else:
            response = await self._receive(request, timeout=timeout, metadata=metadata)
            stream = _Stream(metadata) if response.ready else None
        if stream is not None:
            self._keep_or_close(key, stream, is_offered=response.offers_stream)
        return response

    def close(self) -> None:
        """Close the idle streams. The others end with the connection."""
        if self._idle_close_timer is not None:
            self._idle_close_timer.cancel()
        while self._idle_streams:
            self._idle_streams.popitem()[1].close()

    def _take_idle_stream(self, key: Key, metadata: Metadata | None) -> _Stream | None:
        """Remove and return the idle stream for `key`, unless it has ended or has outdated credentials."""
        stream = self._idle_streams.pop(key, None)
        if stream is not None and (stream.metadata is not metadata or (stream.call is not None and stream.call.done())):
            stream.close()
            return None
        return stream

    async def _send_and_receive(
        self, stream: _Stream, request: queue_pb2.ReceiveRequest, timeout_s: float
    ) -> queue_pb2.ReceiveResponse:
        message = queue_pb2.WorkRequest(receive_timeout_ms=max(1, int(timeout_s * 1000)))
        message.subscription.CopyFrom(request)
        if stream.call is None:
            stream.call = self._work_stream_rpc(metadata=stream.metadata)
        try:
            async with asyncio.timeout(timeout_s):
                with contextlib.suppress(asyncio.InvalidStateError):  # the stream has ended, and `read` says why
                    await stream.call.write(message)
                response = await stream.call.read()
        except TimeoutError:
            stream.close()
            self._avoid_until = asyncio.get_running_loop().time() + AVOID_S
            raise grpc_status.timeout_error("timed out waiting for a response") from None
        except BaseException:
            stream.close()
            raise
        if not isinstance(response, queue_pb2.WorkResponse):
            raise grpc_status.stream_closed_error()
        return response.messages

    def _keep_or_close(self, key: Key, stream: _Stream, *, is_offered: bool) -> None:
        """Keep `stream` for the next request with this key if possible, and close it otherwise."""
        loop = asyncio.get_running_loop()
        if (
            not is_offered
            or key in self._idle_streams
            or len(self._idle_streams) >= STREAMS_MAX
            or loop.time() < self._avoid_until
        ):
            stream.close()
            return
        stream.is_recent = True
        self._idle_streams[key] = stream
        self._idle_close_timer = self._idle_close_timer or loop.call_later(IDLE_S, self._close_unused)

    def _close_unused(self) -> None:
        for key, stream in list(self._idle_streams.items()):
            if not stream.is_recent:
                self._idle_streams.pop(key).close()
            stream.is_recent = False
        self._idle_close_timer = (
            asyncio.get_running_loop().call_later(IDLE_S, self._close_unused) if self._idle_streams else None
        )
