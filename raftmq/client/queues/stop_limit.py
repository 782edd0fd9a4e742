"""Limits how long a worker that stops waits for the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

from raftmq.errors import Outcome, Unavailable

STOP_S = 8.0
"""The limit of one step. Ending `run` and closing the worker then fit into Kubernetes' default grace period of 30 s."""


class ShutdownTimeout:
    def __init__(self) -> None:
        self._calls: dict[asyncio.Timeout, None] = {}
        self._deadline: float | None = None
        self._enforce_depth = 0

    async def call[T](self, response: Awaitable[T]) -> T:
        """Await `response`. Raises Unavailable if a `enforce` block has lasted for STOP_S."""
        try:
            async with asyncio.timeout_at(self._deadline) as timeout:
                self._calls[timeout] = None
                return await response
        except TimeoutError:
            raise Unavailable("no node answered before the worker stopped", outcome=Outcome.UNKNOWN) from None
        finally:
            del self._calls[timeout]

    @contextmanager
    def enforce(self) -> Iterator[None]:
        if not self._enforce_depth:
            self._set_deadline(asyncio.get_running_loop().time() + STOP_S)
        self._enforce_depth += 1
        try:
            yield
        finally:
            self._enforce_depth -= 1
            if not self._enforce_depth:
                self._set_deadline(None)

    def _set_deadline(self, deadline: float | None) -> None:
        self._deadline = deadline
        for timeout in self._calls:
            if not timeout.expired():
                timeout.reschedule(deadline)
