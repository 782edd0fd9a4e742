"""Monitors one connection to a node: its throughput, and whether it is busy or dead.

gRPC detects dead connections with pings, but their replies queue behind all other data, for many seconds on a slow
connection. So gRPC waits a minute for them, while the kernel drops connections whose packets are not acknowledged.

This module detects a frozen or unreachable node within seconds. While calls are open and no response arrives, it sends
a health check on a separate connection. If that is not answered either, the connection is closed and its calls fail.
``ThroughputEstimator`` measures the connection's speed, which determines how long a large call may take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from raftmq.client.net.receive_streams import ReceiveStreams
from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyRpc, StreamMethod

if TYPE_CHECKING:
    from raftmq.common.tls.pem import Pems

SMALL_BYTES = 64 * 1024
"""With fewer bytes in flight, a call needs no extra time and says nothing about the connection's speed."""
FIRST_BYTES_PER_S = 64 * 1024
"""Assumed speed of a connection that was not measured yet."""
MARGIN = 4
"""A connection may become this many times slower before its calls time out."""
MOST_MS = 300_000


class ThroughputEstimator:
    """Estimates the speed of a connection in one direction.

    The estimate falls slowly, because when one partition responds slowly, the responses of others show that the
    connection is fast. ``in_flight`` is the number of bytes that may be on the connection now.
    """

    def __init__(self) -> None:
        self.in_flight = 0
        self.bytes_per_s = float(FIRST_BYTES_PER_S)
        self.is_known = False

    def begin(self, size: int) -> int:
        """Count `size` more bytes as in flight, and return the milliseconds to allow for transferring all such
        bytes.
        """
        self.in_flight += size
        return self.in_flight_transfer_ms

    @property
    def in_flight_transfer_ms(self) -> int:
        """The milliseconds that transferring all bytes in flight may take."""
        if self.in_flight < SMALL_BYTES:
            return 0
        return min(int(MARGIN * 1000 * self.in_flight / self.bytes_per_s), MOST_MS)

    def end(self, size: int) -> None:
        """Remove `size` bytes that were transferred or abandoned from the bytes in flight."""
        self.in_flight -= size

    def note_transfer(self, size: int, seconds: float) -> None:
        """Update the estimate with a transfer of `size` bytes. `seconds` includes the node's processing time."""
        if size >= SMALL_BYTES:
            seen = size / max(seconds, 0.001)
            self.bytes_per_s = max(seen, self.bytes_per_s + (seen - self.bytes_per_s) / 8)
            self.is_known = True

    def reset_estimate(self) -> None:
        """Reset the throughput estimate to its initial value after a connection was dropped during a large transfer.

        If the node was still running, the connection must be very slow.
        """
        if self.in_flight >= SMALL_BYTES:
            self.bytes_per_s = float(FIRST_BYTES_PER_S)
            self.is_known = True


QUIET_S = 5.0
"""After this time without a response, a health check is sent to the node."""
PROBE_AFTER_MIN_S = 0.5
PROBE_TIMEOUT_S, PROBE_TIMEOUT_MAX_S = 2.5, 10.0
"""The timeout of the health check, and its upper limit on a slow and busy connection."""
HEALTH = "/grpc.health.v1.Health/Check"

RECONNECT = "grpc.min_reconnect_backoff_ms"
"""Despite its name, this option also limits an attempt to connect."""

Options = tuple[tuple[str, int], ...]
Dial = Callable[[Options], grpc.aio.Channel]
"""A function that opens a channel to the node."""


class Link:
    """A connection to a node, with failure detection.

    `lost` is called once when the node stops responding, and the link must not be used afterwards. `load_s` returns the
    seconds that transferring all bytes in flight to and from the node may take.
    """

    def __init__(self, dial: Dial, options: Options, lost: Callable[[Link], None], load_s: Callable[[], float]) -> None:
        # Without this option, links to the same node would share a connection.
        self._options = (*options, ("grpc.use_local_subchannel_pool", 1))
        self._dial = dial
        self._on_lost = lost
        self._in_flight_transfer_s = load_s
        self._rpc_callables: dict[AnyRpc, Any] = {}
        self._receive_streams: ReceiveStreams | None = None
        self.channel = dial(self._options)
        self.shown: Pems | None = None
        """The certificates with which the connection was made, or older ones."""
        self.calls = 0
        """Number of open calls."""
        self.is_lost = False
        self._is_awaiting_response = False
        self._quiet_since = 0.0
        self._probe_after_s = QUIET_S
        # Invariant: while a response is awaited, a timer runs or a health check is in flight.
        self._silence_timer: asyncio.TimerHandle | None = None
        self._probe_task: asyncio.Task[None] | None = None

    def on(self, method: AnyRpc) -> Any:
        """Return a callable that invokes the gRPC method `method` over this connection."""
        stub = self._rpc_callables.get(method)
        if stub is None:
            make = self.channel.stream_stream if isinstance(method, StreamMethod) else self.channel.unary_unary
            stub = self._rpc_callables[method] = make(
                method.path, method.request.SerializeToString, method.response.FromString
            )
        return stub

    def receive_callable(self) -> ReceiveStreams:
        """Return a callable that sends Receive requests over this connection."""
        if self._receive_streams is None:
            self._receive_streams = ReceiveStreams(self.on(rpc_methods.RECEIVE), self.on(rpc_methods.WORK))
        return self._receive_streams

    def begin(self, probe_after_s: float | None = None) -> None:
        """Record the start of a gRPC call. If the node does not respond for `probe_after_s` seconds (by default
        `QUIET_S`), a health check is sent.
        """
        loop = asyncio.get_running_loop()
        self.calls += 1
        if not self._is_awaiting_response:
            self._is_awaiting_response = True
            self._quiet_since = loop.time()
        if probe_after_s is not None and probe_after_s < self._probe_after_s:
            self._probe_after_s = max(probe_after_s, PROBE_AFTER_MIN_S)
            self._stop_timer()
        if self._silence_timer is None and self._probe_task is None:
            self._silence_timer = loop.call_later(self._probe_after_s, self._check_silence)

    def end(self, *, is_heard: bool) -> None:
        """Record that a call has ended. `is_heard` means that the node responded."""
        self.calls -= 1
        if is_heard:
            self._note_activity()

    def _note_activity(self) -> None:
        self._quiet_since = asyncio.get_running_loop().time()
        self._is_awaiting_response = self.calls > 0

    def _stop_timer(self) -> None:
        if self._silence_timer is not None:
            self._silence_timer.cancel()
            self._silence_timer = None

    async def close(self) -> None:
        """Close the connection and end its calls. Idempotent."""
        self._stop_timer()
        if self._receive_streams is not None:
            self._receive_streams.close()
        probe = self._probe_task
        self._probe_task = None
        if probe is not None and probe is not asyncio.current_task():
            probe.cancel()
            await asyncio.wait({probe})
        await self.channel.close(grace=None)

    def _check_silence(self) -> None:
        self._silence_timer = None
        if not self._is_awaiting_response:
            self._probe_after_s = QUIET_S
            return
        loop = asyncio.get_running_loop()
        left_s = self._quiet_since + self._probe_after_s - loop.time()
        if left_s > 0:
            self._silence_timer = loop.call_later(left_s, self._check_silence)
        else:
            self._probe_task = loop.create_task(self._probe(), name="raftmq-is-it-there")

    async def _probe(self) -> None:
        probed_at = asyncio.get_running_loop().time()
        limit_s = max(min(self._probe_after_s, PROBE_TIMEOUT_S), min(self._in_flight_transfer_s(), PROBE_TIMEOUT_MAX_S))
        is_up = await is_responsive(self._dial, self._options, limit_s)
        self._probe_task = None
        if is_up or self._quiet_since > probed_at:
            self._note_activity()
            self._check_silence()
        else:
            self.is_lost = True
            self._on_lost(self)


async def is_responsive(dial: Dial, options: Options, limit_s: float) -> bool:
    """Return whether the node answers a health check within `limit_s`, on a separate connection.

    A refused connection counts as an answer, because the connections to a node that has exited close on their own.
    """
    # A connection attempt must not time out before `limit_s`, because that would look like a refused connection.
    probe_options = (*(option for option in options if option[0] != RECONNECT), (RECONNECT, 60_000))
    async with dial(probe_options) as channel:
        try:
            await channel.unary_unary(HEALTH, None, None)(b"", timeout=limit_s)
        except grpc.aio.AioRpcError as error:
            return error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
        return True
