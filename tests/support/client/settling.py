"""A scripted router and a message holder for tests of acknowledgements."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.net.router import ClusterClock, Router
from raftmq.client.queues.acknowledgements import Settler
from raftmq.client.queues.leases import LeasedDelivery
from raftmq.client.retry import RetryPolicy
from raftmq.errors import (
    RaftmqError,
)


class ScriptedRouter:
    """Returns the scripted responses to a partition's calls in order, and repeats the last."""

    def __init__(self, *answers: Any) -> None:
        self.policy = RetryPolicy(initial_ms=1, max_ms=1)
        self.metadata = SimpleNamespace(clock=ClusterClock())
        self._answers = list(answers)

    async def to_partition(self, _topic: str, _partition: int, *_: object, **__: object) -> Any:
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, RaftmqError):
            raise answer
        return answer


class Holder:
    """Stands in for the worker that holds messages, and counts in `free` those that it no longer holds."""

    topic = "orders"
    group = "billing"

    def __init__(self, *answers: Any) -> None:
        self.free = 0
        self._open_objects = OpenObjects()
        self._settles = Settler(cast(Router, ScriptedRouter(*answers)), "orders", "billing", 0, 60_000)

    def _settler(self, _partition: int) -> Settler:
        return self._settles

    def _forget(self, _delivery: LeasedDelivery) -> None:
        self.free += 1

    def _on_message_abandoned(self, _delivery: LeasedDelivery) -> None:
        """Do nothing, because no test checks this."""
