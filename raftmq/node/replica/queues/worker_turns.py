"""Divides the messages of a queue group among waiting receive calls, by the priority and weight of their workers.

A worker may stand for several consumers, such as all AMQP consumers of one node. With their number as its weight, each
consumer gets about the same share of the messages, wherever it is connected. Only waiting calls count, so no message is
ever held back for a worker that is between two calls.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence

from raftmq.core.partition.queues.commands import GRANT_MAX
from raftmq.node.replica.queues.pending_receives import PendingReceive
from raftmq.node.replica.queues.requests import ReceiveRequest


class WorkerTurns:
    """Orders calls by priority and then by arrival. A worker keeps its turn for as many messages as its weight."""

    def __init__(self) -> None:
        self._worker = ""
        self._left = 0
        """The number of messages that remain of the turn of `_worker`."""

    def enqueue(self, calls: deque[PendingReceive], call: PendingReceive) -> None:
        """Insert a new call at its place in `calls`."""
        priority, position = call.request.priority, len(calls)
        has_turn = self._left > 0 and call.request.worker == self._worker
        for earlier in reversed(calls):
            if earlier.request.priority > priority or (earlier.request.priority == priority and not has_turn):
                break
            position -= 1
        calls.insert(position, call)

    def granted(self, request: ReceiveRequest, count: int) -> None:
        """Record that a call has got `count` messages."""
        if self._left <= 0 or request.worker != self._worker:
            self._worker, self._left = request.worker, request.weight
        self._left -= count


def shares(calls: Sequence[PendingReceive], ready: int) -> Callable[[ReceiveRequest], int]:
    """Return a function that gives a call's share of `ready` messages. A call without rivals gets all that it can."""
    weights = Counter[int]()
    for call in calls:
        weights[call.request.priority] += call.request.weight

    def share(request: ReceiveRequest) -> int:
        total = weights[request.priority]
        return GRANT_MAX if total == request.weight else -(-ready * request.weight // total)

    return share
