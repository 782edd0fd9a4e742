"""Reads the error of a plain gRPC call from its trailers."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import cast

import pytest
from grpc import aio


async def rejection(call: Awaitable[object]) -> tuple[str, str, str]:
    """Await a call that must fail, and return its code, reason and outcome."""
    with pytest.raises(aio.AioRpcError) as failed:
        await call
    trailers = dict(cast("Iterable[tuple[str, str]]", failed.value.trailing_metadata()))
    return failed.value.code().name, trailers["raftmq-reason"], trailers["raftmq-outcome"]
