"""Damages segment files on any node, as long as another node keeps an intact copy of the affected entries."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from raftmq.common.ids import GroupId, LogIndex
from raftmq.node.io_interfaces import StorageError
from raftmq.node.storage.segments.catalog import Segment, file_name
from raftmq.testing.sim.world.node import SimNode

SECTOR_BYTES = 64


def damage_a_file(node: SimNode, others: Iterable[SimNode], rng: Random) -> bool:
    """Flip a bit of a file, erase a sector or its end, or remove it. Return False if there is no suitable file."""
    if node.node_core is None or node.store.has_failed:
        return False
    files = node.store.disk.files
    others = list(others)
    candidates = [
        (replica.id, file_name(replica.generation, segment.number), segment)
        for replica in node.core.replicas.groups.values()
        for segment in node.logs.catalog.get(replica.generation)
        if segment.next_index <= replica.node.commit_index + 1
    ]
    rng.shuffle(candidates)
    for group, name, segment in candidates:
        if name in files.names() and any(_keeps_a_copy(other, group, segment) for other in others):
            position = rng.randrange(segment.length)
            kind = rng.random()
            if kind < 0.55:
                files.flip(name, position, rng.randrange(8))
            elif kind < 0.85:
                files.erase(name, range(position, position + SECTOR_BYTES if kind < 0.7 else segment.length))
            else:
                files.lose(name)
            node.logs.reader.forget(name)
            node.mark_damaged()
            return True
    return False


def _keeps_a_copy(node: SimNode, group: GroupId, segment: Segment) -> bool:
    """Return whether `node` can read the segment's entries, knows that they are committed, and keeps its replica."""
    replica = None if node.node_core is None or node.store.has_failed else node.core.replicas.group(group)
    if replica is None or not replica.status.is_running or replica.row.suspect or replica.node.membership.outgoing:
        return False
    topic_and_partition = node.core.controller.image.partition(group)
    stored_until = replica.node.persisted_index
    if replica.me not in (
        replica.node.membership.voters if topic_and_partition is None else topic_and_partition[1].replicas_after
    ):
        return False
    if not replica.row.raft_start <= segment.first_index < segment.next_index <= stored_until + 1:
        return False
    try:
        node.read_as_stored(replica.generation, LogIndex(segment.first_index), LogIndex(segment.next_index - 1))
    except StorageError:
        return False
    return segment.next_index <= replica.node.commit_index + 1
