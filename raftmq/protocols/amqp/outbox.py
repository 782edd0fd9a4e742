"""Published messages on their way to a topic or to another node: what has come meanwhile goes together, in its order.

One batch is under way at a time, so nothing overtakes anything, whatever fails and is repeated. Messages of all
connections share it: the more there are, the larger it is.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Generic, TypeVar

from raftmq.errors import RaftmqError
from raftmq.protocols.amqp.context import PAUSE_MAX_S, PAUSE_S, Parts, Progress
from raftmq.protocols.amqp.queue import Receipt

ItemT = TypeVar("ItemT")
BATCH_MAX = 5_000
BATCH_BYTES = 1024 * 1024
"""A single message may be larger."""


class Outbox(ABC, Generic[ItemT]):
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._waiting: deque[tuple[ItemT, int, Receipt]] = deque()
        self._progress = Progress()
        self._sending: asyncio.Task[None] | None = None

    def _add(self, item: ItemT, size: int, receipt: Receipt) -> None:
        receipt.left += 1
        self._waiting.append((item, size, receipt))
        self._progress.begun += 1
        if self._sending is None:
            self._sending = self._parts.spawn(self._run())

    async def flush(self) -> None:
        """Return when all that is in it now has arrived, or was refused."""
        await self._progress.caught_up()

    async def _run(self) -> None:
        try:
            while self._waiting:
                items, receipts = self._take(*self._limits())
                errors = await self._send(items)
                for receipt, error in zip(receipts, errors or [None] * len(items), strict=True):
                    receipt.done(error)
                self._progress.reach(self._progress.ended + len(items))
        finally:
            self._sending = None

    def _take(self, most: int, room: int) -> tuple[list[ItemT], list[Receipt]]:
        items: list[ItemT] = []
        receipts: list[Receipt] = []
        waiting = self._waiting
        while waiting and len(items) < most and (not items or waiting[0][1] <= room):
            item, size, receipt = waiting.popleft()
            items.append(item)
            receipts.append(receipt)
            room -= size
        return items, receipts

    async def _pause(self, error: RaftmqError, tries: int) -> None:
        """Before the next try. Publishers that are held up meanwhile are told why."""
        self._parts.trouble = error.message
        try:
            await asyncio.sleep(min(PAUSE_S * tries, PAUSE_MAX_S))
        finally:
            self._parts.trouble = ""

    def _limits(self) -> tuple[int, int]:
        """Of the next batch: messages, and bytes."""
        return BATCH_MAX, BATCH_BYTES

    @abstractmethod
    async def _send(self, items: list[ItemT]) -> Sequence[RaftmqError | None]:
        """Why each was refused; empty: none was."""
