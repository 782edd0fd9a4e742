"""Batches published messages on their way to a topic or to another node.

Messages are sent only when the earlier ones have arrived, so retries cannot reorder them. All connections share the
next batch, which grows with the load.

An outbox takes only a small part of the memory. When it is full, its publishers are not read, and those of other queues
go on. If a batch takes long, the outbox is *blocked*: its messages then no longer count towards their users' shares,
which the clients that could drain the queue may need. The more memory blocked messages take, the sooner any outbox is
full.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from raftmq.errors import QueueFull, RaftmqError
from raftmq.node.client_context import redact_group_name
from raftmq.node.net.interceptor import drop_tracebacks
from raftmq.node.scheduling.memory_budget import BLOCKED_AFTER_S
from raftmq.protocols.amqp.queues.queue_interface import MESSAGE_BYTES, Receipt
from raftmq.protocols.amqp.shared_state import PAUSE_MAX_S, PAUSE_S, AmqpContext, OperationCounter

BATCH_MAX = 5_000
BATCH_BYTES = 1024 * 1024
"""The size limit of a batch. A single message may exceed it."""
OUTBOX_SHARE = 16
"""An outbox is full when it holds what is left for blocked messages, divided by this."""


class Outbox[ItemT](ABC):
    """Buffers published messages, and sends them in order and in batches. Subclasses implement ``_send``."""

    def __init__(self, context: AmqpContext) -> None:
        self._context = context
        self._buffered_messages: deque[tuple[ItemT, int, Receipt]] = deque()
        self._buffered_bytes = 0
        self._publish_counter = OperationCounter()
        self._send_task: asyncio.Task[None] | None = None
        self._held_bytes = 0
        """The memory of the messages that are buffered or in flight."""
        self._held_bytes_max = context.node.budget.blocked_bytes_left // OUTBOX_SHARE
        self._promised_bytes = 0
        """The size of the messages whose wait for room has ended since the last batch."""
        self._publishers_waiting = asyncio.Lock()
        self._batch_ended = asyncio.Event()
        self.is_blocked = False

    def _add(self, item: ItemT, size: int, receipt: Receipt) -> None:
        receipt.left += 1
        self._buffered_messages.append((item, size, receipt))
        self._buffered_bytes += size
        self._held_bytes += size + MESSAGE_BYTES
        self._publish_counter.begun += 1
        if self.is_blocked:
            receipt.report_blocked()
            self._update_limit()
        elif self._held_bytes > self._held_bytes_max:
            self._context.full_outboxes.add(self)
        if self._send_task is None:
            self._send_task = self._context.spawn(self._run())

    @property
    def is_full(self) -> bool:
        return self in self._context.full_outboxes

    async def wait_for_room(self, size: int) -> None:
        """Wait until a publisher may send a message of `size` bytes. Publishers go on in order, and not all at once.

        Nothing is reserved for the message, because its publisher may be slow to send it.
        """
        try:
            async with self._publishers_waiting:
                while self._held_bytes + self._promised_bytes > self._held_bytes_max:
                    await self._wait_for_batch()
                self._promised_bytes += size
        finally:
            self._update_limit()

    async def _wait_for_batch(self) -> None:
        """Wait until a batch has ended, or for so long that the promised messages should have come."""
        self._batch_ended.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(BLOCKED_AFTER_S):
                await self._batch_ended.wait()
        self._promised_bytes = 0
        self._update_limit()

    def _update_limit(self) -> None:
        self._held_bytes_max = max(0, self._context.node.budget.blocked_bytes_left // OUTBOX_SHARE)
        if self._held_bytes > self._held_bytes_max or self._publishers_waiting.locked():
            self._context.full_outboxes.add(self)
        else:
            self._context.full_outboxes.discard(self)

    async def flush(self) -> None:
        """Wait until all messages that are buffered now have reached their destination or were rejected."""
        await self._publish_counter.wait_until_caught_up()

    async def _run(self) -> None:
        try:
            while self._buffered_messages:
                await self._send_next_batch()
        finally:
            self._send_task = None

    async def _send_next_batch(self) -> None:
        most, free_bytes = await self._next_batch_limits(len(self._buffered_messages), self._buffered_bytes)
        items, receipts = self._take(most, free_bytes)
        timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, self._block, receipts)
        try:
            errors = await self._send(items)
        finally:
            timer.cancel()
        self.is_blocked = False
        self._held_bytes = self._buffered_bytes + MESSAGE_BYTES * len(self._buffered_messages)
        self._promised_bytes = 0
        for receipt, error in zip(receipts, errors or [None] * len(items), strict=True):
            receipt.complete_part(error)
        self._publish_counter.advance_to(self._publish_counter.ended + len(items))
        self._update_limit()
        self._batch_ended.set()

    def _block(self, in_flight: list[Receipt]) -> None:
        self.is_blocked = True
        for receipt in (*in_flight, *(receipt for *_, receipt in self._buffered_messages)):
            receipt.report_blocked()
        self._update_limit()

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
