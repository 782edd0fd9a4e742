"""The leases that a node holds in one queue. It extends each until all its messages have a durable settlement."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raftmq.errors import RaftmqError
from raftmq.protocols.amqp.declarations import LEASE_MS
from raftmq.protocols.amqp.queues.lease_source import LeaseSource
from raftmq.protocols.amqp.queues.queued_message import Message

TOKENS_MAX = 10_000
"""The most tokens in one call."""
EXTEND_EVERY_S = LEASE_MS / 5_000

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


@dataclass(slots=True, eq=False)
class _Lease:
    token: bytes
    left: int
    """The number of its messages without a durable settlement."""
    idle_rounds: int
    """The number of rounds of extensions that still leave it out."""


class HeldLeases:
    def __init__(self, source: LeaseSource, spawn: Spawn, is_gone: Callable[[], bool]) -> None:
        self._source = source
        self._spawn = spawn
        self._is_gone = is_gone
        self._leases: dict[_Lease, None] = {}
        self._task: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._leases)

    def add(self, messages: Sequence[Message], *, is_loaded: bool) -> None:
        """Hold the messages of one lease."""
        # On a loaded node, an acknowledgement waits for up to a round, and should not make its lease need an extension.
        lease = _Lease(messages[0].token, len(messages), idle_rounds=1 + is_loaded)
        self._leases[lease] = None
        for message in messages:
            message.place = lease
        self._task = self._task or self._spawn(self._keep_extending())

    def forget(self, messages: Sequence[Message]) -> None:
        for message in messages:
            lease = message.place
            lease.left -= 1
            if not lease.left:
                del self._leases[lease]

    async def _keep_extending(self) -> None:
        try:
            while self._leases and not self._is_gone():
                await asyncio.sleep(EXTEND_EVERY_S)
                tokens = [lease.token for lease in self._leases if not lease.idle_rounds]
                for lease in self._leases:
                    lease.idle_rounds = max(0, lease.idle_rounds - 1)
                for at in range(0, len(tokens), TOKENS_MAX):
                    with suppress(RaftmqError):  # the next round retries, and leases do not expire without a leader
                        await self._source.extend(tokens[at : at + TOKENS_MAX])
        finally:
            self._task = None
