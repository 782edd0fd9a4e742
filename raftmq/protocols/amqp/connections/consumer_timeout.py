"""The consumer timeout, which closes a channel that holds a message for too long without acknowledging it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from raftmq.node.scheduling.scheduler import Flow
from raftmq.protocols.amqp.wire.errors import AmqpError, precondition_failed

CHECK_PAUSE_S = 1.0
"""The minimum time between two checks, each of which visits all unacknowledged messages of the channel."""


class AcknowledgementTimer:
    """Enforces the consumer timeout of a channel with a single timer, which acknowledgements do not need to reset.

    `deliveries` returns the delivery time and the timeout of each such message, and `expired` closes the channel.
    """

    def __init__(
        self, flow: Flow, deliveries: Callable[[], Iterable[tuple[float, int]]], expired: Callable[[AmqpError], None]
    ) -> None:
        self._flow = flow
        self._list_delivery_timeouts = deliveries
        self._on_timeout = expired
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def schedule_check(self, due_s: float) -> None:
        """Schedule a consumer timeout check at this event loop time, unless an earlier check is scheduled."""
        if self._timer is None or due_s < self._due_s:
            self.cancel()
            self._timer = asyncio.get_running_loop().call_at(due_s, self._check_deadlines)
            self._due_s = due_s

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_deadlines(self) -> None:
        self._timer, now = None, asyncio.get_running_loop().time()
        deadlines = ((at + limit_ms / 1000, limit_ms) for at, limit_ms in self._list_delivery_timeouts() if limit_ms)
        due_s, timeout_ms = min(deadlines, default=(0.0, 0))
        if timeout_ms and not self._flow.time_left_s(timeout_ms / 1000, due_s - timeout_ms / 1000):
            self._on_timeout(
                precondition_failed(f"delivery acknowledgement timed out after {timeout_ms} ms (consumer timeout)")
            )
        elif timeout_ms:
            self.schedule_check(max(due_s, now + CHECK_PAUSE_S))
