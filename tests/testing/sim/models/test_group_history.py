"""Tests how a simulation records a consumer group's history, and how the group checks judge it."""

from __future__ import annotations

import re
from collections import Counter
from itertools import count

import pytest

from raftmq.testing.history.history import Group, History
from raftmq.testing.history.properties.groups import (
    group_delivered,
    group_fencing,
    group_offsets,
    group_owners,
    group_progress,
)
from raftmq.testing.sim.models.client_history import Partition
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.workloads.consumer_group_workload import GroupHistory

P = Partition("t0", 0)


@pytest.fixture
def told() -> History:
    return History(groups={"readers": Group("readers")})


@pytest.fixture
def history(told: History) -> GroupHistory:
    """The history of a group whose start offset is at most 7."""
    return GroupHistory(told.groups["readers"], count().__next__, Counter(), lambda *_: None, lambda _: 7, True)


def test_simulator_offset_check_expects_the_higher_of_two_concurrent_commits(
    history: GroupHistory, told: History
) -> None:
    (low,), (high,) = (history.begin_commit("a", 1, {P: offset}) for offset in (5, 10))
    history.note_commit_result(high, Answer.OK)
    history.note_commit_result(low, Answer.OK)
    history.note_offsets_response(history.begin_offsets_request(), [P], {P: 10})
    assert not group_offsets(told).count
    assert not group_progress(told).count
    history.note_offsets_response(history.begin_offsets_request(), [P], {P: 5})
    assert re.search(r"offset 5 was read at .*, after offset", group_progress(told).violations[0])


def test_simulator_offset_check_flags_a_missing_offset_only_for_requested_partitions(
    history: GroupHistory, told: History
) -> None:
    (commit,) = history.begin_commit("a", 1, {P: 5})
    history.note_commit_result(commit, Answer.OK)
    history.note_offsets_response(history.begin_offsets_request(), [Partition("t0", 1)], {})
    assert not group_offsets(told).count
    history.note_offsets_response(history.begin_offsets_request(), [P], {})
    assert "returned nothing, although offset" in group_offsets(told).violations[0]


def test_simulator_delivery_check_flags_offset_commits_that_skip_unprocessed_records(
    history: GroupHistory, told: History
) -> None:
    def violations() -> list[str]:
        return [violation.partition(" at ")[0] for violation in group_delivered(told).violations]

    history.begin_commit("a", 1, {P: 8}, starts={P})
    assert violations() == ["readers, t0/0: a requested a commit of offset 8"]
    history.begin_commit("a", 1, {P: 5}, starts={P})
    history.note_processed("a", P, 5)
    history.begin_commit("a", 1, {P: 6})
    assert len(violations()) == 1
    history.begin_commit("a", 1, {P: 7})
    assert violations()[1:] == ["readers, t0/0: a requested a commit of offset 7"]
    history.begin_commit("b", 2, {P: 7}, starts={P})
    assert violations()[2:] == ["readers, t0/0: b requested a commit of offset 7"]


def test_simulator_ownership_check_flags_reads_by_a_member_with_a_stale_assignment(
    history: GroupHistory, told: History
) -> None:
    history.note_assignment("b", 3, P)
    history.note_assignment("a", 2, P)
    history.note_record_delivered("b", P, 0)
    assert not group_owners(told).count
    history.note_record_delivered("a", P, 0)
    assert re.search(r": a received records at .* without owning the partition", group_owners(told).violations[0])


def test_simulator_fencing_check_flags_a_stale_members_commit_but_not_a_non_members(
    history: GroupHistory, told: History
) -> None:
    history.note_assignment("a", 3, P)
    (after_all,) = history.begin_commit("", 0, {P: 5})
    history.note_commit_result(after_all, Answer.OK)
    assert not group_fencing(told).count
    (fenced,) = history.begin_commit("b", 2, {P: 6})
    history.note_commit_result(fenced, Answer.OK)
    assert "although a had owned the partition" in group_fencing(told).violations[0]
