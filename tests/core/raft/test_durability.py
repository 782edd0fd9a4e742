"""``Durability`` tracks which entries are on disk. A persist mark that is confirmed late covers only
unchanged entries."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import LogIndex, Term
from raftmq.core.raft.log_terms import Durability

pytestmark = pytest.mark.extended


@pytest.mark.quick
def test_late_fsync_confirmation_does_not_make_rewritten_raft_entries_durable() -> None:
    """The entries are truncated and appended again with the same index and term (ABA), so they are in the log but not
    yet on disk."""
    marks = Durability(Term(1), LogIndex(5))
    marks.issue(Term(3), LogIndex(10))
    marks.note_truncated(LogIndex(8))
    marks.issue(Term(3), LogIndex(10))
    assert marks.note_persisted(Term(3), LogIndex(10))
    assert marks.index == 7
    assert marks.note_persisted(Term(3), LogIndex(10))
    assert marks.index == 10


def test_earlier_fsync_of_a_raft_index_does_not_mark_a_later_rewrite_of_that_index_durable() -> None:
    """An empty Ready between two others must not let the first one's mark stand for the third."""
    marks = Durability(Term(3), LogIndex(0))
    marks.issue(Term(3), LogIndex(10))
    marks.issue(Term(3), LogIndex(10))
    assert marks.note_persisted(Term(3), LogIndex(10))
    marks.note_truncated(LogIndex(8))
    marks.issue(Term(3), LogIndex(10))
    assert marks.note_persisted(Term(3), LogIndex(10))
    assert marks.index == 7


def test_repeated_pending_fsyncs_for_the_same_raft_index_are_tracked_as_one() -> None:
    marks = Durability(Term(3), LogIndex(0))
    for _ in range(1000):
        marks.issue(Term(3), LogIndex(10))
    assert marks.in_flight == 1
    marks.issue(Term(3), LogIndex(11))
    assert marks.note_persisted(Term(3), LogIndex(11))
    assert (marks.index, marks.in_flight) == (11, 0)


def test_fsync_confirmation_for_an_unknown_write_does_not_advance_the_durable_raft_index() -> None:
    marks = Durability(Term(1), LogIndex(5))
    marks.issue(Term(2), LogIndex(6))
    assert not marks.note_persisted(Term(1), LogIndex(6))
    assert not marks.note_persisted(Term(2), LogIndex(7))
    assert (marks.term, marks.index) == (1, 5)


STEPS = st.lists(st.tuples(st.sampled_from(["append", "truncate", "issue", "sync", "sync"]), st.integers(1, 4)))


@settings(max_examples=300, deadline=None)
@given(STEPS)
def test_durable_index_never_covers_entries_missing_from_the_disk(steps: list[tuple[str, int]]) -> None:
    marks = Durability(Term(1), LogIndex(0))
    log: list[int] = []
    disk: list[int] = []
    written: list[list[int]] = []
    version = 0
    for verb, number in steps:
        if verb == "append":
            version += 1
            log = [*log, *([version] * number)]
        elif verb == "truncate" and log:
            at = max(len(log) - number, 0)
            marks.note_truncated(LogIndex(at + 1))
            log = log[:at]
        elif verb == "issue":
            marks.issue(Term(1), LogIndex(len(log)))
            written.append(log)
        elif verb == "sync" and written:
            disk = written.pop(0)
            assert marks.note_persisted(Term(1), LogIndex(len(disk)))
        assert disk[: marks.index] == log[: marks.index]
        assert marks.index <= len(disk)
    for rest in written:
        marks.note_persisted(Term(1), LogIndex(len(rest)))
    marks.issue(Term(1), LogIndex(len(log)))
    marks.note_persisted(Term(1), LogIndex(len(log)))
    assert marks.index == len(log), "and in the end everything is"


def test_cancelled_pending_fsync_does_not_keep_a_rewritten_raft_entry_from_becoming_durable() -> None:
    marks = Durability(Term(2), LogIndex(15))
    marks.issue(Term(2), LogIndex(16))  # of a Ready that has nothing to write
    marks.withdraw()
    marks.note_truncated(LogIndex(16))
    marks.issue(Term(2), LogIndex(16))  # of the one that rewrites entry 16
    assert marks.note_persisted(Term(2), LogIndex(16))
    assert (marks.index, marks.in_flight) == (16, 0)


def test_cancelling_one_of_two_pending_fsyncs_for_the_same_raft_index_keeps_the_other() -> None:
    marks = Durability(Term(3), LogIndex(9))
    for _ in range(2):
        marks.issue(Term(3), LogIndex(10))
    marks.withdraw()
    assert marks.in_flight == 1
    assert marks.note_persisted(Term(3), LogIndex(10))
    assert (marks.index, marks.in_flight) == (10, 0)
