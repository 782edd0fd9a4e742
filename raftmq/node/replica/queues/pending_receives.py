"""Receive calls that are waiting for a lease, and calls that a client may retry because the response was lost.

Only the calls and their leases are kept, not the messages. All of this state ends with the leadership.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain

from raftmq.common.ids import LeaseId, QueueId
from raftmq.core.partition.queues.commands import GRANT_MAX, Granted
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.node.replica.queues.request_types import ReceiveRequest

REMEMBERED_MAX = 1_024
"""Number of the most recent calls per partition that can be retried."""
EXPIRY_PAUSE_S = 1.0
"""Minimum interval between two removals of calls that are too old to be retried."""
REMEMBERED_S = 120.0
"""How long after its last attempt a call can be retried. This is longer than any call takes."""
NOTHING = Granted(LeaseId(0), 0, (), {})


@dataclass(eq=False, slots=True)
class PendingReceive:
    """A call that waits for messages."""

    request: ReceiveRequest
    answer: asyncio.Future[tuple[Granted, bytes]]
    """The lease and its secret. Replaced when the client repeats the call."""
    proposed: float
    """When its lease was proposed, by the loop's clock."""
    horizon: int
    """The partition's readable end offset when the call arrived."""
    wall_ms: int
    """Its arrival time on the partition's wall clock."""
    arrived: float
    """Its arrival time on the event loop's clock."""
    is_due: bool = False
    """Whether its wait has ended. It then gets the messages of a grant in flight, or none."""
    is_abandoned: bool = False
    """Whether the caller has gone. A lease that is still granted to it is released."""

    @property
    def is_over(self) -> bool:
        """Whether the call has failed or its lease has expired."""
        if not self.answer.done():
            return False
        if self.answer.exception() is not None:
            return True
        granted, _ = self.answer.result()
        ends = self.proposed + self.request.lease_ms / 1000
        return bool(granted.offsets) and asyncio.get_running_loop().time() >= ends


class PendingReceives:
    """The waiting calls of one queue group, by the priority of their workers and then in order of arrival.

    Thousands of long polls may wait, so serving one call takes the same time however many others there are.

    A worker may stand for several consumers, such as all AMQP consumers of one node. It keeps its turn for as many
    messages as its weight, so that each consumer gets about the same share. No message is held back for a worker that
    is between two calls.
    """

    def __init__(self, calls: Iterable[PendingReceive] = ()) -> None:
        self._levels: dict[int, OrderedDict[PendingReceive, None]] = {}
        """The calls of each priority, highest first."""
        self._weights: dict[int, int] = {}
        """The total weight of each priority."""
        self._due: dict[PendingReceive, None] = {}
        self._turn_worker, self._turn_left = "", 0
        self.wanted = 0
        """The number of messages that the calls ask for together."""
        for call in calls:
            self.append(call)

    def __len__(self) -> int:
        return sum(map(len, self._levels.values()))

    def __iter__(self) -> Iterator[PendingReceive]:
        return chain.from_iterable(self._levels.values())

    def __contains__(self, call: PendingReceive) -> bool:
        return call in self._levels.get(call.request.priority, ())

    def add(self, call: PendingReceive) -> None:
        """Add a waiting receive call. It goes ahead of the others of its priority if its worker's turn in the weighted
        round robin is not over yet.
        """
        if self._turn_left > 0 and call.request.worker == self._turn_worker:
            self.appendleft(call)
        else:
            self.append(call)

    def append(self, call: PendingReceive) -> None:
        priority = call.request.priority
        if priority not in self._levels:
            self._levels[priority], self._weights[priority] = OrderedDict(), 0
            self._levels = dict(sorted(self._levels.items(), reverse=True))
        self._levels[priority][call] = None
        self._weights[priority] += call.request.weight
        self.wanted += call.request.messages
        if call.is_due:
            self._due[call] = None

    def appendleft(self, call: PendingReceive) -> None:
        self.append(call)
        self._levels[call.request.priority].move_to_end(call, last=False)

    def remove(self, call: PendingReceive) -> None:
        priority = call.request.priority
        del self._levels[priority][call]
        self._weights[priority] -= call.request.weight
        if not self._levels[priority]:
            del self._levels[priority], self._weights[priority]
        self._due.pop(call, None)
        self.wanted -= call.request.messages

    def shares(self, ready: int) -> Callable[[ReceiveRequest], int]:
        """Return a function that computes how many of the `ready` messages a receive call gets, in proportion to its
        worker's weight. A call that is alone at its priority gets as many as one lease allows."""
        weights = dict(self._weights)

        def share(request: ReceiveRequest) -> int:
            total = weights[request.priority]
            return GRANT_MAX if total == request.weight else -(-ready * request.weight // total)

        return share

    def note_grant(self, request: ReceiveRequest, count: int) -> None:
        """Count leased messages toward the round-robin turn of the worker that received them."""
        if self._turn_left <= 0 or request.worker != self._turn_worker:
            self._turn_worker, self._turn_left = request.worker, request.weight
        self._turn_left -= count

    def mark_due(self, call: PendingReceive) -> None:
        """Record that a receive call has finished waiting for messages and must be answered. The call may have left
        this collection already, if its lease request is in flight.
        """
        call.is_due = True
        if call in self:
            self._due[call] = None

    def due(self) -> list[PendingReceive]:
        """Return the calls whose wait has ended. A retry may have started a call's wait again."""
        self._due = {call: None for call in self._due if call.is_due}
        return list(self._due)


def still_leased(state: QueueGroup | None, granted: Granted, secret: bytes, log_tick: int) -> Granted:
    """Return the original lease result `granted` for a retried receive call, without the records that are no longer
    under that lease. Those records may have been acknowledged, rejected, or leased to another worker.
    """
    lease = None if state is None else state.leases.named(granted.lease, secret, log_tick)
    held = set(lease.open_offsets() if lease else ())
    return replace(granted, offsets=[offset for offset in granted.offsets if offset in held])


class ReceiveRetries:
    """Remembers the receive calls of one partition and term by queue group and attempt id, so that retries are
    idempotent."""

    def __init__(self) -> None:
        self._calls: OrderedDict[tuple[QueueId, str], tuple[PendingReceive, float]] = OrderedDict()
        """Each call with the time of its last attempt, oldest first."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, queue: QueueId, attempt_id: str, pending: PendingReceive) -> None:
        """Remember a call."""
        loop = asyncio.get_running_loop()
        self._calls[queue, attempt_id] = pending, loop.time()
        self._timer = self._timer or loop.call_later(REMEMBERED_S, self._expire)
        if len(self._calls) > REMEMBERED_MAX:
            self._calls.popitem(last=False)

    def repeat(self, queue: QueueId, attempt_id: str) -> PendingReceive | None:
        """Return the earlier receive call with this attempt id, so that a retry can take it over. Return None if it is
        unknown, has failed, or its lease has expired.

        If the call has completed, the retry gets the same result, or an empty one if the messages were released since.
        Otherwise the previous caller gets an empty result.
        """
        pending, _ = self._calls.pop((queue, attempt_id), (None, 0.0))
        if pending is None or pending.is_over:
            return None
        self.add(queue, attempt_id, pending)
        previous, pending.answer = pending.answer, asyncio.get_running_loop().create_future()
        pending.is_due = False
        if pending.is_abandoned:
            pending.answer.set_result((NOTHING, b""))
        elif previous.done():
            pending.answer.set_result(previous.result())
        else:
            previous.set_result((NOTHING, b""))
        return pending

    def forget(self, queue: QueueId, attempt_id: str, pending: PendingReceive) -> None:
        """Forget a failed call, so that a retry counts as a new call."""
        known, _ = self._calls.get((queue, attempt_id), (None, 0.0))
        if known is pending:
            del self._calls[queue, attempt_id]

    def forget_spent(self, queue: QueueId, attempt_id: str, state: QueueGroup | None, log_tick: int) -> None:
        """Forget the receive call with this attempt id if it has ended and none of its messages are still leased, so
        that a retry counts as a new call.
        """
        known, _ = self._calls.get((queue, attempt_id), (None, 0.0))
        if known is None or known.is_over:
            return
        if known.is_abandoned or (
            known.answer.done() and not still_leased(state, *known.answer.result(), log_tick).offsets
        ):
            del self._calls[queue, attempt_id]

    def close(self) -> None:
        """Cancel the timer, because the leadership has ended."""
        if self._timer is not None:
            self._timer.cancel()

    def _expire(self) -> None:
        """Forget calls that were not repeated for REMEMBERED_S, and set the timer for the oldest of the others."""
        loop, self._timer = asyncio.get_running_loop(), None
        while self._calls:
            left_s = next(iter(self._calls.values()))[1] + REMEMBERED_S - loop.time()
            if left_s > 0:
                self._timer = loop.call_later(max(left_s, EXPIRY_PAUSE_S), self._expire)
                return
            self._calls.popitem(last=False)
