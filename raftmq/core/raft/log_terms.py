"""The Raft core's view of the log, which holds only the term of each index and no entries.

Terms never decrease along a log, so a few *runs* of (term, first index) describe it completely:

    index   start-1 | start ...                         last
    term        2   |   2   2   2   4   4   4   4   7   7
    runs              (2, start)  (4, start+3)    (7, start+7)

The entry before ``start`` is gone, but its term is kept: the first append after a compaction is checked
against it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

from raftmq.common.ids import LogIndex, Term


class LogTerms:
    """The terms of the entries from ``start`` to ``last``, run-length encoded. It is empty if ``last == start - 1``."""

    __slots__ = ("_firsts", "_terms", "last", "last_term", "start", "start_term")

    def __init__(
        self,
        start: LogIndex = LogIndex(1),
        start_term: Term = Term(0),
        last: LogIndex = LogIndex(0),
        runs: Iterable[tuple[Term, LogIndex]] = (),
    ) -> None:
        self.start = start
        self.start_term = start_term
        self.last = last
        # Invariant: both ascend strictly, _firsts[0] == start, and both are empty iff the log is.
        self._terms = [term for term, _ in runs]
        self._firsts = [first for _, first in runs]
        assert last >= start - 1, f"log ends at {last}, before its start {start}"
        assert bool(self._firsts) == (last >= start), "runs must cover exactly the log"
        assert not self._firsts or (self._firsts[0] == start and self._firsts[-1] <= last)
        assert all(a < b for a, b in zip(self._firsts, self._firsts[1:], strict=False))
        assert all(a < b for a, b in zip([start_term - 1, *self._terms], self._terms, strict=False))
        self.last_term = self._terms[-1] if self._terms else start_term
        """The term of the entry at ``last``."""

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of the entry at `index`, or None unless `index` is between ``start - 1`` and ``last``."""
        if index >= self.last:
            return self.last_term if index == self.last else None
        if index < self.start:
            return self.start_term if index == self.start - 1 else None
        return self._terms[bisect_right(self._firsts, index) - 1]

    @property
    def runs(self) -> list[tuple[Term, LogIndex]]:
        """Each term of the log, with the index of its first entry."""
        return list(zip(self._terms, self._firsts, strict=True))

    def matches(self, index: LogIndex, term: Term) -> bool:
        """Return whether this log has an entry at `index` with `term`, so that both logs agree up to it (Raft, 5.3)."""
        return self.term_at(index) == term

    def is_up_to_date(self, last_index: LogIndex, last_term: Term) -> bool:
        """Return whether a log with this last entry is at least as up to date as this one (Raft, section 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last)

    def append(self, index: LogIndex, term: Term) -> None:
        """Add the entry at `index`, which must be the next one, and whose term must not be lower."""
        assert index == self.last + 1, f"append at {index} after {self.last}"
        assert term >= self.last_term, f"term {term} after {self.last_term}"
        if term > self.last_term or not self._terms:
            self._terms.append(term)
            self._firsts.append(index)
            self.last_term = term
        self.last = index

    def truncate(self, index: LogIndex) -> None:
        """Remove every entry at or after `index` (which must be in the log)."""
        assert self.start <= index <= self.last, f"truncate {index} of {self.start}..{self.last}"
        self.last = LogIndex(index - 1)
        while self._firsts and self._firsts[-1] > self.last:
            self._firsts.pop()
            self._terms.pop()
        self.last_term = self._terms[-1] if self._terms else self.start_term

    def compact(self, start: LogIndex) -> None:
        """Forget the entries below `start`, which must be at most ``last + 1``. Does nothing if they are gone
        already.
        """
        if start <= self.start:
            return
        before = self.term_at(LogIndex(start - 1))
        assert before is not None, f"compact to {start} of {self.start}..{self.last}"
        kept = bisect_right(self._firsts, start) - 1
        self.start = start
        self.start_term = before
        if start > self.last:
            self._firsts = []
            self._terms = []
            return
        del self._firsts[:kept], self._terms[:kept]
        self._firsts[0] = start

    def reset(self, index: LogIndex, term: Term) -> None:
        """Start over, empty, after a snapshot that ends with (`index`, `term`)."""
        self.start = LogIndex(index + 1)
        self.start_term = term
        self.last = index
        self.last_term = term
        self._firsts = []
        self._terms = []

    def conflict_hint(self, index: LogIndex, term: Term) -> tuple[LogIndex, Term]:
        """Return the index and term to which replication should back up after a log mismatch. It is the last entry up
        to `index` that may still match another log, which has `term` at `index`.

        Terms never decrease along a log, so the other log has no term above `term` at or below `index`. Wherever this
        log has a higher term in that range, the two differ, so whole runs can be skipped (Raft, end of section 5.3).
        Entries before ``start`` are committed, so the search ends at ``start - 1``.
        """
        at = min(index, self.last)
        run = bisect_right(self._firsts, at) - 1
        while run >= 0 and self._terms[run] > term:
            at = LogIndex(self._firsts[run] - 1)
            run -= 1
        at = LogIndex(max(at, self.start - 1))
        hint_term = self.term_at(at)
        assert hint_term is not None
        return at, hint_term


@dataclass(slots=True)
class _Mark:
    term: Term
    index: LogIndex
    durable_to: LogIndex
    """The index up to which this write makes the log durable. It is at most `index`, and truncations lower it."""
    count: int = 1
    """The number of consecutive Readies with this mark. Counting keeps an idle group from accumulating marks."""


class Durability:
    """Tracks how much of this replica's log is on disk, as the caller reports asynchronous writes as complete.

    Every Ready has a *persistence mark*: the term in which it was issued, and the last log index after it. The host
    reports the mark when the Ready's batch is durable. By then the log may have changed:

        Ready A   term 3, entries ..10         mark (3, 10)   written, sync in progress
        truncate from 8, append 8' 9' 10'                     by another leader
        mark (3, 10) comes back                               10 is durable; 10' is not

    Trusting the mark would treat 10' as durable, and a leader that counts its own disk (or a checker that trusts it)
    would be wrong. Comparing the term at that index is not enough either: a later leader may restore an entry with the
    same index and term as a truncated one (the ABA problem), which is then in the log but not yet on disk again. So
    this class keeps the marks in flight, and a truncation lowers all of them. A mark then covers exactly the entries
    that have stayed in the log since it was issued.

    Marks are reported in the order of the Readies, and two of them may be equal, such as (3, 10) before a truncation
    and (3, 10) after it. So every mark is counted, even that of a Ready with nothing to write, and a reported mark
    matches the oldest equal one. A host that does not report the marks of such Readies must withdraw them. Otherwise a
    later report may match an older mark, which covers less, and an idle replica would underestimate its durable index
    until the next entry. A mark that is not in flight is ignored.

    `index` is the persisted index and `term` the newest durable term, according to the marks reported so far.
    """

    __slots__ = ("_in_flight", "index", "term")

    def __init__(self, term: Term, index: LogIndex) -> None:
        self.term = term
        self.index = index
        self._in_flight: deque[_Mark] = deque()

    @property
    def in_flight(self) -> int:
        """The number of disk writes that have not been reported as complete. Consecutive writes with the same term and
        last index count once.
        """
        return len(self._in_flight)

    def issue(self, term: Term, last: LogIndex) -> None:
        """Record that a disk write has started in `term`, which will make the log durable up to index `last`."""
        newest = self._in_flight[-1] if self._in_flight else None
        if newest is not None and (newest.term, newest.index, newest.durable_to) == (term, last, last):
            newest.count += 1
        else:
            self._in_flight.append(_Mark(term, last, last))

    def withdraw(self) -> None:
        """Stop tracking the most recently issued disk write, because the caller will not report its completion."""
        newest = self._in_flight[-1]
        newest.count -= 1
        if newest.count == 0:
            self._in_flight.pop()

    def note_truncated(self, index: LogIndex) -> None:
        """Record that entries from `index` on were truncated, so that earlier writes no longer make those indexes
        durable.
        """
        kept = LogIndex(index - 1)
        self.index = min(self.index, kept)
        for mark in self._in_flight:
            mark.durable_to = min(mark.durable_to, kept)

    def note_persisted(self, term: Term, index: LogIndex) -> bool:
        """Record that a disk write has completed, and return whether it was in flight. The write is identified by its
        `term` and last log `index`, which together are called its mark.

        If several marks in flight are equal, the oldest one is matched.
        """
        in_flight = self._in_flight
        for mark in in_flight:
            if mark.index == index and mark.term == term:
                break
        else:
            return False
        while in_flight[0] is not mark:
            in_flight.popleft()
        mark.count -= 1
        if not mark.count:
            in_flight.popleft()
        if term > self.term:
            self.term = term
        if mark.durable_to > self.index:
            self.index = mark.durable_to
        return True

    def snapshot(self, index: LogIndex) -> None:
        """Record that a snapshot has made everything up to `index` durable."""
        self.index = max(self.index, index)
