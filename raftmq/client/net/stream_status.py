"""Keeps the status with which a node ended a stream while the client was writing to it.

When a write meets the end of a stream, grpcio sets the call's status to INTERNAL, without trailers. That happens just
before or just after the node's status arrives, and the later of the two overwrites the other. Only the node's status
says whether requests were applied.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, cast

import grpc
import grpc.aio

PAUSES_S = (0.001, 0.01, 0.1)
"""The pauses between looks for a status that arrives after the failed write. grpcio has no event for it."""


class StreamStatus:
    """Watches `call`, which must not have been written to yet."""

    def __init__(self, call: grpc.aio.StreamStreamCall[Any, Any]) -> None:
        self._call = call
        self._node_error: grpc.aio.AioRpcError | None = None
        call.add_done_callback(lambda _: self._poll_status())  # it runs before the first status can be overwritten

    async def underlying_error(self, error: grpc.aio.AioRpcError) -> grpc.aio.AioRpcError:
        """Return the node's error if `error`, which a read has raised, only stands for a failed write."""
        if not _is_write_failure(error):
            return error
        for pause_s in PAUSES_S:
            if self._node_error is None:
                await asyncio.sleep(pause_s)
                self._poll_status()
        return self._node_error or error

    def _poll_status(self) -> None:
        call = self._call
        if (code := _result_now(call.code())) is not grpc.StatusCode.OK:
            error = grpc.aio.AioRpcError(
                code, grpc.aio.Metadata(), _result_now(call.trailing_metadata()), _result_now(call.details()), None
            )
            if not _is_write_failure(error):
                self._node_error = error


def _is_write_failure(error: grpc.aio.AioRpcError) -> bool:
    return error.code() is grpc.StatusCode.INTERNAL and not error.trailing_metadata()


def _result_now[T](part_of_status: Awaitable[T]) -> T:
    """Read a part of an ended call's status without yielding to the event loop."""
    try:
        next(part_of_status.__await__())
    except StopIteration as result:
        return cast("T", result.value)
    raise AssertionError("the status of a call that has ended is ready")
