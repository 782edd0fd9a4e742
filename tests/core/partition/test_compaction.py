"""The compaction target of a partition: valid compact commands, and when tombstones may be removed."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, Offset, ProducerId, QueueId
from raftmq.core.partition import commands
from raftmq.core.partition.commands import COMPACT_COMMAND_VERSION, CompactCommand, CompactionPoint
from raftmq.core.partition.compaction import POINTS_MAX, next_command, tombstone_horizon
from raftmq.core.partition.queues.commands import Configure, QueueCommand, Seek, SeekResult
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.state_machine import PoisonEntry, StateKind
from tests.core.partition.queues.build import GROUP as QUEUE
from tests.core.partition.queues.build import Partition as QueuePartition
from tests.states import state_of
from tests.support.partition.transactions import Partition, record_of

SHOP = ProducerId(7)


def target(before: int, index: int, deletions_before: int = 0) -> CompactCommand:
    return CompactCommand(Offset(before), LogIndex(index), Offset(deletions_before))


def apply_command(log: Partition | QueuePartition, command: commands.PartitionCommand) -> CompactCommand | None:
    """Apply the command, and return the compaction target afterwards."""
    builder = log.log if isinstance(log, QueuePartition) else log
    body = commands.encode(command)
    version = commands.required_entry_version(command)
    log.machine.apply(builder.entry(EntryKind.COMMAND, inline=body, version=version))
    return log.machine.compaction_target


def test_log_compaction_command_round_trips_and_fails_to_decode_with_an_older_format_version() -> None:
    asked = CompactCommand(
        Offset(300), LogIndex(7), Offset(2), (CompactionPoint(Offset(5), 1_000), CompactionPoint(Offset(300), 2_000))
    )
    assert commands.decode(commands.encode(asked), COMPACT_COMMAND_VERSION) == asked
    assert commands.encode(target(300, 7)).hex() == "220508ac021007"
    with pytest.raises(PoisonEntry, match="wrongly marked as command version 1"):
        commands.decode(commands.encode(asked), commands.VERSION)


@pytest.mark.parametrize(
    "asked",
    [
        target(5, 0),
        target(5, 2, deletions_before=6),
        CompactCommand(Offset(5), LogIndex(2), points=(CompactionPoint(Offset(6), 1),)),
        CompactCommand(Offset(5), LogIndex(2), points=(CompactionPoint(Offset(4), 1), CompactionPoint(Offset(4), 2))),
        CompactCommand(Offset(5), LogIndex(2), Offset(4), (CompactionPoint(Offset(4), 1),)),
    ],
)
def test_log_compaction_command_with_inconsistent_fields_fails_to_decode(asked: CompactCommand) -> None:
    with pytest.raises(PoisonEntry):
        commands.decode(commands.encode(asked), COMPACT_COMMAND_VERSION)


def test_log_compaction_offset_never_decreases_or_passes_the_last_stable_offset() -> None:
    log = Partition()
    for _ in range(4):
        log.plain()
    assert apply_command(log, target(3, 4)) == target(3, 4)
    assert apply_command(log, target(2, 3)) == target(3, 4), "a leader of old"
    assert apply_command(log, target(4, 9)) == target(3, 4), "entries that are not there yet"
    assert apply_command(log, target(5, 5)) == target(3, 4), "records that are not there yet"
    log.put(record_of(SHOP, 0))
    log.plain()
    assert apply_command(log, target(5, 9)) == target(3, 4), "a transaction is open"
    assert apply_command(log, target(4, 9)) == target(4, 9)
    log.end(SHOP, 1, commit=False)
    assert apply_command(log, target(6, 11, 2)) == target(6, 11, 2)
    assert apply_command(log, target(6, 11, 1)) == target(6, 11, 2)


def test_log_compaction_target_offset_is_restored_after_a_restart() -> None:
    log = Partition()
    log.plain()
    asked = next_command(None, Offset(1), LogIndex(2), Offset(0), log.wall)
    assert apply_command(log, asked) == asked
    again = PartitionMachine()
    again.restore([(kind, key, value) for kind, key, value in log.machine.take_changed_rows() if value is not None])
    assert again.compaction_target == asked
    assert state_of(again) == state_of(log.machine)


def test_aborted_transaction_stays_in_the_abort_index_until_its_control_record_is_deleted() -> None:
    """This also holds below the compaction target, because a replica that has not compacted yet must leave them out."""
    log = Partition()
    log.put(record_of(SHOP, 0))
    log.end(SHOP, 1, commit=False)
    log.plain()
    apply_command(log, target(2, 3))
    assert [one.marker for one in log.machine.transactions] == [1]
    log.machine.take_changed_rows()
    log.machine.log_begins(Offset(1))
    assert [one.marker for one in log.machine.transactions] == [1], "its end is still there"
    log.machine.log_begins(Offset(2))
    assert not list(log.machine.transactions)
    log.plain()
    assert any(kind is StateKind.ABORTED and value is None for kind, _, value in log.machine.take_changed_rows())


def test_compaction_stops_at_unacked_records_and_queue_groups_start_after_compacted_ones() -> None:
    log = QueuePartition(QueueSettings(), records=4)
    assert apply_command(log, target(1, 2)) is None, "its records are ready"
    lease = log.grant(2)
    log.ack(lease.lease, 0)
    assert apply_command(log, target(2, 2)) is None, "one is with a worker"
    assert apply_command(log, target(1, 2)) == target(1, 2)
    log.ack(lease.lease, 1)
    assert apply_command(log, target(2, 2)) == target(2, 2)
    assert log.ask(Seek(QUEUE, Offset(0))) == SeekResult(Offset(2))
    other = QueueId(QUEUE + 1)
    log.ask_all(*QueueCommand((Configure(other, QueueSettings(), Offset(0)),)).ops)
    assert log.machine.queues.groups[other].start == 2


def test_compaction_keeps_a_bounded_history_of_run_times_and_never_expires_tombstones_early() -> None:
    rng = Random(5)
    for _ in range(50):
        present = None
        asked = list[CompactionPoint]()
        wall_ms = 0
        retention_ms = rng.randint(0, 5_000)
        before = 0
        for number in range(60):
            wall_ms += rng.randint(0, 400)
            before += rng.randint(0, 3)
            gone = Offset(0) if present is None else tombstone_horizon(present, wall_ms, retention_ms)
            exact = max([0, *(point.before for point in asked if point.wall_ms + retention_ms <= wall_ms)])
            assert gone <= exact, "a deletion goes before its time"
            if before > (0 if present is None else present.before):
                asked.append(CompactionPoint(Offset(before), wall_ms))
            present = next_command(present, Offset(before), LogIndex(number + 1), gone, wall_ms)
            commands.checked_compact_command(present)
            assert len(present.points) <= POINTS_MAX
            assert not asked or present.deletions_before == before or present.points[-1] == asked[-1]
        assert present is not None
        assert tombstone_horizon(present, wall_ms + retention_ms, retention_ms) == before


def test_tombstone_retention_period_starts_over_after_a_restore_from_backup() -> None:
    present = next_command(None, Offset(5), LogIndex(6), Offset(0), 1_000)
    assert tombstone_horizon(present, 3_000, 1_000) == 5
    assert tombstone_horizon(present, 3_000, 1_000, restored_ms=2_500) == 0
