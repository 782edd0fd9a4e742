"""The operations on records that have a key and an id.

Unlike a ``Send``, such a record may be a tombstone, its partition is not known in advance, and compaction or the
deletion of its topic may remove it. Times are microseconds of virtual time.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from raftmq.testing.sim.models.requests import Request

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
class Write(Request):
    """A request to write one record. Within a transaction, only the transaction's outcome counts."""

    id: int
    key: bytes
    value: bytes | None
    transaction: int | None = None
    """An index into `OperationRecorder.transactions`."""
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
