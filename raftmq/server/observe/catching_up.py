"""Decides whether a node reports itself unready because a replica is not in sync.

Orchestrators stop a node when all are ready, so all may be ready only while every replica is in sync. But a node that
lags still serves its clients, and an unready one loses them. One unready node is enough to hold back a stop, so only
one takes that role: a node that is down if there is one, and otherwise the lagging host with the lowest id. Every node
gets the in-sync sets of all partitions, so they agree on which it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.core.metadata.host_grouping import host_of
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.io_interfaces import LeaderNotice

DOWN_AFTER_S = 10.0
"""A node counts as down once it has been silent this long, during which this node was running."""


class ReplicaCatchUpTracker:
    def __init__(self) -> None:
        self._was_in_sync = False
        """Until this host was in sync once, a replica without a known in-sync set counts as behind. Later, that is only
        an election or a new topic."""

    def count_out_of_sync(
        self,
        me: NodeId,
        image: MetadataImage,
        controllers: tuple[NodeId, ...],
        notices: Mapping[GroupId, LeaderNotice],
        silence_s: Callable[[NodeId], float],
    ) -> int:
        """Return the number of this host's replicas that are not in sync, or 0 if another node is the unready one.
        `controllers` are the voters of the metadata group.
        """
        host = host_of(image, me)
        count = 0
        lagging = set[NodeId]()
        down = {node for node in image.nodes if silence_s(node) >= DOWN_AFTER_S}
        for group, nodes in _replicas_of_each_group(image, controllers):
            in_sync = notice.in_sync if (notice := notices.get(group)) else ()
            for node in nodes:
                is_mine = host_of(image, node) == host
                if node in down or (node not in in_sync and (in_sync or (is_mine and not self._was_in_sync))):
                    lagging.add(node)
                    count += is_mine
        self._was_in_sync = self._was_in_sync or not count
        is_chosen = count and not lagging & down and host == min(host_of(image, node) for node in lagging)
        return count if is_chosen else 0


def _replicas_of_each_group(
    image: MetadataImage, controllers: tuple[NodeId, ...]
) -> Iterator[tuple[GroupId, tuple[NodeId, ...]]]:
    yield CONTROLLER_GROUP, controllers
    for topic in image.topics.values():
        for partition in topic.partitions:
            yield partition.group, tuple([replica.node for replica in partition.replicas])
