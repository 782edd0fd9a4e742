"""Combines small produce requests to one partition into a shared log entry."""

from __future__ import annotations

from raftmq.common.ids import Tick
from raftmq.core.records.batch import HEADER_BYTES, Sized
from raftmq.errors import DeadlineExceeded, Outcome
from raftmq.node.partition.leader.append import Acks, PendingAppend

COUNT_MAX = 10_000
"""Maximum number of records in a shared entry. A single request may hold more."""

LINGER_FROM = 4
"""An entry lingers only if at least this number of requests share it."""
LINGER_STEP_MIN = 2
LINGER_MAX = 20
"""Maximum number of ticks that an entry lingers, however long the previous one took."""


class BatchAccumulator:
    """Collects small produce requests for a partition, to append them as one shared log entry once the previous such
    entry has committed.

        requests ──add──> accumulator ──drain──> one batch, one entry ──> a pending ack for each request

    However small an entry is, it costs a write on every node, and a message and a response for every peer. So records
    without a batch, a sequence or an id of their own share entries: while one shared entry is uncommitted, the next one
    is filled. A single producer never waits, and 64 producers share the cost of a handful of entries.

    With many producers, the leader is so busy with calls that only a few have arrived by the time the previous entry
    commits. The next entry then lingers while requests keep arriving, for up to twice the commit latency of the
    previous entry, because an entry costs the leader as much as the calls of eight producers. The producers that shared
    the previous entry are acknowledged together and will probably send again. So the first of them does not get an
    entry to itself, and the entry stops lingering once the same number of requests has arrived.
    """

    def __init__(self) -> None:
        self._appends: list[PendingAppend] = []
        self._count = self._bytes = 0
        self.is_urgent = False
        """Whether a request has acks LEADER or NONE, so that the entry must not wait for the previous commit."""
        self.deadline: Tick | None = None
        """The earliest deadline of the requests."""
        self.look_at: Tick | None = None
        """When to check whether more requests have come, while the entry lingers."""
        self._linger_ends = Tick(0)
        self._requests_at_last_check = 0
        self._expected_requests = COUNT_MAX
        """The entry stops lingering at this number of requests."""

    def __len__(self) -> int:
        return len(self._appends)

    def fits(self, records: Sized, max_bytes: int) -> bool:
        """Return whether the batch stays within `max_bytes`, including its header, if `records` are added. A request is
        never split."""
        return not self._appends or (
            self._count + records.count <= COUNT_MAX and self._bytes + records.size + HEADER_BYTES <= max_bytes
        )

    def add(self, append: PendingAppend) -> bool:
        """Add a produce request to the batch that is being collected, and return whether it has the earliest
        deadline."""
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
        """Remove and return all accumulated produce requests."""
        appends = self._appends
        self._appends = []
        self._count = self._bytes = 0
        self.is_urgent = False
        self.deadline = None
        self.look_at = None
        return appends

    @property
    def is_lingering(self) -> bool:
        """Whether the append of the collected requests is being delayed until ``look_at``, so that more can join the
        batch.
        """
        return self.look_at is not None and not self.is_urgent and len(self._appends) < self._expected_requests

    def should_linger(self, now: Tick, commit_ticks: int, shared_by: int) -> bool:
        """Return whether an entry that could be appended now should wait for more requests. If so, call again at
        ``look_at``.

        `commit_ticks` is the commit latency of the previous entry; the next request must arrive within half of it.
        `shared_by` is the number of requests that shared the previous entry if it has only just committed, and
        otherwise 0.
        """
        count = len(self._appends)
        if self.look_at is None:
            self._linger_ends = Tick(now + min(2 * commit_ticks, LINGER_MAX))
            self._expected_requests = shared_by if shared_by >= LINGER_FROM else COUNT_MAX
        if self.is_urgent or count >= self._expected_requests or max(count, shared_by) < LINGER_FROM:
            return False
        if self.look_at is not None:
            if now < self.look_at:
                return True
            if count == self._requests_at_last_check or now >= self._linger_ends:
                return False
        self._requests_at_last_check = count
        self.look_at = Tick(min(now + max(commit_ticks // 2, LINGER_STEP_MIN), self._linger_ends))
        return now < self._linger_ends

    def expire(self, now: Tick) -> None:
        """Fail every request whose deadline has passed, with outcome NOT_APPLIED."""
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
