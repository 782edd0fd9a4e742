"""Members of Kafka's classic group protocol: which of them may commit, and what the group rejects while it has them."""

from __future__ import annotations

from raftmq.core.consumer_groups.commands import (
    DeleteGroup,
    Leave,
    MarkEmpty,
    SetClassicMembers,
    SetOffsets,
    classic_members_from_proto,
)
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.errors import GroupNotEmpty, PreconditionFailed, StaleMember, UnknownMember
from raftmq.internal.v1 import groups_pb2
from tests.core.consumer_groups.build import Log, joining, key
from tests.states import state_of
from tests.support.consumer_groups.groups_machine import commit


def generation(number: int, *names: str) -> SetClassicMembers:
    members = [groups_pb2.ClassicMember(member_id=name) for name in names]
    return SetClassicMembers(classic_members_from_proto(groups_pb2.ClassicGroup(generation=number, members=members)))


def test_classic_kafka_group_member_can_commit_any_offset_only_in_the_current_generation():
    log = Log()
    log.do(generation(3, "a", "b"))
    assert log.do(commit("a", 3, 0, 7)) == [None]
    assert log.do(commit("b", 3, 0, 5)) == [None], "as Kafka allows it"
    (old,) = log.do(commit("a", 2, 0, 9))
    assert isinstance(old, StaleMember)
    assert isinstance(log.refused(commit("c", 3, 0, 9)), UnknownMember)
    assert isinstance(log.refused(commit("", 0, 0, 9)), GroupNotEmpty), "nobody outside"
    assert log.group.offsets[key(0)].position.offset == 5


def test_group_rejects_a_mix_of_classic_and_native_members():
    log = Log()
    log.do(generation(1, "a"))
    assert isinstance(log.refused(joining("g")), PreconditionFailed)
    for change in (SetOffsets(()), DeleteGroup(), MarkEmpty()):
        assert isinstance(log.refused(change), GroupNotEmpty)
    log.do(commit("a", 1, 0, 1))
    log.do(SetClassicMembers(None))
    log.do(joining("g"))
    assert isinstance(log.refused(generation(2, "a")), GroupNotEmpty)
    log.do(Leave("g"))
    log.do(generation(2, "a"))


def test_classic_members_survive_a_coordinator_restart():
    log = Log()
    log.do(generation(4, "a"))
    restarted = Log(GroupsMachine())
    restarted.machine.restore(log.machine.all_rows())
    assert restarted.group.classic == log.group.classic
    assert state_of(restarted.machine) == state_of(log.machine)
    log.do(SetClassicMembers(None))
    assert log.machine.groups == {}, "nothing is left of it"
