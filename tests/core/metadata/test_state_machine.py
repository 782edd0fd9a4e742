"""The controller's state machine: replay and poison entries."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, NodeId, ProducerId
from raftmq.core.metadata.events import ClusterVersionRaised, ProducerIdsAllocated
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import CorruptState, PoisonEntry, StateKind
from tests.support.metadata.metadata_machine import entry

ALLOCATED = ProducerIdsAllocated(NodeId(1), ProducerId(1), 1000)
RAISED = ClusterVersionRaised(2)


def test_metadata_state_machine_applies_a_raft_entrys_events_in_order_and_returns_them() -> None:
    machine = MetadataMachine()
    machine.restore([])
    assert machine.apply(entry(1, EntryKind.NOOP)) == []
    assert machine.apply(entry(2, EntryKind.COMMAND, [ALLOCATED, RAISED])) == [ALLOCATED, RAISED]
    assert machine.image == MetadataImage().replay(ALLOCATED).replay(RAISED).with_version(LogIndex(2))
    assert (machine.applied_index, machine.log_tick, machine.wall_ms) == (2, 20, 2000)
    assert (machine.next_offset, machine.log_start_offset) == (0, 0)
    assert machine.take_changed_rows() == []


def test_raft_entries_without_events_advance_the_applied_index_but_not_the_metadata() -> None:
    machine = MetadataMachine()
    machine.apply(entry(1, EntryKind.COMMAND, [RAISED]))
    image = machine.image
    for index, kind in ((2, EntryKind.NOOP), (3, EntryKind.MEMBERSHIP), (4, EntryKind.COMMAND)):
        machine.apply(entry(index, kind))
    assert machine.image is image
    assert (machine.image.version, machine.applied_index) == (1, 4)


@pytest.mark.parametrize(
    ("poison", "reason"),
    [
        (
            entry(2, EntryKind.COMMAND, [ALLOCATED, RAISED]),
            "contradicts the current cluster metadata: ClusterVersionRaised",
        ),
        (entry(2, EntryKind.COMMAND, inline=b"\xff"), "cannot be read"),
        (entry(2, EntryKind.COMMAND, [ALLOCATED], version=2), "events have version 2"),
        (entry(2, EntryKind.DATA, count=1), "holds records"),
        (entry(2, EntryKind.NOOP, log_tick=9), "has a timestamp earlier than"),
        (entry(2, EntryKind.NOOP, wall_ms=999), "has a timestamp earlier than"),
    ],
)
def test_invalid_metadata_raft_entry_raises_and_leaves_the_state_machine_unchanged(
    poison: LogEntry, reason: str
) -> None:
    machine = MetadataMachine()
    machine.apply(entry(1, EntryKind.COMMAND, [RAISED]))
    image = machine.image
    with pytest.raises(PoisonEntry, match=f"entry 2 of term 4 .*{reason}"):
        machine.apply(poison)
    assert machine.image is image
    assert (machine.applied_index, machine.log_tick, machine.wall_ms) == (1, 10, 1000)


@pytest.mark.parametrize("index", [1, 3])
def test_applying_a_metadata_raft_entry_with_a_repeated_or_skipped_index_fails_an_assertion(index: int) -> None:
    machine = MetadataMachine()
    machine.apply(entry(1, EntryKind.NOOP))
    with pytest.raises(AssertionError):
        machine.apply(entry(index, EntryKind.NOOP))


def test_restoring_metadata_from_another_state_machines_snapshot_raises_corrupt_state() -> None:
    with pytest.raises(CorruptState):
        MetadataMachine().restore([(StateKind.APPLIED, b"", b"")])
