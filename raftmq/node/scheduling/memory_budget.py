"""The memory budget of a node.

    capacity  |######## fixed ########|#### in flight ####|          free          |
               interpreter, RocksDB,    requests, waiting batches, reads and
               caches, logs: measured   unsent responses: counted as they come and go

*Fixed* memory is what the process uses beyond the counted bytes. The rest is for what is in flight. Freed memory may
stay with the process, and then looks fixed although it is reused. So a sixteenth of the capacity is always left,
whatever the measurement says.

The budget *steers* through `Reservation`: reads get smaller, and then reads and sockets wait. A user may reserve more
for a purpose only while it holds less for that purpose than is free, like a queue in the shared buffer of a switch
(Choudhury and Hahne, 1998). So one user takes at most half, and always leaves something to the next.

Waiting for memory is safe because its holders can finish. Two kinds cannot. Writes that wait for a queue get only a
small part of a share (``blocked_writes``, `Purpose.BLOCKED`), and a client that has stopped in the middle of a transfer
is disconnected when others wait (``transfers``).

The budget also *rejects* requests that have nowhere to wait. The *state* of partitions
(message ids, producers, dead letters and so on) is a part of the fixed memory that stays after a call. When it has
filled the rest of the capacity, leaders reject the batches that would add to it.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter, deque
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple, NoReturn

import structlog

from raftmq.errors import MemoryPressure
from raftmq.node.scheduling.load_history import Client
from raftmq.node.scheduling.scheduler import Flow, current_flow
from raftmq.node.scheduling.transfers import Transfer

RETRY_AFTER_MS = 500
LEAST_SHARE = 16
MARGIN_SHARE = 6
"""Requests leave the capacity divided by this to the allocator's gaps, and to the requests that are still arriving."""
STATE_SHARE = 4
"""The state of partitions may always take the capacity divided by this, because caches can make a process look full."""
SMALL_STATE_BYTES = 256 * 1024
"""A partition with less state accepts everything, so that a full node can still move dead letters to another topic."""
SMALL_BYTES = 32 * 1024
"""A connection may always reserve this much in total, so heartbeats and small messages never wait for memory."""
COPIES = 3
"""A message on its way to a queue is in memory as a record, in a batch, and in a request or a log entry."""
UNCOUNTED_BYTES = 4_096
"""A response of at most this size needs no reservation."""
MODEST_SHARE = 256
"""A user who holds less than the capacity divided by this gets memory even when the others have used up theirs."""
READ_SHARE = 16
"""A read takes at most what its user may still reserve, divided by this."""
TRANSACTIONS_SHARE = 16
"""Large transactions begin only within the capacity divided by this, because open ones cannot wait for memory."""
BLOCKED_SHARE = 4
"""The publishers of blocked queues are held back so that their messages take less than the capacity divided by this."""
BLOCKED_AFTER_S = 1.0
"""A message or a copy that is not stored after this time counts as blocked."""
OVERDRAFT_WAIT_S = 5.0
"""How long a large reservation waits at most for the node to have that much memory left."""
STALL_CHECK_S = 1.0
RETRY_S = 0.01
"""How often reservations that wait are checked. Memory is freed in too many places to be notified of it."""
MEASURE_EVERY_BYTES = 8 * 1024 * 1024
"""The process is measured again when this much has been counted, because it can grow by a lot within a second."""
_NOBODY = Client("", "background tasks")

_log = structlog.get_logger(__name__)


class Purpose(StrEnum):
    """What memory in flight is used for."""

    REQUESTS = "requests"
    """Requests that are arriving or being handled."""
    PUBLISHES = "publishes"
    """AMQP and SQS messages on their way to their queues. AMQP's stay in memory if a leader rejects them."""
    COPIES = "copies"
    """The copies that the node makes of a message for its queues or topics, during one attempt to store them."""
    BLOCKED = "blocked"
    """AMQP messages and copies that wait for a full or unavailable queue, or for memory to receive their remainder."""
    TRANSACTIONS = "transactions"
    """AMQP messages that wait for their commit."""
    READS = "reads"
    """Batches that were read for queues, and are not decoded yet."""
    RESPONSES = "responses"
    """Records from their read until the client has received them."""
    SESSIONS = "sessions"
    """Kafka's fetch sessions and share sessions."""


class _Waiter(NamedTuple):
    reservation: Reservation
    size: int
    granted: asyncio.Future[None]
    since_s: float


class MemoryBudget:
    """Limits the memory in flight. ``others`` returns the bytes of log entries that wait for a disk or a quorum."""

    def __init__(self, capacity: int = 0, others: Callable[[], int] = lambda: 0) -> None:
        self.capacity = capacity or sys.maxsize
        """The memory that the process must stay within: the configured limit, or what the system offers."""
        self.resident = 0
        """The resident size at the last measurement, or 0 before the first."""
        self.state_bytes = 0
        """The estimated size of the state of all partitions on this node."""
        self.is_full = False
        """Whether that state must not grow, as of the last measurement."""
        self.refused = 0
        self.by_purpose = dict.fromkeys(Purpose, 0)
        self.ceilings: dict[Purpose, int] = {}
        """Lower limits for the reservations of single purposes."""
        self.others = others
        self.measure: Callable[[], None] = lambda: None
        """Takes a measurement, and passes it to ``observe``."""
        self._counted_in_flight_bytes = 0
        self._bytes_since_measurement = 0
        self._baseline_bytes = 0
        self._idle_baseline_bytes = 0
        """The fixed memory when little was last in flight. Memory that is reserved but not allocated would hide it."""
        self._reserved_bytes_by_user: dict[tuple[str, Purpose], int] = {}
        self._reservations: dict[Reservation, None] = {}
        self._waiting_reservations: dict[tuple[str, Purpose], deque[_Waiter]] = {}
        self._awaited_bytes = 0
        """The largest reservation that is next in its line. New requests leave room for it."""
        self._next_stall_check_s = 0.0

    @property
    def used_bytes(self) -> int:
        """Number of bytes in flight."""
        return self._counted_in_flight_bytes + self.others()

    @property
    def allowed_bytes(self) -> int:
        """Number of bytes that may be in flight now."""
        return max(self.capacity - self._baseline_bytes, self.capacity // LEAST_SHARE)

    @property
    def blocked_bytes_max(self) -> int:
        return min(self.capacity // BLOCKED_SHARE, self.ceilings.get(Purpose.BLOCKED, self.capacity))

    @property
    def blocked_bytes_left(self) -> int:
        return self.blocked_bytes_max - self.by_purpose[Purpose.BLOCKED]

    @property
    def may_block(self) -> bool:
        """Whether another blocked message may leave its user's share.

        A queue turns out to be stuck only when it has a message, so many stuck queues can exceed `blocked_bytes_max`.
        They may take up to half of what may be in flight. After that, their users' publishers have to wait.
        """
        return self.blocked_bytes_left > 0 or self.by_purpose[Purpose.BLOCKED] < self.allowed_bytes // 2

    def observe(self, resident: int) -> None:
        """Record the process's resident size in bytes."""
        self.resident = resident
        self._bytes_since_measurement = 0
        used = self.used_bytes
        if used <= self.capacity // LEAST_SHARE:
            self._idle_baseline_bytes = max(0, resident - used)
        self._baseline_bytes = max(resident - used, min(resident, self._idle_baseline_bytes))
        has_no_room = self._baseline_bytes > self.capacity - self.capacity // LEAST_SHARE
        self.is_full = has_no_room and self.state_bytes > self.capacity // STATE_SHARE

    @property
    def is_tight(self) -> bool:
        """Whether the node is low on memory: the process uses over three quarters of its capacity, not counting what is
        in flight, or a large reservation waits because it does not fit.
        """
        return self._baseline_bytes > self.capacity * 3 // 4 or self._is_overdraft(self._awaited_bytes)

    def take(self, size: int, purpose: Purpose = Purpose.REQUESTS) -> None:
        """Count `size` more bytes as in flight. The caller must release them later with ``release``."""
        self._counted_in_flight_bytes += size
        self.by_purpose[purpose] += size

    def release(self, size: int, purpose: Purpose = Purpose.REQUESTS) -> None:
        self._counted_in_flight_bytes -= size
        self.by_purpose[purpose] -= size
        assert self.by_purpose[purpose] >= 0, "more was given back than taken"
        self._bytes_since_measurement += size
        if self._bytes_since_measurement > MEASURE_EVERY_BYTES:
            self._bytes_since_measurement = 0
            self.measure()

    # -- rejecting ---------------------------------------------------------------------------------------------------

    @property
    def request_bytes_max(self) -> int:
        """How much may be in flight when a request is admitted, apart from unread responses and blocked messages."""
        unfinished = self.by_purpose[Purpose.RESPONSES] + self.by_purpose[Purpose.BLOCKED]
        left = self.allowed_bytes - unfinished - self._awaited_bytes - self.capacity // MARGIN_SHARE
        return max(min(left, self.capacity // 2), self.capacity // LEAST_SHARE)

    def has_room(self, size: int, *, is_admitted: bool = False) -> bool:
        """Return whether a request of `size` bytes fits. A single one of any size fits if no other is in flight.

        Unread responses and blocked messages cannot keep producers out, and a reserve is kept for small requests and
        for users who hold little. If the request `is_admitted` and needs room for its log entry, publishes and copies
        do not count: they may all be waiting for the same. It always fits if no other entry waits.
        """
        if is_admitted and not self.others():
            return True
        unfinished = self.by_purpose[Purpose.RESPONSES] + self.by_purpose[Purpose.BLOCKED]
        least = self.capacity // LEAST_SHARE
        used = self.used_bytes - unfinished
        if is_admitted:
            used -= self.by_purpose[Purpose.PUBLISHES] + self.by_purpose[Purpose.COPIES]
        allowed = self.request_bytes_max
        if not used or used + size <= allowed:
            return True
        flow = current_flow()
        is_modest = size <= SMALL_BYTES or (flow is not None and self._may_use_reserve(flow.client.user, size))
        return is_modest and used + size <= allowed + least // 2

    def _may_use_reserve(self, user: str, size: int) -> bool:
        """Return whether a user who gets `size` more bytes still has so little that it may use the reserve."""
        held = sum(self._reserved_bytes_by_user.get((user, purpose), 0) for purpose in Purpose)
        return held + size <= self.capacity // MODEST_SHARE

    def check(self, size: int, *, is_admitted: bool = False) -> None:
        """Raise MemoryPressure if there is no room for a request of `size` bytes."""
        if not self.has_room(size, is_admitted=is_admitted):
            used, allowed = self.used_bytes, self.request_bytes_max
            self.reject(
                f"this node is low on memory: calls in flight use {used} of the {allowed} bytes allowed",
                used=used,
                allowed=allowed,
            )

    def check_state_may_grow(self, partition_bytes: int) -> None:
        """Raise MemoryPressure unless the state of a partition, which takes `partition_bytes`, may grow."""
        if self.is_full and partition_bytes >= SMALL_STATE_BYTES:
            self.reject(
                f"this node is at its memory limit of {self.capacity} bytes: message ids, keys, producers and queued "
                f"messages take {self.state_bytes} bytes, {partition_bytes} of them in this partition. Let them "
                "expire or be consumed, or raise limits.memory_bytes",
                state=self.state_bytes,
                partition=partition_bytes,
            )

    def reject(self, message: str, **sizes: int) -> NoReturn:
        """Count a rejected request, and raise MemoryPressure with `sizes` and the limit as its metadata."""
        self.refused += 1
        metadata = {name: str(size) for name, size in (sizes | {"limit": self.capacity}).items()}
        raise MemoryPressure(message, retry_after_ms=RETRY_AFTER_MS, metadata=metadata)

    # -- steering ----------------------------------------------------------------------------------------------------

    def reserved_bytes_by_client(self) -> dict[Client, int]:
        """Return the memory that is reserved for each client."""
        held: Counter[Client] = Counter()
        for reservation in self._reservations:
            held[reservation.client] += reservation.size
        return dict(held)

    def longest_wait_s(self) -> float:
        """Return how long the oldest of the waiting reservations has waited, or 0 if none waits."""
        if not self._waiting_reservations:
            return 0.0
        return asyncio.get_running_loop().time() - min(
            waiters[0].since_s for waiters in self._waiting_reservations.values()
        )

    def _reservable_bytes(self, purpose: Purpose) -> int:
        """Return what may still be reserved. Half of the capacity is kept for caches, which grow with the load."""
        free = min(self.allowed_bytes, self.capacity // 2) - self.used_bytes
        if purpose is Purpose.TRANSACTIONS:
            free = min(free, self.capacity // TRANSACTIONS_SHARE - self.by_purpose[purpose])
        return min(free, self.ceilings[purpose] - self.by_purpose[purpose]) if purpose in self.ceilings else free

    def _headroom(self, key: tuple[str, Purpose]) -> int:
        return self._reservable_bytes(key[1]) - self._reserved_bytes_by_user.get(key, 0)

    def _may_grow(self, key: tuple[str, Purpose], size: int, waited_s: float = 0.0) -> bool:
        """Return whether a user's reservations for a purpose may grow by `size` bytes.

        The first for a purpose may, so that work which holds memory for one purpose and needs some for another can
        finish. One that is larger than all free memory may when little else is reserved. But if either would take the
        node beyond its capacity, it first waits a while for requests to end and caches to shrink.
        """
        if waited_s < OVERDRAFT_WAIT_S and self._is_overdraft(size):
            return False
        reserved = self.by_purpose[key[1]]
        fits = size <= self._reservable_bytes(key[1]) or reserved < self.allowed_bytes // 4
        if not reserved or (fits and self._headroom(key) > 0):
            return True
        return (
            self._may_use_reserve(key[0], size)
            and self.used_bytes + size <= self.allowed_bytes + self.capacity // LEAST_SHARE // 2
        )

    def _is_overdraft(self, size: int) -> bool:
        """Return whether `size` is large and does not fit, by the count or by the measurement, which falls later."""
        if size <= self.capacity // LEAST_SHARE:
            return False
        return self.used_bytes + size > self.allowed_bytes or self.resident + size > self.capacity

    def _enqueue(self, reservation: Reservation, size: int, *, is_first: bool) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        if not self._waiting_reservations:
            loop.call_later(RETRY_S, self._grant_waiting_reservations)
        waiter = _Waiter(reservation, size, loop.create_future(), loop.time())
        waiters = self._waiting_reservations.setdefault(reservation.key, deque())
        waiters.insert(0 if is_first else len(waiters), waiter)
        return waiter.granted

    def _grant_waiting_reservations(self) -> None:
        """Serve each user's waiting reservations in order, beginning with the user that holds least."""
        loop = asyncio.get_running_loop()
        self._awaited_bytes = 0
        for key in sorted(self._waiting_reservations, key=lambda key: self._reserved_bytes_by_user.get(key, 0)):
            waiters = self._waiting_reservations[key]
            while waiters:
                reservation, size, granted, since_s = waiters[0]
                if not granted.done():
                    if not self._may_grow(key, size, loop.time() - since_s):
                        self._awaited_bytes = max(self._awaited_bytes, size)
                        break
                    assert not reservation.size, "a reservation has grown while it was waiting"
                    reservation.resize(size)
                    granted.set_result(None)
                waiters.popleft()
            if not waiters:
                del self._waiting_reservations[key]
        if self._waiting_reservations:
            loop.call_later(RETRY_S, self._grant_waiting_reservations)
            if self._is_overdraft(self._awaited_bytes):
                self.measure()
            if loop.time() >= self._next_stall_check_s:
                self._next_stall_check_s = loop.time() + STALL_CHECK_S
                self._close_stalled_connections()

    def _close_stalled_connections(self) -> None:
        """Close those of users who hold at least as much for a purpose as somebody who waits for it."""
        held = self._reserved_bytes_by_user.copy()
        least_held: dict[Purpose, int] = {}
        for key in self._waiting_reservations:
            least_held[key[1]] = min(held.get(key, 0), least_held.get(key[1], sys.maxsize))
        for reservation in list(self._reservations):
            transfer, flow = reservation.transfer, reservation._flow
            if transfer is None or flow is None or reservation.size <= SMALL_BYTES:
                continue
            if held[reservation.key] >= least_held.get(reservation.key[1], sys.maxsize) and transfer.is_stalled(flow):
                if transfer.closes_connection:
                    _log.warning("stalled connection closed", **flow.client._asdict(), held_bytes=reservation.size)
                reservation.transfer = None
                transfer.close()


class Reservation:
    """The memory that one request or connection holds for one purpose, until ``release`` or the end of ``with``.

    It belongs to `flow`, by default that of the running step.
    """

    __slots__ = ("_budget", "_flow", "_purpose", "_task", "_user_and_purpose", "size", "transfer")

    def __init__(self, budget: MemoryBudget, purpose: Purpose, flow: Flow | None = None) -> None:
        self._budget = budget
        self._purpose = purpose
        self._flow = flow or current_flow()
        self._user_and_purpose = "", purpose
        self._task: asyncio.Task[object] | None = None
        """The task that is inside its ``with`` block."""
        self.size = 0
        self.transfer: Transfer | None = None
        """Set this if only the client can let the memory go."""

    @property
    def client(self) -> Client:
        return _NOBODY if self._flow is None else self._flow.client

    @property
    def key(self) -> tuple[str, Purpose]:
        """The user and the purpose. Memory stays with the user who reserved it, even if the client logs in again."""
        return self._user_and_purpose if self.size else (self.client.user, self._purpose)

    def resize(self, size: int) -> None:
        """Count `size` bytes from now on, whether or not they fit. Use it for memory that is already allocated."""
        budget = self._budget
        change = size - self.size
        if not change:
            return
        if not self.size:
            self._user_and_purpose = self.key
            budget._reservations[self] = None
        elif not size:
            del budget._reservations[self]
        self.size = size
        if self._flow is not None:
            self._flow.held_bytes += change
        if held := budget._reserved_bytes_by_user.pop(self._user_and_purpose, 0) + change:
            budget._reserved_bytes_by_user[self._user_and_purpose] = held
        if change > 0:
            budget.take(change, self._purpose)
        else:
            budget.release(-change, self._purpose)

    def release(self) -> None:
        self.resize(0)

    def fits(self, size: int) -> bool:
        """Return whether the reservation may have `size` bytes now."""
        more = size - self.size
        if more <= 0 or (size if self._flow is None else self._flow.held_bytes + more) <= SMALL_BYTES:
            return True
        return self.key not in self._budget._waiting_reservations and self._budget._may_grow(self.key, more)

    def try_resize(self, size: int) -> bool:
        if fits := self.fits(size):
            self.resize(size)
        return fits

    async def acquire(self, size: int, *, is_resuming: bool = False) -> None:
        """Resize the reservation as soon as `size` bytes fit. This is the only way to wait for memory.

        Neither the reservation nor its task holds memory of this purpose meanwhile. So whoever holds some does not wait
        for more of it, and a purpose of which nothing is held is always granted. That rules out deadlocks.

        Work that `is_resuming` has given up a reservation for bytes that it keeps. It goes first, so that nobody else
        is admitted in its place.
        """
        if self.try_resize(size):
            return
        self.release()
        task = asyncio.current_task()
        held = (other for other in self._budget._reservations if other._task is task)
        assert all(other._purpose is not self._purpose for other in held), "a task waits for memory that it holds"
        await self._budget._enqueue(self, size, is_first=is_resuming)

    def affordable_bytes(self, wanted: int) -> int:
        """Return how many of `wanted` bytes to read. That gets less as memory gets short."""
        return min(wanted, max(self.size, SMALL_BYTES // 2, self._budget._headroom(self.key) // READ_SHARE))

    def __enter__(self) -> Reservation:
        self._task = asyncio.current_task()
        return self

    def __exit__(self, *_: object) -> None:
        self._task = None
        self.resize(0)


class CopyReservation:
    """An asynchronous context manager within which a message of `size` bytes is copied for one topic, and stored.

    Whatever fans a message out makes each copy in such a block, so the copies are made as fast as memory allows. Leave
    the block before waiting for a retry. A copy that its topic keeps waiting counts as blocked, and lets others pass.
    """

    __slots__ = ("_budget", "_memory", "_size", "_timer")

    def __init__(self, budget: MemoryBudget, size: int) -> None:
        self._budget = budget
        self._memory = Reservation(budget, Purpose.COPIES) if size > UNCOUNTED_BYTES else None
        self._size = COPIES * size

    async def __aenter__(self) -> None:
        if self._memory is not None:
            try:
                await self._memory.acquire(self._size)
            except asyncio.CancelledError:
                self._memory.release()  # it may have been granted just before
                raise
            self._timer = asyncio.get_running_loop().call_later(BLOCKED_AFTER_S, self._block, self._memory)

    def _block(self, memory: Reservation) -> None:
        if self._budget.may_block:
            self._memory = Reservation(self._budget, Purpose.BLOCKED, memory._flow)
            self._memory.resize(self._size)
            memory.release()

    async def __aexit__(self, *_: object) -> None:
        if self._memory is not None:
            self._timer.cancel()
            self._memory.release()
