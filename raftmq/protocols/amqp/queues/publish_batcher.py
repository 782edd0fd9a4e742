"""Batches published messages on their way to a topic or to another node.

Messages are sent only when the earlier ones have arrived, so retries cannot reorder them. All connections share the
next batch, which grows with the load.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Generic, TypeVar

from raftmq.errors import QueueFull, RaftmqError
from raftmq.node.net.interceptor import forget_frames
from raftmq.node.partition.leader.queue_full import hide_group
from raftmq.protocols.amqp.queues.queue_interface import Receipt
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, PAUSE_S, AmqpContext, OperationCounter

ItemT = TypeVar("ItemT")
BATCH_MAX = 5_000
BATCH_BYTES = 1024 * 1024
"""The size limit of a batch. A single message may exceed it."""


class Outbox(ABC, Generic[ItemT]):
    """Buffers published messages, and sends them in order and in batches. Subclasses implement ``_send``."""

    def __init__(self, context: AmqpContext) -> None:
        self._context = context
        self._waiting: deque[tuple[ItemT, int, Receipt]] = deque()
        self._waiting_bytes = 0
        self._progress = OperationCounter()
        self._sending: asyncio.Task[None] | None = None

    def _add(self, item: ItemT, size: int, receipt: Receipt) -> None:
        receipt.left += 1
        self._waiting.append((item, size, receipt))
        self._waiting_bytes += size
        self._progress.begun += 1
        if self._sending is None:
            self._sending = self._context.spawn(self._run())

    async def flush(self) -> None:
        """Wait until all messages that are buffered now have reached their destination or were rejected."""
        await self._progress.wait_until_caught_up()

    async def _run(self) -> None:
        try:
            while self._waiting:
                most, free_bytes = await self._admit(len(self._waiting), self._waiting_bytes)
                items, receipts = self._take(most, free_bytes)
                errors = await self._send(items)
                for receipt, error in zip(receipts, errors or [None] * len(items), strict=True):
                    receipt.complete_part(error)
                self._progress.advance_to(self._progress.ended + len(items))
        finally:
            self._sending = None

    def _take(self, most: int, free_bytes: int) -> tuple[list[ItemT], list[Receipt]]:
        items: list[ItemT] = []
        receipts: list[Receipt] = []
        waiting = self._waiting
        while waiting and len(items) < most and (not items or waiting[0][1] <= free_bytes):
            item, size, receipt = waiting.popleft()
            items.append(item)
            receipts.append(receipt)
            free_bytes -= size
            self._waiting_bytes -= size
        return items, receipts

    async def _pause(self, error: RaftmqError, tries: int) -> None:
        """Back off before retrying a batch. Publishers that are blocked meanwhile are given `error` as the reason."""
        # Every blocked connection gets the reason, whatever its user may see.
        public_error = hide_group(error, lambda _: False) if isinstance(error, QueueFull) else error
        self._context.stall_reason = public_error.message
        forget_frames(error)
        try:
            await asyncio.sleep(min(PAUSE_S * tries, PAUSE_MAX_S))
        finally:
            self._context.stall_reason = ""

    async def _admit(self, waiting: int, size: int) -> tuple[int, int]:
        """Return how many of the `waiting` messages, which have `size` bytes in total, may be sent now, and how many
        bytes at most."""
        return min(waiting, BATCH_MAX), BATCH_BYTES

    @abstractmethod
    async def _send(self, items: list[ItemT]) -> Sequence[RaftmqError | None]:
        """Send a batch, and return each item's error or None. An empty result means that all succeeded."""
