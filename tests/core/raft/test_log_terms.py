"""``LogTerms`` against a plain list of terms."""

from __future__ import annotations

from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import LogIndex, Term
from raftmq.core.raft.log_terms import LogTerms

pytestmark = pytest.mark.extended


class Model:
    """A naive model of ``LogTerms``: a dict from index to term."""

    def __init__(self) -> None:
        self.terms: dict[int, int] = {}
        self.start = 1
        self.start_term = 0

    @property
    def last(self) -> int:
        return self.start + len(self.terms) - 1

    def term_at(self, index: int) -> int | None:
        return self.start_term if index == self.start - 1 else self.terms.get(index)

    def hint(self, index: int, term: int) -> int:
        at = min(index, self.last)
        while at >= self.start and self.terms[at] > term:
            at -= 1
        return max(at, self.start - 1)


STEPS = st.lists(
    st.tuples(st.sampled_from(["append", "append", "append", "truncate", "compact", "reset"]), st.integers(0, 5)),
    max_size=60,
)


def play(steps: list[tuple[str, int]]) -> tuple[LogTerms, Model]:
    log = LogTerms()
    model = Model()
    for verb, number in steps:
        if verb == "append":
            term = Term(log.last_term + (number == 0) * 2)
            log.append(LogIndex(log.last + 1), max(term, Term(1)))
            model.terms[model.last + 1] = log.last_term
        elif verb == "truncate" and model.terms:
            at = max(model.start, model.last - number)
            log.truncate(LogIndex(at))
            model.terms = {index: term for index, term in model.terms.items() if index < at}
        elif verb == "compact":
            start = min(model.last + 1, model.start + number)
            before = model.term_at(start - 1)
            assert before is not None
            log.compact(LogIndex(start))
            model.terms = {index: term for index, term in model.terms.items() if index >= start}
            model.start = start
            model.start_term = before
        elif verb == "reset" and number == 0:
            log.reset(LogIndex(log.last + 3), Term(log.last_term + 1))
            model.start, model.start_term, model.terms = model.last + 4, int(log.start_term), {}
    return log, model


@settings(max_examples=150, deadline=None)
@given(STEPS)
def test_log_terms_match_a_naive_model(steps: list[tuple[str, int]]) -> None:
    log, model = play(steps)
    assert (log.start, log.start_term, log.last) == (model.start, model.start_term, model.last)
    assert log.last_term == model.term_at(model.last)
    for index in range(-1, model.last + 3):
        assert log.term_at(LogIndex(index)) == model.term_at(index)


@settings(max_examples=100, deadline=None)
@given(STEPS)
def test_raft_index_to_term_lookup_is_unchanged_when_rebuilt_from_the_first_index_of_each_term(
    steps: list[tuple[str, int]],
) -> None:
    log, model = play(steps)
    firsts = {model.terms[index]: index for index in range(model.last, model.start - 1, -1)}
    runs = [(Term(term), LogIndex(first)) for term, first in sorted(firsts.items())]
    rebuilt = LogTerms(log.start, log.start_term, log.last, runs)
    assert rebuilt.last_term == log.last_term
    assert [rebuilt.term_at(LogIndex(i)) for i in range(model.last + 1)] == [
        log.term_at(LogIndex(i)) for i in range(model.last + 1)
    ]


@settings(max_examples=100, deadline=None)
@given(STEPS, st.integers(0, 40), st.integers(0, 12))
def test_conflict_hint_skips_exactly_the_entries_with_a_higher_term(
    steps: list[tuple[str, int]], index: int, term: int
) -> None:
    log, model = play(steps)
    at, found = log.conflict_hint(LogIndex(index), Term(term))
    assert (at, found) == (model.hint(index, term), model.term_at(model.hint(index, term)))


TERMS = st.lists(st.integers(0, 2), min_size=1, max_size=20).map(lambda steps: [1 + n for n in accumulate(steps)])


@settings(max_examples=100, deadline=None)
@given(TERMS, TERMS, st.integers(0, 20))
def test_conflict_hints_find_the_common_prefix_in_one_probe_per_term(
    mine: list[int], theirs: list[int], common: int
) -> None:
    """Leader and follower exchange hints; the number of exchanges is bounded by the terms, not the entries."""
    shared = [1] * common
    leader = LogTerms()
    follower = LogTerms()
    for log, terms in ((leader, shared + mine), (follower, shared + [t + 1 for t in theirs])):
        for term in terms:
            log.append(LogIndex(log.last + 1), Term(term))
    prev = leader.last
    probes = 0
    while not follower.matches(prev, leader.term_at(prev) or Term(0)):
        hint, hint_term = follower.conflict_hint(prev, leader.term_at(prev) or Term(0))
        agreed, _ = leader.conflict_hint(hint, hint_term)
        assert agreed < prev
        prev = agreed
        probes = probes + 1
    assert prev >= common
    assert probes <= len({*mine}) + len({*theirs}) + 1


def test_log_up_to_date_check_compares_the_last_term_first() -> None:
    log = LogTerms(runs=[(Term(2), LogIndex(1))], last=LogIndex(3))
    assert log.is_up_to_date(LogIndex(3), Term(2))
    assert log.is_up_to_date(LogIndex(1), Term(3))
    assert not log.is_up_to_date(LogIndex(9), Term(1))
    assert not log.is_up_to_date(LogIndex(2), Term(2))


@pytest.mark.parametrize(
    "break_it",
    [
        lambda log: log.append(LogIndex(5), Term(2)),
        lambda log: log.append(LogIndex(4), Term(1)),
        lambda log: log.truncate(LogIndex(4)),
        lambda log: log.compact(LogIndex(5)),
    ],
    ids=["a hole", "a falling term", "truncate beyond the end", "compact beyond the end"],
)
def test_invalid_log_append_truncate_or_compact_fails_an_assertion(break_it: object) -> None:
    log = LogTerms(runs=[(Term(2), LogIndex(1))], last=LogIndex(3))
    with pytest.raises(AssertionError):
        break_it(log)  # type: ignore[operator]
