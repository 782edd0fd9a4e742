"""What a cluster tells of the queues that RabbitMQ's clients keep in the memory of its nodes."""

from __future__ import annotations

from dataclasses import dataclass, fields

from raftmq.v1 import queue_pb2


@dataclass(frozen=True, slots=True)
class TemporaryQueue:
    name: str
    """Of one that a node has made up only the beginning."""
    node_id: int
    exclusive: bool
    auto_delete: bool
    consumers: int
    ready: int
    ready_bytes: int


@dataclass(frozen=True, slots=True)
class TemporaryQueues:
    queues: tuple[TemporaryQueue, ...]
    """At most 1,000 of `total`, those with the most messages first."""
    total: int
    silent_nodes: tuple[int, ...]
    """Their queues are missing."""

    @classmethod
    def of(cls, answer: queue_pb2.ListTemporaryQueuesResponse) -> TemporaryQueues:
        names = [field.name for field in fields(TemporaryQueue)]
        queues = (TemporaryQueue(*(getattr(queue, name) for name in names)) for queue in answer.queues)
        return cls(tuple(queues), answer.total, tuple(answer.silent_nodes))
