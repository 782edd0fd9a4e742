"""Merges the responses of a cluster's nodes into one description. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import field, replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.health.types import (
    ClusterDescription,
    ClusterNodeDescription,
    PartitionDescription,
    ReplicaDescription,
    TopicDescription,
)


@frozen
class Survey:
    views: Mapping[int, ClusterDescription]
    """Each node's description of the cluster, by node id."""
    silent: Mapping[int, str]
    """The cluster members that did not respond, each with the reason if it is known."""
    replicas: Mapping[int, tuple[ReplicaDescription, ...] | None] = field(default_factory=dict)
    """Each node's description of its own replicas; None for a node that gave none."""
    hanging: frozenset[int] = frozenset()
    """Silent nodes whose port accepts connections: the process is running but does not respond."""

    @property
    def cluster(self) -> ClusterDescription:
        return merge_descriptions(self.views)

    @property
    def indirectly_heard_nodes(self) -> frozenset[int]:
        """The nodes that did not respond but are running, because another node still receives their messages."""
        links = [link for view in self.views.values() if view.view is not None for link in view.view.links]
        return frozenset(link.node_id for link in links if link.heard and link.connected) & self.silent.keys()

    @property
    def lost(self) -> tuple[tuple[int, int], ...]:
        """The broken network links between running nodes, as (sender, receiver) pairs of node ids. They include the
        links that relays bypass."""
        running = self.views.keys() | self.indirectly_heard_nodes
        lost_links: set[tuple[int, int]] = set()
        for node, description in self.views.items():
            for link in () if description.view is None else description.view.links:
                if link.node_id in running:
                    lost_links |= set() if link.connected and not link.relays else {(node, link.node_id)}
                    lost_links |= set() if link.heard else {(link.node_id, node)}
        return tuple(sorted(lost_links))

    @property
    def relayed_links(self) -> dict[tuple[int, int], tuple[int, ...]]:
        """The nodes that carry the traffic of each broken link that is bypassed, by (sender, receiver)."""
        return {
            (node, link.node_id): link.relays
            for node, description in self.views.items()
            if description.view is not None
            for link in description.view.links
            if link.connected and link.relays
        }


# -- joining -----------------------------------------------------------------------------------------------------------


@frozen
class _LeaderClaim:
    """One node's report of who leads a Raft group: `node` says that `leader` is the leader in term `epoch`."""

    node: int
    leader: int
    epoch: int


def merge_descriptions(views: Mapping[int, ClusterDescription]) -> ClusterDescription:
    """Merge the cluster descriptions from one or more nodes, keyed by node id, into a single description."""
    claims = [
        _LeaderClaim(node, view.controller, view.controller_epoch)
        for node, view in views.items()
        if view.controller is not None
    ]
    leading = _choose_leader_claim(claims, views)
    best = views[leading.leader] if leading is not None and leading.leader in views else newest_description(views)
    topics = tuple(_merge_topic(topic, views) for topic in best.topics)
    led = Counter(partition.leader for topic in topics for partition in topic.partitions)
    return replace(
        best,
        controller=None if leading is None else leading.leader,
        controller_epoch=0 if leading is None else leading.epoch,
        topics=topics,
        nodes=tuple(_merge_node(node, led[node.info.node_id], views) for node in best.nodes),
        view=None,
    )


def newest_description(views: Mapping[int, ClusterDescription]) -> ClusterDescription:
    """Return the description from the node with the newest metadata."""

    def knows(description: ClusterDescription) -> tuple[int, int]:
        return (0 if description.view is None else description.view.metadata_index), len(description.nodes)

    return max((view for _, view in sorted(views.items())), key=knows)


def _choose_leader_claim(
    claims: Sequence[_LeaderClaim], views: Mapping[int, ClusterDescription]
) -> _LeaderClaim | None:
    """Choose a Raft group's leader from the nodes' reports: the highest-term report in which a node names itself.

    If the leader did not respond, the claim of a node that receives its messages counts as well.
    """
    for claim in sorted(claims, key=lambda claim: (-claim.epoch, claim.node)):
        if claim.leader == claim.node or (claim.leader not in views and _hears_from(views[claim.node], claim.leader)):
            return claim
    return None


def _hears_from(description: ClusterDescription, node: int) -> bool:
    """Return whether the cluster description `description` shows that its sender receives messages from `node`."""
    return description.view is None or any(link.node_id == node and link.heard for link in description.view.links)


def _merge_topic(topic: TopicDescription, views: Mapping[int, ClusterDescription]) -> TopicDescription:
    by_node = {
        node: {partition.partition: partition for partition in described.partitions}
        for node, description in views.items()
        for described in description.topics
        if described.topic_id == topic.topic_id
    }
    return replace(
        topic, partitions=tuple(_merge_partition(described, by_node, views) for described in topic.partitions)
    )


def _merge_partition(
    partition: PartitionDescription,
    partitions_by_node: Mapping[int, Mapping[int, PartitionDescription]],
    views: Mapping[int, ClusterDescription],
) -> PartitionDescription:
    descriptions = {
        node: partitions[partition.partition]
        for node, partitions in partitions_by_node.items()
        if partition.partition in partitions
    }
    claims = [
        _LeaderClaim(node, described.leader, described.leader_epoch)
        for node, described in descriptions.items()
        if described.leader is not None
    ]
    leading = _choose_leader_claim(claims, views)
    if leading is None:
        return replace(partition, leader=None, leader_epoch=0, in_sync=())
    in_sync = descriptions[leading.node].in_sync
    return replace(partition, leader=leading.leader, leader_epoch=leading.epoch, in_sync=in_sync)


def _merge_node(
    node: ClusterNodeDescription, led: int, views: Mapping[int, ClusterDescription]
) -> ClusterNodeDescription:
    """Return a node's description, with the software version and the disk level that the node itself reports."""
    description = views.get(node.info.node_id)
    if description is None:
        return replace(node, led_partitions=led)
    disks = [described.disk for described in description.nodes if described.info.node_id == node.info.node_id]
    software_version = "" if description.view is None else description.view.software_version
    return replace(
        node, led_partitions=led, software_version=software_version, disk=disks[0] if disks and disks[0] else node.disk
    )
