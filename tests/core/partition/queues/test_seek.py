"""A seek keeps the dead letters before its position."""

from __future__ import annotations

import pytest

from raftmq.core.partition.queues import state_machine
from raftmq.core.partition.queues.commands import HoldRecordCopy, Rejected, RejectReason, Seek, SeekResult, SettleKind
from raftmq.core.partition.queues.settings import WHOLE_LOG_RULES, Ordering, QueueSettings
from tests.core.partition.queues.build import GROUP, Partition


def with_dead_letters(*offsets: int) -> Partition:
    partition = Partition(QueueSettings(rules=WHOLE_LOG_RULES, ordering=Ordering.KEY))
    partition.publish(600)
    partition.introduce(0, 600, keys=range(1, 601))
    partition.settle(partition.grant(600).lease, SettleKind.PARK, *offsets, reason="BAD")
    return partition


@pytest.mark.parametrize("is_paged", [False, True])
def test_earlier_dead_letters_keep_their_state_and_their_copies_through_a_restart(is_paged: bool) -> None:
    partition = with_dead_letters(3, 300, 400, 500)
    partition.ask_all(HoldRecordCopy(3, b"kept"), HoldRecordCopy(500, b"freed"))
    if is_paged:
        partition.page()
    partition.flush()
    assert partition.ask(Seek(GROUP, 400, keeps_records=True)) == SeekResult(400)
    partition.restart()
    group = partition.group
    assert (list(group.parked.offsets), list(group.held.offsets), group.frontier) == ([3, 300], [3], 400)
    assert (group.parked.get(300).reason, group.records.keys[300], group.records.deliveries[300]) == ("BAD", 301, 1)
    assert group.records.deliveries[400] == 0
    partition.redrive(3)
    assert partition.grant().offsets == [3]


def test_seek_that_would_have_to_keep_too_many_dead_letters_changes_nothing(monkeypatch) -> None:
    monkeypatch.setattr(state_machine, "KEPT_BY_SEEK_MAX", 2)
    partition = with_dead_letters(1, 2, 3)
    assert partition.ask(Seek(GROUP, 4, keeps_records=True)) == Rejected(RejectReason.TOO_MANY_TO_KEEP)
    assert (len(partition.group.parked.offsets), partition.group.frontier) == (3, 600)
    assert partition.ask(Seek(GROUP, 3, keeps_records=True)) == SeekResult(3)
