"""Partition assignors: pure functions from members, topics and the previous assignment to the next one.

Every assignor assigns each partition of a subscribed topic, and only to a member that subscribes to that topic. No
member gets two or more partitions more than another member that could take one of them. The range assignor keeps that
rule within each topic, but not across topics.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import islice

from raftmq.core.consumer_groups.types import Assignor, Member, TopicMetadata, TopicPartition

Assignment = dict[TopicPartition, str]
"""The member id for each partition. Partitions without a subscriber are left out."""
_Place = tuple[tuple[str, ...], str]
"""The members of one rack among those with the same subscriptions, as (subscribers, rack)."""
_Near = defaultdict[_Place, defaultdict[frozenset[str], list[TopicPartition]]]
"""The rack-local partitions that each place holds, grouped by the racks of their replicas."""


def assign(
    assignor: Assignor, members: Sequence[Member], topics: Iterable[TopicMetadata], before: Mapping[TopicPartition, str]
) -> Assignment:
    """Compute the assignment for `members`. `before` is the previous one, and may include members that have left."""
    if assignor is Assignor.RANGE:
        return _assign_ranges(members, topics)
    assignment = _Assignment(members, topics)
    if assignor is Assignor.UNIFORM:
        assignment.fill()
        assignment.balance_load()
        return assignment.assigned
    if assignor is Assignor.RACK_AWARE:
        assignment.keep_previous(
            {key: member for key, member in before.items() if assignment.is_rack_local(key, member)}
        )
        assignment.fill_rack_local()
    assignment.keep_previous(before)
    assignment.fill_rack_local()
    assignment.fill()
    assignment.balance_load()
    return assignment.assigned


def _assign_ranges(members: Sequence[Member], topics: Iterable[TopicMetadata]) -> Assignment:
    """Divide each topic into consecutive ranges of partitions, as Kafka's range assignor does.

    Static members come first, in the order of their instance ids, so that a restart does not change their ranges.
    """
    ordered = sorted(members, key=lambda member: (not member.instance_id, member.instance_id, member.member_id))
    readers: defaultdict[str, list[str]] = defaultdict(list)
    for member in ordered:
        for name in member.topics:
            readers[name].append(member.member_id)
    assigned: Assignment = {}
    for topic in sorted(topics, key=lambda topic: topic.topic_id):
        keys = iter(topic.all_partitions())
        for position, member_id in enumerate(readers[topic.name]):
            share, extra = divmod(topic.partitions, len(readers[topic.name]))
            assigned.update(dict.fromkeys(islice(keys, share + (position < extra)), member_id))
    return assigned


class _Assignment:
    """A partition assignment under construction. It iterates in a fixed order: topic id, partition, member id."""

    def __init__(self, members: Sequence[Member], topics: Iterable[TopicMetadata]) -> None:
        self.assigned: Assignment = {}
        self._members = {member.member_id: member for member in sorted(members, key=lambda member: member.member_id)}
        self._replica_racks: dict[TopicPartition, frozenset[str]] = {}
        self._subscribers_by_partition: dict[TopicPartition, tuple[str, ...]] = {}
        for topic in sorted(topics, key=lambda topic: topic.topic_id):
            readers = tuple(name for name, member in self._members.items() if topic.name in member.topics)
            for key in topic.all_partitions() if readers else []:
                self._subscribers_by_partition[key] = readers
                self._replica_racks[key] = (
                    topic.racks[key.partition] if key.partition < len(topic.racks) else frozenset()
                )
        self._partition_count_by_member = dict.fromkeys(self._members, 0)
        self._subscribers_by_rack: dict[_Place, list[str]] = {}
        self._fair_share_bounds = _fair_shares(self._subscribers_by_partition.values())

    def is_rack_local(self, key: TopicPartition, member_id: str) -> bool:
        """Return whether the member is in a rack that holds a replica of the partition."""
        member = self._members.get(member_id)
        return member is not None and bool(member.rack) and member.rack in self._replica_racks.get(key, frozenset())

    def keep_previous(self, before: Mapping[TopicPartition, str]) -> None:
        """Let each member keep its previous partitions, if it still subscribes to them, up to its fair share.

        Each member first keeps at most the base number of partitions. Members that had more then keep one extra, as
        long as extra partitions remain.
        """
        extra: list[tuple[TopicPartition, str]] = []
        above: dict[tuple[str, ...], int] = {}
        for key in sorted(before, key=lambda key: (not self.is_rack_local(key, before[key]), key)):
            member_id = before[key]
            readers = self._subscribers_by_partition.get(key, ())
            if key in self.assigned or member_id not in readers:
                continue
            least, greater = self._fair_share_bounds[readers]
            if self._partition_count_by_member[member_id] < least:
                self._assign_to(key, member_id)
            elif self._partition_count_by_member[member_id] == least and greater:
                extra.append((key, member_id))
        for key, member_id in extra:
            readers = self._subscribers_by_partition[key]
            least, greater = self._fair_share_bounds[readers]
            if readers not in above:
                above[readers] = sum(self._partition_count_by_member[reader] > least for reader in readers)
            if self._partition_count_by_member[member_id] == least and above[readers] < greater:
                self._assign_to(key, member_id)
                above[readers] += 1

    def fill_rack_local(self) -> None:
        """Assign as many unassigned partitions as possible to members in a rack that holds a replica of the partition.

        If those members are full, one of them may pass a partition to another member that is also local to it. This is
        a search for augmenting paths in a matching (Berge). It runs over racks instead of members, because all members
        of a rack are local to the same partitions. If all members have the same subscriptions, the result has maximal
        locality, unless the members that keep the larger shares prevent it.
        """
        held: _Near = defaultdict(lambda: defaultdict(list))
        for key, owner in self.assigned.items():
            if self.is_rack_local(key, owner):
                held[self._subscribers_by_partition[key], self._members[owner].rack][self._replica_racks[key]].append(
                    key
                )
        exhausted: set[_Place] = set()
        for key in [key for key, racks in self._replica_racks.items() if racks and key not in self.assigned]:
            self._assign_rack_local(key, held, exhausted)

    def _assign_rack_local(self, key: TopicPartition, held: _Near, exhausted: set[_Place]) -> None:
        """Assign one partition to a rack-local member, moving other partitions along an augmenting path to make room.

        `exhausted` holds the places from which no path leads to spare capacity. That is final, because no later path
        passes through them.
        """
        readers = self._subscribers_by_partition[key]
        came: dict[str, tuple[str, frozenset[str]] | None] = {
            rack: None for rack in sorted(self._replica_racks[key]) if (readers, rack) not in exhausted
        }
        queue = deque(came)
        while queue:
            rack = queue.popleft()
            if member_id := self._rack_member_with_room(readers, rack):
                break
            for racks, keys in held[readers, rack].items():
                for other in sorted(racks) if keys else []:
                    if other not in came and (readers, other) not in exhausted:
                        came[other] = rack, racks
                        queue.append(other)
        else:
            exhausted |= {(readers, rack) for rack in came}
            return
        self._partition_count_by_member[member_id] += 1
        while step := came[rack]:
            before, racks = step
            moved = held[readers, before][racks].pop()
            held[readers, rack][racks].append(moved)
            self.assigned[moved], member_id, rack = member_id, self.assigned[moved], before
        self.assigned[key] = member_id
        held[readers, rack][self._replica_racks[key]].append(key)

    def _rack_member_with_room(self, readers: tuple[str, ...], rack: str) -> str | None:
        """Return the member with the fewest partitions in a rack, or None if it already has its fair share."""
        least, greater = self._fair_share_bounds[readers]
        if (readers, rack) not in self._subscribers_by_rack:
            self._subscribers_by_rack[readers, rack] = [
                reader for reader in readers if self._members[reader].rack == rack
            ]
        best = min(
            self._subscribers_by_rack[readers, rack], key=self._partition_count_by_member.__getitem__, default=None
        )
        if best is None or self._partition_count_by_member[best] > least:
            return None
        if (
            self._partition_count_by_member[best] == least
            and sum(self._partition_count_by_member[reader] > least for reader in readers) >= greater
        ):
            return None
        return best

    def fill(self) -> None:
        """Give each remaining partition to its least loaded subscriber, starting with those that have few
        subscribers.
        """
        heaps: dict[tuple[str, ...], list[tuple[int, str]]] = {}
        for key, readers in sorted(self._subscribers_by_partition.items(), key=lambda item: (len(item[1]), item[0])):
            if key in self.assigned:
                continue
            if readers not in heaps:
                heaps[readers] = [(self._partition_count_by_member[reader], reader) for reader in readers]
                heapify(heaps[readers])
            heap = heaps[readers]
            while (
                heap[0][0] != self._partition_count_by_member[heap[0][1]]
            ):  # the member got a partition through another heap meanwhile
                _, stale = heappop(heap)
                heappush(heap, (self._partition_count_by_member[stale], stale))
            _, member_id = heappop(heap)
            self._assign_to(key, member_id)
            heappush(heap, (self._partition_count_by_member[member_id], member_id))

    def balance_load(self) -> None:
        """Even out the load by moving partitions from members that have at least two more than another subscriber.

        This terminates because each move lowers the sum of the squared loads. If all members have the same
        subscriptions, there is nothing to do.
        """
        has_moved = len(set(self._subscribers_by_partition.values())) > 1
        least_of: dict[tuple[str, ...], str] = {}  # until the next move
        while has_moved:
            has_moved = False
            for key, readers in self._subscribers_by_partition.items():
                owner = self.assigned[key]
                if readers not in least_of:
                    least_of[readers] = min(
                        readers, key=lambda reader: (self._partition_count_by_member[reader], reader)
                    )
                least = least_of[readers]
                if self._partition_count_by_member[owner] >= self._partition_count_by_member[least] + 2:
                    self._partition_count_by_member[owner] -= 1
                    self._assign_to(key, least)
                    has_moved = True
                    least_of.clear()

    def _assign_to(self, key: TopicPartition, member_id: str) -> None:
        self.assigned[key] = member_id
        self._partition_count_by_member[member_id] += 1


def _fair_shares(readers_of: Iterable[tuple[str, ...]]) -> dict[tuple[str, ...], tuple[int, int]]:
    """Compute each member's fair share of partitions. For each distinct set of subscribers to a partition, return
    the number of partitions per member, and how many members get one more.

    This assumes that each set shares its partitions alone. If sets overlap, it is an estimate that ``balance_load``
    corrects.
    """
    counts = Counter(readers_of)
    total = sum(counts.values())
    everybody = {reader for readers in counts for reader in readers}
    shares: dict[tuple[str, ...], tuple[int, int]] = {}
    for readers in counts:
        is_whole = len(counts) == 1 or len(readers) == len(everybody)
        shares[readers] = divmod(total if is_whole else counts[readers], len(readers))
    return shares
