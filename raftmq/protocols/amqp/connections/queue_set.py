"""A set of queues for channels and connections, which may outlive any number of queues."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.protocols.amqp.queues.queue_interface import Queue

PRUNE_FROM = 100
"""A set forgets deleted queues once it has more queues than this."""


class QueueSet[QueueT: Queue]:
    """An ordered set that drops its deleted queues whenever it has doubled, so adding takes constant amortized time."""

    __slots__ = ("_prune_threshold", "_queues")

    def __init__(self) -> None:
        self._queues: dict[QueueT, None] = {}
        self._prune_threshold = PRUNE_FROM

    def __iter__(self) -> Iterator[QueueT]:
        return iter(self._queues)

    def __len__(self) -> int:
        return len(self._queues)

    def add(self, queue: QueueT) -> None:
        self._queues[queue] = None
        if len(self._queues) > self._prune_threshold:
            self._queues = {member: None for member in self._queues if not member.is_gone}
            self._prune_threshold = 2 * len(self._queues) + PRUNE_FROM

    def discard(self, queue: QueueT) -> None:
        self._queues.pop(queue, None)
