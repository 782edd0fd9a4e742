"""Sends the acknowledgements, rejections and requeues of one queue to its source.

    pending ──send_acks──> lingering ──confirmed──> durable
       │  ^──────────────────┘ failed, or ``send_all``
       └──send_all──> a call, which is repeated until it is confirmed ──> durable

Lingering acknowledgements are at the source, where they wait for its next write. Sending them again is safe, and ends
that wait. Calls are made one at a time, so that requeued messages return in order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter

from raftmq.errors import NotFound, RaftmqError
from raftmq.protocols.amqp.queues.batching_wait import BatchingWait
from raftmq.protocols.amqp.queues.held_leases import TOKENS_MAX, Spawn
from raftmq.protocols.amqp.queues.lease_source import LeaseSource
from raftmq.protocols.amqp.queues.queue_interface import Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.shared_state import OperationCounter, retry_while

RETURNED_MAX = 500
"""Messages that one call requeues or rejects. That is much more work for the replicas than an acknowledgement."""
LINGERING_MAX = 2_000
"""A leader recognizes a repeated acknowledgement only among its last 4,096 settled leases."""

_token_of = attrgetter("token")

OnDurable = Callable[[Settlement, Sequence[Message], int], None]
"""Gets settled messages, and the number of them whose leases had already expired."""


class Settlements:
    def __init__(
        self,
        source: LeaseSource,
        spawn: Spawn,
        batching: BatchingWait,
        on_durable: OnDurable,
        is_gone: Callable[[], bool],
    ) -> None:
        self.lock = asyncio.Lock()
        """This is held while a call is in flight."""
        self.calls = OperationCounter()
        """Counts the requests to send the pending settlements with calls."""
        self._source = source
        self._spawn = spawn
        self._batching = batching
        self._on_durable = on_durable
        self._is_gone = is_gone
        self._pending: dict[Settlement, list[Message]] = {}
        self._lingering: dict[Message, list[Message]] = {}
        """Each batch under its first message."""
        self._is_call_due = False
        """Whether the pending settlements are for the next call, which somebody may wait for."""
        self._task: asyncio.Task[None] | None = None

    def add(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        if messages:
            self._pending.setdefault(settlement, []).extend(messages)

    def send_acks(self) -> None:
        """Send the pending acknowledgements. The source decides whether they wait."""
        messages = self._pending.get(Settlement.ACK)
        if messages is None or self._is_call_due:
            return
        done = partial(self._on_acks_answered, messages[0])
        has_room = sum(map(len, self._lingering.values()), len(messages)) <= LINGERING_MAX
        if has_room and self._source.begin_acks(list(map(_token_of, messages)), done):
            self._lingering[messages[0]] = self._pending.pop(Settlement.ACK)
        else:
            self._send_with_calls()

    def send_all(self) -> None:
        """Make all settlements durable as soon as possible. `calls` has caught up when they are."""
        while self._lingering:
            self.add(Settlement.ACK, self._lingering.popitem()[1])
        self._send_with_calls()

    def _send_with_calls(self) -> None:
        if self._pending:
            self.calls.begun += 1
            self._is_call_due = True
            self._task = self._task or self._spawn(self._make_calls())

    def _on_acks_answered(self, first: Message, late: int | None) -> None:
        if (messages := self._lingering.pop(first, None)) is None:
            return
        if late is None:
            self.add(Settlement.ACK, messages)
            self._send_with_calls()
        else:
            self._on_durable(Settlement.ACK, messages, late)

    async def _make_calls(self) -> None:
        try:
            while self._is_call_due:
                await self._batching.wait()
                async with self.lock:
                    settlements = self._pending
                    self._pending = {}
                    self._is_call_due = False
                    begun = self.calls.begun
                    for settlement, messages in settlements.items():
                        step = TOKENS_MAX if settlement is Settlement.ACK else RETURNED_MAX
                        for at in range(0, len(messages), step):
                            await self._call(settlement, messages[at : at + step])
                    self.calls.advance_to(begun)
        finally:
            self._task = None

    async def _call(self, settlement: Settlement, messages: Sequence[Message]) -> None:
        tokens = list(map(_token_of, messages))
        try:
            late = await retry_while(lambda: not self._is_gone(), partial(self._source.settle, settlement, tokens))
        except RaftmqError as error:
            late = 0 if isinstance(error, NotFound) else len(tokens)
        self._on_durable(settlement, messages, late or 0)
