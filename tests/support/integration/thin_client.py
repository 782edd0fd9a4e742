"""Helpers that `integration/test_thin_client.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable
from typing import cast

import pytest
from grpc import aio


async def rejection(call: Awaitable[object]) -> tuple[str, str, str]:
    """(code, reason, outcome) of a call that must fail."""
    with pytest.raises(aio.AioRpcError) as failed:
        await call
    trailers = dict(cast("Iterable[tuple[str, str]]", failed.value.trailing_metadata()))
    return failed.value.code().name, trailers["raftmq-reason"], trailers["raftmq-outcome"]
