"""Spreads the partitions of a share group over its members, by the rules of Kafka's simple assignor.

Each partition gets one member, or as many as it takes to give every member a partition. If all members subscribe to the
same topics, their partitions are spread together. Otherwise each topic is spread over its own subscribers.

A member that had every partition would acquire records from all nodes at once, and their locks would expire in its
buffer. Unlike Kafka's, these assignments are not sticky: a member can still acknowledge the records of a partition that
it has lost, so a move costs nothing.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Sequence
from typing import NamedTuple

from raftmq.core.metadata.image import TopicRecord


class AssignedTopic(NamedTuple):
    name: str
    topic_id: int
    partitions: Sequence[int]


class Subscriptions:
    """The subscribers of each topic. A member's assignment follows from them, without a look at the other members."""

    def __init__(self) -> None:
        self._subscribers: dict[str, list[str]] = {}
        self._subscribed_member_count = 0

    def add(self, member_id: str, topics: Collection[str]) -> None:
        self._subscribed_member_count += bool(topics)
        for topic in topics:
            insort(self._subscribers.setdefault(topic, []), member_id)

    def remove(self, member_id: str, topics: Collection[str]) -> None:
        self._subscribed_member_count -= bool(topics)
        for topic in topics:
            subscribers = self._subscribers[topic]
            del subscribers[bisect_left(subscribers, member_id)]
            if not subscribers:
                del self._subscribers[topic]

    def assignment_of(self, member_id: str, topics: Sequence[TopicRecord]) -> list[AssignedTopic]:
        """Return a member's partitions. `topics` are the existing ones that it subscribes to, sorted by name."""
        is_uniform = all(
            len(subscribers) == self._subscribed_member_count for subscribers in self._subscribers.values()
        )
        total = sum(len(topic.partitions) for topic in topics)
        first = 0
        assigned = []
        for topic in topics:
            subscribers, count = self._subscribers[topic.name], len(topic.partitions)
            members = len(subscribers)
            rank = bisect_left(subscribers, member_id)
            sharing = -(-members // (total if is_uniform else count))
            # Each partition has `sharing` seats, which are dealt to the members in turn.
            dealt = first * sharing if is_uniform else topic.topic_id
            if seats := range((rank - dealt) % members, count * sharing, members):
                assigned.append(AssignedTopic(topic.name, topic.topic_id, [seat // sharing for seat in seats]))
            first += count
        return assigned
