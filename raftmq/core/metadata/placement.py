"""Pure functions that choose the nodes for replicas, the preferred leaders, and the voters of the controller quorum.

**Replicas** of a new partition are chosen by these rules, the most important first: they are on distinct hosts; they
are in as many racks as possible; racks and nodes hold equally many replicas, counting those that they hold already; and
preferred leaders are spread evenly over the nodes. A node that is down gets a replica only if there are too few others.

**Leadership** moves back to the preferred replica only if that replica is in sync, and its node is not fenced and has
had an unbroken session for `SESSION_MIN_MS`. A saturated leader does not wait for that time.

**Voters** of the controller's group are up to five nodes on distinct hosts; when their number grows, it grows to an odd
number. All other nodes are learners. A node becomes a voter only after it has caught up with the metadata log. A voter
that leaves, or whose disk was replaced, loses its vote only when another node takes over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from math import lcm

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId
from raftmq.core.metadata.host_grouping import host_of
from raftmq.core.metadata.image import MetadataImage, NodeLoad, existing_replicas, is_vacant
from raftmq.core.raft.membership import majority
from raftmq.core.raft.types import Membership
from raftmq.errors import InvalidArgument, NotEnoughReplicas


@frozen
class Candidate:
    """A node that may get replicas."""

    id: ReplicaId
    rack: str = ""
    """The node's rack. If it is empty, the node's host counts as a rack of its own."""
    fenced: bool = False
    """A fenced node gets no replicas."""
    parent: NodeId = NodeId(0)
    """For an additional process of a host, the host's main process. Otherwise 0."""

    @property
    def host_id(self) -> NodeId:
        return self.parent or self.id.node

    @property
    def failure_domain(self) -> tuple[str, int]:
        """A key that is equal for the nodes of one rack or, without racks, of one host."""
        return self.rack, 0 if self.rack else self.host_id


def count_hosts(nodes: Iterable[Candidate]) -> int:
    return len({node.host_id for node in nodes})


Assignment = tuple[ReplicaId, ...]
"""Replicas of a partition in order of preference."""


def eligible_nodes(
    nodes: Sequence[Candidate], replication_factor: int, unreachable: Collection[NodeId] = ()
) -> list[Candidate]:
    """Return the nodes that may get a new partition's replicas. These are the live nodes and, if they are too few for
    the replication factor, nodes that are down.

    A partition works with a majority of its replicas, so a node that is down does not stop the creation of a topic.
    The node creates its replicas when it returns, and catches up like any follower that was down.

    `unreachable` lists the nodes that seem to be down but are not fenced yet. They are avoided, but count as up for the
    majority, because the suspicion may be wrong. Raises NotEnoughReplicas if no majority of the replicas would be up.
    """
    fenced = sorted(node.id.node for node in nodes if node.fenced)
    live = count_hosts(node for node in nodes if not node.fenced)
    needed = majority(replication_factor)
    if live < needed:
        raise NotEnoughReplicas(
            f"a partition with {replication_factor} replicas needs {needed} nodes that are up, not {live}"
            + (f" (nodes {fenced} are down)" if fenced else "")
        )

    def state(node: Candidate) -> tuple[bool, bool]:
        return node.fenced, node.id.node in unreachable

    ranked = sorted(nodes, key=lambda node: (state(node), node.id))
    best: dict[NodeId, tuple[bool, bool]] = {}  # the state of each host's healthiest process, healthiest host first
    for node in ranked:
        if not any(state(node)) or len(best) < replication_factor:
            best.setdefault(node.host_id, state(node))
    return [replace(node, fenced=False) for node in ranked if best.get(node.host_id) == state(node)]


def place_replicas(
    nodes: Sequence[Candidate], partitions: int, replication_factor: int, already: Mapping[NodeId, NodeLoad]
) -> list[Assignment]:
    """Choose nodes for the replicas of `partitions` new partitions. `already` has the current load of each node, and a
    node that it does not list counts as empty.

    Raises NotEnoughReplicas if fewer than `replication_factor` hosts have a live (not fenced) node.
    """
    assert partitions >= 1
    assert replication_factor >= 1
    live = [node for node in nodes if not node.fenced]
    assert len({node.id.node for node in live}) == len(live), "a node has one disk at a time"
    if count_hosts(live) < replication_factor:
        fenced = sorted(node.id.node for node in nodes if node.fenced)
        raise NotEnoughReplicas(
            f"a replication factor of {replication_factor} needs that many live nodes, but there are only "
            f"{count_hosts(live)}" + (f" (nodes {fenced} are down)" if fenced else "")
        )
    spread = _ReplicaSpreader(live, already)
    chosen = [spread.choose(replication_factor) for _ in range(partitions)]
    return _choose_preferred_leaders(chosen, already)


def explicit_placement(
    wanted: Sequence[Sequence[int]], nodes: Sequence[Candidate], partitions: int, replication_factor: int
) -> list[Assignment]:
    """Return the placement that a client has chosen. `wanted` has the node ids of each new partition.

    Raises InvalidArgument, or NotEnoughReplicas if no majority of a partition's replicas would be up.
    """
    if len(wanted) != partitions:
        raise InvalidArgument(
            f"each new partition needs one replica assignment, but there are {len(wanted)} assignments for "
            f"{partitions} new partitions",
            field="assignments",
        )
    by_id: dict[int, Candidate] = {node.id.node: node for node in nodes}
    for ids in wanted:
        if not len(ids) == len(by_id.keys() & ids) == replication_factor:
            problem = f"each partition needs {replication_factor} different nodes out of {sorted(by_id)}"
            raise InvalidArgument(problem, field="assignments")
        chosen = [by_id[node] for node in ids]
        if count_hosts(chosen) < replication_factor:
            problem = f"replicas must be on different hosts, but nodes {list(ids)} include two processes of one host"
            raise InvalidArgument(problem, field="assignments")
        eligible_nodes(chosen, replication_factor)
    return [tuple(by_id[node].id for node in ids) for ids in wanted]


def with_preferred_leader(
    node: int,
    nodes: Sequence[Candidate],
    placed: Sequence[Assignment],
    already: Mapping[NodeId, NodeLoad] | None = None,
) -> list[Assignment]:
    """Return the replica placement `placed` with `node` as the preferred leader of every partition.

    If `node` has additional processes, each partition goes to the process that leads the fewest, counting those in
    `already`. Nothing changes unless one of them is a live member of `nodes`. In a partition where the leader has no
    replica, it replaces the one on its own host, or else one in its own rack, or else the last one.
    """
    processes = [
        candidate
        for candidate in nodes
        if node and node in (candidate.id.node, candidate.parent) and not candidate.fenced
    ]
    if not processes:
        return list(placed)
    leaders = {process.id: (already or {}).get(process.id.node, NodeLoad()).leaders for process in processes}
    same_host = {candidate.id for candidate in nodes if candidate.host_id == processes[0].host_id}
    same_rack = {candidate.id for candidate in nodes if candidate.failure_domain == processes[0].failure_domain}

    def choose_leader(replicas: Assignment) -> Assignment:
        leader = min(leaders, key=lambda replica: (leaders[replica], replica not in replicas, replica))
        leaders[leader] += 1
        leaving = max(reversed(replicas), key=lambda replica: (replica in same_host, replica in same_rack))
        return (leader, *(replica for replica in replicas if replica != leaving))

    return [choose_leader(replicas) for replicas in placed]


def choose_replacement(
    nodes: Sequence[Candidate], kept: Collection[NodeId], already: Mapping[NodeId, NodeLoad]
) -> ReplicaId | None:
    """Choose the node for a replacement replica, in a partition whose other replicas stay on the nodes `kept`.

    It picks the rack with the fewest kept replicas, and in that rack the node with the fewest replicas overall. Returns
    None if every host with a live node keeps a replica of the partition.
    """
    racks = {node.id.node: node.failure_domain for node in nodes}
    taken = [racks[node] for node in kept if node in racks]
    hosts = {node.host_id for node in nodes if node.id.node in kept}
    fit = [node.id for node in nodes if not node.fenced and node.host_id not in hosts]
    return min(
        fit,
        key=lambda replica: (taken.count(racks[replica.node]), already.get(replica.node, NodeLoad()).replicas, replica),
        default=None,
    )


class _ReplicaSpreader:
    """Chooses nodes for a partition's replicas one at a time, spreading them over racks and hosts. It considers the
    racks with the fewest replicas of the partition, picks the least loaded of them, and in that rack picks the least
    loaded node whose host has no replica yet.

    Racks must be balanced before nodes: choosing the least loaded *nodes* first can leave all empty nodes in one rack,
    and a partition should not have several replicas in one rack. Ties are broken by name and id, so the order of
    `nodes` has no effect.
    """

    def __init__(self, nodes: Sequence[Candidate], already: Mapping[NodeId, NodeLoad]) -> None:
        self._nodes_by_rack: dict[tuple[str, int], list[ReplicaId]] = {}
        for node in nodes:
            self._nodes_by_rack.setdefault(node.failure_domain, []).append(node.id)
        self._host_by_node = {node.id: node.host_id for node in nodes}
        self._hosts_by_rack = {
            rack: {self._host_by_node[member] for member in members} for rack, members in self._nodes_by_rack.items()
        }
        self._replica_count_by_node = {node.id: already.get(node.id.node, NodeLoad()).replicas for node in nodes}
        # Racks are compared by their replicas per node. The weights scale this quotient to an integer.
        scale = lcm(*(len(members) for members in self._nodes_by_rack.values()))
        self._rack_load_weights = {rack: scale // len(members) for rack, members in self._nodes_by_rack.items()}
        self._rack_load = {
            rack: sum(self._replica_count_by_node[member] for member in members)
            for rack, members in self._nodes_by_rack.items()
        }

    def choose(self, replication_factor: int) -> Assignment:
        chosen: list[ReplicaId] = []
        taken = dict.fromkeys(self._nodes_by_rack, 0)
        hosts: set[NodeId] = set()
        for _ in range(replication_factor):
            rack = min(
                (rack for rack in self._nodes_by_rack if not self._hosts_by_rack[rack] <= hosts),
                key=lambda rack: (taken[rack], self._rack_load[rack] * self._rack_load_weights[rack], rack),
            )
            node = min(
                (member for member in self._nodes_by_rack[rack] if self._host_by_node[member] not in hosts),
                key=lambda member: (self._replica_count_by_node[member], member),
            )
            chosen.append(node)
            hosts.add(self._host_by_node[node])
            taken[rack] += 1
            self._rack_load[rack] += 1
            self._replica_count_by_node[node] += 1
        return tuple(chosen)


def _choose_preferred_leaders(chosen: Sequence[Assignment], already: Mapping[NodeId, NodeLoad]) -> list[Assignment]:
    """Put the preferred leader of each partition first, and spread leaders over the nodes as evenly as the replicas
    allow."""
    leaders = {replica: already.get(replica.node, NodeLoad()).leaders for replicas in chosen for replica in replicas}
    first: list[ReplicaId] = []
    for replicas in chosen:
        leader = min(replicas, key=lambda replica: (leaders[replica], replica))
        leaders[leader] += 1
        first.append(leader)
    while _rebalance_one_leader(chosen, first, leaders):
        pass
    return [
        (leader, *(replica for replica in replicas if replica != leader))
        for replicas, leader in zip(chosen, first, strict=True)
    ]


def _rebalance_one_leader(chosen: Sequence[Assignment], first: list[ReplicaId], leaders: dict[ReplicaId, int]) -> bool:
    """Make one step towards an even spread of preferred leaders: one node leads one partition fewer, and a node that
    led at least two fewer leads one more. Return False if no such step is possible.

    Leadership cannot always move directly, as there may be no partition with replicas on both nodes. So this function
    searches for an augmenting path. Each path found lowers the sum of the squares of the leader counts, so repeated
    calls come to an end.
    """
    led: dict[ReplicaId, list[int]] = {}
    for position, leader in enumerate(first):
        led.setdefault(leader, []).append(position)
    for source in sorted(led, key=lambda replica: (-leaders[replica], replica)):
        came_by: dict[ReplicaId, int] = {}
        waiting = deque([source])
        while waiting:
            node = waiting.popleft()
            if leaders[node] <= leaders[source] - 2:
                _shift_leadership(source, node, came_by, first)
                leaders[source] -= 1
                leaders[node] += 1
                return True
            for position in led.get(node, ()):
                for replica in chosen[position]:
                    if replica != source and replica not in came_by:
                        came_by[replica] = position
                        waiting.append(replica)
    return False


def _shift_leadership(
    source: ReplicaId, target: ReplicaId, came_by: Mapping[ReplicaId, int], first: list[ReplicaId]
) -> None:
    """Shift one preferred leadership from node `source` to node `target` through a chain of intermediate nodes, each of
    which gains one leadership and gives up another. `came_by` describes the chain.

    Each node on the chain becomes the leader of the partition through which the search reached it.
    """
    node = target
    while node != source:
        position = came_by[node]
        node, first[position] = first[position], node


SESSION_MIN_MS = 30_000
"""Leadership is moved to a node only after its session has lasted this long."""


@frozen
class LeadershipTransfer:
    """A planned leadership transfer of the Raft group `group` from node `source` to node `target`."""

    group: GroupId
    source: NodeId
    target: NodeId


def plan_transfers(
    image: MetadataImage,
    leaders: Mapping[GroupId, NodeId],
    in_sync: Mapping[GroupId, Collection[NodeId]],
    session_ms: Mapping[NodeId, int] | None,
    *,
    limit: int,
    resting: Collection[GroupId] = (),
) -> list[LeadershipTransfer]:
    """Plan at most `limit` leadership transfers to preferred leaders, sorted by Raft group id.

    `leaders` has the known leaders, and `in_sync` the nodes whose replicas are in sync. A group that is missing from
    either gets no transfer. `session_ms` is the age of each node's session, or None if any age will do. The groups
    in `resting` get no transfer now, because one is in progress or has just failed.
    """
    transfers: list[LeadershipTransfer] = []
    for group in sorted(image.groups):
        if len(transfers) >= limit:
            break
        topic_and_partition = image.partition(group)
        leader = leaders.get(group)
        if topic_and_partition is None or leader is None or group in resting:
            continue
        preferred = topic_and_partition[1].replicas[0]
        node = image.nodes.get(preferred.node)
        if leader == preferred.node or node is None or node.id != preferred:
            continue
        is_new = session_ms is not None and session_ms.get(preferred.node, 0) < SESSION_MIN_MS
        if node.fenced or node.leaving or is_new:
            continue
        if preferred.node in in_sync.get(group, ()):
            transfers.append(LeadershipTransfer(group, leader, preferred.node))
    return transfers


VOTERS_MAX = 5
VOTERS_LEAST = 3
"""The least number of voters. With fewer, the group would tolerate no failure. So a leaving node stays a voter until
another node can take over its vote."""


@frozen
class MembershipPlan:
    """The next change to the controller's voters and learners.

    ``target`` is the next Raft configuration, or None for no change now. ``waits`` says what a change is waiting for,
    and is empty if none is waiting.
    """

    target: Membership | None = None
    waits: str = ""


def plan_voters(
    image: MetadataImage,
    membership: Membership,
    caught_up: Collection[ReplicaId],
    match_index: Mapping[ReplicaId, LogIndex],
    silent: Collection[ReplicaId] = (),
) -> MembershipPlan:
    """Plan the next membership change of the controller's Raft group.

    `membership` is the current, committed configuration. `match_index` is the last log index that each member holds
    durably, and `silent` has the members that do not respond.
    """
    registered = frozenset(existing_replicas(node.id for node in image.nodes.values()))
    if missing := registered - membership.all:
        return MembershipPlan(Membership(membership.voters, learners=membership.learners | missing))
    wanted, waits = _desired_voters(image, membership.voters)
    if wanted != membership.voters and not waits:
        late = sorted(wanted - membership.voters - frozenset(caught_up))
        if not late:
            return MembershipPlan(Membership(wanted, learners=membership.learners - wanted))
        waits = f"node {late[0].node} is catching up with the metadata"
    # A removed node stays a learner until it has received the log entry that removed it.
    gone = {
        learner
        for learner in membership.learners - registered
        if learner not in image.removed or learner in silent or match_index.get(learner, LogIndex(0)) >= image.version
    }
    if gone:
        return MembershipPlan(Membership(membership.voters, learners=membership.learners - gone), waits)
    return MembershipPlan(None, waits)


def _desired_voters(image: MetadataImage, voters: frozenset[ReplicaId]) -> tuple[frozenset[ReplicaId], str]:
    staying = [node for node in image.nodes.values() if not node.leaving and not is_vacant(node.id)]
    kept = frozenset(voter for voter in voters if _remains_voter(image, voter))
    voting_hosts = {host_of(image, voter.node) for voter in kept}
    room = min(VOTERS_MAX, len({node.host_id for node in staying} | voting_hosts))
    size = max(room - 1 + room % 2, len(kept), min(room, len(voters)))
    lost = {voter.node for voter in voters - kept}
    racks = [image.nodes[voter.node].rack for voter in kept if voter.node in image.nodes]
    # Additional processes get no new votes. One is a voter only if a recovery found the newest metadata on it.
    fit = sorted(
        (node for node in staying if not (node.parent or node.fenced or node.host_id in voting_hosts)),
        key=lambda node: (node.id.node not in lost, racks.count(node.rack) if node.rack else 0, node.id),
    )
    wanted = kept | {node.id for node in fit[: size - len(kept)]}
    if len(wanted) > len(voters) and len(wanted) % 2 == 0:
        wanted = voters  # an even number of voters tolerates no more failures than one fewer
    if len(wanted) < min(VOTERS_LEAST, len(voters)):
        return voters, f"no live node can take over the controller's vote of node {min(lost)}"
    return wanted, ""


def _remains_voter(image: MetadataImage, voter: ReplicaId) -> bool:
    """Return whether a voter of the controller's Raft group should remain one, because it is not drained, removed or
    replaced by a new disk. An initial voter that has not registered yet remains one too.
    """
    node_record = image.nodes.get(voter.node)
    return voter not in image.removed and (node_record is None or (node_record.id == voter and not node_record.leaving))
