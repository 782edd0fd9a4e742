"""Long-running cluster operations, such as adding, draining or repairing a node and moving a replica. The active
controller uses these functions to decide whether an operation may begin, which replicas it moves next, and when it has
ended.

As in ``topics``, the functions only return events, and an error names the field of the request. Facts that are not in
the metadata image (which disk answers at an address, which replicas are in sync) are passed as arguments.

An operation on a node covers its additional processes (``host_grouping``), so a host is drained, removed, repaired and
returned to service as one unit. An operation on an additional process covers only that process.

**Disks are declared lost** when partitions that lost their majority are recovered without them:

    node 2, disk a  ──>  removed: disk a          the disk is no longer a member, and cannot rejoin
                         node 2: *vacant*         the node keeps its id, addresses and rack, and waits for a new disk
    partition on a  ──>  partition on node 2, vacant

``repair-node`` then registers a new disk for the node, as for any node that has lost its disk. All of this is written
as events that every version of raftmq knows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, reduce

from raftmq.common.ids import BootCount, GroupId, NodeId, ReplicaId
from raftmq.core.metadata.events import (
    AssignmentChanged,
    Event,
    MoveAbandoned,
    MoveBegun,
    NodeFenced,
    NodeRegistered,
    OperationCancelled,
    OperationEnded,
    OperationKind,
    OperationStarted,
    TopicAltered,
)
from raftmq.core.metadata.host_grouping import host_of, node_sharing_target_host, node_with_host_processes
from raftmq.core.metadata.image import (
    VACANT,
    MetadataImage,
    NodeLoad,
    NodeRecord,
    OperationRecord,
    OperationState,
    PartitionRecord,
    TopicRecord,
    existing_replicas,
)
from raftmq.core.metadata.min_in_sync import fit_to_replicas
from raftmq.core.metadata.nodes import check_host
from raftmq.core.metadata.placement import VOTERS_LEAST, Candidate, choose_replacement
from raftmq.core.raft.membership import majority
from raftmq.errors import (
    AlreadyExists,
    InvalidArgument,
    NotEnoughReplicas,
    PreconditionFailed,
    UnknownNode,
    UnknownOperation,
    UnknownPartition,
    UnknownTopic,
)

MOVES_AT_ONCE = 3
"""The number of large replicas that an operation moves in parallel. Each move sends a whole log to a node that is also
serving clients.
"""
SMALL_MOVES_AT_ONCE = 32
"""The number of small replicas that it moves beside them. Their cost is round trips and syncs, which they share."""
SMALL_REPLICA_BYTES = 1024 * 1024

InSync = Mapping[GroupId, Collection[NodeId]]
"""For each group the nodes whose replicas are in sync, as reported by the group's leader. A group without a leader is
missing, or has no nodes."""

_NO_GROUP = GroupId(0)
_NO_NODE = NodeId(0)
_PORT_MAX = 65_535
NAME_SHOWN = 100
"""The maximum number of characters of a requested name that an error message quotes."""


# -- beginning an operation ----------------------------------------------------------------------------------------


def add_node(
    image: MetadataImage, node: NodeId, answered: ReplicaId, peer_host: str, peer_port: int, wall_ms: int
) -> list[Event]:
    """Start adding a node to the cluster, or return a drained node to service.

    `answered` identifies the node and disk that responded at the given address.

    Raises AlreadyExists, PreconditionFailed.
    """
    if answered.node != node:
        raise PreconditionFailed(
            f"the node at {peer_host}:{peer_port} is node {answered.node}, not node {node}", field="peer_port"
        )
    _check_no_running_operation(image, node)
    node_record = image.nodes.get(node)
    if node_record is not None and node_record.id != answered:
        raise PreconditionFailed(
            f"node {node} is already in the cluster with another disk: repair the node to replace that disk",
            field="node_id",
        )
    if node_record is not None and not node_record.leaving:
        raise AlreadyExists(f"node {node} is in the cluster already", field="node_id")
    if node_record is not None and (parent := image.nodes.get(node_record.parent)) is not None and parent.leaving:
        raise PreconditionFailed(
            f"node {node} is an additional process on the host of node {node_record.parent}, which is drained and must "
            "be added first",
            field="node_id",
        )
    if answered in image.removed:
        raise PreconditionFailed(
            f"the disk of node {node} was removed from the cluster: empty its data directory first", field="node_id"
        )
    return [operation_started(image, OperationKind.ADD_NODE, node, wall_ms, answered, peer=(peer_host, peer_port))]


def drain_node(image: MetadataImage, node: NodeId, in_sync: InSync, wall_ms: int) -> list[Event]:
    """Begin to move all replicas off a node.

    Raises UnknownNode, AlreadyExists (the node is drained already), PreconditionFailed (no other node could take its
    replicas, or too few nodes would stay for the controller), or NotEnoughReplicas (a partition would lose its quorum
    during the move).
    """
    node_record = _require_node(image, node, "node_id")
    _check_no_running_operation(image, node)
    if node_record.leaving:
        raise AlreadyExists(f"node {node} is drained already", field="node_id")
    _check_enough_nodes_remain(image, node)
    for running in image.running_operations():
        if running.replication_factor >= image.hosts and not node_record.parent:
            raise PreconditionFailed(
                f"cluster operation {running.id} needs {running.replication_factor} nodes for its replicas: cancel it, "
                "or add another node first",
                field="node_id",
            )
    held = _partitions_with_replica(image, lambda replica: _is_on_host(image, node, replica))
    target_hosts = {host_of(image, target) for target in _target_nodes(image, node)}
    for topic, partition in held:
        source = next(replica for replica in partition.replicas if _is_on_host(image, node, replica))
        _check_move_quorum(topic, partition, source.node, in_sync, "node_id")
        if not _can_move(image, partition, source, target_hosts):
            raise PreconditionFailed(
                f"partition {partition.partition} of {topic.name} has replicas on nodes {_nodes(partition)}, and "
                f"every other node is down or drained: add or start another node first, to keep {topic.replicas} "
                "replicas",
                field="node_id",
            )
    if not node_record.parent:
        _check_hosts_remain_for_replicas(image)
    return [operation_started(image, OperationKind.DRAIN_NODE, node, wall_ms, node_record.id, moves=len(held))]


def remove_node(image: MetadataImage, node: NodeId, wall_ms: int) -> list[Event]:
    """Start removing a drained node from the cluster. If its host runs additional node processes, one removal operation
    is started for each of them too.

    Raises UnknownNode, or PreconditionFailed (the node is not drained, holds replicas, or too few nodes would stay).
    """
    node_record = _require_node(image, node, "node_id")
    _check_no_running_operation(image, node)
    if not node_record.leaving:
        raise PreconditionFailed(f"node {node} is not drained: drain it first", field="node_id")
    if held := _partitions_with_replica(image, lambda replica: _is_on_host(image, node, replica), is_coming_too=True):
        topic, partition = held[0]
        raise PreconditionFailed(
            f"node {node} holds or is receiving {len(held)} replicas (for example of partition {partition.partition} "
            f"of {topic.name}): drain it first",
            field="node_id",
        )
    _check_enough_nodes_remain(image, node)
    return _assign_operation_ids(
        operation_started(
            image,
            OperationKind.REMOVE_NODE,
            process.id.node,
            wall_ms,
            process.id,
            peer=(process.peer_host, process.peer_port),
        )
        for process in node_with_host_processes(image, node)
    )


def repair_host(
    image: MetadataImage, node: NodeId, answered: Mapping[NodeId, ReplicaId], in_sync: InSync, wall_ms: int
) -> list[Event]:
    """Start a disk repair for each node process on the host `node` whose disk was replaced. Raises UnknownNode,
    PreconditionFailed or NotEnoughReplicas.

    `answered` has the disk that each process now reports.
    """
    _require_node(image, node, "node_id")
    damaged = [
        number
        for number, disk in sorted(answered.items())
        if _require_node(image, number, "node_id").id != disk or _partitions_lost_with_disk(image, disk)
    ]
    return _assign_operation_ids(
        started
        for number in damaged or [node]
        for started in repair_node(image, number, answered[number], in_sync, wall_ms)
    )


def repair_node(
    image: MetadataImage, node: NodeId, answered: ReplicaId, in_sync: InSync, wall_ms: int
) -> list[OperationStarted]:
    """Start repairing a node whose disk was replaced, by rebuilding its lost replicas on the new disk. `answered` is
    the node id and disk id that the node now reports.

    Raises UnknownNode, PreconditionFailed (no replica is lost, or a lost replica was its partition's only replica),
    NotEnoughReplicas.
    """
    node_record = _require_node(image, node, "node_id")
    _check_no_running_operation(image, node)
    if answered.node != node:
        raise PreconditionFailed(
            f"the node at {node_record.peer_host}:{node_record.peer_port} is node {answered.node}, not node {node}",
            field="node_id",
        )
    if answered in image.removed:
        raise PreconditionFailed(
            f"the disk of node {node} was removed from the cluster: empty its data directory first", field="node_id"
        )
    lost = _partitions_lost_with_disk(image, answered)
    if node_record.id == answered and not lost:
        raise PreconditionFailed(
            f"node {node} still has the disk that it registered with, so there is nothing to repair", field="node_id"
        )
    for topic, partition in lost:
        if len(partition.replicas) == 1:
            raise PreconditionFailed(
                f"partition {partition.partition} of {topic.name} had its only replica on the lost disk: restore the "
                "old directory, delete the topic, or restart it empty with 'raftmq cluster recover'",
                field="node_id",
            )
        living = {partition.group: [live_node for live_node in in_sync.get(partition.group, ()) if live_node != node]}
        _check_move_quorum(topic, partition, node, living, "node_id")
    return [operation_started(image, OperationKind.REPAIR_NODE, node, wall_ms, answered, moves=len(lost))]


def move_replica(
    image: MetadataImage, topic_name: str, number: int, source: NodeId, target: NodeId, in_sync: InSync, wall_ms: int
) -> list[Event]:
    """Move a replica of a partition from node `source` to node `target`. Raises InvalidArgument, UnknownTopic,
    UnknownPartition, UnknownNode, AlreadyExists (`target` holds a replica of the partition), PreconditionFailed,
    NotEnoughReplicas."""
    topic, partition = _require_partition(image, topic_name, number)
    held = next((replica for replica in partition.replicas if replica.node == source), None)
    _require_node(image, source, "from_node_id")
    if held is None:
        raise PreconditionFailed(
            f"node {source} holds no replica of partition {number} of {topic_name}: its replicas are on nodes "
            f"{_nodes(partition)}",
            field="from_node_id",
        )
    to = _require_node(image, target, "to_node_id")
    if any(replica.node == target for replica in partition.replicas_after):
        raise AlreadyExists(
            f"node {target} already holds a replica of partition {number} of {topic_name}", field="to_node_id"
        )
    if neighbour := node_sharing_target_host(image, partition.replicas, source, target):
        raise PreconditionFailed(
            f"replicas must be on different hosts, but node {target} shares its host with node {neighbour}, which "
            f"holds a replica of partition {number} of {topic_name}",
            field="to_node_id",
        )
    _check_can_receive_replica(to, "to_node_id")
    _check_not_moving(topic, partition)
    _check_move_quorum(topic, partition, source, in_sync, "partition")
    started = operation_started(
        image, OperationKind.MOVE_REPLICA, source, wall_ms, None, group=partition.group, to_node=target, moves=1
    )
    return [started, MoveBegun(started.operation, partition.group, held, to.id)]


def reassign(
    image: MetadataImage, topic_name: str, number: int, nodes: Sequence[NodeId], in_sync: InSync, wall_ms: int
) -> list[Event]:
    """Give a partition replicas on exactly `nodes`, in one move. Raises the errors of `move_replica`."""
    topic, partition = _require_partition(image, topic_name, number)
    held = {replica.node: replica for replica in partition.replicas}
    field = "node_ids"
    if len(nodes) > len(image.nodes) or len({_require_node(image, node, field).host_id for node in nodes}) < len(nodes):
        raise PreconditionFailed("the replicas of a partition must be on different hosts", field=field)
    _check_not_moving(topic, partition)
    if held.keys() == set(nodes):
        raise AlreadyExists(f"partition {number} of {topic_name} is on these nodes already", field=field)
    if running := image.replication_change(topic):
        raise PreconditionFailed(
            f"cluster operation {running.id} is changing the replication factor of {topic_name}", field="topic"
        )
    added = [image.nodes[node] for node in nodes if node not in held]
    for node in added:
        _check_can_receive_replica(node, field)
    synced = set(in_sync.get(partition.group, ()))
    after = len(synced.intersection(nodes)) + len(added)
    if (
        not synced
        or after < majority(len(nodes))
        or not all(image.is_member_or_joining(held[node]) for node in held.keys() & nodes)
    ):
        raise NotEnoughReplicas(
            f"partition {number} of {topic_name} needs a leader, and a majority of its new replicas in sync with none "
            f"on a lost disk, but those on nodes {sorted(synced)} are in sync",
            field=field,
        )
    moves = max(len(added), len(held.keys() - nodes))
    started = operation_started(
        image, OperationKind.MOVE_REPLICA, _NO_NODE, wall_ms, None, group=partition.group, moves=moves
    )
    if len(nodes) != len(held):
        started = replace(started, replication_factor=len(nodes))
    replicas = tuple(held.get(node, image.nodes[node].id) for node in nodes)
    return with_min_in_sync_update(
        image, partition.group, [started, MoveBegun(started.operation, partition.group, None, None, replicas)]
    )


def start_rebalance(image: MetadataImage, moves: int, wall_ms: int) -> list[Event]:
    """Start a cluster rebalance of about `moves` replica moves. Raises PreconditionFailed if one is running."""
    for running in image.running_operations():
        if running.kind is OperationKind.BALANCE:
            raise PreconditionFailed(f"cluster operation {running.id} is already balancing the cluster")
    return [operation_started(image, OperationKind.BALANCE, _NO_NODE, wall_ms, None, moves=moves)]


def cancel(image: MetadataImage, operation: int) -> list[Event]:
    """Cancel a cluster operation, such as a node drain. Raises UnknownOperation, or PreconditionFailed if it has ended
    or cannot be cancelled.
    """
    record = image.operations.get(operation)
    if record is None:
        raise UnknownOperation(f"there is no cluster operation {operation}", field="operation_id")
    if record.is_over:
        is_drained = record.kind is OperationKind.DRAIN_NODE and record.state is OperationState.DONE
        back = f". {_return_to_service_hint(record.node)}" if is_drained else ""
        raise PreconditionFailed(
            f"cluster operation {operation} has already ended: {record.state.name}{back}", field="operation_id"
        )
    if record.kind is OperationKind.REMOVE_NODE:
        raise PreconditionFailed(
            f"node {record.node} is removed already, so cluster operation {operation} can no longer be cancelled",
            field="operation_id",
        )
    return [] if record.state is OperationState.CANCELLING else [OperationCancelled(operation)]


# -- progress and end ----------------------------------------------------------------------------------------------


class MoveSlots:
    """Limits the replica moves that a cluster operation has in progress.

    `size` has the bytes of a replica of each partition. A partition that is missing from it counts as large.
    """

    def __init__(self, image: MetadataImage, operation: OperationRecord, size: Mapping[GroupId, int]) -> None:
        self._replica_bytes_by_group = size
        self._free_by_size_class = {False: MOVES_AT_ONCE, True: SMALL_MOVES_AT_ONCE}
        for partition in image.moving_partitions(operation.id):
            self.take(partition.group)

    def has_room_for(self, group: GroupId) -> bool:
        return self._free_by_size_class[self._is_small(group)] > 0

    def take(self, group: GroupId) -> None:
        self._free_by_size_class[self._is_small(group)] -= 1

    def _is_small(self, group: GroupId) -> bool:
        return self._replica_bytes_by_group.get(group, SMALL_REPLICA_BYTES) < SMALL_REPLICA_BYTES


def next_moves(
    image: MetadataImage, operation: OperationRecord, size: Mapping[GroupId, int] | None = None
) -> list[Event]:
    """Return the events that start as many of a cluster operation's next replica moves as ``MoveSlots`` allows."""
    slots = MoveSlots(image, operation, size or {})
    begun = list[Event]()
    for move in moves_to_begin(image, operation, slots.has_room_for):
        slots.take(move.group)
        begun.append(move)
    return begun


def moves_to_begin(
    image: MetadataImage, operation: OperationRecord, is_wanted: Callable[[GroupId], bool] = lambda group: True
) -> Iterator[MoveBegun]:
    """Yield the replica moves that a node drain or repair has not started yet, in the partitions that are wanted.

    Each choice of a target counts the moves before it. A partition that no live node can take is skipped, so it does
    not delay the others.
    """
    is_repair = operation.kind is OperationKind.REPAIR_NODE
    target_nodes = _target_nodes(image, operation.node)
    target_hosts = {host_of(image, target) for target in target_nodes}
    nodes = [
        Candidate(node_record.id, node_record.rack, node_record.id.node not in target_nodes, node_record.parent)
        for node_record in image.nodes.values()
    ]
    held: dict[NodeId, NodeLoad] = {}
    for _, partition in partitions_left_to_move(image, operation):
        if partition.move is not None or not is_wanted(partition.group):
            continue
        source = next(replica for replica in partition.replicas if _must_move(image, operation, replica))
        if not (is_repair or _can_move(image, partition, source, target_hosts)):
            continue
        if is_repair:
            node_record = image.nodes.get(operation.node)
            target = None if node_record is None else node_record.id
        else:
            held = held or dict(image.loads)
            kept = [replica.node for replica in partition.replicas if replica != source]
            target = choose_replacement(nodes, kept, held)
            if target is not None:
                held[target.node] = NodeLoad(held.get(target.node, NodeLoad()).replicas + 1)
        if target is not None:
            yield MoveBegun(operation.id, partition.group, source, target)


def partitions_left_to_move(
    image: MetadataImage, operation: OperationRecord
) -> list[tuple[TopicRecord, PartitionRecord]]:
    """Return the partitions in which a node drain, disk repair or replica move still has a replica to move, sorted by
    Raft group id.

    They include partitions with a replica that another operation is moving to the node that this operation empties.
    That replica is moved again after it has arrived.
    """
    if operation.kind is OperationKind.MOVE_REPLICA:
        topic_and_partition = image.partition(operation.group)
        moving = (
            topic_and_partition is not None
            and topic_and_partition[1].move is not None
            and topic_and_partition[1].move.operation == operation.id
        )
        return [topic_and_partition] if topic_and_partition is not None and moving else []
    if operation.kind not in (OperationKind.DRAIN_NODE, OperationKind.REPAIR_NODE):
        return []
    return _partitions_with_replica(image, lambda replica: _must_move(image, operation, replica), is_coming_too=True)


def complete_move(image: MetadataImage, group: GroupId) -> list[Event]:
    """Mark a partition's replica move as finished, once its Raft configuration includes the new replica."""
    topic_and_partition = image.partition(group)
    return (
        []
        if topic_and_partition is None
        else _end_move(image, topic_and_partition[1], AssignmentChanged(group, topic_and_partition[1].replicas_after))
    )


def abandon_move(image: MetadataImage, group: GroupId) -> list[Event]:
    """Mark a partition's replica move as rolled back, once its Raft configuration is the same as before the move."""
    topic_and_partition = image.partition(group)
    return [] if topic_and_partition is None else _end_move(image, topic_and_partition[1], MoveAbandoned(group))


def _end_move(image: MetadataImage, partition: PartitionRecord, ending: Event) -> list[Event]:
    if partition.move is None:
        return []
    return with_min_in_sync_update(image, partition.group, [ending]) if partition.move.replicas else [ending]


def with_min_in_sync_update(image: MetadataImage, group: GroupId, events: list[Event]) -> list[Event]:
    """Return `events`, which may change ``TopicRecord.replicas`` of the topic of `group`, followed by the change of its
    `min_in_sync_replicas` that they need.

    So the setting falls before the first replica is removed, and rises once the last partition has its new replicas.
    Meanwhile, Raft itself makes the larger partitions wait for their majority.
    """
    if not events or (topic_and_partition := image.partition(group)) is None:
        return events
    topic = topic_and_partition[0]
    replicas = reduce(MetadataImage.replay, events, image).topics[topic.name].replicas
    settings = fit_to_replicas(topic.settings, topic.replicas, replicas)
    return events if settings == topic.settings else [*events, TopicAltered(topic.topic_id, settings)]


def cancellation_message(image: MetadataImage, operation: OperationRecord) -> str:
    """Return a message for the user about a cancelled cluster operation: how many replicas it had moved, and which
    command continues or reverts it. The message is empty if the operation needs no explanation.
    """
    node = operation.node
    moves = operation.moves
    staying = len(partitions_left_to_move(image, operation))
    gone = max(0, moves - staying)
    if operation.kind is OperationKind.REPAIR_NODE:
        return f"{gone} of {moves} replicas are on the new disk; 'raftmq cluster repair-node {node}' repairs the rest"
    if operation.kind is OperationKind.BALANCE:
        return "replicas that have moved stay where they are; 'raftmq cluster balance' moves the rest"
    if operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR:
        return "partitions that have changed stay so; set the replication factor again to finish or undo the change"
    if operation.kind is not OperationKind.DRAIN_NODE:
        return ""
    again = f"node {node} is back in service, and gets new topics"
    if not gone:
        return f"nothing has moved: {again}"
    return (
        f"{gone} of {moves} replicas have moved to other nodes and stay there, {staying} stay on node {node}: {again}. "
        "'raftmq cluster balance' moves replicas back to it"
    )


def completion_hint(image: MetadataImage, operation: OperationRecord) -> str:
    """Return a hint for the user on what to run after a finished cluster operation, or "" if none is needed.

    The hint names the command that reverts a drain, or that moves replicas to an empty node.
    """
    node = operation.node
    if operation.kind is OperationKind.DRAIN_NODE:
        return _return_to_service_hint(node)
    is_empty = image.groups and not _partitions_with_replica(
        image, lambda replica: _is_on_host(image, node, replica), is_coming_too=True
    )
    if operation.kind is OperationKind.ADD_NODE and is_empty:
        return f"node {node} gets new topics, but has no replicas yet: 'raftmq cluster balance' moves replicas to it"
    return ""


def _return_to_service_hint(node: NodeId) -> str:
    return f"'raftmq cluster add-node {node}' returns the node to service; 'raftmq cluster balance' then refills it"


def end_operation(
    image: MetadataImage, operation: int, wall_ms: int, *, is_cancelled: bool = False, reason: str = ""
) -> list[Event]:
    operation_record = image.operations.get(operation)
    if operation_record is None or operation_record.is_over:
        return []
    return [OperationEnded(operation, is_cancelled, reason, wall_ms)]


# -- helpers -------------------------------------------------------------------------------------------------------


def operation_started(
    image: MetadataImage,
    kind: OperationKind,
    node: NodeId,
    wall_ms: int,
    replica: ReplicaId | None,
    *,
    group: GroupId = _NO_GROUP,
    to_node: NodeId = _NO_NODE,
    peer: tuple[str, int] = ("", 0),
    moves: int = 0,
) -> OperationStarted:
    return OperationStarted(
        image.next_operation_id, kind, node, replica, group, to_node, peer[0], peer[1], moves, wall_ms
    )


def _assign_operation_ids(operations: Iterable[OperationStarted]) -> list[Event]:
    """Give consecutive ids to cluster operations that start together, which would otherwise all have the same id."""
    return [replace(started, operation=started.operation + position) for position, started in enumerate(operations)]


def check_address(peer_host: str, peer_port: int) -> None:
    """Raise InvalidArgument if no node can have this address."""
    check_host(peer_host, "peer_host")
    if not 1 <= peer_port <= _PORT_MAX:
        raise InvalidArgument(f"the port must be between 1 and {_PORT_MAX}, not {peer_port}", field="peer_port")


def _require_node(image: MetadataImage, node: NodeId, field: str) -> NodeRecord:
    node_record = image.nodes.get(node)
    if node_record is None:
        nodes = ", ".join(map(str, sorted(image.nodes)))
        raise UnknownNode(f"there is no node {node}: the cluster has nodes {nodes}", field=field)
    return node_record


def require_topic(image: MetadataImage, name: str) -> TopicRecord:
    """Return a topic, which may be an internal one. Raises InvalidArgument or UnknownTopic."""
    if not name:
        raise InvalidArgument("a topic name is required", field="topic")
    topic = image.topics.get(name)
    if topic is None:
        raise UnknownTopic(f"there is no topic {name[:NAME_SHOWN]!r}", field="topic")
    return topic


def _require_partition(image: MetadataImage, name: str, number: int) -> tuple[TopicRecord, PartitionRecord]:
    topic = require_topic(image, name)
    if number >= len(topic.partitions):
        raise UnknownPartition(
            f"topic {name} has partitions 0 to {len(topic.partitions) - 1}, not {number}", field="partition"
        )
    return topic, topic.partitions[number]


def _partitions_with_replica(
    image: MetadataImage, which: Callable[[ReplicaId], bool], *, is_coming_too: bool = False
) -> list[tuple[TopicRecord, PartitionRecord]]:
    """Return the partitions that have a replica for which the predicate `which` is true, sorted by Raft group id.

    With `is_coming_too`, replicas that a move is adding count as well.
    """
    which = cache(which)  # there are thousands of replicas, but few disks
    held = [
        (topic, partition)
        for topic in image.topics.values()
        for partition in topic.partitions
        if any(map(which, partition.replicas))
        or (is_coming_too and partition.move and any(map(which, partition.replicas_after)))
    ]
    return sorted(held, key=lambda pair: pair[1].group)


def _must_move(image: MetadataImage, operation: OperationRecord, replica: ReplicaId) -> bool:
    if operation.kind is OperationKind.DRAIN_NODE:
        return _is_on_host(image, operation.node, replica)
    node_record = image.nodes.get(operation.node)
    return replica.node == operation.node and (node_record is None or replica != node_record.id)


def _is_on_host(image: MetadataImage, node: NodeId, replica: ReplicaId) -> bool:
    """Return whether a replica is on `node`, or on a node that runs as an additional process on that node's host."""
    return node in (replica.node, host_of(image, replica.node))


def _partitions_lost_with_disk(image: MetadataImage, disk: ReplicaId) -> list[tuple[TopicRecord, PartitionRecord]]:
    """Return the partitions that lost a replica when a node's disk was replaced by the new `disk`."""
    return _partitions_with_replica(image, lambda replica: replica.node == disk.node and replica != disk)


def _target_nodes(image: MetadataImage, leaving: NodeId) -> frozenset[NodeId]:
    """Return the nodes that may receive the replicas of the node `leaving`."""
    live = frozenset(
        number for number, node_record in image.nodes.items() if not (node_record.fenced or node_record.leaving)
    )
    return live - {node_record.id.node for node_record in node_with_host_processes(image, leaving)}


def _can_move(image: MetadataImage, partition: PartitionRecord, source: ReplicaId, target_hosts: set[NodeId]) -> bool:
    """Return whether any of `target_hosts` can take the partition's replica from `source`.

    This is cheaper than calling ``choose_replacement``, which matters because a node may hold thousands of replicas
    that no other node can take.
    """
    return not target_hosts <= {host_of(image, replica.node) for replica in partition.replicas if replica != source}


def _check_no_running_operation(image: MetadataImage, node: NodeId) -> None:
    for running in image.running_operations():
        overlaps = running.node in (node, host_of(image, node)) or host_of(image, running.node) == node
        if overlaps and running.kind is not OperationKind.MOVE_REPLICA:
            raise PreconditionFailed(
                f"cluster operation {running.id} ({running.kind.name}) is in progress for node {running.node}: wait "
                "until it has ended",
                field="node_id",
            )


def _check_can_receive_replica(node: NodeRecord, field: str) -> None:
    target = node.id.node
    if node.fenced:
        raise PreconditionFailed(f"node {target} is down, so it cannot receive a replica", field=field)
    if node.leaving:
        raise PreconditionFailed(f"node {target} is drained, so it cannot receive a replica", field=field)


def _check_not_moving(topic: TopicRecord, partition: PartitionRecord) -> None:
    if partition.move is not None:
        raise PreconditionFailed(
            f"cluster operation {partition.move.operation} is moving a replica of partition {partition.partition} of "
            f"{topic.name}: wait until that move has finished",
            field="partition",
        )


def _check_hosts_remain_for_replicas(image: MetadataImage) -> None:
    """Reject the drain of a host that a topic needs. Concurrent drains would otherwise count on the same free node."""
    staying = image.hosts - 1
    for topic in image.topics.values():
        if topic.replicas > staying:
            raise PreconditionFailed(
                f"only {staying} nodes would remain that are not drained, but {topic.name} has {topic.replicas} "
                "replicas: add a node first",
                field="node_id",
            )


def _check_enough_nodes_remain(image: MetadataImage, node: NodeId) -> None:
    hosts = [node_record for node_record in image.nodes.values() if not node_record.parent]
    staying = [node_record for node_record in hosts if not node_record.leaving and node_record.id.node != node]
    least = min(VOTERS_LEAST, len(hosts))
    if len(staying) < least:
        raise PreconditionFailed(
            f"only {len(staying)} nodes would remain, but the controller quorum needs {least}: add a node first",
            field="node_id",
        )


def _check_move_quorum(
    topic: TopicRecord, partition: PartitionRecord, source: NodeId, in_sync: InSync, field: str
) -> None:
    """Check that a replica can be moved away from `source`: a change of the Raft configuration needs a quorum of the
    old configuration and a quorum of the new one. Raises NotEnoughReplicas."""
    replicas = len(partition.replicas)
    now = set(in_sync.get(partition.group, ()))
    if now and len(existing_replicas(partition.replicas)) < replicas:
        return  # recovered without a majority, and has a leader: its missing replicas must not prevent their repair
    where = f"partition {partition.partition} of {topic.name}"
    if len(now) < majority(replicas):
        raise NotEnoughReplicas(
            f"{where} has {len(now)} of {replicas} replicas in sync, but moving a replica requires "
            f"{majority(replicas)}",
            field=field,
        )
    after = len(now - {source}) + 1
    needed = max(majority(replicas), topic.settings.min_in_sync_replicas)
    if after < needed:
        raise NotEnoughReplicas(
            f"{where} would be left with {after} replicas in sync, and needs {needed}: wait for the others to catch up",
            field=field,
        )


def _nodes(partition: PartitionRecord) -> str:
    return ", ".join(str(replica.node) for replica in partition.replicas)


def is_declared_lost(image: MetadataImage, replica: ReplicaId) -> bool:
    """Return whether a replica's disk was declared permanently lost, while its node is still a cluster member.

    This is False for the disk of a removed node, which may keep listening until it has learned of its removal.
    """
    return replica in image.removed and replica.node in image.nodes


def remove_lost_disks(
    image: MetadataImage, disks: Collection[ReplicaId], left: Mapping[GroupId, Collection[ReplicaId]], wall_ms: int
) -> list[Event]:
    """Return the events that remove permanently lost `disks` from the cluster during disaster recovery.

    `left` has the groups that lost their majority, each with its surviving replicas. Returns no events if the metadata
    already has all these changes.
    """
    decided: list[Event] = []

    def add(events: Iterable[Event]) -> None:
        nonlocal image
        for event in events:
            image = image.replay(event)
            decided.append(event)

    add(
        [
            OperationCancelled(running.id)
            for running in image.running_operations()
            if _depends_on_lost_disks(running, disks, left)
        ]
    )
    for disk in sorted(disks):
        node_record = image.nodes.get(disk.node)
        if node_record is not None and node_record.id == disk:
            add(_mark_node_disk_lost(image, node_record, wall_ms))
    for group, members in sorted(left.items()):
        topic_and_partition = image.partition(group)
        add(
            []
            if topic_and_partition is None
            else with_min_in_sync_update(
                image, group, _reassign_after_disk_loss(image, topic_and_partition[1], frozenset(members))
            )
        )
    return decided


def _depends_on_lost_disks(operation: OperationRecord, disks: Collection[ReplicaId], left: Collection[GroupId]) -> bool:
    """Return whether the cluster operation can never finish because it depends on disks that were declared lost."""
    if operation.state is not OperationState.RUNNING or operation.kind is OperationKind.REMOVE_NODE:
        return False
    nodes = {disk.node for disk in disks}
    is_moved = operation.kind is OperationKind.MOVE_REPLICA and operation.group in left
    return is_moved or operation.node in nodes or operation.to_node in nodes


def _reassign_after_disk_loss(
    image: MetadataImage, partition: PartitionRecord, left: frozenset[ReplicaId]
) -> list[Event]:
    """Return the event that reassigns a partition after disk loss. The surviving replicas (`left`) stay, and each lost
    one is replaced by a placeholder without a disk.

    This ends a move that was in progress. The move counts as done if its new replica survives and its old replica does
    not.
    """
    has_moved = len(left.intersection(partition.replicas_after)) > len(left.intersection(partition.replicas))
    before = partition.replicas_after if has_moved else partition.replicas
    if not left.intersection(before):  # no replica is left: the partition restarts on other disks
        hosts = {host_of(image, replica.node) for replica in left}
        elsewhere = (replica for replica in before if host_of(image, replica.node) not in hosts)
        before = (*sorted(left), *elsewhere)[: len(before)]
    after = tuple(replica if replica in left else ReplicaId(replica.node, VACANT) for replica in before)
    return [] if (after, None) == (partition.replicas, partition.move) else [AssignmentChanged(partition.group, after)]


def _mark_node_disk_lost(image: MetadataImage, record: NodeRecord, wall_ms: int) -> list[Event]:
    node = record.id.node
    peer = (record.peer_host, record.peer_port)
    removed = operation_started(image, OperationKind.REMOVE_NODE, node, wall_ms, record.id, peer=peer)
    why = f"the disk was declared lost: 'raftmq cluster repair-node {node}' rebuilds the replicas on a new disk"
    vacant = NodeRegistered(
        ReplicaId(node, VACANT), BootCount(0), record.host, record.client_port, *peer, record.http_port, record.rack,
        record.max_cluster_version, parent=record.parent,
    )  # fmt: skip
    return [removed, OperationEnded(removed.operation, False, why, wall_ms), vacant, NodeFenced(node)]
