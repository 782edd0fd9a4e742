"""Plans how replicas and preferred leaders are spread evenly over the nodes. Pure functions.

Plans are judged by the following criteria, in order of priority. Every planned move improves one of them without making
an earlier one worse:

1. **Racks**: the replicas of a partition are in as many racks as possible.
2. **Disks**: all disks are equally full, within `BAND`. A difference that is small for the disks does not count.
3. **Nodes** hold equally many replicas.

No move puts two replicas of a partition on one host.

So the search terminates, and planning again after the plan is applied finds nothing to move. To even out disk usage, it
moves replicas whose size is close to the difference. To even out the number of replicas, it moves the smallest ones
of the topics that the two nodes share least evenly, so that a new node gets a part of every topic.

**Leadership** costs traffic, not disk space. Preferred leaders are chosen last, so that nodes lead equally many
partitions and busy partitions are led by different nodes.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, NodeId, ReplicaId
from raftmq.core.metadata.image import MetadataImage, PartitionRecord
from raftmq.core.metadata.placement import Assignment
from raftmq.core.raft.membership import majority

BAND = 0.1
"""How far a disk's usage may be from the average, as a fraction of the average."""
BAND_LEAST = 0.005
"""The minimum band, as a fraction of the disk's size. A smaller difference is not worth a move."""
UNEVEN = 1.5
"""Disks are balanced only if one is more than this many bands from the average. Sizes change all the time, and a
balanced cluster should stay balanced.
"""
FULL = 0.9
"""A disk gets no replicas that would fill more than this fraction of it."""
CAPACITY_UNKNOWN = 1 << 40
TRAFFIC_LEAST = 1 << 20
"""Partitions with fewer bytes per second than this count as having no traffic."""
LEADERS_LEAST = 0.5
"""A preferred leader changes only if that evens out the load by more than this many partitions."""


@frozen
class Measurements:
    """The load measurements that the nodes have reported, as input for planning a rebalance.

    A missing measurement counts as 0, and an unmeasured disk counts as an average one.
    """

    size: Mapping[GroupId, int]
    """The bytes of a replica's log."""
    traffic: Mapping[GroupId, int]
    """The bytes per second that clients write to a partition, and read from it."""
    free: Mapping[NodeId, int]
    """The free bytes on a node's disk."""
    short: Collection[NodeId] = ()
    """Nodes that are too low on disk space to take more replicas."""


@frozen
class PlannedMove:
    """A planned replica move, in which `target` replaces `source` in a partition's Raft group."""

    group: GroupId
    source: ReplicaId
    target: ReplicaId


@frozen
class BalancePlan:
    moves: tuple[PlannedMove, ...]
    """The moves, in order. Several may belong to one partition, and then run one after another."""
    preferences: Mapping[GroupId, Assignment]
    """The replicas of each partition that gets another preferred leader, after all moves, in order of preference."""
    unmoved: int
    """How many partitions stay as they are because replicas are not in sync, or are being moved already."""


def movable_replicas(partition: PartitionRecord, in_sync: Collection[NodeId]) -> tuple[ReplicaId, ...]:
    """Return the replicas of a partition that a rebalance may move now. Replacing one of them does not reduce the
    number of in-sync replicas, even if the new replica fails.
    """
    late = tuple(replica for replica in partition.replicas if replica.node not in in_sync)
    if partition.move is not None or len(late) > 1 or len(in_sync) < majority(len(partition.replicas)):
        return ()
    return late or partition.replicas


def plan_balance(
    image: MetadataImage, measured: Measurements, in_sync: Mapping[GroupId, Collection[NodeId]]
) -> BalancePlan:
    """Plan the moves that balance the cluster. The plan is empty if the cluster is balanced.

    `in_sync` has the in-sync sets that the leaders report. A replica is moved only while all others of its partition
    are in sync. Nodes that are fenced or drained get no replicas, and partitions with a replica on such a node stay as
    they are.
    """
    draft = _DraftAssignment(image, measured, in_sync)
    while draft.spread_over_racks() | draft.balance_disks() | draft.balance_replica_counts():
        pass
    return BalancePlan(tuple(draft.moves()), _choose_preferred_leaders(draft, measured), len(draft.led))


class _DraftAssignment:
    """A working copy of the replica assignment, which the search improves move by move."""

    def __init__(
        self, image: MetadataImage, measured: Measurements, in_sync: Mapping[GroupId, Collection[NodeId]]
    ) -> None:
        nodes = {number: node for number, node in sorted(image.nodes.items()) if not (node.fenced or node.leaving)}
        self.disks = {number: node.id for number, node in nodes.items()}
        self._hosts = {number: node.host_id for number, node in nodes.items()}
        self._racks = {number: (node.rack, 0 if node.rack else node.host_id) for number, node in nodes.items()}
        self._target_nodes = [number for number in nodes if number not in measured.short]
        self._replica_bytes_by_group = measured.size
        self.before: dict[GroupId, PartitionRecord] = {}
        """The partitions with a replica that may be moved."""
        self.after: dict[GroupId, list[NodeId]] = {}
        self.led: list[tuple[GroupId, NodeId]] = []
        """The preferred leaders of all other partitions."""
        self._movable_replicas: dict[NodeId, list[tuple[int, GroupId]]] = {number: [] for number in nodes}
        """The replicas on each node that may be moved, with their sizes, ascending."""
        self._count = Counter(dict.fromkeys(nodes, 0))
        self._bytes = Counter(dict.fromkeys(nodes, 0))
        self._topic_of: dict[GroupId, int] = {}
        self._shares: dict[NodeId, Counter[int]] = {number: Counter() for number in nodes}
        """How many replicas of each topic a node holds."""
        self._multi_partition_topics = [topic.topic_id for topic in image.topics.values() if len(topic.partitions) > 1]
        for topic, partition in sorted(image.partitions(), key=lambda pair: pair[1].group):
            self._topic_of[partition.group] = topic.topic_id
            self._add_partition(partition, in_sync.get(partition.group, ()))
        self._compute_capacities(measured.free)

    def _add_partition(self, partition: PartitionRecord, in_sync: Collection[NodeId]) -> None:
        group = partition.group
        replicas = partition.replicas_after
        size = self._replica_bytes_by_group.get(group, 0)
        for replica in replicas:
            if replica.node in self._movable_replicas:
                self._count[replica.node] += 1
                self._bytes[replica.node] += size
                self._shares[replica.node][self._topic_of[group]] += 1
        leaving = movable_replicas(partition, in_sync)
        if not leaving or any(self.disks.get(replica.node) != replica for replica in replicas):
            self.led.append((group, replicas[0].node))
            return
        self.before[group] = partition
        self.after[group] = [replica.node for replica in replicas]
        for replica in leaving:
            insort(self._movable_replicas[replica.node], (size, group))

    def _compute_capacities(self, free: Mapping[NodeId, int]) -> None:
        """Compute each node's capacity. The processes of a host share one disk, so each gets an equal part of it."""
        processes = Counter(self._hosts.values())
        used = Counter[NodeId]()
        for node, host in self._hosts.items():
            used[host] += self._bytes[node]
        capacities = {
            node: (used[host] + free[node]) // processes[host] for node, host in self._hosts.items() if free.get(node)
        }
        usual = sum(capacities.values()) // len(capacities) if capacities else CAPACITY_UNKNOWN
        self._capacity = {node: max(1, capacities.get(node, usual)) for node in self._movable_replicas}
        self._average = sum(self._bytes.values()) / max(1, sum(self._capacity.values()))
        self._band = max(BAND * self._average, BAND_LEAST)
        self._is_uneven = False

    # -- the three measures --------------------------------------------------------------------------------------------

    def spread_over_racks(self) -> bool:
        """Move replicas out of any rack that holds at least two more replicas of a partition than another rack does."""
        has_moved = False
        for group, nodes in self.after.items():
            while self._spread_partition_over_racks(group, nodes):
                has_moved = True
        return has_moved

    def _spread_partition_over_racks(self, group: GroupId, nodes: Sequence[NodeId]) -> bool:
        size = self._replica_bytes_by_group.get(group, 0)
        in_racks = Counter(self._racks[node] for node in nodes)
        sources = [
            node for node in nodes if in_racks[self._racks[node]] > 1 and (size, group) in self._movable_replicas[node]
        ]
        pairs = [
            (self._count[target], -self._count[source], target, source)
            for source in sources
            for target in self._target_nodes
            if in_racks[self._racks[target]] <= in_racks[self._racks[source]] - 2
            and self._may_move(size, group, source, target)
        ]
        if not pairs:
            return False
        *_, target, source = min(pairs)
        self._move(size, group, source, target)
        return True

    def balance_disks(self) -> bool:
        """Move data from disks that are fuller than the average to those that are emptier."""
        has_moved = False
        self._is_uneven |= any(
            abs(self._disk_usage_ratio(node) - self._average) > UNEVEN * self._band for node in self._movable_replicas
        )
        while self._is_uneven and self._move_for_disk_balance():
            has_moved = True
        return has_moved

    def _move_for_disk_balance(self) -> bool:
        for source, target in self._source_target_pairs(
            {node: self._disk_usage_ratio(node) for node in self._movable_replicas}
        ):
            before = self._excess_disk_deviation(source, 0) + self._excess_disk_deviation(target, 0)
            if not before:
                continue
            # The number of bytes that would have to move to make both disks equally full:
            gap = self._disk_usage_ratio(source) - self._disk_usage_ratio(target)
            ideal = gap / (1 / self._capacity[source] + 1 / self._capacity[target])
            least = self._band * min(self._capacity[source], self._capacity[target]) / 100
            for size, group in self._best_fitting_replicas(source, ideal, least):
                if not self._may_move(size, group, source, target):
                    continue
                if (
                    self._excess_disk_deviation(source, -size) + self._excess_disk_deviation(target, size)
                    < before * 0.99
                ):
                    self._move(size, group, source, target)
                    return True
        return False

    def _best_fitting_replicas(self, source: NodeId, ideal: float, least: float) -> Iterator[tuple[int, GroupId]]:
        """Yield the replicas on `source` whose move would reduce the difference in usage between two disks.

        Those of size `ideal` come first, then smaller ones, then larger ones.
        """
        held = self._movable_replicas[source]
        middle = bisect_right(held, ideal, key=lambda item: item[0])
        for item in reversed(held[:middle]):
            if item[0] <= least:
                break
            yield item
        for item in held[middle:]:
            if item[0] >= 2 * ideal:
                break
            yield item

    def balance_replica_counts(self) -> bool:
        """Move replicas from nodes with many replicas to those with few."""
        has_moved = False
        while self._move_for_count_balance():
            has_moved = True
        return has_moved

    def _move_for_count_balance(self) -> bool:
        for source, target in self._source_target_pairs(self._count):
            if self._count[source] - self._count[target] < 2:
                break  # the remaining pairs differ even less
            before = self._excess_disk_deviation(source, 0) + self._excess_disk_deviation(target, 0)
            for candidates in self._replicas_by_topic_spread(source, target):
                for size, group in candidates:
                    if not self._may_move(size, group, source, target):
                        continue
                    if self._excess_disk_deviation(source, -size) + self._excess_disk_deviation(target, size) > before:
                        break  # larger replicas would make it worse still
                    self._move(size, group, source, target)
                    return True
        return False

    def _replicas_by_topic_spread(self, source: NodeId, target: NodeId) -> Iterator[Iterable[tuple[int, GroupId]]]:
        """Yield the replicas on `source` whose move spreads their topic better, then those whose move does not spread
        it worse, and then all. Each selection is ascending in size.
        """
        held = self._movable_replicas[source]
        topic_of = self._topic_of
        source_shares = self._shares[source]
        target_shares = self._shares[target]
        if crowded := {
            topic for topic in self._multi_partition_topics if source_shares[topic] - target_shares[topic] >= 2
        }:
            yield (item for item in held if topic_of[item[1]] in crowded)
        yield (item for item in held if source_shares[topic_of[item[1]]] > target_shares[topic_of[item[1]]])
        yield held

    # -- parts ---------------------------------------------------------------------------------------------------------

    def _source_target_pairs(self, burden: Mapping[NodeId, float]) -> list[tuple[NodeId, NodeId]]:
        """Return (source, target) pairs where the target has the smaller load, greatest difference first."""
        pairs = [
            (burden[target] - burden[source], source, target)
            for source in self._movable_replicas
            for target in self._target_nodes
            if burden[target] < burden[source]
        ]
        return [(source, target) for _, source, target in sorted(pairs)]

    def _disk_usage_ratio(self, node: NodeId, more: int = 0) -> float:
        return (self._bytes[node] + more) / self._capacity[node]

    def _excess_disk_deviation(self, node: NodeId, more: int) -> float:
        """Return by how much the node's disk usage would deviate from the cluster average, beyond the tolerance, if it
        stored `more` additional bytes.
        """
        return max(0.0, abs(self._disk_usage_ratio(node, more) - self._average) - self._band)

    def _has_room(self, node: NodeId, size: int) -> bool:
        return not size or self._disk_usage_ratio(node, size) <= FULL

    def _may_move(self, size: int, group: GroupId, source: NodeId, target: NodeId) -> bool:
        nodes = self.after[group]
        if target in nodes or not self._has_room(target, size):
            return False
        if any(self._hosts[node] == self._hosts[target] for node in nodes if node != source):
            return False
        rack = self._racks[source]
        to_rack = self._racks[target]
        if rack == to_rack:
            return True
        in_racks = [self._racks[node] for node in nodes]
        return in_racks.count(to_rack) < in_racks.count(rack)

    def _move(self, size: int, group: GroupId, source: NodeId, target: NodeId) -> None:
        nodes = self.after[group]
        nodes[nodes.index(source)] = target
        self._movable_replicas[source].remove((size, group))
        insort(self._movable_replicas[target], (size, group))
        for totals, amount in ((self._count, 1), (self._bytes, size)):
            totals[source] -= amount
            totals[target] += amount
        self._shares[source][self._topic_of[group]] -= 1
        self._shares[target][self._topic_of[group]] += 1

    # -- the result ----------------------------------------------------------------------------------------------------

    def moves(self) -> Iterator[PlannedMove]:
        """Yield the replica moves that turn the current assignment into this planned one.

        Each replica moves at most once, however often the search moved it. A host that keeps a replica passes it on
        between its own processes, so the moves keep the replicas on different hosts in whatever order they run.
        """
        for group, after in self.after.items():
            now = [replica.node for replica in self.before[group].replicas]
            missing = [node for node in after if node not in now]
            while missing:
                leaving = [node for node in now if node not in after]
                source, target = min(
                    ((source, target) for source in leaving for target in missing),
                    key=lambda pair: (
                        self._hosts[pair[0]] != self._hosts[pair[1]],
                        self._rack_crowding_score([pair[1] if node == pair[0] else node for node in now]),
                    ),
                )
                now[now.index(source)] = target
                missing.remove(target)
                yield PlannedMove(group, self.disks[source], self.disks[target])
            self.after[group] = now

    def _rack_crowding_score(self, nodes: Sequence[NodeId]) -> int:
        """Return a score that is lower when the nodes are spread over more racks, and more evenly."""
        return sum(count * count for count in Counter(self._racks[node] for node in nodes).values())


def _choose_preferred_leaders(draft: _DraftAssignment, measured: Measurements) -> dict[GroupId, Assignment]:
    """Choose preferred leaders to even out leader load. Each change reduces the sum of the squared node loads."""
    traffic = {group: measured.traffic.get(group, 0) for group in [*draft.after, *(group for group, _ in draft.led)]}
    usual = max(TRAFFIC_LEAST, sum(traffic.values()) / max(1, len(traffic)))
    weight = {group: 1 + amount / usual * (amount >= TRAFFIC_LEAST) for group, amount in traffic.items()}
    burden = dict.fromkeys(draft.disks, 0.0)
    led: dict[NodeId, dict[GroupId, None]] = {node: {} for node in draft.disks}
    for group, node in [*draft.led, *((group, nodes[0]) for group, nodes in draft.after.items())]:
        if node in burden:
            burden[node] += weight[group]
    for group, nodes in draft.after.items():
        led[nodes[0]][group] = None
    margin = LEADERS_LEAST + (sum(weight.values()) - len(weight)) / max(1, len(burden)) / 10

    def step() -> bool:
        for leader in sorted(burden, key=lambda node: (-burden[node], node)):
            better = [
                (burden[node] + weight[group], group, node)
                for group in led[leader]
                for node in draft.after[group]
                if burden[node] + weight[group] + margin < burden[leader]
            ]
            if better:
                _, group, node = min(better)
                del led[leader][group]
                led[node][group] = None
                burden[leader] -= weight[group]
                burden[node] += weight[group]
                return True
        return False

    while step():
        pass
    return {
        group: tuple(draft.disks[node] for node in (leader, *(node for node in draft.after[group] if node != leader)))
        for leader, groups in sorted(led.items())
        for group in sorted(groups)
        if draft.after[group][0] != leader
    }
