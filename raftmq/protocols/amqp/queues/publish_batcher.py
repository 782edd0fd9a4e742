"""Batches published messages on their way to a topic or to another node.

Messages are sent only when the earlier ones have arrived, so retries cannot reorder them. All connections share the
next batch, which grows with the load.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence

from raftmq.errors import QueueFull, RaftmqError
from raftmq.node.net.interceptor import drop_tracebacks
from raftmq.node.partition.leader.queue_full import redact_group_name
from raftmq.protocols.amqp.queues.queue_interface import Receipt
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, PAUSE_S, AmqpContext, OperationCounter

BATCH_MAX = 5_000
BATCH_BYTES = 1024 * 1024
"""The size limit of a batch. A single message may exceed it."""


class Outbox[ItemT](ABC):
    """Buffers published messages, and sends them in order and in batches. Subclasses implement ``_send``."""

    def __init__(self, context: AmqpContext) -> None:
        self._context = context
        self._buffered_messages: deque[tuple[ItemT, int, Receipt]] = deque()
        self._buffered_bytes = 0
        self._publish_counter = OperationCounter()
        self._send_task: asyncio.Task[None] | None = None

    def _add(self, item: ItemT, size: int, receipt: Receipt) -> None:
        receipt.left += 1
        self._buffered_messages.append((item, size, receipt))
        self._buffered_bytes += size
        self._publish_counter.begun += 1
        if self._send_task is None:
            self._send_task = self._context.spawn(self._run())

    async def flush(self) -> None:
        """Wait until all messages that are buffered now have reached their destination or were rejected."""
        await self._publish_counter.wait_until_caught_up()

    async def _run(self) -> None:
        try:
            while self._buffered_messages:
                most, free_bytes = await self._next_batch_limits(len(self._buffered_messages), self._buffered_bytes)
                items, receipts = self._take(most, free_bytes)
                errors = await self._send(items)
                for receipt, error in zip(receipts, errors or [None] * len(items), strict=True):
                    receipt.complete_part(error)
                self._publish_counter.advance_to(self._publish_counter.ended + len(items))
        finally:
            self._send_task = None

    def _take(self, most: int, free_bytes: int) -> tuple[list[ItemT], list[Receipt]]:
        items: list[ItemT] = []
        receipts: list[Receipt] = []
        waiting = self._buffered_messages
        while waiting and len(items) < most and (not items or waiting[0][1] <= free_bytes):
            item, size, receipt = waiting.popleft()
            items.append(item)
            receipts.append(receipt)
            free_bytes -= size
            self._buffered_bytes -= size
        return items, receipts

    async def _back_off(self, error: RaftmqError, tries: int) -> None:
        """Back off before retrying a batch. Publishers that are blocked meanwhile are given `error` as the reason."""
        # Every blocked connection gets the reason, whatever its user may see.
        public_error = redact_group_name(error, lambda _: False) if isinstance(error, QueueFull) else error
        self._context.stall_reason = public_error.message
        drop_tracebacks(error)
        try:
            await asyncio.sleep(min(PAUSE_S * tries, PAUSE_MAX_S))
        finally:
            self._context.stall_reason = ""

    async def _next_batch_limits(self, waiting: int, size: int) -> tuple[int, int]:
        """Return how many of the `waiting` messages, which have `size` bytes in total, may be sent now, and how many
        bytes at most."""
        return min(waiting, BATCH_MAX), BATCH_BYTES

    @abstractmethod
    async def _send(self, items: list[ItemT]) -> Sequence[RaftmqError | None]:
        """Send a batch, and return each item's error or None. An empty result means that all succeeded."""
