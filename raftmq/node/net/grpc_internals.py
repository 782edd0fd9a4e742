"""The private parts of grpcio that raftmq uses. If a release changes them, raftmq does without, and a test fails."""

from __future__ import annotations

import inspect
from importlib import import_module
from operator import attrgetter
from typing import Any, cast

from grpc import aio

core: Any = import_module("grpc._cython.cygrpc")

CALL_IS_GONE = cast(Any, aio).InternalError, getattr(core, "_ServerStoppedError", aio.AbortError)
"""The exceptions that reading, writing or ending a call raises if the client has gone or the server has stopped."""
_PARAMETERS = {
    "AioServer._request_registered_call": "self method",
    "_ServicerContext.peer": "self",
    "_handle_rpc": "method_name method_resolver interceptors rpc_state loop concurrency_exceeded",
    "_schedule_rpc_coro": "rpc_coro rpc_state loop method_name",
}


def can_accept_calls(server: aio.Server) -> bool:
    """Return whether everything with which gRPC accepts and starts a call of `server` is as raftmq knows it."""
    try:
        parameters = {name: " ".join(inspect.signature(attrgetter(name)(core)).parameters) for name in _PARAMETERS}
        # Constructors in Cython have no signature, so they are tried.
        core._MethodResolver([], {})
        core._ServicerContext(None, None, None, None)
        has_core_server = isinstance(cast(Any, server)._server, core.AioServer)
    except AttributeError, TypeError, ValueError:
        return False
    return parameters == _PARAMETERS and has_core_server and hasattr(core, "_RequestCallError")
