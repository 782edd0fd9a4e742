"""What a partition keeps for each kind of queue group."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, Offset, QueueId
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import Configure, QueueCommand, Seek, SeekResult, SettleKind
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.partition.queues.settings import QueueRetention, QueueSettings
from raftmq.core.raft.types import EntryKind
from tests.core.partition.queues.build import GROUP, Partition
from tests.states import restarted

SHARE = QueueSettings(is_share=True)
QUEUE = QueueSettings()
OTHER = QueueId(8)


def busy(settings: QueueSettings) -> Partition:
    """Return a partition whose group has two records in flight, two ready, and two that it has not seen."""
    partition = Partition(settings, 4)
    partition.grant(2)
    partition.publish(2)
    return partition


def compact(partition: Partition, before: int) -> int:
    body = commands.encode(commands.CompactCommand(Offset(before), LogIndex(1), Offset(0), ()))
    entry = partition.log.entry(EntryKind.COMMAND, 0, inline=body, version=commands.COMPACT_COMMAND_VERSION)
    partition.machine.apply(entry)
    return partition.machine.uncompacted_from


@pytest.mark.parametrize(("settings", "start"), [(QUEUE, 0), (SHARE, 6)])
def test_unacked_records_block_retention_and_compaction_for_a_queue_but_not_for_a_share_group(
    settings: QueueSettings, start: int
) -> None:
    assert (busy(settings).trim(6), compact(busy(settings), 6)) == (start, start)


@pytest.mark.parametrize(
    ("settings", "retention", "done_below"),
    [
        (QUEUE, QueueRetention.DELETE_ON_ACK, 2),
        (SHARE, QueueRetention.DELETE_ON_ACK, 6),
        (SHARE, QueueRetention.ALL_GROUPS, 2),
    ],
)
def test_share_group_holds_back_deletion_of_acked_records_only_with_all_groups_retention(
    settings: QueueSettings, retention: QueueRetention, done_below: int
) -> None:
    partition = busy(settings)
    partition.ask(Configure(OTHER, QueueSettings(retention=retention), Offset(6)))
    assert partition.machine.queues.finished_below_offset() == done_below


def test_trimmed_share_group_record_can_be_acked_but_is_not_redelivered() -> None:
    partition = Partition(SHARE, 3)
    lease = partition.grant().lease
    assert partition.trim(3) == 3
    partition.ack(lease, 0)
    partition.settle(lease, SettleKind.RELEASE, 1)
    assert not partition.grant(elapsed=SHARE.lease_ms).offsets
    assert [partition.group.counters[how] for how in (QueueCounter.ACKED, QueueCounter.SKIPPED)] == [1, 2]


def test_share_group_dead_letter_blocks_retention_and_compaction_unless_its_offset_was_compacted() -> None:
    partition = Partition(SHARE, 4)
    lease = partition.grant().lease
    assert compact(partition, 2) == 2
    partition.settle(lease, SettleKind.PARK, 1, 3)
    for machine in (partition.machine, restarted(partition.machine)):
        assert (machine.queues.pinned_offsets(Offset(4), 9), machine.compactable_before()) == ([3], 3)


@pytest.mark.parametrize(("settings", "start"), [(QUEUE, 4), (SHARE, 0)])
def test_new_share_group_can_start_in_the_compacted_log_range_but_a_work_queue_starts_after_it(
    settings: QueueSettings, start: int
) -> None:
    partition = Partition(records=6)
    compact(partition, 4)
    partition.ask(Configure(GROUP, settings, Offset(0)))
    assert (partition.group.start, partition.ask(Seek(GROUP, Offset(0)))) == (start, SeekResult(Offset(start)))


def test_share_group_settings_command_is_encoded_with_the_format_version_that_added_share_groups() -> None:
    assert (
        commands.required_entry_version(QueueCommand((Configure(GROUP, SHARE, Offset(0)),))) == commands.SHARE_VERSION
    )
