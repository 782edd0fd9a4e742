"""The consumer group state machine: joins, rebalances, offset commits and leaves."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import LogIndex
from raftmq.core.consumer_groups import commands, group
from raftmq.core.consumer_groups.commands import (
    Commit,
    ConfirmRevocation,
    DeleteGroup,
    DeleteOffsets,
    ExpireMember,
    Leave,
    SetOffsets,
    TopicsChanged,
    TrimRaftLog,
)
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import Position, TopicMetadata
from raftmq.core.records.state_machine import CorruptState, PoisonEntry, StateKind
from raftmq.errors import FencedMember, GroupNotEmpty, PreconditionFailed, StaleMember, UnknownGroup, UnknownMember
from tests import states
from tests.core.consumer_groups.build import GROUP, ORDERS, Log, joining, key
from tests.node.coordinator.fakes import entry
from tests.support.consumer_groups.groups_machine import commit


def test_group_member_can_commit_a_lower_offset_only_if_the_rewind_flag_is_set() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(commit("a", 1, 0, 9))
    (refused,) = log.do(commit("a", 1, 0, 5))
    assert isinstance(refused, PreconditionFailed)
    assert log.do(replace(commit("a", 1, 0, 5), rewind=True)) == [None]
    assert log.group.offsets[key(0)].position.offset == 5


def test_first_member_is_assigned_all_partitions_immediately() -> None:
    log = Log()
    log.do(joining("a"))
    assert log.assigned("a") == {0, 1, 2, 3}
    assert log.group.epoch == 1


def test_partition_is_reassigned_only_after_its_revocation_is_confirmed() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    assert (log.assigned("a"), log.revoking("a"), log.assigned("b")) == ({0, 1}, {2, 3}, set())
    log.do(ConfirmRevocation("a", 2, (key(2),)))
    assert (log.revoking("a"), log.assigned("b")) == ({3}, {2})
    log.do(ConfirmRevocation("a", 2, (key(3),)))
    assert (log.assigned("a"), log.assigned("b")) == ({0, 1}, {2, 3})
    assert log.group.epoch == 2, "whoever is not concerned notices nothing"


def test_revocation_confirmed_in_an_older_epoch_is_ignored() -> None:
    """The member got the partition back between the two revocations, and may be reading it."""
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    assert 3 in log.revoking("a")
    log.do(Leave("b"))
    assert log.assigned("a") == {0, 1, 2, 3}
    log.do(joining("c"))
    log.do(ConfirmRevocation("a", 2, (key(2), key(3))))
    assert (log.revoking("a"), log.assigned("c")) == ({2, 3}, set())
    log.do(ConfirmRevocation("a", 4, (key(2), key(3))))
    assert log.assigned("c") == {2, 3}


def test_expired_member_loses_its_partitions_and_cannot_commit() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    log.do(ExpireMember("a", "not heard"))
    assert log.assigned("b") == {0, 1, 2, 3}
    assert isinstance(log.refused(commit("a", 2, 0, 5)), UnknownMember)
    assert isinstance(log.refused(ConfirmRevocation("a", 2, (key(0),))), UnknownMember)


def test_only_the_current_owner_of_a_partition_can_commit() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    assert log.do(commit("a", 1, 2, 10)) == [None], "what it is to give up it may still commit"
    log.do(ConfirmRevocation("a", 2, (key(2),)))
    (late,) = log.do(commit("a", 2, 2, 11))
    (early,) = log.do(commit("b", 1, 2, 11))
    assert isinstance(late, StaleMember)
    assert isinstance(early, StaleMember)
    assert log.do(commit("b", 2, 2, 11)) == [None]
    assert log.group.offsets[key(2)].position.offset == 11
    assert isinstance(log.refused(commit("b", 3, 2, 12)), StaleMember), "no epoch of the group yet"


def test_offset_commit_succeeds_or_fails_per_partition_and_rejects_a_lower_offset() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    both = Commit("a", 2, ((key(0), Position(5, "here", 3)), (key(9), Position(5))))
    first, second = log.do(both)
    assert first is None
    assert isinstance(second, StaleMember)
    (back,) = log.do(commit("a", 2, 0, 4))
    assert isinstance(back, PreconditionFailed)
    assert back.metadata == {"committed_offset": "5"}
    assert log.do(commit("a", 2, 0, 5)) == [None], "once more is no harm"
    assert log.group.offsets[key(0)].position == Position(5)


def test_only_an_empty_group_accepts_non_member_commits_and_resets() -> None:
    log = Log()
    log.do(commit("", 0, 0, 7))
    log.do(joining("a"))
    assert isinstance(log.refused(commit("", 0, 0, 8)), GroupNotEmpty)
    for change in (SetOffsets(()), DeleteOffsets((key(0),)), DeleteGroup()):
        assert isinstance(log.refused(change), GroupNotEmpty)
    log.do(Leave("a"))
    log.do(SetOffsets(((key(0), Position(3)),)))
    assert log.group.offsets[key(0)].position.offset == 3, "a reset goes back"
    log.do(DeleteOffsets((key(0),)))
    assert GROUP not in log.machine.groups, "nothing is left of it"
    assert isinstance(log.refused(DeleteGroup()), UnknownGroup)


def test_group_coordinator_replaces_a_static_member_identically_with_or_without_a_restart() -> None:
    """A member may rejoin with another member's instance id, and a restarted replica holds its members in another
    order."""
    log = Log()
    for change in (joining("z", instance_id="i"), joining("a"), joining("a", instance_id="i")):
        log.do(change)
    restarted = Log(GroupsMachine())
    restarted.machine.restore(log.machine.all_rows())
    restarted.tick = log.tick
    for one in (log, restarted):
        one.do(joining("n", instance_id="i"))
    assert log.machine.all_rows() == restarted.machine.all_rows()


def test_static_member_takes_over_its_predecessors_partitions_immediately() -> None:
    log = Log()
    log.do(joining("a1", instance_id="a"))
    log.do(joining("b"))
    log.do(ConfirmRevocation("a1", 2, (key(2), key(3))))
    log.do(joining("a2", instance_id="a"))
    assert (log.assigned("a2"), log.assigned("b")) == ({0, 1}, {2, 3})
    assert isinstance(log.refused(commit("a1", 2, 0, 1)), UnknownMember)
    with pytest.raises(FencedMember):
        log.group.member("a1", "a")
    (old,) = log.do(commit("a2", 2, 0, 1))
    assert isinstance(old, StaleMember), "what its predecessor was told counts no more"
    assert log.do(commit("a2", 3, 0, 1)) == [None]


def test_repeated_join_does_not_raise_the_group_epoch() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("a"))
    assert log.group.epoch == 1


def test_assignment_follows_topic_creation_and_deletion() -> None:
    log = Log()
    wish = joining("a", ORDERS, TopicMetadata("bills", 8, 2))
    log.do(commands.Join(wish.member, None, (ORDERS,)))
    assert len(log.group.assigned_partitions("a")) == 4, "a topic that does not exist yet is waited for"
    log.do(TopicsChanged(wish.facts, ()))
    assert len(log.group.assigned_partitions("a")) == 6
    log.do(commit("a", 2, 1, 9))
    log.do(TopicsChanged(wish.facts[1:], (ORDERS.topic_id,)))
    assert log.group.assigned_partitions("a") == (key(0, 8), key(1, 8))
    assert log.group.offsets == {}
    again = TopicMetadata("orders", 9, 1)
    log.do(TopicsChanged((again, wish.facts[1]), ()))
    assert log.group.assigned_partitions("a") == (key(0, 8), key(1, 8), key(0, 9)), "another topic of the same name"


def test_topic_can_be_deleted_while_its_partitions_are_being_revoked() -> None:
    log = Log()
    bills = TopicMetadata("bills", 8, 1)
    log.do(joining("a", ORDERS, bills))
    log.do(joining("a", ORDERS))
    assert log.group.partitions_to_revoke("a") == (key(0, bills.topic_id),)
    late = ConfirmRevocation("a", log.group.epoch, (key(0, bills.topic_id),))
    assert log.apply(TopicsChanged((ORDERS,), (bills.topic_id,)), late) == [None, None]
    assert log.group.partitions_to_revoke("a") == ()
    assert log.assigned("a") == {0, 1, 2, 3}


def test_consumer_group_assigns_partitions_added_between_a_members_join_and_its_retry() -> None:
    """The first join got no response, and the topic has grown since."""
    log = Log()
    log.do(joining("a"))
    log.do(joining("b"))
    grown = TopicMetadata(ORDERS.name, ORDERS.topic_id, 6)
    log.do(joining("a", grown))
    log.do(TopicsChanged((grown,), ()))
    assert set(log.group.target) == {key(number) for number in range(6)}


def test_changing_the_subscription_revokes_the_old_topics_partitions() -> None:
    log = Log()
    log.do(joining("a"))
    log.do(joining("a", TopicMetadata("bills", 8, 1)))
    assert (log.group.assigned_partitions("a"), log.revoking("a")) == ((key(0, 8),), {0, 1, 2, 3})
    log.do(ConfirmRevocation("a", 2, tuple(key(n) for n in range(4))))
    assert log.revoking("a") == set()


def test_group_enforces_its_member_and_offset_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "MEMBERS_MAX", 1)
    monkeypatch.setattr(group, "OFFSETS_MAX", 1)
    log = Log()
    log.do(joining("a"))
    assert isinstance(log.refused(joining("b")), PreconditionFailed)
    log.do(commit("a", 1, 0, 1))
    (refused,) = log.do(commit("a", 1, 1, 1))
    assert isinstance(refused, PreconditionFailed)


def test_subscription_and_metadata_limits_are_checked_before_proposing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the coordinator checks them. A command that is in the log is always applied."""
    monkeypatch.setattr(group, "SUBSCRIPTIONS_MAX", 3)
    monkeypatch.setattr(group, "METADATA_BYTES_MAX", 10)
    bills = TopicMetadata("bills", 8, 1)
    log = Log()
    log.do(joining("a", ORDERS, bills))
    expect = log.machine.validate_change
    expect(GROUP, joining("b"))
    expect(GROUP, joining("a"))
    with pytest.raises(PreconditionFailed) as refused:
        expect(GROUP, joining("b", ORDERS, bills))
    assert refused.value.field == "topics"
    log.do(joining("b", ORDERS, bills))

    def noted(size: int, *partitions: int) -> Commit:
        return Commit("a", 2, tuple((key(number), Position(1, "m" * size)) for number in partitions))

    log.do(noted(6, 0))
    for fits in (noted(4, 1), noted(10, 0), noted(0, 1, 2)):
        expect(GROUP, fits)
    with pytest.raises(PreconditionFailed) as refused:
        expect(GROUP, noted(5, 1))
    assert refused.value.field == "offsets"
    log.do(Leave("a"))
    log.do(Leave("b"))
    expect(GROUP, SetOffsets(noted(10, 0).offsets))
    with pytest.raises(PreconditionFailed):
        expect(GROUP, SetOffsets(noted(5, 1).offsets))


def test_consumer_group_state_is_restored_exactly_from_its_incremental_snapshot() -> None:
    log = Log()
    log.do(joining("a", instance_id="i"))
    log.do(joining("b"))
    log.do(commit("a", 2, 2, 10))
    log.do(commit("", 0, 0, 7), group="other")
    stored = {(kind, at): value for kind, at, value in log.machine.take_changed_rows() if value is not None}
    log.do(ConfirmRevocation("a", 2, (key(2),)))
    log.do(DeleteGroup(), group="other")
    for kind, at, value in log.machine.take_changed_rows():
        if value is None:
            del stored[kind, at]
        else:
            stored[kind, at] = value
    rows = [(kind, at, value) for (kind, at), value in sorted(stored.items())]
    assert rows == log.machine.all_rows()
    again = states.restarted(log.machine, rows)
    assert again.take_changed_rows() == []
    other = Log(again)
    other.tick = log.tick
    for one in (log, other):
        one.do(ConfirmRevocation("a", 2, (key(3),)))
    assert other.machine.all_rows() == log.machine.all_rows()


@pytest.mark.parametrize(
    "row",
    [
        (StateKind.PRODUCER, b"", b""),
        (StateKind.CONSUMER_GROUP, b"g", b"\xff"),
        (StateKind.COMMITTED_OFFSET, b"\0\1g" + bytes(12), b""),
        (StateKind.COMMITTED_OFFSET, b"\0", b""),
    ],
)
def test_restoring_a_corrupt_consumer_group_snapshot_raises_corrupt_state(row: tuple[StateKind, bytes, bytes]) -> None:
    applied = Log()
    applied.do(joining("a"))
    with pytest.raises(CorruptState):
        GroupsMachine().restore([applied.machine.all_rows()[0], row])


def test_truncating_the_consumer_group_raft_log_never_moves_its_start_index_back() -> None:
    log = Log()
    log.do(joining("a"))
    machine = log.machine
    machine.apply(entry(machine, commands.encode(TrimRaftLog(LogIndex(2))), tick=log.tick))
    assert machine.raft_start == 2
    machine.apply(entry(machine, commands.encode(TrimRaftLog(LogIndex(1))), tick=log.tick))
    assert machine.raft_start == 2, "never back"


UNKNOWN_VERSION = 99


@pytest.mark.parametrize("body", [b"\xff", b"", b"\x1a\x02\x0a\x00", b"\xa0\x06\x01"])
def test_undecodable_consumer_group_raft_entry_raises_and_leaves_the_state_unchanged(body: bytes) -> None:
    log = Log()
    log.do(joining("a"))
    before = log.machine.all_rows()
    with pytest.raises(PoisonEntry):
        log.machine.apply(entry(log.machine, body, tick=log.tick))
    with pytest.raises(PoisonEntry, match=f"a command of version {UNKNOWN_VERSION}, but this node supports only"):
        log.machine.apply(
            entry(log.machine, commands.encode(TrimRaftLog(LogIndex(1))), tick=log.tick, version=UNKNOWN_VERSION)
        )
    assert log.machine.all_rows() == before
