"""Provides ``client.connections``, which lists and closes the client connections of all protocols."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common import rpc_methods
from raftmq.common.protobuf_conversion import from_message
from raftmq.v1 import connections_pb2

ConnectionProtocol = Literal["grpc", "kafka", "amqp", "sqs"]


@dataclass(frozen=True, slots=True)
class ConsumerDescription:
    """One consumer on a client connection: the queue or topic that it reads, and its unacknowledged messages."""

    topic: str
    group: str
    """The queue group or consumer group. It is empty for a plain fetch, such as a Kafka client's."""
    queue_name: str
    """The name under which AMQP or SQS clients know the queue, or an empty string."""
    name: str
    """The AMQP consumer tag, or the worker name."""
    partitions: tuple[int, ...]
    """The partitions that it reads. Empty means any partition."""
    unacknowledged: int
    oldest_unacknowledged_ms: int
    """How long ago the oldest unacknowledged message was delivered, or 0 if there is none."""
    prefetch: int
    """The AMQP prefetch limit, or 0 if there is none."""


@dataclass(frozen=True, slots=True)
class ConnectionDescription:
    """A client's connection to one node, as listed by `Connections.list`."""

    id: str
    node_id: int
    protocol: str
    address: str
    user: str
    """The authenticated user, or an empty string."""
    client_name: str
    """The client id, AMQP connection name or user agent that the client reports."""
    connected_ms: int
    """How long it has been connected."""
    published: int
    delivered: int
    published_per_s: float
    delivered_per_s: float
    unacknowledged: int
    oldest_unacknowledged_ms: int
    consumers: tuple[ConsumerDescription, ...]
    """At most 100 consumers, starting with the one that has the oldest unacknowledged message."""
    consumer_count: int
    groups: tuple[str, ...] = ()
    """The consumer groups whose heartbeats it has carried lately. A member may fetch through other connections."""


@dataclass(frozen=True, slots=True)
class ConnectionList:
    """One page of the cluster's client connections, as returned by `Connections.list`."""

    connections: tuple[ConnectionDescription, ...]
    total: int
    """The number of matching connections, including those beyond the limit."""
    unreachable_nodes: tuple[int, ...]
    """The nodes that did not respond, whose connections are missing."""


class Connections(AdminApiBase):
    """Lists and closes the client connections of all protocols, as ``client.connections``."""

    async def list(
        self,
        *,
        protocol: ConnectionProtocol | None = None,
        topic: str = "",
        group: str = "",
        containing: str = "",
        limit: int = 100,
        skip: int = 0,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ConnectionList:
        """Return up to `limit` (at most 1,000) connections, those with the oldest unacknowledged messages first.

        `topic` and `group` select the connections that consume them. `containing` is text to find in a connection's id,
        address, user, client name or consumed queues.
        """
        request = validating_constructor(connections_pb2.ListConnectionsRequest)(
            protocol=protocol or "", topic=topic, group=group, name_contains=containing, limit=limit, skip=skip
        )
        response = await self._read(rpc_methods.LIST_CONNECTIONS, request, timeout_ms)
        connections = tuple(map(_to_connection_description, response.connections))
        return ConnectionList(connections, response.total, tuple(response.silent_node_ids))

    async def close(self, id: str, *, reason: str = "", timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Close a connection. AMQP and gRPC clients receive the `reason`. Raises NotFound if it has already ended.

        An AMQP connection's unacknowledged messages are requeued at once, and others when their leases expire.
        """
        request = validating_constructor(connections_pb2.CloseConnectionRequest)(id=id, reason=reason)
        await self._write(rpc_methods.CLOSE_CONNECTION, request, timeout_ms)


def _to_connection_description(row: connections_pb2.Connection) -> ConnectionDescription:
    consumers = tuple(from_message(ConsumerDescription, consumer) for consumer in row.consumers)
    return from_message(
        ConnectionDescription, row, connected_ms=row.connected_for.ToMilliseconds(), consumers=consumers
    )
