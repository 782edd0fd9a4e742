"""One connection to a node: how much it carries, and whether it is busy or dead.

gRPC finds a dead connection by pings, but their answers wait behind all other data of the connection, for many seconds
if it is slow. So gRPC waits a minute for them (and the kernel, which sees every packet, cuts a connection whose packets
are not acknowledged). This module finds a frozen or disconnected node within seconds: while calls are open and no
answer comes, it sends the node a health check on a separate connection. If the node does not answer that either, the
connection is given up, with all its calls. ``Pace`` measures how fast it is, and so how long a large call may take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

if TYPE_CHECKING:
    from raftmq.common.tls.pem import Pems

SMALL_BYTES = 64 * 1024
"""Fewer bytes under way need no additional time, and say nothing about the speed of the connection."""
FIRST_BYTES_PER_S = 64 * 1024
"""Assumed speed of a connection that was not measured yet."""
MARGIN = 4
"""A connection may become this many times slower before its calls time out."""
MOST_MS = 300_000


class Pace:
    """Estimates the speed of a connection in one direction. The estimate falls slowly: where one partition takes long
    to answer, the answers of others show that the connection is fast.

    ``under_way``: bytes that may be on the connection now.
    """

    def __init__(self) -> None:
        self.under_way = 0
        self.bytes_per_s = float(FIRST_BYTES_PER_S)
        self.is_known = False

    def begin(self, size: int) -> int:
        """`size` more bytes are to be transferred: returns the milliseconds that they and all before may take."""
        self.under_way += size
        return self.load_ms

    @property
    def load_ms(self) -> int:
        """Milliseconds that the transfer of all bytes under way may take."""
        if self.under_way < SMALL_BYTES:
            return 0
        return min(int(MARGIN * 1000 * self.under_way / self.bytes_per_s), MOST_MS)

    def end(self, size: int) -> None:
        """The `size` bytes of a `begin` were transferred, or given up."""
        self.under_way -= size

    def carried(self, size: int, seconds: float) -> None:
        """`size` bytes were transferred in at most `seconds`: a part of this time was the node's."""
        if size >= SMALL_BYTES:
            seen = size / max(seconds, 0.001)
            self.bytes_per_s = max(seen, self.bytes_per_s + (seen - self.bytes_per_s) / 8)
            self.is_known = True

    def doubt(self) -> None:
        """A connection was given up. If the node was running after all, the connection must be very slow."""
        if self.under_way >= SMALL_BYTES:
            self.bytes_per_s, self.is_known = float(FIRST_BYTES_PER_S), True


QUIET_S = 5.0
"""After this time without an answer, the node is asked whether it is running."""
PATIENCE_MIN_S = 0.5
ASK_S, ASK_MAX_S = 2.5, 10.0
"""How long the node has to answer that question; the second number is the limit for a slow and busy connection."""
HEALTH = "/grpc.health.v1.Health/Check"

RECONNECT = "grpc.min_reconnect_backoff_ms"
"""Despite its name, this option also limits an attempt to connect."""

Options = tuple[tuple[str, int], ...]
Dial = Callable[[Options], grpc.aio.Channel]
"""Makes a channel to the node."""


class Method:
    """A method of a stub that is not bound to a connection. Each call goes to the connection that `choose` returns."""

    __slots__ = ("_choose", "kind", "name", "parse", "serialize")

    def __init__(self, choose: Callable[[], Link], kind: str, name: str, serialize: Any, parse: Any) -> None:
        self._choose = choose
        self.kind = kind
        self.name = name
        self.serialize = serialize
        self.parse = parse

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._choose().on(self)(*args, **options)


class Methods:
    """Takes the role of a channel for generated stubs."""

    def __init__(self, choose: Callable[[], Link]) -> None:
        self._choose = choose

    def unary_unary(self, name: str, request_serializer: Any, response_deserializer: Any, **_: Any) -> Any:
        return Method(self._choose, "unary_unary", name, request_serializer, response_deserializer)

    def stream_stream(self, name: str, request_serializer: Any, response_deserializer: Any, **_: Any) -> Any:
        return Method(self._choose, "stream_stream", name, request_serializer, response_deserializer)


class Link:
    """A connection to a node. `lost` is called once, when the node no longer answers; after that the link must not be
    used. `load_s`: seconds that the transfer of all bytes under way to and from the node may take."""

    def __init__(self, dial: Dial, options: Options, lost: Callable[[Link], None], load_s: Callable[[], float]) -> None:
        # Without this option, links to the same node would share a connection.
        self._options = (*options, ("grpc.use_local_subchannel_pool", 1))
        self._dial = dial
        self._lost = lost
        self._load_s = load_s
        self._methods: dict[Method, Any] = {}
        self.channel = dial(self._options)
        self.shown: Pems | None = None
        """The certificates with which it was made, or older ones."""
        self.calls = 0
        """Number of open calls."""
        self.is_lost = False
        self._is_awaited = False
        self._quiet_since = 0.0
        self._patience_s = QUIET_S
        # Invariant: while an answer is awaited, a timer runs or a health check is under way.
        self._timer: asyncio.TimerHandle | None = None
        self._asking: asyncio.Task[None] | None = None

    def on(self, method: Any) -> Any:
        """`method`, a `Method`, bound to this connection."""
        found = self._methods.get(method)
        if found is None:
            make = getattr(self.channel, method.kind)
            found = self._methods[method] = make(method.name, method.serialize, method.parse)
        return found

    def begin(self, patience_s: float | None = None) -> None:
        """A call begins. After `patience_s` without an answer (None: `QUIET_S`), the node is asked whether it runs."""
        loop = asyncio.get_running_loop()
        self.calls += 1
        if not self._is_awaited:
            self._is_awaited = True
            self._quiet_since = loop.time()
        if patience_s is not None and patience_s < self._patience_s:
            self._patience_s = max(patience_s, PATIENCE_MIN_S)
            self._stop_timer()
        if self._timer is None and self._asking is None:
            self._timer = loop.call_later(self._patience_s, self._look)

    def end(self, *, is_heard: bool) -> None:
        """A call is over. `is_heard`: because the node has answered."""
        self.calls -= 1
        if is_heard:
            self._heard()

    def _heard(self) -> None:
        self._quiet_since = asyncio.get_running_loop().time()
        self._is_awaited = self.calls > 0

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def close(self) -> None:
        """Close the connection and end its calls. Idempotent."""
        self._stop_timer()
        asking, self._asking = self._asking, None
        if asking is not None and asking is not asyncio.current_task():
            asking.cancel()
            await asyncio.wait({asking})
        await self.channel.close(grace=None)

    def _look(self) -> None:
        self._timer = None
        if not self._is_awaited:
            self._patience_s = QUIET_S
            return
        loop = asyncio.get_running_loop()
        left_s = self._quiet_since + self._patience_s - loop.time()
        if left_s > 0:
            self._timer = loop.call_later(left_s, self._look)
        else:
            self._asking = loop.create_task(self._ask(), name="raftmq-is-it-there")

    async def _ask(self) -> None:
        asked = asyncio.get_running_loop().time()
        limit_s = max(min(self._patience_s, ASK_S), min(self._load_s(), ASK_MAX_S))
        is_there = await answers(self._dial, self._options, limit_s)
        self._asking = None
        if is_there or self._quiet_since > asked:
            self._heard()
            self._look()
        else:
            self.is_lost = True
            self._lost(self)


async def answers(dial: Dial, options: Options, limit_s: float) -> bool:
    """Whether the node answers a health check within `limit_s`, on a connection of its own. A refused connection counts
    as an answer: if the node has ended, the connections to it end by themselves."""
    # An attempt to connect must not be given up before `limit_s`: that would look like a refused connection.
    patient = (*(option for option in options if option[0] != RECONNECT), (RECONNECT, 60_000))
    async with dial(patient) as channel:
        try:
            await channel.unary_unary(HEALTH, None, None)(b"", timeout=limit_s)
        except grpc.aio.AioRpcError as error:
            return error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
        return True
