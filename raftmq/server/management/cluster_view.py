"""The view of the cluster that one management API request gets, limited by its caller's permissions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.common.virtual_hosts import VirtualHost, local_name, prefix_of
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import NotFound
from raftmq.node.client_context import ClientContext
from raftmq.node.io_interfaces import DiskSpaceLevel
from raftmq.node.wiring import NodeCore
from raftmq.protocols.amqp.server import AmqpFrontEnd
from raftmq.server.observe.node_components import NodeParts

Row = dict[str, Any]
"""A JSON object in a response."""


class ApiError(Exception):
    """An error response with the HTTP status and JSON body that RabbitMQ's management API would send."""

    def __init__(self, status: int, /, **body: object) -> None:
        super().__init__(status, body)
        self.status = status
        self.body = body


@frozen
class ClusterView:
    """The caller, query and cluster metadata of one management API request. The metadata image (`image`) is unfiltered,
    so code that reads it must check the caller's permissions with ``client.may_see``.
    """

    parts: NodeParts
    core: NodeCore
    client: ClientContext
    image: MetadataImage
    vhosts: Mapping[str, VirtualHost]
    """The virtual hosts that the request covers and the caller may use, keyed by their prefix."""
    query: Mapping[str, str]
    body: bytes = b""
    address: object = None
    """The peer address of the request's socket."""

    @property
    def amqp(self) -> AmqpFrontEnd:
        assert self.parts.amqp is not None, "only a cluster with an AMQP port serves this API"
        return self.parts.amqp

    @property
    def vhost(self) -> VirtualHost:
        """The virtual host that the request's URL names. Only handlers of such URLs may use this."""
        (vhost,) = self.vhosts.values()
        return vhost

    def is_queue_in_scope(self, key: str) -> bool:
        """Return whether a topic is in one of the `vhosts`, and is not its internal queue of delayed messages."""
        return prefix_of(key) in self.vhosts and local_name(key) != DELAYED_MESSAGES

    def has_disk_alarm(self, node: NodeId) -> bool:
        return not self.image.nodes[node].fenced and self.core.replicas.disk_level_of(node) is not DiskSpaceLevel.AMPLE

    def node_name(self, node: int) -> str:
        return f"{self.parts.config.cluster.cluster}@node-{node}"


def require_one(rows: list[Row], kind: str) -> Row:
    """Return the one object that a request names. Raises NotFound, also if the caller may not see it."""
    if not rows:
        raise NotFound(f"there is no such {kind}")
    return rows[0]
