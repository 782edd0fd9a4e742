"""Reads and changes a Raft group's configuration on its leader.

A change names the configuration that it is based on, and is rejected if the configuration has changed since. A read
begins with a read barrier (``LocalReplicas.barrier``), so that a deposed leader cannot respond.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, Tick
from raftmq.core.raft import errors as raft
from raftmq.core.raft.types import Membership, Role
from raftmq.errors import NoLeader, NotLeader, NotReady, PreconditionFailed
from raftmq.node.replica.manager import ReplicaManager

SILENT_AFTER_MS = 2_000
"""When a group has no leader, the error names the nodes that have been silent for this long."""


def nodes_missing_for_quorum(voters: Iterable[NodeId], is_down: Callable[[NodeId], bool]) -> list[NodeId]:
    """Return the voters' nodes that are down if the rest are too few for a majority, and otherwise an empty list."""
    nodes = sorted(set(voters))
    down = [node for node in nodes if is_down(node)]
    return down if 2 * (len(nodes) - len(down)) <= len(nodes) and down else []


def no_leader_error(what: str, voters: Iterable[NodeId], silence_ms: Callable[[NodeId], int]) -> NoLeader:
    """Return the error for a Raft group without a leader. `what` names its partition or the controller."""
    nodes = sorted(set(voters))
    down = nodes_missing_for_quorum(nodes, lambda node: silence_ms(node) >= SILENT_AFTER_MS)
    if not down:
        return NoLeader(f"{what} has no leader. Unless an election is in progress, 'raftmq cluster status' shows why")
    return NoLeader(
        f"{what} has lost its quorum: it has replicas on nodes {format_nodes(nodes)}, and those on "
        f"{format_nodes(down)} do not answer. It becomes available again when a majority of these nodes is running"
    )


def format_nodes(nodes: Sequence[NodeId]) -> str:
    return ", ".join(map(str, nodes))


@frozen
class Configuration:
    """A Raft group's configuration and the progress of its members, as the leader knows them."""

    membership: Membership
    index: LogIndex
    """Index of the entry that holds the configuration, or 0 for the initial one."""
    is_settled: bool
    """Whether the configuration and an entry of the leader's own term are committed, so that another change may
    follow."""
    caught_up: tuple[ReplicaId, ...]
    """The voters and learners that are caught up with the log and are not suspected of data loss."""
    match_index: dict[ReplicaId, LogIndex]
    last_index: LogIndex


def configuration(replicas: ReplicaManager, group_id: GroupId, now: Tick) -> Configuration:
    """Return the configuration of a Raft group that this node leads. Raises NotLeader."""
    group = replicas.group(group_id)
    leadership = replicas.leadership(group_id)
    if group is None or leadership is None or not group.is_leader or not leadership.is_current:
        raise NotLeader("this node is not the leader of the Raft group")
    status = group.node.status()
    match = {member: group.node.match_index(member) for member in sorted(status.membership.all)}
    floor = leadership.in_sync.required_index(now)
    return Configuration(
        status.membership,
        status.membership_index,
        group.can_serve() and not status.membership.is_joint and status.membership_index <= status.commit_index,
        tuple(
            member
            for member in sorted(match)
            if match[member] >= floor
            and not group.node.is_member_suspect(member)
            and not replicas.heartbeats.is_dead(member)
        ),
        match,
        status.last_index,
    )


def propose_membership(
    replicas: ReplicaManager, group_id: GroupId, expected: LogIndex, target: Membership, now: Tick
) -> None:
    """Propose `target` as the new configuration. Poll ``configuration`` to see when it takes effect.

    Raises NotLeader, PreconditionFailed if the current configuration is not the one at `expected`, or NotReady if no
    change is possible now.
    """
    group = replicas.group(group_id)
    if group is None or group.node.role is not Role.LEADER or group.status.is_halted:
        raise NotLeader("this node is not the leader of the Raft group")
    index = group.node.status().membership_index
    if index != expected:
        raise PreconditionFailed(
            f"the Raft group's current configuration is at log index {index}, but the request expected {expected}",
            field="expected_index",
        )
    group.node.set_clock(now)  # the wait for new members starts now
    try:
        group.node.change_membership(target)
    except raft.NotLeader as error:
        raise NotLeader(str(error)) from None
    except raft.RaftError as error:
        raise NotReady(str(error)) from None
    replicas.touch(group_id)
