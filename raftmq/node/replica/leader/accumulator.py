"""Small requests to one partition that share an entry of its log."""

from __future__ import annotations

from raftmq.common.ids import Tick
from raftmq.core.records.batch import HEADER_BYTES, Sized
from raftmq.errors import DeadlineExceeded, Outcome
from raftmq.node.replica.leader.append import Acks, PendingAppend

COUNT_MAX = 10_000
"""Most records that share an entry; one request alone may hold more."""

LINGER_FROM = 4
"""Requests; an entry for fewer does not linger."""
LINGER_STEP_MIN = 2
LINGER_MAX = 20
"""Ticks that an entry lingers at most, however long the previous one took."""


class BatchAccumulator:
    """Small requests that become one entry: a leader accumulates what arrives for a partition while an earlier entry of
    its kind is not yet committed.

        requests ──add──> accumulator ──drain──> one batch, one entry ──> a pending ack for each request

    An entry costs every node a write, every peer a message, and both an answer, however small it is. So records
    that come without a batch, a sequence or an id of their own do not get an entry each: while one shared entry is not
    committed, the next is filled. A lone producer never waits; sixty-four of them share what a handful of entries cost.

    Many producers keep the leader so busy with their calls that few calls have got through when the previous entry is
    committed. Then the next one lingers while more requests keep coming, up to twice as long as the previous entry took
    to its commit: an entry costs the leader as much as the calls of eight producers. Those who shared the previous
    entry are answered at one moment and most likely come again: the first of them does not get an entry to itself, and
    once as many are here, the entry lingers no longer.
    """

    def __init__(self) -> None:
        self._appends: list[PendingAppend] = []
        self._count = self._bytes = 0
        self.is_urgent = False
        """A producer waits for the leader's own disk at most: its entry waits for no commit."""
        self.deadline: Tick | None = None
        """When the first of the requests runs out of time."""
        self.look_at: Tick | None = None
        """When to check whether more requests have come, while the entry lingers."""
        self._linger_ends = Tick(0)
        self._count_at_look = 0
        self._expected = COUNT_MAX
        """With so many requests the entry lingers no longer."""

    def __len__(self) -> int:
        return len(self._appends)

    def fits(self, records: Sized, max_bytes: int) -> bool:
        """`records` may be added: the batch stays within `max_bytes`, its header included. A request is never split."""
        return not self._appends or (
            self._count + records.count <= COUNT_MAX and self._bytes + records.size + HEADER_BYTES <= max_bytes
        )

    def add(self, append: PendingAppend) -> bool:
        """Returns whether ``deadline`` has moved."""
        request = append.request
        self._appends.append(append)
        self._count += request.records.count
        self._bytes += request.records.size
        self.is_urgent = self.is_urgent or request.acks in (Acks.LEADER, Acks.NONE)
        is_first = self.deadline is None or append.deadline < self.deadline
        if is_first:
            self.deadline = append.deadline
        return is_first

    def drain(self) -> list[PendingAppend]:
        """All requests; the accumulator is empty afterwards."""
        appends, self._appends = self._appends, []
        self._count = self._bytes = 0
        self.is_urgent, self.deadline, self.look_at = False, None, None
        return appends

    @property
    def is_lingering(self) -> bool:
        """Nothing is to be done before ``look_at``."""
        return self.look_at is not None and not self.is_urgent and len(self._appends) < self._expected

    def lingers(self, now: Tick, commit_ticks: int, shared_by: int) -> bool:
        """Whether an entry that could be appended now waits for more requests. If so, ask again at ``look_at``.

        `commit_ticks`: how long the previous entry took to its commit; the next request must come within half of that.
        `shared_by`: how many requests shared the previous entry, if it was committed only just now; else 0.
        """
        count = len(self._appends)
        if self.look_at is None:
            self._linger_ends = Tick(now + min(2 * commit_ticks, LINGER_MAX))
            self._expected = shared_by if shared_by >= LINGER_FROM else COUNT_MAX
        if self.is_urgent or count >= self._expected or max(count, shared_by) < LINGER_FROM:
            return False
        if self.look_at is not None:
            if now < self.look_at:
                return True
            if count == self._count_at_look or now >= self._linger_ends:
                return False
        self._count_at_look = count
        self.look_at = Tick(min(now + max(commit_ticks // 2, LINGER_STEP_MIN), self._linger_ends))
        return now < self._linger_ends

    def expire(self, now: Tick) -> None:
        """Answer every request whose deadline has passed: nothing was appended."""
        if self.deadline is None or self.deadline > now:
            return
        for append in self.drain():
            if append.deadline > now:
                self.add(append)
            else:
                append.done(
                    DeadlineExceeded(
                        "not appended: an earlier entry was not committed in time", outcome=Outcome.NOT_APPLIED
                    )
                )
