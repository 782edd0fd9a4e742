"""The controller's logic for registering nodes and for fencing nodes that are down.

The ``topics`` module explains how decision functions work.
"""

from __future__ import annotations

import re

from raftmq.common.ids import NodeId, ProducerId
from raftmq.core.metadata.events import Event, NodeFenced, NodeRegistered, NodeUnfenced, ProducerIdsAllocated
from raftmq.core.metadata.image import MetadataImage, NodeRecord
from raftmq.core.metadata.validation import check_range
from raftmq.errors import InvalidArgument, NotReady, PreconditionFailed, UnknownNode

REMOVED_FIELD = "id.store"
PRODUCER_ID_BLOCK = 1000
"""How many producer ids a node gets with each allocation."""

_NODE_ID_MAX = 2**31 - 1
_STORE_ID_MAX = 2**63 - 1
_PORT_MAX = 65_535
_TEXT_MAX = 253
"""The greatest length of a host and of a rack in characters, which is the limit for names in DNS."""
_HOST = re.compile(r"[!-.0-Z\\^-~]{1,253}")
"""Printable ASCII without blanks, slashes and brackets, as other nodes use hosts in gRPC targets and in logs."""


def register_node(image: MetadataImage, event: NodeRegistered) -> list[Event]:
    """Register a node with its id and addresses. Returns no events if the cluster metadata already has the same
    registration.

    Raises InvalidArgument, or PreconditionFailed: the node id is registered with another disk, the disk was removed
    from the cluster or is an older copy, the node has changed hosts, or it does not understand the cluster version.
    Raises NotReady for an additional process whose parent has not registered yet.
    """
    _check_registration(event)
    if event.max_cluster_version < image.cluster_version:
        raise PreconditionFailed(
            f"the cluster uses version {image.cluster_version}, but this node supports only up to "
            f"{event.max_cluster_version}: upgrade it",
            field="max_cluster_version",
        )
    existing = image.nodes.get(event.id.node)
    if event.id in image.removed:
        raise node_removed_error(event.id.node)
    if event.parent:
        _check_parent(image, event)
    if existing is None:
        return [event]
    if existing.parent != event.parent:
        raise PreconditionFailed(
            f"node {event.id.node} must stay {_describe_process_role(existing)}, because its replicas were placed for "
            f"that host, but it now runs as {_describe_process_role(event)}. Drain and remove it first",
            field="parent",
        )
    if existing.id != event.id:
        raise PreconditionFailed(
            f"node {event.id.node} is registered with disk id {existing.id.store:x}, but now reports "
            f"{event.id.store:x}: its disk was replaced or emptied. Restore the old directory, or repair the node",
            field="id.store",
        )
    if event.boot_count < existing.boot_count:
        raise PreconditionFailed(
            f"node {event.id.node} has started {existing.boot_count} times, but its disk records only "
            f"{event.boot_count}: its data directory is an older copy, such as a restored backup",
            field="boot",
        )
    # Replaying the event shows whether anything changes. A comparison of fields would have to be extended with each new
    # field.
    return [] if image.replay(event).nodes == image.nodes else [event]


def _check_parent(image: MetadataImage, event: NodeRegistered) -> None:
    parent = image.nodes.get(event.parent)
    if parent is None and not image.has_removed(event.parent):
        raise NotReady(
            f"node {event.parent} must register before node {event.id.node}, an additional process on its host, "
            "can register"
        )
    if parent is None or parent.parent:
        raise PreconditionFailed(
            f"node {event.parent} must be the main node of a host in this cluster before node {event.id.node} "
            "can join as an additional process on that host",
            field="parent",
        )


def _describe_process_role(node: NodeRegistered) -> str:
    return f"a process of node {node.parent}" if node.parent else "the main process of its host"


def node_removed_error(node: NodeId) -> PreconditionFailed:
    """Return the error for a node that was removed from the cluster."""
    return PreconditionFailed(
        f"node {node} was removed from the cluster: stop it, or empty its data directory and add it again",
        field=REMOVED_FIELD,
    )


def set_fenced(image: MetadataImage, node: NodeId, fenced: bool) -> list[Event]:
    """Fence a node whose session has expired, or unfence one whose heartbeats arrive again. Raises UnknownNode."""
    if _require_node(image, node).fenced == fenced:
        return []
    return [NodeFenced(node) if fenced else NodeUnfenced(node)]


def _require_node(image: MetadataImage, node: NodeId) -> NodeRecord:
    node_record = image.nodes.get(node)
    if node_record is None:
        raise UnknownNode(f"node {node} has never registered", field="node")
    return node_record


def check_host(host: str, field: str) -> None:
    """Raise InvalidArgument if `host` is not a valid name or address of a node."""
    if not _HOST.fullmatch(host):
        raise InvalidArgument(
            f"a host must have 1 to {_TEXT_MAX} printable characters, without spaces, '/', '[' or ']'", field=field
        )


def _check_registration(event: NodeRegistered) -> None:
    check_range(event.id.node, 1, _NODE_ID_MAX, "id.node")
    check_range(event.id.store, 1, _STORE_ID_MAX, "id.store")
    check_range(event.boot_count, 1, _STORE_ID_MAX, "boot")
    check_host(event.host, "host")
    check_host(event.peer_host, "peer_host")
    check_range(len(event.rack), 0, _TEXT_MAX, "rack")
    check_range(event.client_port, 1, _PORT_MAX, "client_port")
    check_range(event.peer_port, 1, _PORT_MAX, "peer_port")
    check_range(event.http_port, 0, _PORT_MAX, "http_port")


def allocate_producer_ids(image: MetadataImage, node: NodeId) -> list[Event]:
    """Allocate a block of producer ids that only `node` will assign to producers. Raises UnknownNode."""
    _require_node(image, node)
    return [ProducerIdsAllocated(node, ProducerId(image.next_producer_id), PRODUCER_ID_BLOCK)]
