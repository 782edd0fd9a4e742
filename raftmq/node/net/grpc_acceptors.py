"""Accepts many gRPC calls of a method in one pass of the event loop.

gRPC's asyncio server asks its core for one call of each method at a time, and needs six passes and a round trip through
another thread before it asks again. A busy node would accept only a few hundred calls a second. The others would wait
in the core in the order of their arrival, where the scheduler cannot tell a flood from a quiet client.

gRPC has no option for this, so the acceptors use its private functions, as its own loop does. If a release changes
their parameters, only gRPC's own loop accepts calls, and a test fails.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Mapping
from importlib import import_module
from operator import attrgetter
from typing import Any

from grpc import aio

from raftmq.node.background_tasks import supervised
from raftmq.node.net.interceptor import CallInterceptor, Handler

ACCEPTORS = 32
"""The calls of one method that a pass can accept. Accepting is not scheduled, so this bounds the time that it takes."""

_core: Any = import_module("grpc._cython.cygrpc")
_PARAMETERS = {
    "AioServer._request_registered_call": "self method",
    "_handle_rpc": "method_name method_resolver interceptors rpc_state loop concurrency_exceeded",
    "_schedule_rpc_coro": "rpc_coro rpc_state loop method_name",
}


class Acceptors:
    """Accepts calls beside gRPC's own loop, and passes them through `interceptor`."""

    def __init__(self, interceptor: CallInterceptor) -> None:
        self._interceptors = (interceptor,)
        self._is_closed = False
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, server: aio.Server, handlers: Mapping[str, Handler]) -> None:
        """Accept calls of a running server. `handlers` are its registered methods, by path."""
        self._is_closed = False
        try:
            found = {name: " ".join(inspect.signature(attrgetter(name)(_core)).parameters) for name in _PARAMETERS}
            details = attrgetter("_server")(server), _core._MethodResolver([], dict(handlers)), _core._RequestCallError
        except (AttributeError, TypeError, ValueError):
            return
        if found == _PARAMETERS:
            self._tasks |= {supervised(self._accept(path, *details), "acceptor") for path in [*handlers] * ACCEPTORS}

    def close(self) -> None:
        """Ask for no further calls. Call this before the server stops, which frees its core."""
        self._is_closed = True

    async def _accept(self, path: str, server: Any, resolver: Any, shut_down: type[Exception]) -> None:
        loop, method = asyncio.get_running_loop(), path.encode()
        while not self._is_closed:
            try:
                call = await server._request_registered_call(method)
            except shut_down:
                return
            serving = _core._handle_rpc(path, resolver, self._interceptors, call, loop, False)
            task = loop.create_task(_core._schedule_rpc_coro(serving, call, loop, path))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            del call, serving, task  # they would stay in memory until the next call
