"""Stops waiting for a hung leader once a new one is elected.

This is for protocols whose clients know nothing of leaders and so cannot fail over themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from raftmq.common.ids import GroupId, NodeId, Term
from raftmq.errors import Outcome, Unavailable
from raftmq.node.replica.local_replicas import LocalReplicas

FORMER_LEADER_S = 0.5
"""How long to keep waiting for a response from a leader that has been replaced."""


class LeaderWatch:
    def __init__(self, replicas: LocalReplicas) -> None:
        self._replicas = replicas
        self._waiting_calls: dict[asyncio.Timeout, tuple[GroupId, tuple[NodeId, Term] | None]] = {}

    async def await_unless_replaced[T](self, group: GroupId, answer: Awaitable[T]) -> T:
        """Await `answer` from the leader of the Raft group `group`. Raises Unavailable (outcome unknown) if that leader
        is replaced.
        """
        try:
            async with asyncio.timeout(None) as waiting:
                self._waiting_calls[waiting] = group, self._replicas.leader_of(group)
                try:
                    return await answer
                finally:
                    self._waiting_calls.pop(waiting, None)
        except TimeoutError:
            raise Unavailable("the leader was replaced before it answered", outcome=Outcome.UNKNOWN) from None

    def fail_calls_to_old_leaders(self) -> None:
        """Time out the calls that wait for a replaced leader. Call this whenever leaders may have changed."""
        for waiting, (group, asked) in list(self._waiting_calls.items()):
            leader = self._replicas.leader_of(group)
            if asked is None:
                self._waiting_calls[waiting] = group, leader
            elif leader is not None and leader[0] != asked[0]:
                del self._waiting_calls[waiting]
                waiting.reschedule(asyncio.get_running_loop().time() + FORMER_LEADER_S)
