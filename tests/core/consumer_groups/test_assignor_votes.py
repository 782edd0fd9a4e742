"""The present members of a consumer group choose its assignor."""

from __future__ import annotations

from dataclasses import replace

from raftmq.core.consumer_groups.commands import VOTE_VERSION, Changes, Join, Leave, required_entry_version
from raftmq.core.consumer_groups.types import Assignor
from tests.core.consumer_groups.build import GROUP, Log, joining
from tests.states import restarted

STICKY, _, UNIFORM, RANGE = Assignor


def voting(member_id: str, vote: Assignor) -> Join:
    join = joining(member_id)
    return replace(join, member=replace(join.member, vote=vote))


def assignors_after(*changes: Join | Leave) -> list[Assignor]:
    log = Log()
    found = []
    for change in changes:
        log.do(change)
        log.machine = restarted(log.machine)
        found.append(log.group.assignor)
    return found


def test_assignor_is_chosen_by_majority_and_the_newest_member_breaks_ties() -> None:
    changes = voting("c", RANGE), voting("b", RANGE), voting("a", UNIFORM), Leave("b"), Leave("a")
    assert assignors_after(*changes) == [RANGE, RANGE, RANGE, UNIFORM, RANGE]


def test_group_reverts_to_the_sticky_assignor_when_the_member_that_requested_range_leaves() -> None:
    assert assignors_after(joining("a"), voting("b", RANGE), Leave("b")) == [STICKY, RANGE, STICKY]


def test_consumer_group_keeps_the_assignor_of_old_release_members_if_a_new_member_prefers_another() -> None:
    earlier = joining("a", assignor=RANGE), joining("b", assignor=RANGE)
    assert assignors_after(*earlier, voting("c", STICKY), Leave("c")) == [RANGE] * 4


def test_group_join_with_a_preferred_assignor_is_encoded_with_a_newer_command_version() -> None:
    assert required_entry_version(Changes(((GROUP, voting("a", STICKY)),))) == VOTE_VERSION
