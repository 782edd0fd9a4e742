"""Describes the temporary AMQP queues, which nodes keep in memory."""

from __future__ import annotations

from dataclasses import dataclass, fields

from raftmq.v1 import queue_pb2


@dataclass(frozen=True, slots=True)
class TemporaryQueue:
    """A temporary AMQP queue in one node's memory."""

    name: str
    """The queue's name. For a server-generated name, this is only a prefix."""
    node_id: int
    exclusive: bool
    auto_delete: bool
    consumers: int
    ready: int
    ready_bytes: int
    vhost: str = "/"


@dataclass(frozen=True, slots=True)
class TemporaryQueues:
    """The result of `Queues.list_temporary`."""

    queues: tuple[TemporaryQueue, ...]
    """Up to 1,000 of the `total` queues, starting with those that have the most messages."""
    total: int
    silent_nodes: tuple[int, ...]
    """The nodes that did not respond, whose queues are missing."""

    @classmethod
    def of(cls, answer: queue_pb2.ListTemporaryQueuesResponse) -> TemporaryQueues:
        names = [field.name for field in fields(TemporaryQueue)]
        queues = (TemporaryQueue(*(getattr(queue, name) for name in names)) for queue in answer.queues)
        return cls(tuple(queues), answer.total, tuple(answer.silent_nodes))
