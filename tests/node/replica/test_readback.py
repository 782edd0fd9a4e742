"""Log entries that are read back from disk for a follower. A truncation invalidates all of them."""

from __future__ import annotations

import pytest

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, ReplicaId, StoreId
from raftmq.node.replica.io_rounds import RoundOutput
from raftmq.node.replica.replication import ReadBackBuffers
from tests.node.storage.build import LogBuilder

READER = ReplicaId(NodeId(2), StoreId(2))


@pytest.fixture
def read_back() -> ReadBackBuffers:
    return ReadBackBuffers(GroupId(1), Generation(1))


def order(read_back: ReadBackBuffers) -> RoundOutput:
    outbox = RoundOutput(1)
    read_back.request_read(READER, LogIndex(1), LogIndex(2), outbox)
    return outbox


def test_leader_starts_only_one_disk_read_at_a_time_for_a_lagging_follower(read_back: ReadBackBuffers) -> None:
    assert len(order(read_back).reads) == 1
    assert order(read_back).reads == []


def test_log_truncation_clears_the_entries_cached_for_a_lagging_follower(read_back: ReadBackBuffers) -> None:
    log = LogBuilder()
    entries = (log.data(), log.data())
    read_back.on_read_done(order(read_back).reads[0], entries)
    assert read_back.range(READER, LogIndex(1), LogIndex(2), 1 << 20) == entries
    read_back.on_log_truncated()
    assert read_back.range(READER, LogIndex(1), LogIndex(2), 1 << 20) == ()


def test_disk_read_started_before_a_truncation_is_discarded(read_back: ReadBackBuffers) -> None:
    log = LogBuilder()
    (ordered,) = order(read_back).reads
    read_back.on_log_truncated()
    read_back.on_read_done(ordered, (log.data(), log.data()))
    assert read_back.range(READER, LogIndex(1), LogIndex(2), 1 << 20) == ()
    assert len(order(read_back).reads) == 1, "the read is requested again"


def test_log_read_that_fails_because_of_a_truncation_is_not_treated_as_corruption(read_back: ReadBackBuffers) -> None:
    (before,) = order(read_back).reads
    read_back.on_log_truncated()
    assert not read_back.on_read_failed(before)
    (after,) = order(read_back).reads
    assert read_back.on_read_failed(after)
