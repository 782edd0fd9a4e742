"""Leases, which track the records that each consumer has in flight, and the rate limiter and circuit breaker.

Each grant creates one lease. Its state is a few bitmasks with one bit per record, so settling a hundred records takes
only a few operations.

A settled lease is kept until its deadline, or until there are SETTLED_MAX: a worker that missed the response and
settles again gets DUPLICATE instead of LEASE_EXPIRED.

Records that are acknowledged in a transaction move into a separate lease, which belongs to the transaction's producer
and has no deadline. Their original lease remembers them as settled.

A record that gets its own deadline also moves into a separate lease. Its only token still names the lease that granted
it, the *origin*, so no op can name the new lease.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator
from heapq import heappop, heappush
from typing import NamedTuple

from raftmq.common.ids import LeaseId, ProducerId
from raftmq.core.partition.queues.commands import SECRET_BYTES, SettleKind
from raftmq.internal.v1 import queues_pb2

NOBODY = ProducerId(0)
RESERVED = 0
"""The settlement kind of a record that a transaction will decide. The other kinds are in ``SettleKind``."""
SETTLED_MAX = 4096
"""The number of most recently settled leases that are kept. Never change it: all replicas must forget the same ones."""


class Lease:
    """The records that one consumer received together: their shared deadline (visibility timeout), and which of them
    are acknowledged, rejected or still in flight.

    Invariant: `outstanding` and the masks in `settled` are disjoint.
    """

    __slots__ = (
        "deadline",
        "granted_ms",
        "offsets",
        "origin",
        "outstanding",
        "producer_id",
        "secret",
        "settled",
        "worker",
    )

    def __init__(
        self, worker: str, secret: bytes, deadline: int, offsets: array[int], producer_id: ProducerId = NOBODY
    ) -> None:
        self.worker = worker
        self.secret = secret
        self.deadline = deadline
        """The log tick at which the lease ends. It is 0 if a transaction ends the lease, which then cannot be settled
        or extended.
        """
        self.producer_id = producer_id
        """The producer whose transaction ends the lease, or NOBODY if it is a worker's lease."""
        self.origin = LeaseId(0)
        """The lease from which this lease's single record was split off, or 0 if there is none."""
        self.granted_ms = 0
        """The wall-clock time of the entry that delivered the records, or 0 if the group does not record it."""
        self.offsets = offsets
        """The offsets of the leased records, in ascending order."""
        self.outstanding = (1 << len(offsets)) - 1
        """Mask of the positions that are not settled."""
        self.settled: dict[int, int] | None = None
        """Masks of positions by ``SettleKind`` or RESERVED. It is None until something is settled, to save memory."""

    def split_off(self, deadline: int, offsets: array[int], producer_id: ProducerId = NOBODY) -> Lease:
        """Return a new lease of the same consumer for records that are split off from this one."""
        part = Lease(self.worker, self.secret, deadline, offsets, producer_id)
        part.granted_ms = self.granted_ms
        return part

    def position(self, offset: int) -> int | None:
        """Return the position of `offset` in the lease, or None if it is not there."""
        at = bisect_left(self.offsets, offset)
        return at if at < len(self.offsets) and self.offsets[at] == offset else None

    def outstanding_mask(self, offsets: array[int]) -> int:
        """Return a bitmask with one bit for each of the ascending `offsets`, at its position in the lease. Return 0 if
        an offset is repeated or is not in flight under this lease.
        """
        first = bisect_left(self.offsets, offsets[0]) if offsets else 0
        if self.offsets[first : first + len(offsets)] == offsets:
            mask = (1 << len(offsets)) - 1 << first
        else:
            mask = sum(1 << position for position in set(map(self.position, offsets)) if position is not None)
        return mask if (mask & self.outstanding).bit_count() == len(offsets) else 0

    def settle(self, mask: int, kind: int | None) -> None:
        """Record the outcome `kind`, such as acknowledged or released, for the in-flight records that the bitmask
        `mask` selects. If `kind` is None, they moved to another lease and no outcome is recorded.
        """
        self.outstanding &= ~mask
        if kind is None:
            return
        if self.settled is None:
            self.settled = {}
        self.settled[kind] = self.settled.get(kind, 0) | mask

    def is_settled(self, position: int, kind: int) -> bool:
        return bool((self.settled or {}).get(kind, 0) >> position & 1)

    def in_flight_offsets(self) -> list[int]:
        """Return the offsets that are still in flight, in ascending order."""
        mask = self.outstanding
        if mask == (1 << len(self.offsets)) - 1:
            return self.offsets.tolist()
        return [offset for position, offset in enumerate(self.offsets) if mask >> position & 1]

    def encode(self) -> bytes:
        """Serialise the lease for storage as the protobuf message ``QueueLeaseRow``. Its storage key is the
        lease id.
        """
        settled = (self.settled or {}).get
        return queues_pb2.QueueLeaseRow(
            worker=self.worker,
            secret=self.secret,
            deadline=self.deadline,
            offsets=self.offsets,
            outstanding=to_bytes(self.outstanding),
            acked=to_bytes(settled(SettleKind.ACK, 0)),
            released=to_bytes(settled(SettleKind.RELEASE, 0)),
            retried=to_bytes(settled(SettleKind.RETRY, 0)),
            parked=to_bytes(settled(SettleKind.PARK, 0)),
            reserved=to_bytes(settled(RESERVED, 0)),
            producer_id=self.producer_id,
            origin=self.origin,
            granted_ms=self.granted_ms,
        ).SerializeToString()

    @classmethod
    def decode(cls, value: bytes) -> Lease:
        """Decode a stored lease. Raises ValueError or DecodeError if it is invalid."""
        row = queues_pb2.QueueLeaseRow.FromString(value)
        lease = cls(row.worker, row.secret, row.deadline, array("Q", row.offsets), ProducerId(row.producer_id))
        lease.origin = LeaseId(row.origin)
        lease.granted_ms = row.granted_ms
        lease.outstanding = int.from_bytes(row.outstanding, "little")
        stored = {
            SettleKind.ACK: row.acked, SettleKind.RELEASE: row.released,
            SettleKind.RETRY: row.retried, SettleKind.PARK: row.parked, RESERVED: row.reserved,
        }  # fmt: skip
        lease.settled = {kind: int.from_bytes(mask, "little") for kind, mask in stored.items() if mask} or None
        masks = [lease.outstanding, *(lease.settled or {}).values()]
        if max(masks) >> len(lease.offsets) or list(lease.offsets) != sorted(set(lease.offsets)):
            raise ValueError(
                "a stored lease has unsorted or duplicate offsets, or refers to records that it does not hold"
            )
        if lease.origin and len(lease.offsets) != 1:
            raise ValueError(
                "a stored lease that gives one message a separate deadline must hold one record, not "
                f"{len(lease.offsets)}"
            )
        if len(lease.secret) != SECRET_BYTES:
            raise ValueError(f"a stored lease has a secret with an invalid length of {len(lease.secret)} bytes")
        return lease


class Leases:
    """The leases of a queue group, indexed by lease id."""

    def __init__(self) -> None:
        self._leases: dict[LeaseId, Lease] = {}
        self._workers: dict[str, str] = {}
        """The interned worker names, so that each is in memory once however many leases the worker has."""
        # Heaps. Outdated items are skipped when they come to the top.
        self._ends: list[tuple[int, LeaseId]] = []
        """(deadline, number) of every lease."""
        self._due: list[tuple[int, LeaseId]] = []
        """Like `_ends`, for leases with outstanding records."""
        self._settled: list[LeaseId] = []
        self._settled_count = 0
        self.outstanding = 0
        """The number of leased records."""
        self.holders = Counter[str]()
        """The number of leases with outstanding records per worker. Workers with none are left out."""
        self.moved: dict[LeaseId, dict[int, LeaseId]] = {}
        """The leases of records that have their own deadline, by original lease and offset."""
        self._transaction_leases: dict[ProducerId, dict[LeaseId, Lease]] = {}
        """Leases that end with a producer's transaction."""
        self.reserved_records = Counter[ProducerId]()
        """The number of records in each producer's reserved leases."""
        self.changed: set[LeaseId] = set()

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[tuple[LeaseId, Lease]]:
        """Iterate over the leases in order of id."""
        return iter(sorted(self._leases.items(), key=lambda item: item[0]))

    def get(self, lease_id: LeaseId) -> Lease | None:
        return self._leases.get(lease_id)

    def find_live(self, lease_id: LeaseId, secret: bytes, log_tick: int) -> Lease | None:
        """Return the lease with this id and secret, or None if there is none. A lease past its deadline counts as gone,
        even if its records have not been requeued yet.
        """
        lease = self._leases.get(lease_id)
        return None if lease is None or lease.origin or lease.secret != secret or lease.deadline <= log_tick else lease

    def find_lease_of_record(
        self, lease_id: LeaseId, secret: bytes, offset: int, log_tick: int
    ) -> tuple[LeaseId, Lease | None]:
        """Return the id and lease that now hold the record, even if it was split off from its original lease.

        The lease is None as in ``find_live``.
        """
        own_id = self.moved.get(lease_id, {}).get(offset)
        if own_id is None:
            return lease_id, self.find_live(lease_id, secret, log_tick)
        holding_lease = self._leases[own_id]
        return own_id, holding_lease if holding_lease.secret == secret and holding_lease.deadline > log_tick else None

    def add(self, lease_id: LeaseId, lease: Lease) -> None:
        lease.worker = self._workers.setdefault(lease.worker, lease.worker)
        self._leases[lease_id] = lease
        self.outstanding += lease.outstanding.bit_count()
        if lease.origin:
            self.moved.setdefault(lease.origin, {})[lease.offsets[0]] = lease_id
        if lease.producer_id:
            self._transaction_leases.setdefault(lease.producer_id, {})[lease_id] = lease
            self.reserved_records[lease.producer_id] += len(lease.offsets)
        else:
            self._push_deadline(lease_id, lease)
        if lease.outstanding == 0:
            self._note_settled(lease_id)
        else:
            self.holders[lease.worker] += 1
        self.changed.add(lease_id)

    def settle(self, lease_id: LeaseId, lease: Lease, mask: int, kind: int | None) -> None:
        """Record the outcome `kind`, such as acknowledged or released, for the in-flight records of a lease that the
        bitmask `mask` selects. A limited number of leases with nothing left in flight is remembered, and the oldest is
        dropped beyond that.
        """
        lease.settle(mask, kind)
        self.outstanding -= mask.bit_count()
        self.changed.add(lease_id)
        if lease.outstanding == 0:
            self._release_holder(lease)
            self._note_settled(lease_id)

    def extend(self, lease_id: LeaseId, lease: Lease, deadline: int) -> None:
        lease.deadline = deadline
        self._push_deadline(lease_id, lease)
        self.changed.add(lease_id)

    def next_deadline(self) -> int | None:
        """Return the earliest deadline of a lease with records in flight, on the log's monotonic clock."""
        while self._due:
            deadline, lease_id = self._due[0]
            lease = self._leases.get(lease_id)
            if lease is not None and lease.deadline == deadline and lease.outstanding:
                return deadline
            heappop(self._due)
        return None

    def expire(self, log_tick: int, most: int) -> list[Lease]:
        """Remove and return the leases that have expired by the time `log_tick`, ordered by deadline and id.

        It stops once the removed leases have `most` unsettled records in total.
        """
        over: list[Lease] = []
        while most > 0 and self._ends and self._ends[0][0] <= log_tick:
            deadline, lease_id = heappop(self._ends)
            lease = self._leases.get(lease_id)
            if lease is None or lease.deadline != deadline:
                continue
            self._forget(lease_id, lease)
            over.append(lease)
            most -= max(1, lease.outstanding.bit_count())
        return over

    def leases_in_transaction(self, producer_id: ProducerId) -> Collection[Lease]:
        """Return the leases whose records were acknowledged in this producer's open transaction."""
        return self._transaction_leases.get(producer_id, {}).values()

    def pop_transaction_leases(self, producer_id: ProducerId) -> list[Lease]:
        """Remove the leases of this producer's transaction, and return them in order of lease id."""
        over = sorted(self._transaction_leases.pop(producer_id, {}).items(), key=lambda item: item[0])
        del self.reserved_records[producer_id]
        for lease_id, lease in over:
            self._forget(lease_id, lease)
        return [lease for _, lease in over]

    def _push_deadline(self, lease_id: LeaseId, lease: Lease) -> None:
        end = (lease.deadline, lease_id)
        heappush(self._ends, end)
        heappush(self._due, end)

    def _note_settled(self, lease_id: LeaseId) -> None:
        self._settled_count += 1
        heappush(self._settled, lease_id)
        while self._settled_count > SETTLED_MAX:
            oldest = heappop(self._settled)
            lease = self._leases.get(oldest)
            if lease is not None:
                self._forget(oldest, lease)
        if len(self._settled) > 2 * SETTLED_MAX:
            self._settled = [lease_id for lease_id in sorted(self._settled) if lease_id in self._leases]

    def _forget(self, lease_id: LeaseId, lease: Lease) -> None:
        del self._leases[lease_id]
        if lease.origin:
            del self.moved[lease.origin][lease.offsets[0]]
            if not self.moved[lease.origin]:
                del self.moved[lease.origin]
        self.outstanding -= lease.outstanding.bit_count()
        if lease.outstanding:
            self._release_holder(lease)
        else:
            self._settled_count -= 1
        self.changed.add(lease_id)
        if len(self._ends) > 2 * len(self._leases) + SETTLED_MAX:
            self._ends = sorted(end for end in self._ends if self._is_current_deadline(end))
            self._due = sorted(end for end in self._due if self._is_current_deadline(end))
        if len(self._workers) > 2 * len(self._leases) + SETTLED_MAX:
            self._workers = {lease.worker: lease.worker for lease in self._leases.values()}

    def _release_holder(self, lease: Lease) -> None:
        self.holders[lease.worker] -= 1
        if not self.holders[lease.worker]:
            del self.holders[lease.worker]

    def _is_current_deadline(self, end: tuple[int, LeaseId]) -> bool:
        lease = self._leases.get(end[1])
        return lease is not None and lease.deadline == end[0]


def to_bytes(mask: int) -> bytes:
    """Encode a mask in as few bytes as possible, little-endian."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


# -- limits: drain rate and circuit breaker ----------------------------------------------------------------------------


_RECORD = 1000
"""The number of tokens that one record costs. A rate of n records per second adds n tokens per millisecond. If k
partitions share the rate, a record costs k times as much in each.
"""
BURST_MS = 100
"""The bucket keeps the unused tokens of at most this many milliseconds."""


class DeliveryRateLimit(NamedTuple):
    """A queue group's delivery rate limit: `per_s` records per second (at least 1), split over `parts` partitions."""

    per_s: int
    parts: int = 1

    @property
    def record(self) -> int:
        """The cost of delivering one record, in tokens of the rate limiter's bucket."""
        return _RECORD * self.parts


class TokenBucket:
    """A token bucket that limits a queue group's delivery rate in one partition. Initially, the buckets of all
    partitions together hold enough tokens for one record.
    """

    __slots__ = ("tick", "tokens")

    def __init__(self, tokens: int = _RECORD, tick: int = 0) -> None:
        self.tokens = tokens
        self.tick = tick
        """The log tick at which the tokens were counted."""

    def available_tokens(self, rate: DeliveryRateLimit, log_tick: int) -> int:
        """Return how many records may be leased at the time `log_tick`."""
        return self._tokens_at(rate, log_tick) // rate.record

    def take(self, rate: DeliveryRateLimit, log_tick: int, count: int) -> None:
        """Consume the tokens for delivering `count` records, which ``available_tokens`` must have permitted."""
        self.tokens = self._tokens_at(rate, log_tick) - count * rate.record
        self.tick = log_tick

    def next_available_tick(self, rate: DeliveryRateLimit) -> int:
        """Return the earliest time, on the log's monotonic clock, at which the bucket has enough tokens to deliver a
        record.
        """
        return self.tick + max(0, -(-(rate.record - self.tokens) // rate.per_s))

    def _tokens_at(self, rate: DeliveryRateLimit, log_tick: int) -> int:
        return min(self.tokens + (log_tick - self.tick) * rate.per_s, max(rate.record, rate.per_s * BURST_MS))


class Breaker:
    """The circuit breaker of a queue group: it opens after a number of failures in a row. After its pause one record at
    a time is leased, until one is acknowledged.
    """

    __slots__ = ("failures", "until")

    def __init__(self, failures: int = 0, until: int = 0) -> None:
        self.failures = failures
        """The number of consecutive failures."""
        self.until = until
        """The log tick until which nothing is leased, or 0 if the breaker has not opened since the last success."""

    def note_success(self) -> None:
        """Record an acknowledgement, which closes the breaker."""
        self.failures = self.until = 0

    def count(self, failures: int) -> None:
        """Record failures without opening the breaker."""
        self.failures = min(self.failures + failures, 2**31)

    def note_failure(self, limit: int, log_tick: int, pause_ms: int) -> bool:
        """Record a failure, and return whether it opened the breaker. With a `limit` of 0 the breaker never opens."""
        self.count(1)
        if limit == 0 or self.failures < limit or log_tick < self.until:
            return False
        self.until = log_tick + pause_ms
        return True

    def allowed_count(self, log_tick: int, leased: int, wanted: int) -> int:
        """Return how many of `wanted` records the circuit breaker lets through: all if it is closed, none during its
        pause, and afterwards one trial record if no others are in flight (`leased`).
        """
        if self.until == 0:
            return wanted
        if log_tick < self.until or leased:
            return 0
        return min(wanted, 1)
