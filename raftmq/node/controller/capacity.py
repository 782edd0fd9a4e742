"""Decides whether the nodes can manage more partitions, by how late they are with their present work.

Every replica costs its node time, whether the replica is used or not. Each node reports in its heartbeats how late it
is with its work (``replica.liveness.election_timeout``). Other nodes wait longer for the leaders of a late node, but
not beyond a ceiling: a cluster whose nodes come near the ceiling would lose leaders again and again, those of older
topics too. So a topic is refused before it is created if it would bring one of its nodes near the ceiling, at what a
replica costs there now.

Large topics are also created one after the other: while leaders are being elected for one topic, the next topic would
slow down both.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.events import Event, PartitionsAdded, TopicCreated
from raftmq.core.metadata.image import Load
from raftmq.errors import PreconditionFailed
from raftmq.node.replica.liveness.election_timeout import CEILING

LARGE = 100
"""In partitions. Topics that are not larger are always created: they change little."""
UNCOUNTED = 1_000
"""Replicas that a node manages in any case. A node with fewer replicas is late for other reasons, which do not grow
with the number of replicas."""
TIMEOUT_S = 120.0
"""If a large topic has partitions without a leader for longer than this, other topics no longer wait for it: elections
do not take that long."""


class Capacity:
    """Used on the controller's leader. `lateness`: how late a node is, in milliseconds; `is_led`: whether a partition
    has a leader."""

    def __init__(
        self,
        lateness: Callable[[NodeId], int],
        is_led: Callable[[GroupId], bool],
        change: Callable[[], Awaitable[None]],
        election_timeout: int,
    ) -> None:
        self._lateness = lateness
        self._is_led = is_led
        self._change = change
        self._late_max = CEILING * election_timeout // 2
        self._electing: list[GroupId] = []
        """The partitions of the last large topic for which no leader is known yet."""
        self._until = 0.0

    def expect(self, decided: Sequence[Event], before: Mapping[NodeId, Load]) -> Sequence[Event]:
        """Return `decided` if the nodes can manage it beside their present load, `before`. Raises
        PreconditionFailed."""
        for event in decided:
            if isinstance(event, TopicCreated | PartitionsAdded) and len(event.partitions) > LARGE:
                more = Counter(replica.node for partition in event.partitions for replica in partition.replicas)
                for node, replicas in sorted(more.items()):
                    self._expect(node, before.get(node, Load()).replicas, replicas)
        return decided

    def _expect(self, node: NodeId, present: int, more: int) -> None:
        late = self._lateness(node)
        expected = late * (present + more) // max(present, UNCOUNTED)
        if expected > self._late_max:
            raise PreconditionFailed(
                f"node {node} is busy: it is up to {late / 1000:.1f} s late with {present} replicas, and {more} more "
                f"would make that {expected / 1000:.1f} s, where {self._late_max / 1000:.1f} s are bearable. Ask "
                "for fewer partitions, delete topics, or add nodes or processors",
                field="partitions",
            )

    async def turn(self, partitions: int, deadline: float) -> None:
        """Return when a topic with `partitions` partitions may be created. Raises PreconditionFailed if that is after
        `deadline`: the error is not retriable, because a client that tried again by itself would only wait for
        longer."""
        if partitions <= LARGE or not self._electing:
            return
        try:
            async with asyncio.timeout_at(min(deadline, self._until)):
                await self.led(self._electing)
        except TimeoutError:
            if deadline < self._until:
                raise PreconditionFailed(
                    f"leaders of up to {len(self._electing)} partitions that were created before are still being "
                    "elected: create large topics one after the other, when 'raftmq cluster status' shows no partition "
                    "without a leader",
                    field="partitions",
                ) from None

    def created(self, groups: Sequence[GroupId]) -> None:
        if len(groups) > LARGE:
            self._electing = list(groups)
            self._until = asyncio.get_running_loop().time() + TIMEOUT_S

    async def led(self, waiting: list[GroupId]) -> None:
        """Return when all groups in `waiting` have a leader. Each group is removed from `waiting` once its leader is
        known."""
        while waiting:
            if self._is_led(waiting[-1]):
                waiting.pop()
            else:
                await self._change()
