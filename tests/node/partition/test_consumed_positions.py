"""The consumer positions that a node caches for retention, and when they become stale."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import GroupId, Offset, Term, Tick
from raftmq.core.consumer_groups.retention_offsets import ConsumerProgress
from raftmq.core.partition.queues.commands import SettleKind
from raftmq.core.partition.queues.settings import QueueRetention, QueueSettings
from raftmq.node.partition.leader.depth_limits import FRESH_MS, ConsumedPositions
from tests.core.partition.queues.build import Partition

pytestmark = pytest.mark.extended

GROUP = GroupId(1)
TOLD_AT = Tick(5_000)


def test_cached_consumer_offset_is_not_trusted_for_log_trimming_once_it_is_stale() -> None:
    backlog = ConsumedPositions(lambda _: None)
    backlog.update({GROUP: ConsumerProgress(Offset(7), is_awaited=False)}, TOLD_AT, {})
    assert backlog.is_known(GROUP, Tick(TOLD_AT + FRESH_MS))
    assert not backlog.is_known(GROUP, Tick(TOLD_AT + FRESH_MS + 1))


def test_cached_consumer_offset_is_not_trusted_for_trimming_a_partition_missing_from_the_last_poll() -> None:
    backlog = ConsumedPositions(lambda _: None)
    backlog.update({}, TOLD_AT, {})
    assert not backlog.is_known(GROUP, TOLD_AT)


def test_only_a_partition_leader_reports_the_start_offset_for_new_consumer_groups() -> None:
    """A candidate's term may become the term of a leader that has announced nothing."""
    machine = Partition(QueueSettings(retention=QueueRetention.DELETE_ON_ACK), 10).machine
    group: Any = SimpleNamespace(machine=machine, node=SimpleNamespace(term=Term(3)), is_leader=False)
    backlog = ConsumedPositions(lambda _: group)
    assert backlog.announce_start_offsets([GROUP], TOLD_AT) == {}
    group.is_leader = True
    assert backlog.announce_start_offsets([GROUP], TOLD_AT) == {GROUP: (3, 0)}


def test_consumer_offset_cache_is_never_considered_stale_on_a_node_that_does_not_poll_offsets() -> None:
    assert ConsumedPositions(lambda _: None).is_known(GROUP, Tick(10 * FRESH_MS))


def test_lowest_unconsumed_offset_skips_dead_letters_until_they_are_redriven() -> None:
    partition = Partition(QueueSettings(), 10_000)
    group: Any = SimpleNamespace(machine=partition.machine)
    backlog = ConsumedPositions(lambda _: group)
    assert backlog.lowest_unconsumed(GROUP) == 0
    lease = partition.grant(9_000).lease
    partition.settle(lease, SettleKind.PARK, *range(1, 9_000))
    assert backlog.lowest_unconsumed(GROUP) == 0
    partition.ack(lease, 0)
    assert backlog.lowest_unconsumed(GROUP) == 9_000
    partition.redrive(8_191)
    assert backlog.lowest_unconsumed(GROUP) == 8_191
    partition.redrive(8_192)
    partition.ack(partition.grant(1).lease, 8_191)
    assert backlog.lowest_unconsumed(GROUP) == 8_192
    rest = partition.grant(2_000)
    partition.settle(rest.lease, SettleKind.PARK, *rest.offsets)
    assert backlog.lowest_unconsumed(GROUP) == 10_000
