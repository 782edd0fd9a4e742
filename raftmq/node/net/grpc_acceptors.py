"""Accepts many gRPC calls of a method in one pass of the event loop.

gRPC's asyncio server asks its core for one call of each method at a time, and needs six passes and a round trip through
another thread before it asks again. A busy node would accept only a few hundred calls a second. The others would wait
in the core in the order of their arrival, where the scheduler cannot tell a flood from a quiet client.

Accepting a call costs a fraction of starting it. So the acceptors multiply during a flood, and move the calls to a
``CallQueue``, which starts them in a fair order.

gRPC has no option for this, so the acceptors use its private functions, as its own loop does. If a release changes
their parameters, only gRPC's own loop accepts calls, the node logs a warning, and a test fails.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import Any, cast

import grpc
import structlog
from grpc import aio

from raftmq.node.net.grpc_internals import can_accept_calls, core
from raftmq.node.net.interceptor import CallInterceptor, Handler

_log = structlog.get_logger(__name__)

ACCEPTORS, ACCEPTORS_MAX = 32, 512
"""The calls of one method that a pass can accept: once the method is in use, and during a flood. Accepting is not
scheduled, so this bounds the time that it takes."""


class Acceptors:
    """Accepts calls beside gRPC's own loop, and passes them through `interceptor`."""

    def __init__(self, interceptor: CallInterceptor) -> None:
        self._interceptors = (interceptor,)
        self._queue = interceptor.queue
        self._is_closed = False
        self._count_by_method: Counter[str] = Counter()
        """The acceptors of each method. Each is one request to the core for the next call."""
        self._calls: set[asyncio.Task[None]] = set()

    def start(self, server: aio.Server, handlers: Mapping[str, Handler]) -> None:
        """Accept calls of a running server. `handlers` are its registered methods, by path."""
        self._is_closed = False
        self._loop = asyncio.get_running_loop()
        if not can_accept_calls(server):
            _log.warning("grpc calls are not accepted fairly", grpcio=grpc.__version__)
            return
        self._server = cast(Any, server)._server
        self._resolver = core._MethodResolver([], dict(handlers))
        for path in handlers:
            self._add_acceptor(path)

    def close(self) -> None:
        """Ask for no further calls. Call this before the server stops, which frees its core."""
        self._is_closed = True

    def _add_acceptor(self, path: str) -> None:
        if not self._is_closed:
            self._count_by_method[path] += 1
            self._resume_accept_request(path, self._server._request_registered_call(path.encode()))

    def _resume_accept_request(self, path: str, request: Coroutine[Any, None, Any], _done: object = None) -> None:
        """Run a request without a task. It cannot be cancelled, so hundreds remain after a flood until calls come."""
        self._count_by_method[path] -= 1
        try:
            request.send(None).add_done_callback(partial(self._resume_accept_request, path, request))
        except StopIteration as accepted:
            call = accepted.value
        except core._RequestCallError:
            return
        else:
            self._count_by_method[path] += 1
            return
        is_backlog = self._queue.add(path, partial(self._peer, call), partial(self._start_call, path, call))
        wanted = ACCEPTORS_MAX if is_backlog else ACCEPTORS
        for _ in range(min(2, wanted - self._count_by_method[path])):
            self._add_acceptor(path)

    def _peer(self, call: Any) -> str:
        return str(core._ServicerContext(call, None, None, self._loop).peer())

    def _start_call(self, path: str, call: Any) -> asyncio.Task[None]:
        serving = core._handle_rpc(path, self._resolver, self._interceptors, call, self._loop, False)
        task: asyncio.Task[None] = self._loop.create_task(core._schedule_rpc_coro(serving, call, self._loop, path))
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task
