"""Admission control for new partitions, based on how far each node's event loop lags behind.

Every replica costs its node CPU time, even when idle. Each node reports its event loop delay (its *lateness*) in its
heartbeats (``replica.liveness.election_timeout``). Other nodes extend their election timeouts for the leaders on a late
node, but only up to a ceiling. A cluster whose nodes approach the ceiling would keep losing leaders, including those of
existing topics. So a topic is rejected if, at the current cost per replica, it would bring one of its nodes near the
ceiling.

Large topics are also created one at a time, because overlapping elections would slow down both topics.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.events import Event, PartitionsAdded, TopicCreated
from raftmq.core.metadata.image import NodeLoad
from raftmq.errors import PreconditionFailed
from raftmq.node.replica.liveness.election_timeout import CEILING

LARGE = 100
"""Topics with at most this many partitions add little load, and are always admitted."""
UNCOUNTED = 1_000
"""Any node can handle this many replicas. If a node with fewer has event loop delays, they have other causes, which do
not grow with the number of replicas."""
TIMEOUT_S = 120.0
"""Other topics wait at most this long for the partitions of a large topic to get leaders. Elections take less time."""


class PartitionCapacity:
    """Decides on the controller leader whether and when a large topic may be created.

    `lateness` returns how late a node is, in milliseconds. `is_led` returns whether a partition has a leader.
    """

    def __init__(
        self,
        lateness: Callable[[NodeId], int],
        is_led: Callable[[GroupId], bool],
        change: Callable[[], Awaitable[None]],
        election_timeout: int,
    ) -> None:
        self._lateness_of_node = lateness
        self._has_leader_or_is_deleted = is_led
        self._wait_for_change = change
        self._lateness_max = CEILING * election_timeout // 2
        self._partitions_in_election: list[GroupId] = []
        """The partitions of the last large topic for which no leader is known yet."""
        self._election_deadline = 0.0

    def expect(self, decided: Sequence[Event], before: Mapping[NodeId, NodeLoad]) -> Sequence[Event]:
        """Raise PreconditionFailed if the new partitions in a metadata change would overload a node. Otherwise return
        the change's events, `decided`, as they are.

        `before` is the current load of each node.
        """
        for event in decided:
            if isinstance(event, TopicCreated | PartitionsAdded) and len(event.partitions) > LARGE:
                more = Counter(replica.node for partition in event.partitions for replica in partition.replicas)
                for node, replicas in sorted(more.items()):
                    self._expect_room_on_node(node, before.get(node, NodeLoad()).replicas, replicas)
        return decided

    def _expect_room_on_node(self, node: NodeId, present: int, more: int) -> None:
        late = self._lateness_of_node(node)
        expected = late * (present + more) // max(present, UNCOUNTED)
        if expected > self._lateness_max:
            raise PreconditionFailed(
                f"node {node} is busy: its event loop lags by up to {late / 1000:.1f} s with {present} replicas, and "
                f"{more} more would raise that to {expected / 1000:.1f} s, above the limit of "
                f"{self._lateness_max / 1000:.1f} s. Use fewer partitions, delete topics, or add nodes or CPUs",
                field="partitions",
            )

    async def wait_for_turn(self, partitions: int, deadline: float) -> None:
        """Wait until a topic with `partitions` partitions may be created. Large topics are created one at a time.

        Raises PreconditionFailed if that is after `deadline`. The error is not retriable, because an automatic retry
        would only make the client wait longer.
        """
        if partitions <= LARGE or not self._partitions_in_election:
            return
        try:
            async with asyncio.timeout_at(min(deadline, self._election_deadline)):
                await self.wait_for_leaders(self._partitions_in_election)
        except TimeoutError:
            if deadline < self._election_deadline:
                raise PreconditionFailed(
                    f"leaders of up to {len(self._partitions_in_election)} partitions that were created before are "
                    f"still being elected: create large topics one at a time, when 'raftmq cluster status' shows no "
                    f"partition without a leader",
                    field="partitions",
                ) from None

    def note_created(self, groups: Sequence[GroupId]) -> None:
        if len(groups) > LARGE:
            self._partitions_in_election = list(groups)
            self._election_deadline = asyncio.get_running_loop().time() + TIMEOUT_S

    async def wait_for_leaders(self, waiting: list[GroupId]) -> None:
        """Wait until every Raft group in `waiting` has a leader, and remove each from the list once it does."""
        while waiting:
            if self._has_leader_or_is_deleted(waiting[-1]):
                waiting.pop()
            else:
                await self._wait_for_change()
