"""A consumer's standing credit at the leader of its queue. This module does no I/O.

    NO_CREDIT ──credit──> WAITING ──lease committed──> ANSWERED ──taken──> WAITING, or NO_CREDIT
        └────────────────────┴────────────────────────────┴──> ENDED

A subscription is a series of receive calls that the leader begins automatically. It therefore shares the line of
waiting calls with all other workers, and one message wakes one of them.

Its leases are numbered, and the number is part of each call's attempt id. That makes recovery one rule: however a
subscription ends, the consumer goes on with the first number that it has not received. The leader, or its successor,
treats that as a retry and returns the same lease, so no later message overtakes one that was in flight.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from raftmq.errors import QueuePaused, RaftmqError
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.node.queues.pending_receives import NOTHING, PendingReceive, ReceiveLease
from raftmq.node.queues.request_types import ReceiveRequest


def attempt_id_of(series: str, number: int) -> str:
    """Return the attempt id of the lease with this number."""
    return f"{series}-{number}"


class Credit(NamedTuple):
    """How many more messages a consumer can take, and its place among the waiting workers."""

    messages: int
    weight: int
    priority: int


class State(Enum):
    NO_CREDIT = auto()
    WAITING = auto()
    """A call waits for messages, or for its lease to be committed."""
    ANSWERED = auto()
    """The call has an outcome, which the driver has yet to take."""
    ENDED = auto()


class Subscription:
    """`template` has what all calls share, with the series as its attempt id. `wake` asks the driver to call ``take``.

    Invariant: the messages of all leases together never exceed the credit that was added.
    """

    def __init__(
        self, leader: GroupLeader, template: ReceiveRequest, first_lease: int, wake: Callable[[], None]
    ) -> None:
        self.state = State.NO_CREDIT
        self._leader = leader
        self._template = template
        self._number = first_lease
        self._wake = wake
        self._credit = Credit(0, 1, 0)
        self._call: PendingReceive | None = None
        self._outcome: ReceiveLease | RaftmqError = NOTHING
        self._is_retry = False
        """Whether the call had ended before this subscription made it."""

    def add_credit(self, credit: Credit) -> None:
        """A waiting call keeps its place in the line, unless the priority changes. That ends the subscription."""
        before = self._credit
        self._credit = Credit(before.messages + credit.messages, credit.weight, credit.priority)
        if self.state is State.NO_CREDIT:
            self._ask()
        elif self.state is State.WAITING and credit.priority != before.priority:
            assert self._call is not None
            self._leader.end_wait(self._call)

    def take(self) -> ReceiveLease | None:
        """Return the lease that the call has got, and go on with ``advance`` or ``leave_lease``. Return None, and end,
        if the call has failed or was ended, or if a retry has taken it over."""
        assert self.state is State.ANSWERED
        leased = self._outcome
        if isinstance(leased, ReceiveLease) and leased.granted.offsets and self._own_call() is not None:
            return leased
        self.state = State.ENDED
        return None

    def advance(self, messages: int) -> None:
        """Begin the next call, now that the consumer was sent this many messages."""
        assert self.state is State.ANSWERED
        left, weight, priority = self._credit
        self._credit = Credit(left - messages, weight, priority)
        self._number += 1
        self._ask()

    def leave_lease(self) -> None:
        """End, and keep the lease for a retry of its call."""
        assert self.state is State.ANSWERED
        self.state = State.ENDED

    def cancel(self) -> bool:
        """End, and release a lease that was not taken. Return whether one is left for a retry instead.

        That is a lease which an earlier attempt has got. Its consumer may have received it since, if this subscription
        came over a link that the consumer has given up.
        """
        call = self._own_call() if self.state in (State.WAITING, State.ANSWERED) else None
        self.state = State.ENDED
        if call is None or self._is_retry:
            return call is not None
        self._leader.abandon(call)
        return False

    def _own_call(self) -> PendingReceive | None:
        """Return the latest call, unless a retry has taken it over."""
        return self._call if self._call is not None and self._call.respond == self._on_outcome else None

    def _ask(self) -> None:
        messages, weight, priority = self._credit
        self._call = None
        if messages <= 0:
            self.state = State.NO_CREDIT
            return
        template = self._template
        request = ReceiveRequest(
            template.worker,
            messages,
            template.bytes,
            template.lease_ms,
            attempt_id=attempt_id_of(template.attempt_id, self._number),
            reuses_id=True,
            weight=weight,
            priority=priority,
            wants_grace=template.wants_grace,
        )
        self.state = State.WAITING
        try:
            self._call = self._leader.receive(request, self._on_outcome)
        except QueuePaused as error:
            self._on_outcome(error.copy())
        self._is_retry = self.state is State.ANSWERED
        if self._is_retry:
            self._wake()

    def _on_outcome(self, outcome: ReceiveLease | RaftmqError) -> None:
        if self.state is State.WAITING:
            self._outcome = outcome
            self.state = State.ANSWERED
            if self._call is not None:  # otherwise ``_ask`` is still running
                self._wake()
