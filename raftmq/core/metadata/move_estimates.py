"""Previews of cluster operations: which replicas would move, how much data that is, how long it would take, and what
each node holds before and after. These are pure functions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId, ReplicaId
from raftmq.core.metadata import replication_factor
from raftmq.core.metadata.balance import PlannedMove
from raftmq.core.metadata.cluster_operations import (
    MOVES_AT_ONCE,
    SMALL_MOVES_AT_ONCE,
    SMALL_REPLICA_BYTES,
    InSync,
    moves_to_begin,
)
from raftmq.core.metadata.events import MoveBegun, OperationKind
from raftmq.core.metadata.image import MetadataImage, OperationRecord
from raftmq.core.metadata.placement import Assignment

MOVE_MS = 600
"""How long a replica without data takes to move."""


@frozen
class Share:
    """The replicas, leaderships and bytes that one node holds."""

    replicas: int
    leaders: int
    """Partitions whose preferred leader is this node."""
    size: int
    """The size of the node's replicas, in bytes."""


@frozen
class MoveEstimate:
    moves: tuple[PlannedMove | MoveBegun, ...]
    size: Mapping[GroupId, int]
    """The bytes of a replica of each partition that moves."""
    duration_ms: int
    """An estimate from the replica sizes and the rate limits for copying and verifying."""
    before: Mapping[NodeId, Share]
    after: Mapping[NodeId, Share]


def moves_of(image: MetadataImage, operation: OperationRecord, in_sync: InSync | None = None) -> list[MoveBegun]:
    """Return all replica moves that a newly started cluster operation, such as a node drain, will make. This does not
    cover a rebalance, whose moves come from ``plan_balance``.
    """
    if operation.kind is OperationKind.CHANGE_REPLICATION_FACTOR:
        moves = list(replication_factor.moves_to_begin(image, operation, in_sync or {}))
    else:
        moves = [partition.move for partition in image.moving_partitions(operation.id) if partition.move is not None]
        moves += moves_to_begin(image, operation)
    return [single for move in moves for single in _split_by_replica(image, move)]


def _split_by_replica(image: MetadataImage, move: MoveBegun) -> list[MoveBegun]:
    """Split a move into one for each replica. An added replica has no source, and a removed one has no target."""
    topic_and_partition = image.partition(move.group)
    if topic_and_partition is None or not move.replicas:
        return [move]
    removed = [replica for replica in topic_and_partition[1].replicas if replica not in move.replicas]
    added = [replica for replica in move.replicas if replica not in topic_and_partition[1].replicas]
    return [MoveBegun(move.operation, move.group, source, target) for source, target in zip_longest(removed, added)]


def estimate_moves(
    image: MetadataImage,
    moves: Sequence[PlannedMove | MoveBegun],
    size: Mapping[GroupId, int],
    bytes_per_s: int,
    preferences: Mapping[GroupId, Assignment] | None = None,
    at_once: int = MOVES_AT_ONCE,
    *,
    verify_bytes_per_s: int,
) -> MoveEstimate:
    """Estimate how long the replica `moves` will take, and what each node will hold before and after them.

    `bytes_per_s` is how fast one replica is copied, and `at_once` is how many are copied in parallel. `preferences` is
    as in ``BalancePlan``. `verify_bytes_per_s` is how fast each node verifies the replicas that stay.
    """
    before = {partition.group: partition.replicas for _, partition in image.partitions()}
    after = dict(before)
    for move in moves:
        seats = (*after[move.group], None)
        after[move.group] = tuple(filter(None, (move.target if seat == move.source else seat for seat in seats)))
    sizes = [size.get(move.group, 0) if move.target else 0 for move in moves]
    copying_s = max(sum(sizes) / at_once, max(sizes, default=0)) / bytes_per_s
    verified = Counter[NodeId]()
    for group in {move.group for move in moves if move.source and image.is_member_or_joining(move.source)}:
        verified.update({replica.node: size.get(group, 0) for replica in after[group]})
    verifying_s = max(verified.values(), default=0) / verify_bytes_per_s
    small = sum(replica_size < SMALL_REPLICA_BYTES for replica_size in sizes)
    waves = max(-(-small // SMALL_MOVES_AT_ONCE), (len(moves) - small) / MOVES_AT_ONCE)
    nodes = sorted({*image.nodes, *(move.source.node for move in moves if move.source)})
    return MoveEstimate(
        tuple(moves),
        {move.group: size.get(move.group, 0) for move in moves},
        int(1000 * (copying_s + verifying_s)) + round(waves * MOVE_MS),
        _node_shares(nodes, before.items(), size),
        _node_shares(nodes, (after | dict(preferences or {})).items(), size),
    )


def _node_shares(
    nodes: Iterable[NodeId], assigned: Iterable[tuple[GroupId, Sequence[ReplicaId]]], size: Mapping[GroupId, int]
) -> dict[NodeId, Share]:
    replicas = Counter[NodeId]()
    leaders = Counter[NodeId]()
    held = Counter[NodeId]()
    for group, disks in assigned:
        leaders[disks[0].node] += 1
        for disk in disks:
            replicas[disk.node] += 1
            held[disk.node] += size.get(group, 0)
    return {node: Share(replicas[node], leaders[node], held[node]) for node in nodes}
