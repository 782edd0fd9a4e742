"""The cluster operation that changes a topic's replication factor. Its functions only return events, like those of
``cluster_operations``.

Each partition gets all its new replicas, or loses all its surplus ones, in one move. So one replica becomes three
without a time in which two replicas would both be needed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace

from raftmq.common.ids import GroupId, NodeId, ReplicaId
from raftmq.core.metadata.cluster_operations import (
    InSync,
    MoveSlots,
    operation_started,
    require_topic,
    with_min_in_sync_update,
)
from raftmq.core.metadata.events import Event, MoveBegun, OperationKind
from raftmq.core.metadata.image import (
    MetadataImage,
    NodeLoad,
    OperationRecord,
    PartitionRecord,
    TopicRecord,
    existing_replicas,
)
from raftmq.core.metadata.placement import Assignment, Candidate, choose_replacement, count_hosts
from raftmq.core.metadata.topics import INTERNAL_TOPICS
from raftmq.errors import InvalidArgument, PreconditionFailed


def change(image: MetadataImage, name: str, factor: int, in_sync: InSync, wall_ms: int) -> list[Event]:
    """Start giving each partition of a topic `factor` replicas.

    Raises InvalidArgument, UnknownTopic or PreconditionFailed. The last also says that a node is down, because a client
    would retry NotEnoughReplicas silently until its deadline.
    """
    topic = require_topic(image, name)
    field = "replication_factor"
    if factor < 1:
        raise InvalidArgument("the replication factor must be at least 1", field=field)
    if running := image.replication_change(topic):
        raise PreconditionFailed(
            f"cluster operation {running.id} is already changing the replication factor of {name}", field="topic"
        )
    nodes = _candidate_nodes(image)
    up = {number for number, node in image.nodes.items() if not node.fenced}
    if factor > image.hosts:
        raise PreconditionFailed(
            f"{factor} replicas need as many nodes, but only {image.hosts} are registered and not drained", field=field
        )
    for partition in topic.partitions:
        synced = up.intersection(in_sync.get(partition.group, ()))  # A leader that is down announces nothing new.
        if len(partition.replicas) != factor and not _resize_replica_set(
            nodes, partition, factor, synced, dict(image.loads), {}
        ):
            live = count_hosts(node for node in nodes if not node.fenced)
            raise PreconditionFailed(
                f"partition {partition.partition} of {name} cannot get {factor} replicas now: {len(synced)} of its "
                f"{len(partition.replicas)} are in sync, and {live} nodes are up",
                field=field,
            )
    return [_operation_started_event(image, topic, factor, wall_ms)]


def grow_internal_topics(image: MetadataImage, factor: int, wall_ms: int) -> list[Event]:
    """Start raising the replication factor of the internal topics to `factor`, if the cluster has enough nodes."""
    if image.hosts < factor:
        return []
    events: list[Event] = []
    for topic in filter(None, map(image.topics.get, INTERNAL_TOPICS.values())):
        if topic.replicas < factor and not topic.has_chosen_replicas and image.replication_change(topic) is None:
            events.append(_operation_started_event(image, topic, factor, wall_ms))
            image = image.replay(events[-1])
    return events


def _operation_started_event(image: MetadataImage, topic: TopicRecord, factor: int, wall_ms: int) -> Event:
    kind = OperationKind.CHANGE_REPLICATION_FACTOR
    group = topic.partitions[0].group
    event = operation_started(
        image, kind, NodeId(0), wall_ms, None, group=group, moves=_replica_count_difference(topic, factor)
    )
    return replace(event, replication_factor=factor)


def moves_left(image: MetadataImage, operation: OperationRecord) -> int:
    """Return how many replicas are still to be added or removed."""
    topic_and_partition = image.partition(operation.group)
    return (
        0
        if topic_and_partition is None
        else _replica_count_difference(topic_and_partition[0], operation.replication_factor)
    )


def _replica_count_difference(topic: TopicRecord, factor: int) -> int:
    return sum(abs(len(partition.replicas) - factor) for partition in topic.partitions)


def next_moves(
    image: MetadataImage, operation: OperationRecord, in_sync: InSync, size: Mapping[GroupId, int] | None = None
) -> list[Event]:
    """Return the events that start as many of the operation's next moves as ``MoveSlots`` allows."""
    slots = MoveSlots(image, operation, size or {})
    begun = list[Event]()
    for move in moves_to_begin(image, operation, in_sync, slots.has_room_for):
        slots.take(move.group)
        begun.append(move)
    return with_min_in_sync_update(image, operation.group, begun)


def moves_to_begin(
    image: MetadataImage,
    operation: OperationRecord,
    in_sync: InSync,
    is_wanted: Callable[[GroupId], bool] = lambda group: True,
) -> Iterator[MoveBegun]:
    """Yield the moves that the operation has not started yet. A partition that cannot change now is skipped."""
    topic_and_partition = image.partition(operation.group)
    factor = operation.replication_factor
    nodes = _candidate_nodes(image)
    loads = dict(image.loads)
    partitions = () if topic_and_partition is None else topic_and_partition[0].partitions
    leaders = Counter(partition.replicas_after[0] for partition in partitions)
    for partition in partitions:
        if partition.move is not None or len(partition.replicas) == factor or not is_wanted(partition.group):
            continue
        if replicas := _resize_replica_set(nodes, partition, factor, in_sync.get(partition.group, ()), loads, leaders):
            leaders[partition.replicas[0]] -= 1
            leaders[replicas[0]] += 1
            yield MoveBegun(operation.id, partition.group, None, None, replicas)


def find_blocking_nodes(image: MetadataImage, operation: OperationRecord, in_sync: InSync) -> list[NodeId]:
    """Return the nodes whose return may let the operation start its remaining moves: those with a replica that is down
    or out of sync, and for a higher factor all that are down.
    """
    topic_and_partition = image.partition(operation.group)
    factor = operation.replication_factor
    down = {node.id.node for node in image.nodes.values() if node.fenced and not node.leaving}
    awaited: set[NodeId] = set()
    for partition in () if topic_and_partition is None else topic_and_partition[0].partitions:
        if len(partition.replicas) != factor:
            nodes = {replica.node for replica in existing_replicas(partition.replicas)}
            awaited |= nodes.difference(in_sync.get(partition.group) or nodes)
            awaited |= down if len(partition.replicas) < factor else down & nodes
    return sorted(awaited)


def _candidate_nodes(image: MetadataImage) -> list[Candidate]:
    """Return all nodes. Those that are down or drained count as fenced."""
    return [Candidate(node.id, node.rack, node.fenced or node.leaving, node.parent) for node in image.nodes.values()]


def _resize_replica_set(
    nodes: list[Candidate],
    partition: PartitionRecord,
    factor: int,
    in_sync: Collection[NodeId],
    loads: dict[NodeId, NodeLoad],
    leaders: Mapping[ReplicaId, int],
) -> Assignment:
    """Choose a partition's `factor` replicas, and count the change in `loads`. Return none if that is not possible now.

    Only replicas that are in sync stay when others go. Among them, racks come first, and then the preferred leader.
    `leaders` counts the partitions of the topic that each node is preferred for, which the change evens out.
    """
    if not in_sync:
        return ()
    replicas = list(partition.replicas)
    while len(replicas) < factor:
        if (added := choose_replacement(nodes, [replica.node for replica in replicas], loads)) is None:
            return ()
        replicas.append(added)
        loads[added.node] = NodeLoad(loads.get(added.node, NodeLoad()).replicas + 1)
    nodes_by_id = {node.id: node for node in nodes}
    if len(replicas) > factor:
        replicas = [replica for replica in replicas if replica in nodes_by_id and replica.node in in_sync]
    if live := [replica for replica in replicas if replica in nodes_by_id and not nodes_by_id[replica].fenced]:
        leader = min(live, key=lambda replica: leaders.get(replica, 0) - (replica == partition.replicas[0]))
        replicas.sort(key=lambda replica: replica != leader)
    while len(replicas) > factor:
        removed = _least_useful_replica(replicas, nodes_by_id, loads)
        replicas.remove(removed)
        loads[removed.node] = NodeLoad(loads.get(removed.node, NodeLoad()).replicas - 1)
    return tuple(replicas) if len(replicas) == factor else ()


def _least_useful_replica(
    replicas: list[ReplicaId], nodes: Mapping[ReplicaId, Candidate], loads: Mapping[NodeId, NodeLoad]
) -> ReplicaId:
    racks = Counter(nodes[replica].failure_domain for replica in replicas)

    def rank(replica: ReplicaId) -> tuple[bool, int, bool, int]:
        node = nodes[replica]
        return (
            node.fenced,
            racks[node.failure_domain],
            replica != replicas[0],
            loads.get(replica.node, NodeLoad()).replicas,
        )

    return max(replicas, key=rank)
