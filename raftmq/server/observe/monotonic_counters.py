"""Monotonic Prometheus counters, computed from per-replica counts that restart when a replica is closed or loses its
leadership.

Prometheus treats a decrease as a counter reset, and would count the whole remaining value again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from operator import add, itemgetter, sub

from raftmq.common.ids import GroupId, LogIndex, QueueId, Term
from raftmq.core.partition.queues.delivery_state import QueueCounter as Tally
from raftmq.node.replica.replica import Replica

OUTCOMES = tuple(counter for counter in Tally if counter not in (Tally.DELIVERED, Tally.HIDDEN))
_outcomes_of = itemgetter(*OUTCOMES)

Place = tuple[str, str]
"""A topic and the name of one of its queue groups."""
_Reading = tuple[Term, Mapping[QueueId, Sequence[int]]]
"""The term of a partition's leader, and the `OUTCOMES` that each queue group of the partition had counted then."""
_NOTHING = (0,) * len(OUTCOMES)


class ReplicaCounterTotal:
    """A monotonic total of a per-replica counter. A replica's count stays in the total after the replica is closed."""

    def __init__(self) -> None:
        self.total = 0
        self._last_counts_by_group: Mapping[GroupId, int] = {}

    def read(self, counted: Mapping[GroupId, int]) -> int:
        """Add each replica's increase in `counted` since the last call to the running total, and return that total."""
        for group, count in counted.items():
            before = self._last_counts_by_group.get(group, 0)
            self.total += count - before if count >= before else count
        self._last_counts_by_group = counted
        return self.total


class MessageOutcomeCounters:
    """Counts messages by outcome (acknowledged, dead-lettered and so on) for the partitions that this process leads.

    A queue group's counters are replicated with the rest of its state, so they predate the process, and the next leader
    continues them. This class adds up how much they grow between two readings within one leadership.
    """

    def __init__(self) -> None:
        self._totals_by_queue: dict[Place, Sequence[int]] = {}
        self._previous_readings: dict[GroupId, _Reading] = {}
        self._current_readings: dict[GroupId, _Reading] = {}

    def read(self, replica: Replica, queues: Mapping[QueueId, tuple[Place, Sequence[int]]]) -> None:
        """Add the increase in a partition's message outcome counters since the last scrape to the totals. This node
        must lead the partition. `queues` has the topic, name and counters of each of its work queues (queue groups).
        """
        term = replica.node.term
        last_term, last = self._previous_readings.get(replica.id, (None, {}))
        # If this is the log's first leader term, all of its counts arose under this leader.
        is_known = term == last_term or term == replica.node.term_at(LogIndex(1))
        now = {}
        for queue, (name, counters) in queues.items():
            counted = now[queue] = _outcomes_of(counters)
            before = last.get(queue, _NOTHING) if is_known else counted
            sums = self._totals_by_queue.setdefault(name, _NOTHING)
            if counted != before:
                self._totals_by_queue[name] = tuple(
                    map(add, sums, map(sub, counted, before, strict=False), strict=False)
                )
        self._current_readings[replica.id] = term, now

    def finish_scrape(self, places: Collection[Place]) -> Mapping[Place, Sequence[int]]:
        """End a metrics scrape, and return the message totals of each work queue (queue group) by outcome, in the order
        of `OUTCOMES`.

        Call this after reading all partitions that this node leads.

        `places` has the queue groups that still exist.
        """
        self._previous_readings = self._current_readings
        self._current_readings = {}
        self._totals_by_queue = {name: sums for name, sums in self._totals_by_queue.items() if name in places}
        return self._totals_by_queue


@dataclass(slots=True)
class MonotonicCounters:
    """Holds all monotonic counters of one process."""

    terms_refused: ReplicaCounterTotal = field(default_factory=ReplicaCounterTotal)
    clock_jumps: ReplicaCounterTotal = field(default_factory=ReplicaCounterTotal)
    outcomes: MessageOutcomeCounters = field(default_factory=MessageOutcomeCounters)
