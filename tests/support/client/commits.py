"""A scripted coordinator for tests of offset commits."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.router import Router
from raftmq.client.retry import RetryPolicy
from raftmq.errors import (
    Outcome,
    RaftmqError,
    Unavailable,
)

LOST = Unavailable("the connection broke", outcome=Outcome.UNKNOWN)


class ScriptedCalls(CoordinatorClient):
    """Returns the scripted responses in order, and repeats the last. An event in the script is awaited first."""

    def __init__(self, *answers: Any) -> None:
        super().__init__(cast(Router, SimpleNamespace(policy=RetryPolicy(initial_ms=1, max_ms=1))), "billing")
        self.asked: list[Any] = []
        self.is_asked = asyncio.Event()
        self._answers = list(answers)

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        self.asked.append(request)
        self.is_asked.set()
        while isinstance(self._answers[0], asyncio.Event):
            await self._answers.pop(0).wait()
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, RaftmqError):
            raise answer
        return answer
