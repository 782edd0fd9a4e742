"""The log of consumer groups stays bounded. The state holds its whole effect, so all of it can be trimmed."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LogIndex, Offset
from raftmq.core.consumer_groups import commands
from raftmq.core.consumer_groups.commands import Changes, Commit, TrimRaftLog
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import Position
from raftmq.node.partition.log_maintenance import RECLAIM_BYTES, Retention, plan_trim, trim_proposal
from raftmq.node.replica.log import Extents
from tests.core.consumer_groups.build import GROUP, key
from tests.node.coordinator.fakes import entry

pytestmark = pytest.mark.extended


def test_consumer_group_raft_log_size_stays_bounded_under_continuous_offset_commits() -> None:
    machine = GroupsMachine()
    extents = Extents()
    largest = 0
    for number in range(3_000):
        change = Commit("", 0, ((key(0), Position(number, "x" * 4_000)),))
        made = entry(machine, commands.encode(Changes(((GROUP, change),))), tick=number)
        machine.apply(made)
        extents.add(made)
        command = plan_trim(
            extents,
            Retention(),
            log_start=Offset(0),
            raft_start=machine.raft_start,
            wall_ms=made.wall_ms,
            needed_from=LogIndex(machine.applied_index + 1),
            held_bytes_max=0,
        )
        if command is not None:
            draft = trim_proposal(machine, command, (number, made.wall_ms))
            assert isinstance(commands.decode(draft.inline, draft.version), TrimRaftLog)
            machine.apply(entry(machine, draft.inline, tick=number))
            extents.drop_below(machine.raft_start)
        largest = max(largest, extents.size)
    assert machine.raft_start > 2_000
    assert largest < 2 * RECLAIM_BYTES
    again = GroupsMachine()
    again.restore(machine.all_rows())
    assert again.groups[GROUP].offsets[key(0)].position.offset == 2_999
