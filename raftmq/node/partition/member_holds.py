"""Keeps the acknowledged messages of a queue for the consumer groups that are reading its topic.

A leader that wants to delete finished messages first has the coordinators asked which of them a group with members has
not committed. The rest are released for good. So a group gets every message that the queue finishes after it has
joined, and a group without members keeps nothing. Partitions with nothing to delete cause no polls.
"""

from __future__ import annotations

from collections.abc import Callable

from raftmq.common.ids import GroupId, Offset


class MemberHolds:
    """``on_released`` is called with a partition in which more messages may now be deleted."""

    def __init__(self, on_released: Callable[[GroupId], None]) -> None:
        self.may_have_groups: Callable[[], bool] = lambda: False
        """Whether the cluster has ever had a consumer group. If not, nothing is held."""
        self._on_released = on_released
        self._released_below: dict[GroupId, Offset] = {}
        self._requests: dict[GroupId, Offset] = {}

    def deletable_below(self, group: GroupId, finished_below: Offset) -> Offset:
        """Return how far the messages before `finished_below` are released."""
        if not self.may_have_groups():
            return finished_below
        return min(finished_below, self._released_below.get(group, Offset(0)))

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
        self._released_below.pop(group, None)
        self._requests.pop(group, None)
