"""Helpers that fill a log and check its disk after a trim."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, NodeId
from raftmq.node.io_interfaces import StorageError
from raftmq.node.partition import log_maintenance
from raftmq.node.partition.leader.append import Acks
from tests.support.replica.world import World

BATCH = 10_000
ELECTION = 1_000
"""The election timeout of a ``World``."""
TRIM_INTERVAL = log_maintenance.TRIM_INTERVAL * ELECTION
WAITED_FOR = log_maintenance.WAITED_FOR * ELECTION


def fill(world: World, leader: int, batches: int) -> None:
    """Produce this many batches of one record each, and wait until they are committed."""
    for _ in range(batches):
        answers = world.produce(leader, bytes(BATCH), acks=Acks.QUORUM)
        assert world.run(5_000, lambda answers=answers: bool(answers))  # type: ignore[misc]


def check_disk(world: World, number: int) -> None:
    """Assert that the disk holds exactly the entries that the replica reports, and every readable record."""
    group = world.group(number)
    store = world.nodes[NodeId(number)].store
    row = next(row for row in store.replicas() if row.group == group.id)
    headers = list(store.scan_headers(row.generation, row.raft_start))
    assert headers[0].index == row.raft_start
    if row.raft_start > 1:
        with pytest.raises(StorageError):
            store.read_entries(row.generation, LogIndex(1), row.raft_start, 1 << 30)
    start = group.machine.log_start_offset
    end = group.machine.next_offset
    batches = store.read_batches(row.generation, start, end, 1 << 30)
    assert [batch.base_offset for batch in batches] == list(range(start, end))
