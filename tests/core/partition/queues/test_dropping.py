"""A queue group over its depth limit drops records that are not in flight."""

from __future__ import annotations

import pytest

from raftmq.common.ids import Offset
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import DeliveryOptions, Drop, OverflowDropped, QueueCommand, SettleKind
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.partition.queues.settings import RULES, Ordering, QueueSettings
from raftmq.core.records.state_machine import PoisonEntry, StateKind
from raftmq.internal.v1 import queues_pb2
from tests.core.partition.queues.build import GROUP, Partition


def test_queue_overflow_drops_ready_records_but_not_leased_delayed_or_dead_lettered_ones() -> None:
    partition = Partition(QueueSettings(), 8)
    partition.publish(8)  # which it does not know: they may be scheduled
    lease = partition.grant(3).lease
    partition.settle(lease, SettleKind.PARK, 0)
    partition.settle(lease, SettleKind.RETRY, 1, delay_ms=1_000)
    assert partition.ask(Drop(GROUP, Offset(12))) == OverflowDropped(5)
    depth = partition.machine.queues.depth(GROUP)
    assert (depth.parked, depth.delayed, depth.leased, depth.ready, depth.frontier) == (1, 1, 1, 0, 8)
    assert depth.counters[QueueCounter.OVERFLOWED] == 5
    partition.restart()
    assert partition.machine.queues.depth(GROUP) == depth
    assert partition.ask(Drop(GROUP, Offset(12))) == OverflowDropped(0)
    partition.introduce(8, 16)
    assert partition.grant().offsets == list(range(8, 16))
    assert partition.machine.log_start_offset == 0, "others have them still"


def test_queue_overflow_asked_to_drop_past_the_log_end_drops_only_the_existing_records() -> None:
    partition = Partition(QueueSettings(), 4)
    assert partition.ask(Drop(GROUP, Offset(99))) == OverflowDropped(4)
    assert partition.group.frontier == 4


@pytest.mark.parametrize("ordering", list(Ordering))
def test_queue_overflow_drop_of_listed_offsets_keeps_leased_and_delayed_records(ordering: Ordering) -> None:
    partition = Partition(QueueSettings(ordering=ordering))
    partition.publish(6)
    partition.introduce(0, 6, keys=(5, 5, 5, 6, 6, 7) if ordering is Ordering.KEY else ())
    lease = partition.grant(1).lease
    assert partition.ask(Drop(GROUP, offsets=(0, 1, 3, 9))) == OverflowDropped(2)
    partition.ack(lease, 0)
    assert sorted(partition.grant().offsets) == [2, 4, 5]
    lease = partition.grant(1, elapsed=40_000).lease
    offset = partition.group.leases.get(lease).offsets[0]  # type: ignore[union-attr]
    partition.settle(lease, SettleKind.RETRY, offset, delay_ms=1_000)
    assert partition.ask(Drop(GROUP, offsets=(offset,))) == OverflowDropped(0)


def test_key_ordered_queue_overflow_drops_scheduled_records_only_once_they_are_due() -> None:
    """Otherwise each would need its own entry, as the first of its key, and the log would be kept for all of them."""
    partition = Partition(QueueSettings(ordering=Ordering.KEY, rules=RULES))
    partition.publish(12)
    due = partition.log.wall + 5
    specials = [DeliveryOptions(Offset(at), deliver_at_ms=due if at < 9 else due + 100) for at in range(12)]
    partition.introduce(0, 12, keys=(5,) * 12, options=specials)
    assert partition.ask(Drop(GROUP, Offset(12))) == OverflowDropped(0), "they wait for their time"
    partition.wait(10)
    assert partition.machine.queues.pinned_offsets(Offset(12), 99) == [9, 10, 11]
    assert partition.ask(Drop(GROUP, Offset(12))) == OverflowDropped(9)


def test_queue_overflow_drop_command_fails_to_decode_with_older_command_versions() -> None:
    """An older node must report the version that it lacks, instead of keeping a longer backlog than the others."""
    command = QueueCommand((Drop(GROUP, Offset(3), (5, 7)),))
    assert commands.required_entry_version(command) == commands.DEPTHS_VERSION
    assert commands.decode(commands.encode(command), commands.DEPTHS_VERSION) == command
    for older in (commands.QUEUE_VERSION, commands.SHARES_VERSION):
        with pytest.raises(PoisonEntry):
            commands.decode(commands.encode(command), older)


def test_stored_queue_group_omits_the_overflow_counter_until_a_record_overflows() -> None:
    """Older nodes know thirteen counters, and install snapshots from a newer leader during an upgrade."""
    partition = Partition(QueueSettings(), 2)

    def counters() -> int:
        rows = {kind: value for kind, _, value in partition.machine.queues.all_rows()}
        return len(queues_pb2.QueueGroupRow.FromString(rows[StateKind.QUEUE_GROUP]).counters)

    assert counters() == 13
    partition.ask(Drop(GROUP, Offset(1)))
    assert counters() == 14
