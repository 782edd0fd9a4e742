"""Receive calls that are waiting for a lease, and calls that a client may retry because the response was lost.

Only the calls and their leases are kept, not the messages. All of this state ends with the leadership, and the next
leader finds the leases in its log (``inherited_leases``).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from math import inf
from typing import NamedTuple

from raftmq.common.ids import LeaseId, QueueId, Tick
from raftmq.core.partition.queues.commands import GRANT_MAX, Granted
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.errors import RaftmqError
from raftmq.node.queues.request_types import ReceiveRequest

REMEMBERED_MAX = 1_024
"""Number of the most recently ended calls per partition that can be retried."""
EXPIRY_PAUSE_MS = 1_000
"""Minimum interval between two passes that only remove calls that are too old to be retried."""
REMEMBERED_MS = 120_000
"""How long a call can be retried after it has ended, or after its last attempt."""


class ReceiveLease(NamedTuple):
    """The lease of a receive call."""

    granted: Granted
    secret: bytes

    def unsettled_part(self, state: QueueGroup | None, log_tick: int) -> ReceiveLease:
        """Return this without the records that were settled since, or leased to another worker."""
        lease = None if state is None else state.leases.find_live(self.granted.lease, self.secret, log_tick)
        held = set(lease.in_flight_offsets() if lease else ())
        return ReceiveLease(
            replace(self.granted, offsets=[at for at in self.granted.offsets if at in held]), self.secret
        )


NOTHING = ReceiveLease(Granted(LeaseId(0), 0, (), {}), b"")
Respond = Callable[[ReceiveLease | RaftmqError], None]
"""Called once with the outcome of one attempt of a receive call."""


@dataclass(eq=False, slots=True)
class PendingReceive:
    """A receive call, over all its attempts."""

    request: ReceiveRequest
    respond: Respond
    """The callback of its latest attempt."""
    horizon: int
    """The partition's readable end offset when the call arrived."""
    wall_ms: int
    """Its arrival time on the partition's wall clock."""
    arrived: Tick
    proposed: Tick
    """When its lease was proposed."""
    is_due: bool = False
    """Whether its wait has ended. It then gets the messages of a grant in flight, or none."""
    outcome: ReceiveLease | RaftmqError | None = None
    """None until the call has ended. It is NOTHING for a call that was abandoned."""

    def end(self, outcome: ReceiveLease | RaftmqError) -> None:
        assert self.outcome is None, "a call ends once"
        self.outcome = outcome
        self.respond(outcome)

    def is_over(self, now: Tick) -> bool:
        """Return whether the call has failed or its lease has expired."""
        if isinstance(self.outcome, ReceiveLease):
            return bool(self.outcome.granted.offsets) and now >= self.proposed + self.request.lease_ms
        return self.outcome is not None


class PendingReceives:
    """The waiting calls of one queue group, by the priority of their workers and then in order of arrival.

    Thousands of long polls may wait, so serving one call takes the same time however many others there are.

    A worker may stand for several consumers, such as all AMQP consumers of one node. It keeps its turn for as many
    messages as its weight, so that each consumer gets about the same share. No message is held back for a worker that
    is between two calls.
    """

    def __init__(self, calls: Iterable[PendingReceive] = ()) -> None:
        self._calls_by_priority: dict[int, OrderedDict[PendingReceive, None]] = {}
        """The calls of each priority, highest first."""
        self._weight_by_priority: dict[int, int] = {}
        """The total weight of each priority."""
        self._due: dict[PendingReceive, None] = {}
        self._turn_worker = ""
        self._messages_left_in_turn = 0
        self.wanted = 0
        """The number of messages that the calls ask for together."""
        for call in calls:
            self.append(call)

    def __bool__(self) -> bool:
        return bool(self._calls_by_priority)

    def __len__(self) -> int:
        return sum(map(len, self._calls_by_priority.values()))

    def __iter__(self) -> Iterator[PendingReceive]:
        return chain.from_iterable(self._calls_by_priority.values())

    def __contains__(self, call: PendingReceive) -> bool:
        return call in self._calls_by_priority.get(call.request.priority, ())

    def add(self, call: PendingReceive) -> None:
        """Add a waiting receive call. It goes ahead of the others of its priority if its worker's turn in the weighted
        round robin is not over yet.
        """
        if self._messages_left_in_turn > 0 and call.request.worker == self._turn_worker:
            self.appendleft(call)
        else:
            self.append(call)

    def append(self, call: PendingReceive) -> None:
        assert call.outcome is None, "only a call that has not ended can wait"
        priority = call.request.priority
        if priority not in self._calls_by_priority:
            self._calls_by_priority[priority], self._weight_by_priority[priority] = OrderedDict(), 0
            self._calls_by_priority = dict(sorted(self._calls_by_priority.items(), reverse=True))
        self._calls_by_priority[priority][call] = None
        self._weight_by_priority[priority] += call.request.weight
        self.wanted += call.request.messages
        if call.is_due:
            self._due[call] = None

    def appendleft(self, call: PendingReceive) -> None:
        self.append(call)
        self._calls_by_priority[call.request.priority].move_to_end(call, last=False)

    def remove(self, call: PendingReceive) -> None:
        priority = call.request.priority
        del self._calls_by_priority[priority][call]
        self._weight_by_priority[priority] -= call.request.weight
        if not self._calls_by_priority[priority]:
            del self._calls_by_priority[priority], self._weight_by_priority[priority]
        self._due.pop(call, None)
        self.wanted -= call.request.messages
        assert bool(self._calls_by_priority) == (self.wanted > 0)

    def shares(self, ready: int) -> Callable[[ReceiveRequest], int]:
        """Return a function that computes how many of the `ready` messages a receive call gets, in proportion to its
        worker's weight. A call that is alone at its priority gets as many as one lease allows."""
        weights = dict(self._weight_by_priority)

        def share(request: ReceiveRequest) -> int:
            total = weights[request.priority]
            return GRANT_MAX if total == request.weight else -(-ready * request.weight // total)

        return share

    def note_grant(self, request: ReceiveRequest, count: int) -> None:
        """Count leased messages toward the round-robin turn of the worker that received them."""
        if self._messages_left_in_turn <= 0 or request.worker != self._turn_worker:
            self._turn_worker = request.worker
            self._messages_left_in_turn = request.weight
        self._messages_left_in_turn -= count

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


class ReceiveRetries:
    """Remembers the receive calls of one partition and term by queue group and attempt id, so that retries are
    idempotent. A call that has not ended is never forgotten, because that of a subscription may wait for days."""

    def __init__(self) -> None:
        self._unended: dict[tuple[QueueId, str], PendingReceive] = {}
        self._calls: OrderedDict[tuple[QueueId, str], tuple[PendingReceive, Tick]] = OrderedDict()
        """Each ended call with the time of its end or its last attempt, oldest first."""

    def __len__(self) -> int:
        return len(self._unended) + len(self._calls)

    def add(self, queue: QueueId, call: PendingReceive, now: Tick) -> None:
        """Remember a new attempt of `call`."""
        if call.outcome is None:
            self._unended[queue, call.request.attempt_id] = call
        else:
            self._remember_ended((queue, call.request.attempt_id), call, now)

    def note_end(self, queue: QueueId, call: PendingReceive, now: Tick) -> None:
        key = queue, call.request.attempt_id
        if self._unended.pop(key, None) is not None:
            self._remember_ended(key, call, now)

    def _remember_ended(self, key: tuple[QueueId, str], call: PendingReceive, now: Tick) -> None:
        self._calls[key] = call, now
        if len(self._calls) > REMEMBERED_MAX:
            self._calls.popitem(last=False)

    def take(self, queue: QueueId, attempt_id: str, now: Tick) -> PendingReceive | None:
        """Remove and return the call with this attempt id. Return None if it is unknown or over."""
        key = queue, attempt_id
        call = self._unended.pop(key, None) or self._calls.pop(key, (None, 0))[0]
        return None if call is None or call.is_over(now) else call

    def forget(self, queue: QueueId, call: PendingReceive) -> None:
        """Forget a failed call, so that a retry counts as a new call."""
        key = queue, call.request.attempt_id
        if self._calls.get(key, (None, 0))[0] is call:
            del self._calls[key]

    def expire(self, now: Tick) -> float:
        """Forget the calls that were not repeated for REMEMBERED_MS, and return when to call this again."""
        while self._calls:
            if (ends := next(iter(self._calls.values()))[1] + REMEMBERED_MS) > now:
                return max(ends, now + EXPIRY_PAUSE_MS)
            self._calls.popitem(last=False)
        return inf
