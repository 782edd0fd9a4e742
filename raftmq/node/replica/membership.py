"""A group's configuration: read from its leader, and changed there.

Who wants a change has looked first, and says what at: the change is refused where the configuration is another one by
then. Looking begins with a read barrier (``LocalPartitions.barrier``), so that a deposed leader answers nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftmq.common.frozen import frozen
from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId, Tick
from raftmq.core.raft import errors as raft
from raftmq.core.raft.types import Membership, Role
from raftmq.errors import NoLeader, NotLeader, NotReady, PreconditionFailed
from raftmq.node.replica.manager import ReplicaManager

SILENT_AFTER_MS = 2_000
"""A node that was silent for so long is named as missing when a group has no leader."""


def missing(voters: Iterable[NodeId], is_down: Callable[[NodeId], bool]) -> list[NodeId]:
    """Nodes that are away, and without which no leader can be elected; empty: there is a majority."""
    nodes = sorted(set(voters))
    down = [node for node in nodes if is_down(node)]
    return down if 2 * (len(nodes) - len(down)) <= len(nodes) and down else []


def no_leader(what: str, voters: Iterable[NodeId], silence_ms: Callable[[NodeId], int]) -> NoLeader:
    """The error for callers of a group without a leader. `what`: its partition, or the controller."""
    nodes = sorted(set(voters))
    down = missing(nodes, lambda node: silence_ms(node) >= SILENT_AFTER_MS)
    if not down:
        return NoLeader(f"{what} has no leader yet: an election takes a second or two")
    return NoLeader(
        f"{what} has lost its quorum: of its replicas on nodes {listed(nodes)} those on {listed(down)} do not answer. "
        "It is served again when a majority of them runs"
    )


def listed(nodes: Sequence[NodeId]) -> str:
    return ", ".join(map(str, nodes))


@frozen
class Configuration:
    """What a leader knows of its group's members."""

    membership: Membership
    index: LogIndex
    """Of the entry that holds it; 0: the group began with it."""
    is_settled: bool
    """It is committed, as is an entry of the leader's own term: another may follow."""
    caught_up: tuple[ReplicaId, ...]
    """Members, learners among them, that hold what the log ended with a moment ago, on disks that can be believed."""
    match_index: dict[ReplicaId, LogIndex]
    last_index: LogIndex


def configuration(replicas: ReplicaManager, group_id: GroupId, now: Tick) -> Configuration:
    """Raises NotLeader."""
    group = replicas.group(group_id)
    leadership = replicas.leadership(group_id)
    if group is None or leadership is None or not group.is_leader or not leadership.current:
        raise NotLeader("this node does not lead the group")
    status = group.node.status()
    match = {member: group.node.match_index(member) for member in sorted(status.membership.all)}
    floor = leadership.in_sync.floor(now)
    return Configuration(
        status.membership,
        status.membership_index,
        group.can_serve() and not status.membership.is_joint and status.membership_index <= status.commit_index,
        tuple(
            member
            for member in sorted(match)
            if match[member] >= floor
            and not group.node.member_suspect(member)
            and not replicas.heartbeats.is_dead(member)
        ),
        match,
        status.last_index,
    )


def propose_membership(
    replicas: ReplicaManager, group_id: GroupId, expected: LogIndex, target: Membership, now: Tick
) -> None:
    """Propose `target`; it is there when ``configuration`` says so.

    Raises NotLeader, PreconditionFailed (the configuration is not the one at `expected`), NotReady (not now).
    """
    group = replicas.group(group_id)
    if group is None or group.node.role is not Role.LEADER or group.halted is not None:
        raise NotLeader("this node does not lead the group")
    index = group.node.status().membership_index
    if index != expected:
        raise PreconditionFailed(f"the configuration is that of entry {index}, not {expected}", field="expected_index")
    group.node.set_clock(now)  # from when on newcomers are waited for
    try:
        group.node.change_membership(target)
    except raft.NotLeader as error:
        raise NotLeader(str(error)) from None
    except raft.RaftError as error:
        raise NotReady(str(error)) from None
    replicas.touch(group_id)
