"""Dead letters and held records in pages: the conversion, the rows, and the removal of large groups."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from weakref import ref

import pytest

from raftmq.common.ids import Offset, QueueId, WallMs
from raftmq.core.partition.queues import dead_letters
from raftmq.core.partition.queues import state_machine as queues
from raftmq.core.partition.queues.commands import (
    Configure,
    DeliveryOptions,
    Enqueue,
    HoldRecordCopy,
    MarkDeadLettersRouted,
    Remove,
    Seek,
    SettleKind,
)
from raftmq.core.partition.queues.dead_letters import ParkedRecord
from raftmq.core.partition.queues.offset_set import WIDTH
from raftmq.core.partition.queues.record_state import SPARSE_MAX, Column
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import CorruptState, StateKind
from tests.core.partition.queues.build import GROUP, Partition

pytestmark = pytest.mark.extended

OTHER = QueueId(8)


def kinds(partition: Partition) -> set[StateKind]:
    return {kind for kind, _ in partition.disk}


def parked_and_held(count: int) -> Partition:
    partition = Partition(QueueSettings(), records=count)
    lease = partition.grant(count)
    partition.settle(lease.lease, SettleKind.PARK, *lease.offsets, reason="bad")
    partition.ask_all(*(HoldRecordCopy(Offset(offset), b"record %d" % offset) for offset in range(count)))
    return partition


@pytest.mark.parametrize("seed", range(3))
def test_dead_letters_match_a_model_during_migration_to_the_paged_storage_format(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "PAGED_MAX", 1)
    monkeypatch.setattr(dead_letters, "DECODED_MAX", 2)
    rng = Random(seed)
    partition = Partition(QueueSettings())
    for _ in range(4):
        partition.publish(WIDTH)
    wanted = sorted({first + rng.randrange(600) for first in range(0, 4 * WIDTH, WIDTH) for _ in range(15)})
    partition.introduce(0, 4 * WIDTH, hidden=sorted(set(range(4 * WIDTH)) - set(wanted)))
    letters: dict[int, ParkedRecord] = {}
    held: dict[int, bytes] = {}
    for _ in range(60):
        some = sorted(rng.sample(sorted(letters), min(len(letters), 4)))
        match rng.randrange(9):
            case 0:
                partition.page()
            case 1:
                partition.restart()
            case 2 if some:
                partition.ask_all(
                    MarkDeadLettersRouted(GROUP, some[:2], remove=False),
                    MarkDeadLettersRouted(GROUP, some[3:] or some[:1], remove=True),
                )
                letters |= {offset: replace(letters[offset], routed=True) for offset in some[:2]}
                held.pop(gone := (some[3:] or some)[0], None)
                del letters[gone]
            case 3 if some:
                partition.ask_all(*(HoldRecordCopy(Offset(offset), b"%d" % offset) for offset in some))
                held |= {offset: b"%d" % offset for offset in some}
            case 4 if some:
                partition.redrive(*some)
                letters = {offset: letter for offset, letter in letters.items() if offset not in some}
            case _ if (lease := partition.grant(12, elapsed=1)).offsets:
                reason = rng.choice(["bad", "später"])
                error = f"error {rng.randrange(3)}"
                partition.settle(lease.lease, SettleKind.PARK, *lease.offsets, reason=reason, error=error)
                letter = ParkedRecord(reason, error, partition.now.log_tick, WallMs(partition.now.wall_ms))
                letters |= dict.fromkeys(lease.offsets, letter)
        parked = partition.group.parked
        assert {offset: parked.get(offset) for offset in parked.offsets} == letters
        assert partition.machine.queues.held.bytes == sum(map(len, held.values()))
    while partition.machine.needs_paging(1):
        partition.page()
    partition.restart()
    assert StateKind.QUEUE_PARKED not in kinds(partition)
    assert not partition.machine.queues.held.records
    stored = [value for (kind, _), value in sorted(partition.disk.items()) if kind is StateKind.QUEUE_HELD]
    assert stored == [held[offset] for offset in sorted(held)]


def test_dead_letters_keep_the_old_storage_format_until_the_migration_command_is_applied() -> None:
    partition = parked_and_held(300)
    partition.restart()
    assert partition.machine.needs_paging()
    assert not kinds(partition) & {StateKind.QUEUE_PARKED_PAGE, StateKind.QUEUE_HELD_PAGE}


@pytest.mark.parametrize("is_paged", [False, True])
@pytest.mark.parametrize("count", [300, 1_100])
def test_queue_seek_deletes_dead_letters_and_saved_messages_except_those_another_group_needs(
    count: int, is_paged: bool
) -> None:
    partition = parked_and_held(count)
    partition.flush()
    if is_paged:
        partition.page()
    partition.ask_all(Configure(OTHER, QueueSettings(), Offset(0)), Enqueue(OTHER, Offset(0), Offset(5)))
    partition.ask(Seek(GROUP, Offset(count)))
    assert partition.machine.queues.has_orphans == (is_paged and count > queues.ORPHANS_MAX)
    partition.restart()
    while partition.machine.queues.has_orphans:
        partition.page()
    partition.restart()
    assert list(partition.machine.queues.held.offsets) == list(range(5)), "the other group needs them"
    assert not kinds(partition) & {StateKind.QUEUE_PARKED, StateKind.QUEUE_PARKED_PAGE}


def test_removing_a_queue_group_with_many_dead_letters_uses_a_storage_range_delete() -> None:
    partition = parked_and_held(1_100)
    partition.flush()
    partition.ask(Remove(GROUP))
    assert StateKind.QUEUE_PARKED in {keys.kind for keys in partition.machine.take_deleted_ranges()}
    assert {kind for kind, _, _ in partition.machine.take_changed_rows()} == {StateKind.APPLIED, StateKind.QUEUE_HELD}


@pytest.mark.parametrize("kind", [StateKind.QUEUE_PARKED_PAGE, StateKind.QUEUE_HELD_PAGE])
def test_restoring_a_truncated_queue_state_page_raises_corrupt_state(kind: StateKind) -> None:
    partition = parked_and_held(8)
    partition.page()
    rows = [(found, key, value[3:] if found is kind else value) for found, key, value in partition.machine.all_rows()]
    with pytest.raises(CorruptState):
        PartitionMachine().restore(rows)


def test_scheduled_records_come_due_in_order_after_a_restart() -> None:
    partition = Partition(QueueSettings())
    partition.publish(600)
    delays = Random(1).sample(range(1, 601), 600)
    options = [DeliveryOptions(Offset(at), 0, WallMs(partition.now.wall_ms + ms)) for at, ms in enumerate(delays)]
    partition.introduce(0, 600, options=options)
    for elapsed in range(100, 700, 100):
        partition.restart()
        partition.wait(100)
        assert list(partition.group.dispatch.ready) == [at for at, ms in enumerate(delays) if ms <= elapsed]


@pytest.mark.parametrize("count", [1, SPARSE_MAX, SPARSE_MAX + 1, 256])
def test_sparse_array_returns_its_stored_values_and_uses_little_memory_while_mostly_empty(count: int) -> None:
    column = Column("Q")
    loaded = Column("Q")
    for offset in range(count):
        column[255 - offset] = offset + 1
    loaded.set_page(0, list(column.stored_page(0)))
    for one in (column, loaded):
        assert [one[255 - offset] for offset in range(256)] == [*range(1, count + 1), *[0] * (256 - count)]
        assert (one.memory_bytes < 500) == (count <= SPARSE_MAX)


def test_removed_queue_group_is_freed_by_reference_counting_without_the_garbage_collector() -> None:
    """A node exempts what it has loaded at its start from collections."""
    partition = parked_and_held(8)
    group = ref(partition.group)
    partition.ask(Remove(GROUP))
    partition.machine.take_changed_rows()
    assert group() is None
