"""Records the clients' requests and responses in a simulation that combines broker features on one topic.

Times are microseconds of virtual time.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raftmq import errors
from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.history.history import NEVER, Outcome

ID_HEADER = "id"
"""Every record has a unique id in this header, because a tombstone has no value to identify it by."""


class Message(NamedTuple):
    """Identifies a stored record."""

    id: int
    partition: int
    offset: int
    append_time_s: int
    """Tells apart the copies that a retry left in two topics of one name. It is in seconds because readers of
    compacted records get no finer time."""


class Position(NamedTuple):
    topic_id: int
    partition: int
    offset: int | None


def write_id_from_headers(headers: Iterable[tuple[str, bytes]]) -> int:
    return int(dict(headers)[ID_HEADER])


@dataclass(slots=True, eq=False, kw_only=True)
class Request:
    """A client request that changes state. Its outcome is INFO (unknown) until the client learns it."""

    invoked: int
    returned: int = NEVER
    outcome: Outcome = Outcome.INFO

    def note_success(self, now: int) -> None:
        self.returned = now
        self.outcome = Outcome.OK

    def note_failure(self, now: int, error: errors.RaftmqError) -> None:
        self.returned, self.outcome = now, outcome_of(error)


@dataclass(slots=True, eq=False, kw_only=True)
class Write(Request):
    """A request to write one record. Within a transaction, only the transaction's outcome counts."""

    id: int
    key: bytes
    value: bytes | None
    transaction: int | None = None
    """An index into `RequestHistory.transactions`."""
    receipt: Position | None = None

    @property
    def headers(self) -> tuple[tuple[str, bytes]]:
        return ((ID_HEADER, b"%d" % self.id),)


@dataclass(slots=True, eq=False, kw_only=True)
class AckOrCommit(Request):
    """A queue worker acknowledged a message, or a consumer committed the offset after it."""

    group: str
    message: Message
    transaction: int | None = None


class Delivery(NamedTuple):
    """The delivery of a message to a work queue or a consumer group."""

    group: str
    message: Message
    asked: int
    """No request that could have fetched the message was sent before this time."""
    time: int
    attempt: int = 0
    first_delivery_time_ms: int = 0
    """This field and `attempt` are 0 for a consumer group."""


class PerMessageLease(NamedTuple):
    """A lease on a single message, which guarantees a worker exclusive delivery until a deadline."""

    delivery: Delivery
    until: int


@dataclass(slots=True)
class RequestHistory:
    writes: list[Write] = field(default_factory=list)
    """Indexed by id."""
    transactions: list[Request] = field(default_factory=list)
    completions: list[AckOrCommit] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    leases: list[PerMessageLease] = field(default_factory=list)
    recreations: list[Request] = field(default_factory=list)
    """Each lasts from the first attempt to delete the topic until the new topic exists."""

    def write(self, now: int, key: bytes, *, is_tombstone: bool = False, transaction: int | None = None) -> Write:
        number = len(self.writes)
        value = None if is_tombstone else b"value %d" % number
        self.writes.append(Write(invoked=now, id=number, key=key, value=value, transaction=transaction))
        return self.writes[-1]

    def as_of_backup(self, backup: Request) -> RequestHistory:
        """Return the history of client requests that a cluster restored from `backup` must be consistent with.

        What was acknowledged before the backup began is in it. What was requested after the backup ended is not.
        Anything in between may or may not be. Deliveries and leases promise nothing about the new cluster.
        """

        def rewound[R: Request](request: R) -> R:
            if request.invoked > backup.returned:
                return replace(request, outcome=Outcome.FAIL)
            if request.outcome is Outcome.OK and request.returned > backup.invoked:
                return replace(request, outcome=Outcome.INFO, returned=NEVER)
            return request

        return RequestHistory(
            writes=[rewound(write) for write in self.writes],
            transactions=[rewound(transaction) for transaction in self.transactions],
            completions=[rewound(completion) for completion in self.completions],
        )
