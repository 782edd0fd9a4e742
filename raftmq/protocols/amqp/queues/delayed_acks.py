"""Timers for the acknowledgements of all queues, so that those for one leader share a frame."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from raftmq.node.scheduling.scheduler import Flow, WorkClass

ACK_INTERVAL_S = 0.05
LOADED_ACK_INTERVAL_S = 0.25


class DelayedAcks:
    def __init__(self) -> None:
        self._senders_by_interval: dict[float, dict[Callable[[], None], Flow]] = {}

    def add(self, send: Callable[[], None], flow: Flow, interval_s: float) -> None:
        """Call `send` once, in `flow`, at the next multiple of the interval."""
        if (senders := self._senders_by_interval.get(interval_s)) is None:
            senders = self._senders_by_interval[interval_s] = {}
            loop = asyncio.get_running_loop()
            loop.call_at((loop.time() // interval_s + 1) * interval_s, self._send, interval_s, context=Context())
        senders[send] = flow

    def _send(self, interval_s: float) -> None:
        for send, flow in self._senders_by_interval.pop(interval_s).items():
            flow.call(send, WorkClass.RELEASING)
