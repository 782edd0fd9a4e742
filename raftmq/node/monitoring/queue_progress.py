"""Finds out whether a queue keeps its promises in a partition, and if not, why.

The leader takes a `BacklogSample` of each queue every ten seconds. Everything here is derived from those samples, so it
is the same for every protocol and for transient queues. A new leader starts to count from its first sample.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from raftmq.node.monitoring.metric_history import INTERVAL_MS
from raftmq.settings import QueueSettings
from raftmq.v1 import monitoring_pb2

WINDOW_MS = 60_000
"""A trend is judged over at least this time, and an event is recent for this long."""
HELD_MAX_MS = 1_800_000
"""A message that stays the oldest in flight for this long counts as hung even while others are acknowledged."""
FAILURES = 5
"""A message with this many failed deliveries is reported even while other messages are acknowledged."""
FAILED_SAMPLES = 3
"""A queue is failing after this many samples with failures and no acknowledgement. A restart causes only one."""
INSPECTED = 64
"""A sample looks at this many leases, ready messages and delayed messages, so its cost does not grow with the queue."""
_TREND_SAMPLES_MAX = 90

type State = monitoring_pb2.QueueState.ValueType


class QueueExpectations(NamedTuple):
    """What a queue's settings declare to be normal."""

    wait_ms: int = QueueSettings().alert_after_ms
    """The longest acceptable wait, or 0 if the queue is not judged."""
    lease_ms: int = 0
    rate_per_s: float = 0.0
    """This partition's share of the delivery rate limit, or 0."""
    forwards_expired: bool = False
    """Whether the waiting messages will expire, and then go to another queue."""


class SuspectMessage(NamedTuple):
    """A message that has been in flight, or failing, since `since_ms`. That time is 0 if it is not recorded."""

    offset: int
    since_ms: int
    failures: int
    blocks_key: bool
    until_ms: int = 0
    """The time at which its lease ends, if it is in flight and has one."""


class BacklogSample(NamedTuple):
    """One sample of a queue in one partition. It stays valid until the partition applies another entry."""

    promise: QueueExpectations = QueueExpectations()
    delivered: int = 0
    acknowledged: int = 0
    returned: int = 0
    """The number of deliveries after which the message came back to the queue."""
    lost: int = 0
    """The number of messages that have expired, or were dropped by a length limit or by retention."""
    size: int = 0
    """The number of messages that are ready, unread, or wait behind another of their key."""
    ready: int = 0
    in_flight: int = 0
    unread_from: int | None = None
    """The first offset that the queue has yet to read from the log. Such a message may turn out to be scheduled."""
    oldest: int | None = None
    """The offset of the oldest message that is ready, waiting or in flight."""
    due_ms: int = 0
    """The time for which the oldest message was scheduled, or 0."""
    held: SuspectMessage | None = None
    failing: SuspectMessage | None = None

    @property
    def has_work(self) -> bool:
        return self.oldest is not None or self.failing is not None

    @property
    def failed_deliveries(self) -> int:
        """The number of deliveries that have ended without an acknowledgement."""
        return self.delivered - self.acknowledged - self.in_flight


class ProgressSummary(NamedTuple):
    """What the samples of a queue in one partition show."""

    state: State = monitoring_pb2.QUEUE_STATE_HEALTHY
    lasting_ms: int = 0
    suspect: SuspectMessage | None = None
    is_held: bool = False
    """Whether `suspect` is held by a consumer, rather than failing."""
    unattended_ms: int = 0
    """How long messages have been ready without a delivery, if that is too long, or else 0."""
    is_busy: bool = False
    """Whether a message was in flight at a recent sample."""
    discarded: int = 0
    """The number of messages that were lost since the last acknowledgement."""
    redelivered_per_s: float = 0.0


_HEALTHY = ProgressSummary()


class _MessageTotals(NamedTuple):
    unserved: int
    """The arrivals minus the acknowledgements. Neither a prefetch buffer nor an expiry hides a message from it."""
    acknowledged: int
    lost: int


@dataclass(slots=True)
class _ProgressHistory:
    """The history of a queue in one partition. Times are on `clock_ms`, which advances one interval per sample, so
    that a pause of the node or a step of the wall clock raises no alert.
    """

    backlog: BacklogSample
    clock_ms: int = 2 * WINDOW_MS
    stalled_ms: int = 0
    """How long the queue has had work and no acknowledgement."""
    pauses: deque[int] = field(default_factory=lambda: deque([0] * 3, maxlen=3))
    """The last values of `stalled_ms` at an acknowledgement. They show how long this queue's work usually takes."""
    discarded: int = 0
    lost_at: int = 0
    busy_at: int = 0
    unattended: tuple[int, int] | None = None
    """The first and the last time at which messages were waiting, since the last delivery."""
    failures: tuple[int, int, int] | None = None
    """The first and the last time with failures since the last acknowledgement, and the number of such samples."""
    held_ms: int = 0
    """How long the same message has been the oldest in flight."""
    term_ms: int = 0
    """The longest lease that was seen on that message. A consumer can ask for more than the queue's default."""
    failing_ms: int = 0
    totals: deque[_MessageTotals] = field(default_factory=lambda: deque(maxlen=_TREND_SAMPLES_MAX + 1))
    working_ms: int = 0
    """How long the queue has had work. Consumers that sometimes empty it are not too few."""
    behind_ms: int = 0
    """How long the consumers have been falling behind."""
    is_quiet: bool = True
    """Whether further samples of an unchanged queue would add nothing."""
    is_waiting: bool = False
    """Whether they would only lengthen the wait for a consumer, so that `wait` can replace `add` and `diagnose`."""
    wait_ms: int = 0
    """The longest acceptable wait, including the pause that a rate limit needs."""

    @property
    def _usual_ack_pause_limit_ms(self) -> int:
        return 3 * median_low(self.pauses)

    def add(self, now: BacklogSample, wall_ms: int) -> None:
        before = self.backlog
        self.backlog = now
        self.clock_ms += INTERVAL_MS
        if now.lost > before.lost:
            self.lost_at = self.clock_ms
            self.discarded += now.lost - before.lost
        if now.in_flight:
            self.busy_at = self.clock_ms
        self._note_acknowledgements(before, now)
        self._note_deliveries(before, now)
        self._note_suspects(before, now, wall_ms)
        self._note_backlog_growth(now)
        promise = now.promise
        self.wait_ms = promise.wait_ms + (round(1000 / promise.rate_per_s) if promise.rate_per_s else 0)
        is_active = bool(now.failing or self.failures) or self.clock_ms - max(self.lost_at, self.busy_at) <= WINDOW_MS
        self.is_quiet = not (is_active or now.has_work)
        self.is_waiting = bool(self.unattended and promise.wait_ms and now.size) and not is_active

    def wait(self) -> ProgressSummary:
        assert self.unattended is not None
        self.clock_ms += INTERVAL_MS
        self.stalled_ms += INTERVAL_MS
        self.working_ms = 0
        first = self.unattended[0]
        self.unattended = first, self.clock_ms
        if self.clock_ms - first < self.wait_ms:
            return _HEALTHY
        return ProgressSummary(unattended_ms=self.clock_ms - first, discarded=self.discarded)

    def _note_acknowledgements(self, before: BacklogSample, now: BacklogSample) -> None:
        if now.acknowledged != before.acknowledged:
            self.pauses.append(self.stalled_ms if before.in_flight else 0)
            self.stalled_ms = 0
            self.discarded = 0
            self.failures = None
            return
        self.stalled_ms = self.stalled_ms + INTERVAL_MS if before.has_work and now.has_work else 0
        if now.failed_deliveries > before.failed_deliveries:
            first, _, samples = self.failures or (self.clock_ms, 0, 0)
            self.failures = first, self.clock_ms, samples + 1
        elif self.failures and self.clock_ms - self.failures[1] > WINDOW_MS:
            self.failures = None

    def _note_deliveries(self, before: BacklogSample, now: BacklogSample) -> None:
        is_delay_queue = now.promise.forwards_expired and not now.acknowledged
        is_unread = now.unread_from is not None and now.unread_from == before.unread_from
        if now.in_flight or now.delivered != before.delivered or is_delay_queue:
            self.unattended = None
        elif now.ready or is_unread or now.lost > before.lost:
            began = self.clock_ms - INTERVAL_MS * (before.size > 0 and not before.in_flight)
            self.unattended = self.unattended[0] if self.unattended else began, self.clock_ms
        elif self.clock_ms - self.lost_at > WINDOW_MS:
            self.unattended = None

    def _note_suspects(self, before: BacklogSample, now: BacklogSample, wall_ms: int) -> None:
        if now.held and before.held and now.held[:3] == before.held[:3]:
            self.held_ms += INTERVAL_MS
        else:
            self.held_ms = self.term_ms = 0
        if now.held and now.held.until_ms:
            self.term_ms = max(self.term_ms, now.held.until_ms - wall_ms + INTERVAL_MS)
        is_same = now.failing and before.failing and now.failing.offset == before.failing.offset
        self.failing_ms = self.failing_ms + INTERVAL_MS if is_same else 0

    def _note_backlog_growth(self, now: BacklogSample) -> None:
        """Count the time for which the unserved messages have grown in both halves of the window, as those of a burst
        or a batch do not.
        """
        self.totals.append(_MessageTotals(now.size + now.in_flight + now.lost, now.acknowledged, now.lost))
        half = min(max(WINDOW_MS, self._usual_ack_pause_limit_ms) // INTERVAL_MS, _TREND_SAMPLES_MAX) // 2
        self.working_ms = self.working_ms + INTERVAL_MS if now.has_work else 0
        is_behind = False
        if self.working_ms > 2 * half * INTERVAL_MS:
            first = self.totals[-1 - 2 * half]
            middle = self.totals[-1 - half]
            last = self.totals[-1]
            per_s = (last.acknowledged - first.acknowledged) * 1000 / (2 * half * INTERVAL_MS)
            is_limited = 0 < now.promise.rate_per_s <= 2 * per_s
            is_behind = first.unserved < middle.unserved < last.unserved and per_s > 0 and not is_limited
        self.behind_ms = (self.behind_ms or (2 * half - 1) * INTERVAL_MS) + INTERVAL_MS if is_behind else 0

    def diagnose(self, wall_ms: int, oldest_ms: int) -> ProgressSummary:
        """Judge the queue, whose oldest message is `oldest_ms` old."""
        wait_ms = self.wait_ms
        first, last = self.unattended or (0, 0)
        return self._find_stall_cause(wall_ms, wait_ms, oldest_ms)._replace(
            unattended_ms=self.clock_ms - first if last - first >= wait_ms else 0,
            is_busy=self.clock_ms - self.busy_at < WINDOW_MS,
            discarded=self.discarded,
        )

    def _find_stall_cause(self, wall_ms: int, wait_ms: int, oldest_ms: int) -> ProgressSummary:
        now = self.backlog
        timeout_ms = max(wait_ms, self._usual_ack_pause_limit_ms)
        is_stalled = self.stalled_ms >= timeout_ms
        if (suspect := now.failing) and suspect.failures >= (2 if is_stalled or suspect.blocks_key else FAILURES):
            lasting_ms = wall_ms - suspect.since_ms if suspect.since_ms else self.failing_ms
            if lasting_ms >= wait_ms:
                return ProgressSummary(
                    _blocked_state_or(suspect, monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE), lasting_ms, suspect
                )
        if suspect := now.held:
            allowed_ms = max(timeout_ms, now.promise.lease_ms, self.term_ms)
            others_wait = now.size or now.in_flight > 1 or self.discarded
            if not (suspect.blocks_key or (is_stalled and others_wait)):
                allowed_ms = max(allowed_ms, HELD_MAX_MS)
            if self.held_ms >= allowed_ms:
                lasting_ms = max(self.held_ms, wall_ms - suspect.since_ms if suspect.since_ms else 0)
                return ProgressSummary(
                    _blocked_state_or(suspect, monitoring_pb2.QUEUE_STATE_HUNG_CONSUMER),
                    lasting_ms,
                    suspect,
                    is_held=True,
                )
        if self.failures and self.failures[2] >= FAILED_SAMPLES and self.failures[1] - self.failures[0] >= timeout_ms:
            return ProgressSummary(monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE, self.clock_ms - self.failures[0])
        if self.behind_ms and not is_stalled:
            is_losing = self.totals[-1].lost > self.totals[-1 - WINDOW_MS // INTERVAL_MS // 2].lost
            if now.held and now.held.since_ms:  # The log may no longer know the age of a message in flight.
                oldest_ms = max(oldest_ms, wall_ms - now.held.since_ms)
            if (is_losing and self.behind_ms > wait_ms) or oldest_ms >= max(wait_ms, now.promise.lease_ms):
                return ProgressSummary(monitoring_pb2.QUEUE_STATE_TOO_FEW_CONSUMERS, self.behind_ms)
        return ProgressSummary()


def _blocked_state_or(suspect: SuspectMessage, otherwise: State) -> State:
    return monitoring_pb2.QUEUE_STATE_BLOCKED_KEY if suspect.blocks_key else otherwise


class QueueProgress[KeyT]:
    """The progress of the queues that this node serves."""

    def __init__(self) -> None:
        self._history_by_queue: dict[KeyT, _ProgressHistory] = {}
        self.latest: Mapping[KeyT, ProgressSummary] = {}
        """The results of the last sample, without idle queues."""

    def add(
        self, wall_ms: int, seconds: float, backlogs: Mapping[KeyT, BacklogSample], age_ms: Callable[[KeyT], int]
    ) -> None:
        """Record samples that were taken `seconds` after the last ones, and forget the queues that are missing.
        `age_ms` returns the age of a queue's oldest message.
        """
        past_by_key = self._history_by_queue
        latest = {}
        for key, now in backlogs.items():
            past = past_by_key.get(key)
            if past is not None and now is past.backlog:
                if past.is_quiet:
                    continue
                if past.is_waiting:
                    latest[key] = past.wait()
                    continue
            if past is None or not past.backlog.promise.wait_ms:  # The time of a pause does not count.
                before = now if past is None else past.backlog
                past = past_by_key[key] = _ProgressHistory(
                    before._replace(size=0, unread_from=None, oldest=None, held=None, failing=None)
                )
            returned = max(0, now.returned - past.backlog.returned)
            past.add(now, wall_ms)
            progress = past.diagnose(wall_ms, age_ms(key)) if now.promise.wait_ms else _HEALTHY
            latest[key] = progress._replace(redelivered_per_s=returned / seconds)
        self.latest = latest
        if len(past_by_key) > len(backlogs):
            self._history_by_queue = {key: past_by_key[key] for key in backlogs}
