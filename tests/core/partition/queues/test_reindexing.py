"""A change of the settings rebuilds a group's indexes in slices, with the same result as in one step."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import Offset
from raftmq.core.partition import commands
from raftmq.core.partition.queues import state_machine
from raftmq.core.partition.queues.commands import Configure, Grant, Granted, QueueCommand
from raftmq.core.partition.queues.invariants import check_state_counts
from raftmq.core.partition.queues.settings import Ordering, QueueSettings
from raftmq.core.raft.types import EntryKind
from tests.core.partition.queues.build import GROUP, SECRET, Partition
from tests.states import restarted

RECORDS = 1_000
KEYS = 10
ORDERED = QueueSettings(ordering=Ordering.KEY)
UNORDERED = Configure(GROUP, replace(ORDERED, ordering=Ordering.NONE, version=ORDERED.version + 1), Offset(0))


@pytest.fixture
def partition(monkeypatch: pytest.MonkeyPatch) -> Partition:
    monkeypatch.setattr(state_machine, "REINDEXED_MAX", 1)
    partition = Partition(ORDERED)
    partition.publish(RECORDS)
    partition.introduce(0, RECORDS, keys=tuple(1 + offset % KEYS for offset in range(RECORDS)))
    return partition


def configure(partition: Partition) -> None:
    command = QueueCommand((UNORDERED,))
    body = commands.encode(command)
    version = commands.required_entry_version(command)
    partition.machine.apply(partition.log.entry(EntryKind.COMMAND, inline=body, version=version))
    assert partition.machine.is_busy


def test_queue_group_stays_consistent_and_restorable_while_new_settings_rebuild_its_index(partition: Partition) -> None:
    configure(partition)
    machine = partition.machine
    rows = partition.machine.all_rows()
    while machine.is_busy:
        check_state_counts(partition.group)
        assert machine.queues.finished_below_offset() == 0
        machine.run_deferred_work()
    assert partition.group.ready == RECORDS
    restarted(machine, rows)


def test_queue_index_rebuild_after_a_settings_change_finishes_before_the_next_log_entry(partition: Partition) -> None:
    configure(partition)
    partition.wait(1)
    assert partition.group.ready == RECORDS


def test_disabling_key_ordering_unblocks_all_messages_for_a_receive_in_the_same_raft_entry(
    partition: Partition,
) -> None:
    _, granted = partition.ask_all(UNORDERED, Grant(GROUP, "w", RECORDS, SECRET))
    assert isinstance(granted, Granted)
    assert len(granted.offsets) == RECORDS
