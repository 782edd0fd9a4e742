"""Plans the restored cluster: which node holds which replicas, and which events the metadata log needs for that.

The plan depends only on the backup, cluster.yml and the restore id. Every host makes the plan separately, and all hosts
must come to the same plan. So the ids of the new disks and of the new cluster are digests over these inputs. Hosts with
different inputs compute different ids, and their nodes then refuse to form one cluster.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field, replace
from hashlib import blake2b

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, GroupId, NodeId, ReplicaId, StoreId
from raftmq.config import ClusterConfig
from raftmq.core.metadata import events
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.events import Event, OperationKind
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.placement import Candidate, place_replicas
from raftmq.core.raft.membership import majority
from raftmq.core.raft.types import Membership
from raftmq.node.backup.transaction_outcomes import Outcomes
from raftmq.node.controller.cluster_bootstrap import ClusterIdentity, cluster_id_of
from raftmq.node.controller.control_loop import registration
from raftmq.node.controller.first_start import SKIPPED_IDS_MIN

PLAN = 3
"""The version of the planning rules, to be raised when the rules change: hosts with different rules must not restore
one cluster together."""
SKIPPED_IDS_PER_S, SKIPPED_IDS_MAX = 100, 2**30
"""The producer ids that a restore skips. The old cluster went on allocating ids after the backup, and a client that
outlives the restore may still use one. If a new producer got the same id, the batches of one would be taken for
duplicates of the other's, and dropped. ``common.auth.producer_id_ownership`` assumes the same rate."""


@frozen
class RestorePlan:
    """The identity, disks and metadata of a restored cluster, on which all hosts agree."""

    formation: ClusterIdentity
    disks: Mapping[NodeId, ReplicaId]
    """The disk of every node in cluster.yml."""
    controller: Membership
    """The members of the controller's group."""
    events: tuple[Event, ...]
    """The events that are appended to the metadata log."""
    image: MetadataImage
    """The metadata after these events."""
    transactions: Outcomes = field(default_factory=Outcomes)
    """How the transactions that are open in the backup end."""

    def members(self, group: GroupId) -> Membership:
        topic_and_partition = self.image.partition(group)
        assert topic_and_partition is not None
        return Membership(frozenset(topic_and_partition[1].replicas))


def plan(
    backup_id: str,
    restore_id: str,
    image: MetadataImage,
    gone: Iterable[TopicRecord],
    cluster: ClusterConfig,
    wall_ms: int,
    restored_ms: int = 0,
    backup_ms: int = 0,
) -> RestorePlan:
    """Compute the restored cluster's id, disk ids and replica placement from the backup's metadata and cluster.yml.

    `gone` has the topics that the metadata lists but the backup lacks. `backup_ms` and `wall_ms` are when the backup
    began and ended, and `restored_ms` is when the restore began. If that is 0, no producer ids are skipped.
    """
    requires_acls = image.acl_enforcement.is_required and cluster.permissions is not None
    disks = _derive_disk_ids(backup_id, restore_id, cluster, requires_acls=requires_acls)
    voters = tuple(disks[node] for node in cluster.initial_voters)
    cluster_id = cluster_id_of(cluster.cluster, cluster.seed_digest, voters)
    formation = ClusterIdentity(cluster_id, cluster.seed_digest, tuple(sorted(voters)), restored_ms, backup_ms)
    story = _EventLog(image)
    for topic in gone:
        story.add(events.TopicDeleted(topic.topic_id))
    _cancel_running_operations(story, wall_ms)
    _replace_nodes(story, cluster, disks, wall_ms)
    _assign_replicas(story, cluster, disks)
    if image.acl_enforcement != (enforcement := AclEnforcementSet(is_required=requires_acls)):
        story.add(enforcement)
    if restored_ms:  # This event must be the last: ``first_start`` recognizes it.
        skipped = min(SKIPPED_IDS_MIN + max(0, restored_ms - wall_ms) // 1000 * SKIPPED_IDS_PER_S, SKIPPED_IDS_MAX)
        story.add(events.ProducerIdsAllocated(voters[0].node, story.image.next_producer_id, skipped))
    members = Membership(frozenset(voters), learners=frozenset(disks.values()) - frozenset(voters))
    return RestorePlan(formation, disks, members, tuple(story.events), story.image)


class _EventLog:
    """Collects the metadata events for the restored cluster, and applies them to its metadata image."""

    def __init__(self, image: MetadataImage) -> None:
        self.image = image
        self.events: list[Event] = []

    def add(self, *happened: Event) -> None:
        for event in happened:
            self.image = self.image.replay(event)
            self.events.append(event)


def _derive_disk_ids(
    backup_id: str, restore_id: str, cluster: ClusterConfig, *, requires_acls: bool
) -> dict[NodeId, ReplicaId]:
    """Derive each node's new disk id by hashing the backup id, the restore id and the configuration. Hosts get the same
    ids only if they restore with the same inputs.
    """
    views = [cluster.node(node) for node in cluster.process_ids]
    nodes = [
        [view.node_id, str(view.client_address), str(view.peer_address), view.entry.http_port, view.rack]
        for view in views
    ]
    text = json.dumps([PLAN, CLUSTER_VERSION, backup_id, restore_id, cluster.seed_digest.hex(), nodes, requires_acls])
    disks = {}
    for view in views:
        digest = blake2b(f"{view.node_id} {text}".encode(), digest_size=8).digest()
        disks[view.node_id] = ReplicaId(view.node_id, StoreId(int.from_bytes(digest, "big") >> 1 or 1))
    return disks


def _cancel_running_operations(story: _EventLog, wall_ms: int) -> None:
    """Cancel the replica moves and cluster operations that were in progress during the backup, because their source and
    target disks no longer exist.
    """
    for topic in sorted(story.image.topics.values(), key=lambda topic: topic.topic_id):
        story.add(
            *(events.MoveAbandoned(partition.group) for partition in topic.partitions if partition.move is not None)
        )
    for running in story.image.running_operations():
        story.add(events.OperationEnded(running.id, True, "the cluster was restored from a backup", wall_ms))


def _replace_nodes(story: _EventLog, cluster: ClusterConfig, disks: Mapping[NodeId, ReplicaId], wall_ms: int) -> None:
    """Register the nodes of cluster.yml with their new disks, and remove all other nodes. Nodes that were drained or
    fenced are taken back into use."""
    for node in sorted(story.image.nodes.keys() - disks.keys()):
        node_record = story.image.nodes[node]
        _record_node_operation(
            story, OperationKind.REMOVE_NODE, node_record.id, (node_record.peer_host, node_record.peer_port), wall_ms
        )
    for node, disk in sorted(disks.items()):
        known_before = story.image.nodes.get(node)
        story.add(registration(cluster.node(node), disk, BootCount(0)))  # the node reports its version later
        if known_before is not None and known_before.leaving:
            _record_node_operation(story, OperationKind.ADD_NODE, disk, ("", 0), wall_ms)
        if known_before is not None and known_before.fenced:
            story.add(events.NodeUnfenced(node))


def _record_node_operation(
    story: _EventLog, kind: OperationKind, disk: ReplicaId, peer: tuple[str, int], wall_ms: int
) -> None:
    """Add or remove a node in the restored metadata, by recording the start and end events of that administrative
    operation together. The start event alone makes the required change.
    """
    number = story.image.next_operation_id
    story.add(
        events.OperationStarted(number, kind, disk.node, disk, GroupId(0), NodeId(0), *peer, 0, wall_ms),
        events.OperationEnded(number, False, "", wall_ms),
    )


def _assign_replicas(story: _EventLog, cluster: ClusterConfig, disks: Mapping[NodeId, ReplicaId]) -> None:
    """Assign all partitions to nodes. A topic's replicas stay on the nodes with the same ids. If one of these nodes
    does not exist any more or now shares a host with another replica, new nodes are chosen for all partitions of the
    topic, with as many replicas as before or, if there are fewer hosts, as many as there are hosts."""
    views = {node: cluster.node(node) for node in disks}
    candidates = [Candidate(disk, views[node].rack, parent=views[node].parent) for node, disk in sorted(disks.items())]
    for topic in sorted(story.image.topics.values(), key=lambda topic: topic.topic_id):
        old = [[replica.node for replica in partition.replicas] for partition in topic.partitions]
        if all(len({views[node].host_id for node in nodes if node in views}) == len(nodes) for nodes in old):
            placed: Sequence[Sequence[ReplicaId]] = [[disks[node] for node in nodes] for nodes in old]
        else:
            replicas = min(len(cluster.nodes), max(len(nodes) for nodes in old))
            remaining = {node: load for node, load in story.image.loads.items() if node in disks}
            placed = place_replicas(candidates, len(old), replicas, remaining)
        for partition, assigned in zip(topic.partitions, placed, strict=True):
            story.add(events.AssignmentChanged(partition.group, tuple(assigned)))
        _fit_min_in_sync_replicas(story, topic, min(len(assigned) for assigned in placed))


def _fit_min_in_sync_replicas(story: _EventLog, topic: TopicRecord, replicas: int) -> None:
    """Set `min_in_sync_replicas` to the majority if it does not fit the number of replicas. Above that number, every
    write would be rejected. It is below the majority if replicas were being removed during the backup."""
    if not majority(replicas) <= topic.settings.min_in_sync_replicas <= replicas:
        settings = replace(topic.settings, min_in_sync_replicas=majority(replicas))
        story.add(events.TopicAltered(topic.topic_id, settings))
