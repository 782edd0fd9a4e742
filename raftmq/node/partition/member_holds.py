"""Keeps the acknowledged messages of a queue for the consumer groups that are reading its topic.

A leader that wants to delete finished messages first has the coordinators asked which of them a group with members has
not committed. The rest are released for good. So a group gets every message that the queue finishes after it has
joined, and a group without members keeps nothing. Partitions with nothing to delete cause no polls.

A share group's position is in the partition, and its members are not known there. It counts as having members while it
fetches records or holds some.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from raftmq.common.ids import GroupId, Offset, QueueId, Tick
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.node.partition.leader.depth_limits import position

SHARE_SESSION_MS = 45_000
"""How long a share group counts as having members after a fetch, or after this leader has first looked at it."""


class MemberHolds:
    """``on_released`` is called with a partition in which more messages may now be deleted."""

    def __init__(self, on_released: Callable[[GroupId], None]) -> None:
        self.may_have_groups: Callable[[], bool] = lambda: False
        """Whether the cluster has ever had a consumer group. If not, nothing is held."""
        self._on_released = on_released
        self._released_below: dict[GroupId, Offset] = {}
        self._requests: dict[GroupId, Offset] = {}
        self._share_fetches: defaultdict[GroupId, dict[QueueId, Tick]] = defaultdict(dict)

    def deletable_below(self, group: GroupId, queues: Queues, finished_below: Offset, now: Tick) -> Offset:
        """Return how far the messages before `finished_below` may be deleted."""
        below = (
            min(finished_below, self._released_below.get(group, Offset(0)))
            if self.may_have_groups()
            else finished_below
        )
        for queue, state in queues.groups.items():
            if state.settings.is_share:
                last_fetch = self._share_fetches[group].setdefault(queue, now)
                if state.leases.outstanding or now < last_fetch + SHARE_SESSION_MS:
                    below = min(below, position(state, state.parked.offsets))
        return below

    def note_share_fetch(self, group: GroupId, queue: QueueId, until: Tick) -> None:
        self._share_fetches[group][queue] = until

    def request_release(self, group: GroupId, finished_below: Offset) -> None:
        self._requests[group] = finished_below

    def take_requests(self) -> dict[GroupId, Offset]:
        """Return what the next poll has to decide. If it fails, the leaders ask again."""
        requests, self._requests = self._requests, {}
        return requests

    def release(self, group: GroupId, below: Offset) -> None:
        if below > self._released_below.get(group, 0):
            self._released_below[group] = below
            self._on_released(group)

    def forget(self, group: GroupId) -> None:
        """Call this when a replica is dropped, and when it begins to lead."""
        self._share_fetches.pop(group, None)
        self._released_below.pop(group, None)
        self._requests.pop(group, None)
