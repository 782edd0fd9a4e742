"""Defines the headers of requests and replies, which are a convention between clients. The broker is unaware of it.

    requester ── raftmq-deadline, raftmq-reply-to, raftmq-correlation-id ──> topic or exchange ──> responder
              <── reply topic: raftmq-correlation-id, and raftmq-status if the record is no reply ─────┘

A responder needs only the last two headers of a request. The first one asks a queue worker for status records too.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from enum import StrEnum
from typing import Protocol

from raftmq.client.handling.sender import Sender, new_message_id
from raftmq.client.tracing import with_context
from raftmq.client.types import BatchReceipt, Headers, NewRecord, Value, first_header
from raftmq.errors import InvalidArgument, RaftmqError

_log = logging.getLogger("raftmq.queue")

REPLY_TO = "raftmq-reply-to"
"""The request header that names the topic for the reply."""
CORRELATION_ID = "raftmq-correlation-id"
"""The header that matches a reply to its request. Both have the same value."""
DEADLINE = "raftmq-deadline"
"""A request's first header: when its caller gives up, in Unix milliseconds, then a space and the request's topic."""
STATUS = "raftmq-status"

REPLY_TIMEOUT_MS = 30_000
STATUS_TIMEOUT_MS = 5_000
STATUS_BYTES_MAX = 2048


class Status(StrEnum):
    """What has become of a request that has no reply."""

    RETRYING = "retrying"
    """The handler has failed, but a reply may still follow. The record's value is the error."""
    REFUSED = "refused"
    """The responder has chosen to dead-letter the request in its first delivery. The value is the reason."""
    FAILED = "failed"
    """The request is a dead letter, but a handler may have had its effect, or may yet. The value is the reason."""
    EXPIRED = "expired"
    """The request was past its deadline, and will not be handled. The value is its offset."""


class Request(Protocol):
    """A consumed record or a queue message that can be replied to."""

    @property
    def headers(self) -> Sequence[tuple[str, bytes]]: ...


def header(record: Request, name: str) -> bytes | None:
    """Return the value of the first header with this name, or None if the record has none."""
    return first_header(record.headers, name)


def deadline_header(deadline_ms: int, topic: str) -> tuple[str, str]:
    return DEADLINE, f"{deadline_ms} {topic}"


def parse_deadline(value: bytes, topic: str, expires_at_ms: int) -> int:
    """Return the deadline of a message in `topic`, or 0 if it has only copied the headers of a request.

    A request that came through an exchange names no topic, and is recognized by its expiry time.
    """
    digits, _, sent_to = value.partition(b" ")
    deadline_ms = int(digits) if digits.isdigit() and len(digits) < 20 else 0
    return deadline_ms if sent_to == topic.encode() or deadline_ms == expires_at_ms else 0


async def send_reply(
    sender: Sender, request: Request, value: Value, headers: Headers, timeout_ms: int = REPLY_TIMEOUT_MS
) -> BatchReceipt:
    """Reply to `request`. Raises InvalidArgument if it expects no reply."""
    reply_to = header(request, REPLY_TO)
    if not reply_to:
        raise InvalidArgument(
            f"the record has no {REPLY_TO} header, so there is nowhere to send a reply", field="record"
        )
    correlation_id = header(request, CORRELATION_ID)
    correlation = [] if correlation_id is None else [(CORRELATION_ID, correlation_id)]
    # The correlation id is also the key, which keeps the records for one request in order.
    record = NewRecord(value, correlation_id, [*with_context(headers), *correlation])
    topic = reply_to.decode(errors="replace")
    [receipt] = await sender.send_once(topic, [record], message_id=new_message_id(), timeout_ms=timeout_ms)
    return receipt


async def send_status(sender: Sender, request: Request, status: Status, text: str) -> None:
    """Tell the caller of `request` its status. Raises only errors after which another attempt may succeed."""
    value = text.encode(errors="replace")[:STATUS_BYTES_MAX]
    try:
        await send_reply(sender, request, value, [(STATUS, status.value)], STATUS_TIMEOUT_MS)
    except RaftmqError as error:
        if error.retriable:
            raise
        _log.warning("the caller of %r cannot be told that it is %s: %r", request, status.value, error)
