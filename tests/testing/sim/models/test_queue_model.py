"""Tests how the queue model replays messages that were acknowledged in transactions."""

from __future__ import annotations

import pytest

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Configure
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.records.log_entry import LogEntry
from raftmq.testing.sim.models.queue_model import replay
from tests.core.partition.queues.build import GROUP, Partition


@pytest.mark.parametrize("is_committed", [True, False])
def test_simulators_reference_queue_model_counts_transactional_acks_only_if_the_transaction_commits(
    is_committed: bool,
) -> None:
    partition = Partition()
    entries = list[LogEntry]()
    apply = partition.machine.apply
    partition.machine.apply = lambda entry: entries.append(entry) or apply(entry)  # type: ignore[func-returns-value, method-assign]
    partition.publish(3)
    partition.ask(Configure(GROUP, QueueSettings(lease_ms=50), Offset(0)))
    partition.introduce(0, 3)
    granted = partition.grant()
    partition.ack(granted.lease, 0)
    partition.reserve(granted.lease, 1, 2)
    partition.end(commit=is_committed)
    truth = replay(entries)
    group = truth.groups[GROUP]
    assert group.transacted == ({1, 2} if is_committed else set())
    assert not group.ended, "no message is gone"
    assert truth.counts["messages acknowledged in transactions"] == 2 * is_committed
