"""Helpers that `node/replica/test_trimming.py` shares with other tests."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, NodeId
from raftmq.node.io_interfaces import StorageError
from raftmq.node.replica import log_maintenance
from raftmq.node.replica.leader.append import Acks
from tests.node.replica.world import World

BATCH = 10_000
ELECTION = 1_000
"""The election timeout of a ``World``."""
TRIM_INTERVAL = log_maintenance.TRIM_INTERVAL * ELECTION
WAITED_FOR = log_maintenance.WAITED_FOR * ELECTION


def fill(world: World, leader: int, batches: int) -> None:
    """So many batches of one record each, all committed."""
    for _ in range(batches):
        answers = world.produce(leader, bytes(BATCH), acks=Acks.QUORUM)
        assert world.run(5_000, lambda answers=answers: bool(answers))  # type: ignore[misc]


def check_disk(world: World, number: int) -> None:
    """The disk holds exactly what the replica says, and everything that can be read."""
    group, store = world.group(number), world.nodes[NodeId(number)].store
    row = next(row for row in store.replicas() if row.group == group.id)
    headers = list(store.scan_headers(row.generation, row.raft_start))
    assert headers[0].index == row.raft_start
    if row.raft_start > 1:
        with pytest.raises(StorageError):
            store.read_entries(row.generation, LogIndex(1), row.raft_start, 1 << 30)
    start, end = group.machine.log_start_offset, group.machine.next_offset
    batches = store.read_batches(row.generation, start, end, 1 << 30)
    assert [batch.base_offset for batch in batches] == list(range(start, end))
