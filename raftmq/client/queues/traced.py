"""Provides the worker for applications that use OpenTelemetry. The plain class has no tracing overhead at all."""

from __future__ import annotations

from collections.abc import Callable
from time import time_ns
from typing import Any

from raftmq.client.handling.functions import Handle, with_hook
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.tracing import (
    processing,
    require_tracing,
)


class TracedWorker(QueueWorker[Any]):
    """A worker that traces receiving and processing. Retried messages and dead letters stay in their original trace."""

    async def _next_message(self) -> QueueMessage:
        began_ns = time_ns()
        message = await super()._next_message()
        require_tracing().received([message], self.group, began_ns)
        return message

    def _take_on_thread(self, wait: Callable[[], bool]) -> QueueMessage | None:
        began_ns = time_ns()
        message = super()._take_on_thread(wait)
        if message is not None:
            require_tracing().received([message], self.group, began_ns)
        return message

    def _wrap_handler(self, handle: Handle) -> Handle:
        return with_hook(handle, processing, self.group)
