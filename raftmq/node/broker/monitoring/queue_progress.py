"""Finds out whether a work queue (queue group) makes progress in a partition, and if not, why.

The leader takes a `Backlog` of each queue every ten seconds. Everything here is derived from replicated state and from
those samples, so it is the same for every protocol. A new leader needs a minute of samples to see a stall.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, islice
from statistics import median_low
from typing import NamedTuple, TypeAlias

from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup, RecordState
from raftmq.node.broker.monitoring.metric_history import INTERVAL_MS
from raftmq.node.broker.monitoring.queue_trends import Key
from raftmq.v1 import monitoring_pb2

STUCK_MS = 60_000
"""A shorter pause is no problem, because applications restart and some work takes time."""
HELD_MAX_MS = 1_800_000
"""A message that is in flight for this long counts as hung even while other messages are acknowledged."""
FAILURES = 5
"""A message with this many failed deliveries is reported even while other messages are acknowledged."""
INSPECTED = 64
"""A sample looks at this many leases, ready messages and delayed messages, so its cost does not grow with the queue."""
_RETURNED = (QueueCounter.RELEASED, QueueCounter.RETRIED, QueueCounter.LEASE_EXPIRED)

State: TypeAlias = monitoring_pb2.QueueState.ValueType


class Suspect(NamedTuple):
    """A message that has been in flight, or failing, since `since_ms`."""

    offset: int
    since_ms: int
    failures: int
    blocks_key: bool


class Backlog(NamedTuple):
    """One sample of a queue in one partition. It stays valid until the partition applies another entry."""

    acknowledged: int
    returned: int
    """The number of deliveries that have ended without an acknowledgement."""
    size: int = 0
    """The number of messages that are ready, or wait behind another of their key."""
    oldest: int | None = None
    """The offset of the oldest message that is ready, waiting or in flight."""
    due_ms: int = 0
    """The time for which the oldest message was scheduled, or 0."""
    held: Suspect | None = None
    failing: Suspect | None = None
    is_rate_limited: bool = False


def backlog_of(group: QueueGroup, unseen: int) -> Backlog:
    """Sample a queue that has yet to read `unseen` messages from the log."""
    counters = group.counters
    acknowledged, returned = counters[QueueCounter.ACKED], sum(counters[how] for how in _RETURNED)
    if not unseen and group.floor == group.frontier:
        return Backlog(acknowledged, returned)
    leased = list(islice(_leased(group), INSPECTED))
    ready = list(islice(group.offsets_in(RecordState.READY), INSPECTED))
    held = failing = None
    if leased:
        since_ms, offset = min(leased)
        held = Suspect(offset, since_ms, group.records.deliveries[offset], group.blocks_key(offset))
    in_flight = [offset for _, offset in leased]
    tried = chain(in_flight, ready, islice(group.offsets_in(RecordState.DELAYED), INSPECTED))
    worst = max(tried, key=group.records.deliveries.__getitem__, default=None)
    if worst is not None and (failures := group.records.deliveries[worst]):
        failing = Suspect(worst, group.records.first_delivered[worst], failures, group.blocks_key(worst))
    firsts = chain(in_flight, ready[:1], islice(group.offsets_in(RecordState.WAITING), 1))
    oldest = min(firsts, default=group.frontier if unseen else None)
    due_ms = 0 if oldest is None else group.scheduled_ms(oldest)
    size = group.ready + len(group.waiting) + unseen
    return Backlog(acknowledged, returned, size, oldest, due_ms, held, failing, group.settings.drain_per_s > 0)


def _leased(group: QueueGroup) -> Iterator[tuple[int, int]]:
    """Yield the delivery time and the first offset in flight of each lease, roughly the oldest first."""
    if group.leases.outstanding:
        for _, lease in group.leases:
            if in_flight := lease.outstanding:
                yield lease.granted_ms, lease.offsets[(in_flight & -in_flight).bit_length() - 1]


class Progress(NamedTuple):
    """What the samples of a queue in one partition show."""

    state: State = monitoring_pb2.QUEUE_STATE_HEALTHY
    lasting_ms: int = 0
    suspect: Suspect | None = None
    redelivered_per_s: float = 0.0


@dataclass(slots=True)
class _Past:
    backlog: Backlog
    stalled: int = 0
    """The number of intervals in which the queue has had work and no acknowledgement."""
    pauses: deque[int] = field(default_factory=lambda: deque([0] * 3, maxlen=3))
    """The last values of `stalled` at an acknowledgement. They show how long this queue's work usually takes."""
    sizes: deque[int] = field(default_factory=lambda: deque(maxlen=STUCK_MS // INTERVAL_MS + 1))
    growing: int = 0
    """The number of intervals after which the backlog was larger than a minute earlier."""

    def add(self, now: Backlog) -> None:
        before, self.backlog = self.backlog, now
        if now.acknowledged != before.acknowledged:
            self.pauses.append(self.stalled)
            self.stalled = 0
        else:
            self.stalled = self.stalled + 1 if _has_work(before) and _has_work(now) else 0
        self.sizes.append(now.size)
        is_growing = len(self.sizes) == self.sizes.maxlen and min(self.sizes) > 0 and now.size > self.sizes[0]
        self.growing = self.growing + 1 if is_growing else 0

    def diagnose(self, wall_ms: int) -> tuple[State, int, Suspect | None]:
        """Return the state, how long it has lasted, and the message that causes it."""
        now, timeout_ms = self.backlog, max(STUCK_MS, 3 * median_low(self.pauses) * INTERVAL_MS)
        stalled_ms = self.stalled * INTERVAL_MS
        is_stalled = stalled_ms >= timeout_ms
        if (one := now.failing) and one.failures >= (2 if is_stalled or one.blocks_key else FAILURES):
            lasting_ms = wall_ms - one.since_ms if one.since_ms else stalled_ms
            if lasting_ms >= STUCK_MS:
                return _blocking(one, monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE), lasting_ms, one
        if one := now.held:
            lasting_ms = wall_ms - one.since_ms if one.since_ms else stalled_ms
            if one.blocks_key or (is_stalled and now.size):
                is_hung = lasting_ms >= timeout_ms
            else:
                is_hung = lasting_ms >= max(HELD_MAX_MS, timeout_ms)
            if is_hung:
                return _blocking(one, monitoring_pb2.QUEUE_STATE_HUNG_CONSUMER), lasting_ms, one
        if self.growing and not is_stalled and now.acknowledged and not now.is_rate_limited:
            return monitoring_pb2.QUEUE_STATE_TOO_FEW_CONSUMERS, STUCK_MS + (self.growing - 1) * INTERVAL_MS, None
        return monitoring_pb2.QUEUE_STATE_HEALTHY, 0, None


def _has_work(backlog: Backlog) -> bool:
    return backlog.oldest is not None or backlog.failing is not None


def _blocking(suspect: Suspect, otherwise: State) -> State:
    return monitoring_pb2.QUEUE_STATE_BLOCKED_KEY if suspect.blocks_key else otherwise


class QueueProgress:
    """The progress of the work queues (queue groups) in the partitions that this node leads."""

    def __init__(self) -> None:
        self._past: dict[Key, _Past] = {}
        self.latest: Mapping[Key, Progress] = {}
        """The results of the last sample, without idle queues."""

    def add(self, wall_ms: int, seconds: float, backlogs: Mapping[Key, Backlog]) -> None:
        """Record samples that were taken `seconds` after the last ones, and forget the queues that are missing."""
        self._past = {key: self._past.get(key) or _Past(now._replace(oldest=None)) for key, now in backlogs.items()}
        latest = {}
        for key, now in backlogs.items():
            past = self._past[key]
            if now is past.backlog and now.oldest is None and now.failing is None:
                continue
            returned = max(0, now.returned - past.backlog.returned)
            past.add(now)
            latest[key] = Progress(*past.diagnose(wall_ms), returned / seconds)
        self.latest = latest
