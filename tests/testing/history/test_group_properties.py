"""Tests that each consumer group check accepts a valid history and flags the violation that it is meant to find."""

from __future__ import annotations

import re

import pytest

from raftmq.testing.history import properties
from tests.testing.history.events import Events, final, run, with_transactions
from tests.testing.history.group_lines import ask, commit, given, good_group, owns

GROUP_CHECKS = [name for name in properties.NAMES if name.startswith("group-")]


def violations(check: str, *parts: Events) -> int:
    return run(check, *parts).count


def test_history_checker_has_exactly_five_consumer_group_checks() -> None:
    assert len(GROUP_CHECKS) == 5


@pytest.mark.parametrize("name", properties.NAMES)
def test_every_check_accepts_a_valid_consumer_group_history(name: str) -> None:
    found = run(name, *good_group())
    assert (found.violations, found.unclear) == ([], [])
    assert found.examined > 0 or name not in GROUP_CHECKS


def test_group_offsets_check_flags_an_offset_that_was_never_committed() -> None:
    found = run("group-offsets", commit(1, "a", 1, 2, t=1, until=2), ask(2, 3, t=3, until=4))
    assert found.violations == [
        "readers, records/0: a read of the committed offset at 0.000 s returned 3, which was never committed"
    ]


def test_group_offsets_check_flags_a_visible_rejected_commit() -> None:
    assert violations("group-offsets", commit(1, "a", 1, 2, t=1, until=2, refused=True), ask(2, 2, t=3, until=4)) == 1
    assert violations("group-offsets", commit(1, "a", 1, 2, t=1, until=2, outcome="fail"), ask(2, 2, t=3, until=4)) == 1
    assert violations("group-offsets", commit(1, "a", 1, 2, t=1, until=2, outcome="info"), ask(2, 2, t=3, until=4)) == 0


def test_group_offsets_check_flags_a_stale_offset_read() -> None:
    both = commit(1, "a", 1, 2, t=1, until=2), commit(2, "a", 1, 3, t=3, until=10)
    assert violations("group-offsets", *both, ask(3, 2, t=11, until=12)) == 1
    assert violations("group-offsets", *both, ask(3, 2, t=9, until=12)) == 0  # asked before it was sure
    assert violations("group-offsets", *both, ask(3, 3, t=4, until=5)) == 0


def overlapping() -> tuple[Events, ...]:
    """Two concurrent commits, which are both accepted."""
    return commit(1, "a", 1, 5, t=1, until=6), commit(2, "a", 1, 10, t=2, until=5)


def test_consumer_group_history_check_expects_the_higher_offset_after_concurrent_commits() -> None:
    assert violations("group-offsets", *overlapping(), ask(3, 5, t=7, until=8)) == 1
    assert violations("group-offsets", *overlapping(), ask(3, 10, t=7, until=8)) == 0


def test_group_offsets_check_flags_a_lost_commit() -> None:
    found = run("group-offsets", commit(1, "a", 1, 2, t=1, until=2), ask(2, None, t=3, until=4))
    assert found.violations == [
        "readers, records/0: a read of the committed offset at 0.000 s returned nothing, although offset 2 had been "
        "committed"
    ]


def test_group_offsets_check_flags_an_offset_read_before_its_commit() -> None:
    assert violations("group-offsets", ask(1, 2, t=1, until=2), commit(2, "a", 1, 2, t=3, until=4)) == 1


def test_consumer_group_history_check_flags_a_committed_offset_that_decreases_between_reads() -> None:
    known = commit(1, "a", 1, 2, t=1, until=2)
    assert violations("group-progress", known, ask(2, 3, t=3, until=4), ask(3, 2, t=5, until=6)) == 1
    assert violations("group-progress", known, ask(2, 3, t=3, until=6), ask(3, 2, t=5, until=7)) == 0


def test_consumer_group_history_check_flags_an_accepted_commit_that_lowers_the_offset() -> None:
    high = commit(1, "a", 1, 5, t=1, until=2)
    assert violations("group-progress", high, commit(2, "a", 1, 4, t=3, until=4)) == 1
    assert violations("group-progress", high, commit(2, "a", 1, 4, t=3, until=4, refused=True)) == 0


def test_consumer_group_history_check_flags_an_offset_read_or_commit_below_an_earlier_one() -> None:
    assert violations("group-progress", *overlapping(), ask(3, 5, t=7, until=8)) == 1
    assert violations("group-progress", *overlapping(), ask(3, 10, t=7, until=8)) == 0
    known = commit(1, "a", 1, 5, t=1, until=9, outcome="info")
    assert violations("group-progress", known, ask(2, 5, t=3, until=4), commit(3, "b", 2, 4, t=5, until=6)) == 1


def test_group_fencing_check_flags_a_zombie_members_commit() -> None:
    taken = owns("a", 1, t=1), owns("b", 2, t=10)
    assert violations("group-fencing", *taken, commit(1, "a", 1, 5, t=11, until=12)) == 1
    assert violations("group-fencing", *taken, commit(1, "a", 1, 5, t=9, until=12)) == 0
    assert violations("group-fencing", *taken, commit(1, "a", 1, 5, t=11, until=12, refused=True)) == 0
    assert violations("group-fencing", *taken, owns("a", 3, t=20), commit(1, "a", 3, 5, t=21, until=22)) == 0


def test_group_fencing_check_flags_a_commit_from_an_older_epoch() -> None:
    parts = owns("a", 1, t=1), commit(1, "b", 2, 5, t=2, until=3), commit(2, "a", 1, 6, t=4, until=5)
    found = run("group-fencing", *parts)
    assert any(
        re.search(r"committed offset .* in epoch 1 at .* had committed in epoch", violation)
        for violation in found.violations
    )


def test_consumer_group_history_check_flags_two_owners_of_a_partition_in_one_epoch() -> None:
    assert violations("group-owners", owns("a", 1, t=1), owns("b", 1, t=10)) == 1


def test_consumer_group_history_check_flags_a_member_that_reads_a_partition_after_losing_it() -> None:
    taken = owns("a", 1, t=1), owns("b", 2, t=10)
    assert violations("group-owners", *taken, given("a", 0, 1, t=11)) == 1
    assert violations("group-owners", *taken, given("a", 0, 1, t=9)) == 0
    assert violations("group-owners", *taken, owns("a", 3, t=20), given("a", 0, 1, t=21)) == 0


def test_consumer_group_check_allows_a_commit_before_assignment_but_flags_one_by_a_fenced_member() -> None:
    begins = commit(1, "a", 1, 0, t=1, until=2)
    assert violations("group-owners", begins, owns("b", 2, t=3), given("b", 0, 1, t=4)) == 0
    late = commit(2, "a", 1, 1, t=9, until=10)
    assert violations("group-fencing", owns("a", 1, t=3), given("a", 0, 1, t=4), owns("b", 2, t=8), late) == 1


def test_consumer_group_history_check_flags_a_member_that_reads_an_unassigned_partition() -> None:
    assert violations("group-owners", owns("a", 1, t=5), given("b", 0, 1, t=4), given("b", 1, 2, t=6)) == 2


def test_group_delivery_check_flags_a_commit_past_undelivered_records() -> None:
    found = run("group-delivered", given("a", 0, 2, t=1), commit(1, "a", 1, 3, t=2, until=3))
    assert found.violations == [
        "readers, records/0: a requested a commit of offset 3 at 0.000 s, but offset 2 was not processed",
    ]


def test_group_delivery_check_flags_a_gap_below_the_committed_offset() -> None:
    gap = given("a", 0, 2, t=1), given("b", 3, 5, t=2)
    assert violations("group-delivered", *gap, commit(1, "b", 1, 5, t=3, until=4)) == 1
    assert violations("group-delivered", *gap, given("a", 2, 3, t=2), commit(1, "b", 1, 5, t=3, until=4)) == 0


def test_group_delivery_check_ignores_transaction_markers() -> None:
    log = final(10, 11, end=5), final(12, offset=3, end=5), with_transactions()
    committed = commit(1, "a", 1, 5, t=3, until=4)
    assert violations("group-delivered", *log, given("a", 0, 2, t=1), given("a", 3, 4, t=2), committed) == 0
    assert violations("group-delivered", *log, given("a", 0, 2, t=1), committed) == 1


def test_group_delivery_check_flags_a_commit_that_precedes_delivery() -> None:
    assert violations("group-delivered", given("a", 0, 2, t=5), commit(1, "a", 1, 2, t=4, until=6)) == 1


def test_group_delivery_check_ignores_trimmed_records() -> None:
    trimmed = final(10, offset=2, start=2, end=3)
    assert violations("group-delivered", given("a", 2, 3, t=1), commit(1, "a", 1, 3, t=2, until=3), trimmed) == 0
