"""Groups the nodes of a cluster by host. ``common.process_layout`` explains how a host runs several nodes.

A host is identified by the node id of its main process, so a node with a single process is a host of its own.

The processes of a host fail together. Therefore no replica assignment, and no set of controller voters, contains two
nodes of one host. A replica may move between two processes of a host. For a moment both are voters then, but in
different halves of a joint configuration, and each half still needs a majority of distinct hosts.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.common.ids import NodeId, ReplicaId
from raftmq.core.metadata.image import MetadataImage, NodeRecord


def host_of(image: MetadataImage, node: NodeId) -> NodeId:
    """Return the host of a node. A node that has not registered counts as a host of its own."""
    node_record = image.nodes.get(node)
    return node if node_record is None else node_record.host_id


def node_with_host_processes(image: MetadataImage, node: NodeId) -> list[NodeRecord]:
    """Return a node together with the nodes that run as additional processes on its host, in id order. Cluster
    operations on `node`, such as a drain, cover all of them.
    """
    return [node_record for number, node_record in sorted(image.nodes.items()) if node in (number, node_record.parent)]


def node_sharing_target_host(
    image: MetadataImage, replicas: Iterable[ReplicaId], source: NodeId, target: NodeId
) -> NodeId | None:
    """Return the node among `replicas` that would share a host with `target` after the replica on `source` has moved
    there, or None if the move keeps the replicas on different hosts."""
    host = host_of(image, target)
    staying = (replica.node for replica in replicas if replica.node != source)
    return next((node for node in staying if host_of(image, node) == host), None)
