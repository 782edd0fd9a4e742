"""Provides the worker for applications that use OpenTelemetry. The plain class has no tracing overhead at all."""

from __future__ import annotations

from time import time_ns

from raftmq.client.queues.handler_loop import AsyncHandle
from raftmq.client.queues.worker import QueueMessage, QueueWorker
from raftmq.client.tracing import (
    processing,
    require_tracing,
)


class TracedWorker(QueueWorker):
    """A worker that traces receiving and processing. Retried messages and dead letters stay in their original trace."""

    async def __anext__(self) -> QueueMessage:
        began_ns = time_ns()
        message = await super().__anext__()
        require_tracing().received([message], self.group, began_ns)
        return message

    def _wrap_handler(self, handle: AsyncHandle) -> AsyncHandle:
        async def call(message: QueueMessage) -> None:
            with processing(message):
                await handle(message)

        return call
