"""The arguments that say where a consumer starts in a stream, and which messages it gets. This does no IO."""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.policy_definitions import parse_interval_ms
from raftmq.core.records.batch import TIMESTAMP_MAX_MS
from raftmq.core.records.headers import is_utf8
from raftmq.protocols.amqp.records.record_mapping import try_fast_header_lookup
from raftmq.protocols.amqp.wire.errors import precondition_failed
from raftmq.protocols.amqp.wire.field_tables import Table, Timestamp
from raftmq.protocols.amqp.wire.message_envelope import Envelope
from raftmq.v1 import types_pb2

OFFSET = "x-stream-offset"
FILTER = "x-stream-filter"
MATCH_UNFILTERED = "x-stream-match-unfiltered"
FILTER_VALUE = "x-stream-filter-value"
FIRST = "first"
LAST = "last"
NEXT = "next"


@frozen
class Subscription:
    """What one consumer reads of a stream."""

    start: str | int = NEXT
    """`FIRST`, `LAST`, `NEXT` or an offset. It is ignored if `since_ms` is set."""
    since_ms: int | None = None
    """The append time of the first message, in milliseconds since 1970."""
    filters: frozenset[str] | None = None
    matches_unfiltered: bool = False

    def matches_filter(self, envelope: Envelope) -> bool:
        if self.filters is None:
            return True
        value = envelope.headers.get(FILTER_VALUE)
        return value in self.filters if isinstance(value, str) else self.matches_unfiltered


class CombinedFilter:
    """Selects the records that at least one of several subscriptions may want, without converting them."""

    def __init__(self) -> None:
        self._wants_all = self._matches_unfiltered = False
        self._filters: set[str] = set()

    def add(self, subscription: Subscription) -> None:
        self._wants_all |= subscription.filters is None
        self._matches_unfiltered |= subscription.matches_unfiltered
        self._filters.update(subscription.filters or ())

    def covers(self, subscription: Subscription) -> bool:
        if self._wants_all or subscription.filters is None:
            return self._wants_all
        return subscription.filters <= self._filters and subscription.matches_unfiltered <= self._matches_unfiltered

    def may_match(self, record: types_pb2.Record) -> bool:
        if self._wants_all:
            return True
        is_known, value = try_fast_header_lookup(record, FILTER_VALUE)
        if not is_known:
            return True
        return value.decode() in self._filters if value is not None and is_utf8(value) else self._matches_unfiltered


def parse_subscription(arguments: Table, stream: str, now_ms: int) -> Subscription:
    """Parse the arguments of ``basic.consume``. Raise AmqpError, which names `stream`, if they are invalid."""
    if "x-priority" in arguments:
        raise precondition_failed(f"invalid arg 'x-priority' for {stream}: all consumers of a stream get every message")
    start = arguments.get(OFFSET, NEXT)
    since_ms: int | None = None
    if isinstance(start, Timestamp):
        start, since_ms = NEXT, min(int(start) * 1000, TIMESTAMP_MAX_MS)
    elif age_ms := parse_interval_ms(start):
        start = NEXT
        since_ms = max(0, now_ms - age_ms)
    elif type(start) is not int and start not in (FIRST, LAST, NEXT):
        raise precondition_failed(
            f"invalid arg '{OFFSET}' for {stream}: it must be first, last, next, an integer, a timestamp or an "
            f"interval such as 7D, not {start!r}"
        )
    if (given := arguments.get(FILTER)) is None:
        return Subscription(start, since_ms)
    filters = given if isinstance(given, list) else [given]
    if not all(isinstance(value, str) for value in filters):
        raise precondition_failed(f"invalid arg '{FILTER}' for {stream}: it must be a string or a list of strings")
    return Subscription(start, since_ms, frozenset(filters), arguments.get(MATCH_UNFILTERED) is True)
