"""Extends the leases (visibility timeouts) of a queue consumer's messages until they are acknowledged or rejected.

    granted ──a third of its length──> extended ──> extended ──> ...     while one of its messages is not settled
                                           └ one call for all leases of a partition

So a lease's duration determines how soon other workers get the messages of a dead worker. It does not limit how long
processing may take.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from raftmq.client.queues.acknowledgements import TOKENS_MAX, SettleKind, Settler, SettleResult
from raftmq.errors import RaftmqError

_log = logging.getLogger("raftmq.queue")

ABANDONED_MAX = 10_000
"""The maximum number of abandoned messages that wait to be released. Beyond it, the oldest are released early."""
RETRY_S = 0.1
"""Pause after an extension that failed."""
LOST_AFTER_S = 0.5
"""How long after a rejected extension its lease counts as lost. The application's own acknowledgement, which ends the
lease too, is confirmed meanwhile."""
BLOCKED_S = 1.0
"""The event loop counts as blocked if it is late by more than both this and a third of a lease."""
LONG_LEASES = 10
"""A warning is logged if processing takes longer than this many lease periods."""


@dataclass(slots=True, eq=False)
class Lease:
    """The lease (visibility timeout) that all messages from one Receive response share."""

    length_ms: int
    since: float
    """When the lease began, by the event loop's clock. This is never later than its start at the broker."""
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop, repr=False)
    """The event loop of this clock. The program may read `left_ms` from a thread without an event loop."""
    is_fixed: bool = False
    """Whether this is a single message's lease, whose end the application has set."""
    is_suspect: bool = False
    """Whether its only message may have crashed a worker (``ReceiveResponse.is_suspect``)."""
    ends_by: float = math.inf
    """When the lease must have ended unless it is extended, or the partition has had no leader."""
    received_at: float = 0.0
    message_bytes: int = 0
    """The mean size of its messages."""

    @property
    def left_ms(self) -> int:
        """The milliseconds for which the lease is certain to last. At 0, it may have expired."""
        elapsed_ms = (self.loop.time() - self.since) * 1000
        return max(0, self.length_ms - math.ceil(elapsed_ms))

    @property
    def renew_at(self) -> float:
        """The event loop time at which to extend the lease, which is when a third of its duration has passed."""
        return self.since + self.length_ms / 3_000


@dataclass(eq=False)
class LeasedDelivery:
    """Tracks one leased message for the worker, even after the application has dropped its `QueueMessage` object."""

    topic: str
    partition: int
    offset: int
    token: bytes
    lease: Lease
    taken: float | None = field(default=None, init=False)
    """When the application received the message, or None while it is only prefetched."""
    abandoned: float | None = field(default=None, init=False)
    """When the application dropped the message without settling it."""
    is_kept_alive: bool = field(default=False, init=False)
    """Whether the lease is extended despite the worker's ``lease_ms``, because the worker itself ends the message."""
    extended_to: float = field(default=0.0, init=False)
    """The time up to which the application has extended the lease."""
    is_logged: bool = field(default=False, init=False)
    """Whether the warning about slow processing has been logged."""

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}@{self.offset}"


class LeaseRenewer:
    """Tracks and extends the leases (visibility timeouts) of one queue consumer's messages.

    ``freed`` is called with the number of messages that no longer count against the prefetch limit. If the application
    sets ``lease_ms``, it limits the processing time, and only the leases of prefetched messages are extended. If it is
    None, leases have the group's duration and are extended until the message is settled.
    """

    def __init__(self, settler: Callable[[int], Settler], freed: Callable[[int], None], lease_ms: int | None) -> None:
        self._settler = settler
        self._on_capacity_freed = freed
        self._lease_ms = lease_ms
        self._held_deliveries: dict[LeasedDelivery, None] = {}
        """The held messages in order of arrival, so that simulated runs are repeatable."""
        self._using_capacity: dict[LeasedDelivery, int] = {}
        """The messages that count against the prefetch limit, because they are not finished, with their sizes."""
        self.held_bytes = 0
        """The sum of those sizes."""
        self._abandoned: dict[LeasedDelivery, None] = {}
        """Messages that are not released yet, in the order in which they were abandoned."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.Handle | None = None
        self._timer_due = 0.0
        """When `_timer` is due. The handle cannot report this if it is due immediately, because uvloop then creates no
        timer.
        """
        self._calls: dict[int, asyncio.Task[None]] = {}
        """The Extend requests in flight, by partition."""
        self._pending_releases: set[asyncio.Future[SettleResult]] = set()
        self.on_lost: dict[Callable[[Lease], None], None] = {}
        """Callbacks for each lease that the broker no longer extends, or that could not be extended in time."""
        self._crash_suspect: LeasedDelivery | None = None
        self.has_no_suspect = asyncio.Event()
        """Cleared from `admit_crash_suspect` until that message is forgotten."""
        self.has_no_suspect.set()
        self._has_warned = False
        self._is_closed = False

    def admit_crash_suspect(self, delivery: LeasedDelivery) -> bool:
        """Return whether the worker may keep a suspect. It keeps one at a time, so a crash makes one dead letter."""
        if self._crash_suspect is not None:
            return False
        self._crash_suspect = delivery
        self.has_no_suspect.clear()
        return True

    def start_renewing(self, deliveries: Sequence[LeasedDelivery], lease: Lease) -> None:
        """Start renewing the lease (visibility timeout) that these messages share, each time before it expires."""
        self._held_deliveries.update(dict.fromkeys(deliveries))
        self._using_capacity.update(dict.fromkeys(deliveries, lease.message_bytes))
        self.held_bytes += len(deliveries) * lease.message_bytes
        lease.ends_by = self._loop.time() + lease.length_ms / 1000
        self._set_timer(lease.renew_at)

    def watch(self, delivery: LeasedDelivery) -> None:
        """Set a timer for when the message's lease must be extended or, if it is not extended automatically,
        expires.
        """
        lease = delivery.lease
        self._set_timer(lease.since + lease.length_ms / 1000 if lease.is_fixed else lease.renew_at)

    def free_capacity(self, deliveries: Iterable[LeasedDelivery]) -> None:
        """Stop counting these messages against the prefetch limit. Their leases are extended until they are
        acknowledged or rejected.
        """
        freed = self._using_capacity.keys() & deliveries
        self.held_bytes -= sum(map(self._using_capacity.pop, freed))
        if freed:
            self._on_capacity_freed(len(freed))

    def forget(self, *deliveries: LeasedDelivery) -> None:
        """Stop tracking these messages and extending their leases, because they are acknowledged, rejected or handed to
        another process.
        """
        self.free_capacity(deliveries)
        remove = self._held_deliveries.pop
        for delivery in deliveries:
            remove(delivery, None)
        if self._crash_suspect is not None and self._crash_suspect not in self._held_deliveries:
            self._crash_suspect = None
            self.has_no_suspect.set()

    def abandon(self, delivery: LeasedDelivery) -> bool:
        """Handle a message whose object the application discarded without acknowledging or rejecting it.

        It is released after one lease period, because otherwise this worker would get it again immediately. Returns
        False if it was settled, or the application has set when its lease ends.
        """
        if self._is_closed or delivery not in self._held_deliveries:
            return False
        self.forget(delivery)
        if delivery.lease.is_fixed:
            return False
        delivery.abandoned = self._loop.time()
        self._abandoned[delivery] = None
        if len(self._abandoned) > ABANDONED_MAX:
            self._release_abandoned(next(iter(self._abandoned)))
        return True

    async def close(self) -> None:
        """Stop extending leases. Unacknowledged messages are redelivered when their leases expire."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        for call in self._calls.values():
            call.cancel()
        if self._calls:
            await asyncio.wait([*self._calls.values()])

    # -- extending ---------------------------------------------------------------------------------------------------

    def _set_timer(self, due: float) -> None:
        if self._is_closed:
            return
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due = max(due, self._loop.time())
        self._timer = self._loop.call_at(due, self._extend_due_leases, due)

    def _extend_due_leases(self, due: float) -> None:
        """Extend the leases that are due, and in the same request all other leases in the same partitions.

        A message that is settled quickly never needs an extension.
        """
        self._timer = None
        now = self._loop.time()
        for delivery in [*self._abandoned]:
            if now < (delivery.abandoned or 0) + delivery.lease.length_ms / 1000:
                break
            self._release_abandoned(delivery)
        leases: dict[int, dict[Lease, bytes]] = {}
        for delivery in [*self._held_deliveries, *self._abandoned]:
            if delivery.partition not in self._calls and self._should_keep_extending(delivery, now):
                leases.setdefault(delivery.partition, {})[delivery.lease] = delivery.token
        for partition, tokens in leases.items():
            first = min(lease.renew_at for lease in tokens)
            if first <= now:
                self._warn_if_blocked(now - due, min(lease.length_ms for lease in tokens) / 1000)
                call = self._loop.create_task(self._extend(partition, tokens), name="raftmq-queue-extend")
                self._calls[partition] = call
            else:
                self._set_timer(first)

    def _should_keep_extending(self, delivery: LeasedDelivery, now: float) -> bool:
        """Return whether to keep extending a message's lease. Stop tracking the message if the lease has expired."""
        lease = delivery.lease
        taken = delivery.taken
        if taken is None or delivery.abandoned is not None:
            return lease.length_ms > 0 and not lease.is_fixed
        is_limited = lease.is_fixed or (self._lease_ms is not None and not delivery.is_kept_alive)
        if not lease.length_ms or (is_limited and not lease.left_ms):
            self.forget(delivery)
            if lease.is_fixed and lease.length_ms:
                self._report_lost(lease)
            return False
        if is_limited:
            self._set_timer(lease.since + lease.length_ms / 1000)
            return False
        if (now - taken) * 1000 >= LONG_LEASES * lease.length_ms and not delivery.is_logged:
            delivery.is_logged = True
            _log.warning(
                "%s has been worked on for %d s, and its lease is extended until it is settled: set the worker's "
                "lease_ms to limit this",
                delivery,
                now - taken,
            )
        return True

    def _release_abandoned(self, delivery: LeasedDelivery) -> None:
        """Requeue a message that the application discarded without acknowledging it. If the request fails, the lease
        simply expires.
        """
        del self._abandoned[delivery]
        result = self._settler(delivery.partition).settle(delivery.token, SettleKind.RELEASE, None, "", "", b"")
        self._pending_releases.add(result)
        result.add_done_callback(self._on_release_done)

    def _on_release_done(self, result: asyncio.Future[SettleResult]) -> None:
        self._pending_releases.discard(result)
        if not result.cancelled():
            result.exception()  # marks the error as retrieved

    async def _extend(self, partition: int, tokens: Mapping[Lease, bytes]) -> None:
        retry_s = 0.0
        expiries = [
            self._loop.call_at(lease.ends_by, self._expire, lease) for lease in tokens if lease.ends_by < math.inf
        ]
        try:
            for first in range(0, len(tokens), TOKENS_MAX):
                part, began = [*tokens.items()][first : first + TOKENS_MAX], self._loop.time()
                settler = self._settler(partition)
                left_ms, refused = await settler.extend([token for _, token in part], self._lease_ms)
                for position, (lease, _) in enumerate(part):
                    lease.length_ms = 0 if position in refused else left_ms
                    lease.since = began
                    lease.ends_by = self._loop.time() + left_ms / 1000
                    if position in refused:
                        self._loop.call_later(LOST_AFTER_S, self._report_lost, lease)
        except RaftmqError as error:
            _log.info("leases of partition %d were not extended: %r", partition, error)
            retry_s = RETRY_S
            if not error.retriable:
                for lease in tokens:
                    lease.length_ms = 0
                    self._loop.call_later(LOST_AFTER_S, self._report_lost, lease)
        finally:
            for expiry in expiries:
                expiry.cancel()
            del self._calls[partition]
        self._set_timer(self._loop.time() + retry_s)

    def _expire(self, lease: Lease) -> None:
        _log.warning("a lease could not be extended in time, so other workers may have its messages")
        lease.ends_by = math.inf
        self._report_lost(lease)

    def _report_lost(self, lease: Lease) -> None:
        for callback in list(self.on_lost):
            callback(lease)

    def _warn_if_blocked(self, late_s: float, lease_s: float) -> None:
        if late_s > max(BLOCKED_S, lease_s / 3) and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the event loop was blocked for %.1f s, so no lease could be extended: run blocking code with "
                "asyncio.to_thread, or use raftmq.blocking",
                late_s,
            )
