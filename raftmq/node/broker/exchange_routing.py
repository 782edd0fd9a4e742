"""Exchange routing for publishers of other protocols than AMQP, including routing to transient queues, which AMQP
clients keep in the memory of one node.

Transient queues and their bindings are not in the metadata. The AMQP front end registers them here, so that they count
for every protocol: their names are taken, and their bindings receive messages.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from raftmq.core.exchanges import Route, Router
from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.v1 import types_pb2

Headers = Sequence[tuple[str, bytes]]


class TransientQueues(Protocol):
    """The interface to the transient (in-memory) AMQP queues on all nodes, which the AMQP listener implements."""

    async def exists(self, name: str, amqp_settings: str) -> bool:
        """Return whether a transient queue has this name, unless a topic with `amqp_settings` would store that queue.
        Raise Unavailable if its node does not respond.
        """

    def route(self, exchange: str, routing_key: str, headers: Headers) -> tuple[Route, Sequence[str]]:
        """Return the topics and the transient queues to which an exchange routes a record. Raises UnknownExchange."""

    async def deliver(
        self, queues: Sequence[str], exchange: str, routing_key: str, records: Sequence[types_pb2.Record], limit_ms: int
    ) -> None:
        """Put the records into each of the queues. Raise RaftmqError if one of them may not have all records."""

    async def delete_unbound_exchanges(self, exchanges: Sequence[str]) -> None:
        """Delete the auto-delete exchanges among `exchanges` to which no queue is bound any more, not even a transient
        one."""


class ExchangeRouting:
    """Routes records through exchanges. `transient` is None in a cluster without an AMQP listener."""

    def __init__(self) -> None:
        self.transient: TransientQueues | None = None
        self._router = Router({})

    def route(
        self, exchanges: Mapping[str, ExchangeRecord], exchange: str, routing_key: str, headers: Headers
    ) -> tuple[Route, Sequence[str]]:
        """Return the topics and the transient queues to which an exchange routes a record, given the current
        `exchanges`.

        The route itself does not name transient queues, because anyone who knows a generated queue name can use that
        queue.
        """
        if self.transient is not None:
            return self.transient.route(exchange, routing_key, headers)
        if exchanges is not self._router.exchanges:
            self._router = Router(exchanges, self._router)
        return self._router.route(exchange, routing_key, headers), ()

    async def deliver(
        self, queues: Sequence[str], exchange: str, routing_key: str, records: Sequence[types_pb2.Record], limit_ms: int
    ) -> None:
        """Put records into the transient queues that ``route`` has returned. This can raise RaftmqError."""
        assert self.transient is not None
        await self.transient.deliver(queues, exchange, routing_key, records, limit_ms)
