"""The decision about entries without a copy, checked for every combination of its inputs."""

from __future__ import annotations

from itertools import product

from raftmq.core.records.lost_entries import (
    MissingRun,
    RecoveryProspect,
    ReplacementReason,
    recovery_prospect,
    replacement_reason,
)

INDEXES = range(10, 12)
OFFSETS = range(100, 105)
NOTHING = range(0)
RUNS = [
    MissingRun(INDEXES, *facts)
    for facts in product(
        (NOTHING, OFFSETS),
        (9, 10, 11),
        (10, 11, 12),
        (False, True),
        (False, True),
        (10, 11),
        (frozenset(), frozenset({10}), frozenset(INDEXES)),
    )
]
CASES = [(run, named) for run in RUNS for named in (NOTHING, range(100, 104), range(101, 105), OFFSETS)]
REPLACED = [(run, named) for run, named in CASES if replacement_reason(run, named)]


def test_log_repair_test_cases_cover_every_repair_status_and_every_reason_to_give_up_a_lost_entry():
    assert set(map(recovery_prospect, RUNS)) == set(RecoveryProspect)
    assert {replacement_reason(*case) for case in REPLACED} == set(ReplacementReason)


def test_log_repair_replaces_lost_entries_with_placeholders_only_if_they_were_already_applied():
    assert {run.applied_index for run, _ in REPLACED} == {11}


def test_log_repair_gives_up_lost_records_only_if_the_loss_is_confirmed_and_no_copy_can_exist():
    first = [(run, named) for run, named in REPLACED if run.readable and run.placeholders_elsewhere != set(INDEXES)]
    found = {
        (named, run.has_unreached_sources, run.has_unproved_copies, run.is_trimmed_elsewhere) for run, named in first
    }
    assert found == {(OFFSETS, False, False, False)}


def test_log_repair_gives_up_lost_entries_that_raft_still_needs_only_if_no_copy_can_exist():
    needed = [run for run, _ in REPLACED if not run.readable and run.raft_start < INDEXES.stop]
    assert {(run.has_unreached_sources, run.has_unproved_copies) for run in needed} == {(False, False)}
