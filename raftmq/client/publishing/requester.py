"""Sends requests, and waits for their replies. ``handling.requests`` has the headers.

A request without an id is a record that expires at its deadline. A request with an id must be handled once, however
often it is sent, so only one record for it may be in the queue, and the next one needs proof that it has expired:

    append under the id ── new ───────────────────────────────────┐
             ^             └─ known: read the replies stored since ─┴─> a reply, "refused" or "failed": return it
             └── with the expired record's offset added to the id <──── "expired" for that record

The broker would drop an expired record without a trace. So this record has no expiry time, and the responder's worker
checks its deadline instead. For the same reason, a repeat also asks the queue whether it still has the record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol, Self
from uuid import uuid4

from raftmq.client.admin.exchanges import Published
from raftmq.client.admin.topics import Admin
from raftmq.client.handling.requests import CORRELATION_ID, REPLY_TO, STATUS, Status, deadline_header, header
from raftmq.client.handling.sender import Sender, new_message_id
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.client.net.router import Router
from raftmq.client.publishing.finished_requests import find_out_if_finished
from raftmq.client.publishing.grouping import GroupingSender
from raftmq.client.publishing.id_partitions import choose_partitions, describe_current_topic
from raftmq.client.publishing.record_ids import identify, produce_request
from raftmq.client.publishing.reply_reader import Inbox, ReplyReader
from raftmq.client.publishing.retrier import IdempotentRetrier
from raftmq.client.times import EPOCH, Duration, to_ms
from raftmq.client.tracing import trace_send, with_context
from raftmq.client.types import ConsumedRecord, Headers, Key, NewRecord, Value
from raftmq.client.values import UNTYPED, codec_for
from raftmq.errors import (
    DeadlineExceeded,
    InvalidArgument,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    Unavailable,
    UnknownTopic,
)

if TYPE_CHECKING:
    from typing_extensions import TypeForm

REPLY_RETENTION_MS_MIN = 3_600_000
CLOCK_SKEW_MS_MAX = 60_000
"""A reply's append time may be this much earlier than its request's, because another node may have stamped it."""


class RequestFailed(PreconditionFailed):
    """The request is a dead letter, or has left its queue without a reply. Only clients raise this error.

    The outcome is NOT_APPLIED if the responder has refused the request in its only delivery, with `DeadLetter` or
    because the value did not parse. Otherwise it is UNKNOWN: a handler may have had its effect, or may still run.
    """

    default_outcome = Outcome.UNKNOWN


class _Publisher(Sender, Protocol):
    """The parts of `Client` that send a request."""

    _grouping_sender: GroupingSender

    async def publish_batch(
        self, exchange: str, records: Sequence[NewRecord], *,
        routing_key: str, headers: Headers, mandatory: bool, message_id: str, timeout_ms: int,
    ) -> Published: ...  # fmt: skip


class _Answers:
    """Sorts the records that come back for one request."""

    def __init__(self, inbox: Inbox, *, has_one_responder: bool) -> None:
        self.failure: RequestFailed | None = None
        """The error to raise if the latest status says that the request is a dead letter."""
        self.last_error = ""
        """Why the responder's last attempt has failed, if one has."""
        self.failure_at_timeout = ""
        """Why repeating the request is useless if no reply arrives, or empty if it is not."""
        self._inbox = inbox
        self._expired_offsets: set[bytes] = set()
        self._may_have_had_effect = not has_one_responder

    def reply_in(self, record: ConsumedRecord) -> ConsumedRecord | None:
        """Return `record` if it is the reply, and otherwise note its status."""
        status = header(record, STATUS)
        if status is None:
            return record
        value = record.value or b""
        name = status.decode(errors="replace")
        self._may_have_had_effect |= name != Status.REFUSED  # even an expired request may have been delivered before
        self.failure = None
        match name:
            case Status.REFUSED | Status.FAILED:
                outcome = Outcome.UNKNOWN if self._may_have_had_effect else Outcome.NOT_APPLIED
                self.failure = RequestFailed(value.decode(errors="replace"), outcome=outcome)
            case Status.RETRYING:
                self.last_error = value.decode(errors="replace")
            case Status.EXPIRED:
                self._expired_offsets.add(value)
        return None

    def has_expired(self, offset: int) -> bool:
        return b"%d" % offset in self._expired_offsets

    async def reply(self) -> ConsumedRecord:
        while (found := await self.next_reply()) is None:
            pass
        return found

    async def next_reply(self) -> ConsumedRecord | None:
        """Wait for the next record, and return it if it is the reply. Raises RequestFailed."""
        record = await self._inbox.get()
        if isinstance(record, RaftmqError):
            raise record
        found = self.reply_in(record)
        if self.failure is not None:
            raise self.failure
        return found


class Requester:
    """Sends concurrent requests, and reads their replies. Create it with `Client.requester`.

    It stays usable after an outage of any length, and after a reply topic was deleted.
    """

    def __init__(self, reply_to: str | None, client: _Publisher, router: Router) -> None:
        self.reply_to = reply_to
        """The topic for all replies, or None if each destination has its own."""
        self._router = router
        self._client = client
        self._readers: dict[str, ReplyReader] = {}
        self._is_closed = False
        self._loop_affinity = LoopAffinity("the requester")

    async def request[R = bytes | None](
        self,
        value: Value,
        *,
        topic: str = "",
        exchange: str = "",
        routing_key: str = "",
        key: Key = None,
        headers: Headers = (),
        id: str = "",
        reply: TypeForm[R] = UNTYPED,
        timeout_ms: Duration = 30_000,
    ) -> ConsumedRecord[R]:
        """Send a request to a topic or an exchange, and return the first reply.

        The request expires with `timeout_ms`: no queue worker begins to handle it after that, though one that has begun
        may finish. Consumers read it like any other record.

        - id: makes the request safe to repeat from any process, within the topic's ``message_id_window_ms``. A repeat
          gets the reply or the failure of the first call, also if that has timed out, and is handled only if the first
          one has expired. It needs a `topic`, and the same `key` and reply topic. The responder sees the id.
        - reply: the type to parse the reply's value as. See `Client.topic_consumer`.

        Raises RequestFailed, with the reason, once the responder dead-letters the request or a repeat finds that its
        queue will not deliver it again. Only its outcome NOT_APPLIED says that the request has had no effect. Raises
        DeadlineExceeded (outcome UNKNOWN) if no reply arrives, with the responder's last error if its handler has
        failed. Raises Unroutable if an exchange routes to no topic, and any error from sending or reading.
        """
        if bool(topic) == bool(exchange):
            raise InvalidArgument("specify either a topic or an exchange for the request", field="topic")
        if id and exchange:
            raise InvalidArgument("a request with an id must be sent to a topic", field="id")
        timeout_ms = to_ms(timeout_ms)
        in_range(1, 2**31 - 1, timeout_ms=timeout_ms)
        codec = codec_for(reply)
        self._loop_affinity.check()
        correlation_id = sha256(repr((topic, id)).encode()).hexdigest()[:32] if id else uuid4().hex
        reader = self._reader(self.reply_to or f"{topic or exchange}.replies")
        retrier = IdempotentRetrier(self._router, self._client._grouping_sender, timeout_ms)
        answers = None
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._begin_reading(reader, topic, retrier)
                deadline_ms = self._client.time_ms() + retrier.left_ms
                own = [deadline_header(deadline_ms, topic), (REPLY_TO, reader.topic), (CORRELATION_ID, correlation_id)]
                record = NewRecord(value, key, [*own, *with_context(headers)], id=id)
                with reader.inbox(correlation_id.encode()) as inbox:
                    answers = _Answers(inbox, has_one_responder=not exchange)
                    if id:
                        found = await self._ask_once(topic, record, correlation_id, reader, answers, retrier)
                    else:
                        expiring = record._replace(expires_at_ms=deadline_ms)
                        await self._send(topic, exchange, routing_key, expiring, retrier)
                        found = await answers.reply()
        except TimeoutError:
            if answers is not None and answers.failure_at_timeout:
                raise RequestFailed(answers.failure_at_timeout) from None
            text = f"no reply in topic {reader.topic} within {timeout_ms} ms"
            if answers is not None and answers.last_error:
                text += f"; the responder's last attempt failed with {answers.last_error}"
            raise DeadlineExceeded(text, outcome=Outcome.UNKNOWN) from None
        result: ConsumedRecord[Any] = found if codec is None else codec.decode_record(found)
        return result

    async def __aenter__(self) -> Self:
        self._is_closed = False
        if self.reply_to:
            await self._reader(self.reply_to).ensure_reading()
        self._loop_affinity.bind_to_running_loop()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        readers, self._readers = self._readers, {}
        for reader in readers.values():
            await reader.close()

    def _reader(self, topic: str) -> ReplyReader:
        if self._is_closed:
            raise Unavailable("the requester is closed", outcome=Outcome.NOT_APPLIED)
        if topic not in self._readers:
            self._readers[topic] = ReplyReader(topic, self._router)
        return self._readers[topic]

    async def _begin_reading(self, reader: ReplyReader, topic: str, retrier: IdempotentRetrier) -> None:
        """Have `reader` get every record from now on, and create its topic unless the program has named that."""
        if self.reply_to:
            await reader.ensure_reading()
            return
        with suppress(UnknownTopic):
            await retrier.run_with_retries(reader.ensure_reading)
            return
        # A reply must be kept for as long as its request's id is remembered.
        window_ms = (await self._router.metadata.topic(topic)).message_id_window_ms if topic else 0
        retention_ms = max(REPLY_RETENTION_MS_MIN, 2 * window_ms)
        create = Admin(self._router).create_topic
        await retrier.run_with_retries(
            partial(create, reader.topic, partitions=1, retention_ms=retention_ms, exist_ok=True)
        )
        await retrier.run_with_retries(reader.ensure_reading)

    async def _send(
        self, topic: str, exchange: str, routing_key: str, record: NewRecord, retrier: IdempotentRetrier
    ) -> None:
        if topic:
            await self._client.send_once(topic, [record], message_id=new_message_id(), timeout_ms=retrier.left_ms)
        else:
            await self._client.publish_batch(
                exchange,
                [record],
                routing_key=routing_key,
                headers=record.headers,
                mandatory=True,
                message_id=new_message_id(),
                timeout_ms=retrier.left_ms,
            )

    async def _ask_once(
        self,
        topic: str,
        record: NewRecord,
        correlation_id: str,
        reader: ReplyReader,
        answers: _Answers,
        retrier: IdempotentRetrier,
    ) -> ConsumedRecord:
        """Return the reply to a request with an id, and append the request only if no earlier one can be handled."""
        record_id = first_id = f"request {correlation_id}"
        identified = identify(record, self._router.metadata.clock)._replace(id=first_id)
        described = await describe_current_topic(self._router, retrier, topic)
        [partition] = await choose_partitions(self._router, retrier, described, [identified])
        while True:
            with trace_send(topic, [record], message_id=record.id):
                [receipt] = await retrier.produce(
                    produce_request(topic, partition, [identified._replace(id=record_id)])
                )
            [place] = receipt.places
            if place.duplicate and not answers.has_expired(place.offset):
                # The queue is asked first, because a worker stores its reply or status before it finishes a request.
                finished = await find_out_if_finished(self._router, retrier, topic, partition, place.offset)
                since = EPOCH + timedelta(milliseconds=place.append_time_ms - CLOCK_SKEW_MS_MAX)
                async with aclosing(reader.stored_records(correlation_id.encode(), since)) as stored:
                    async for earlier in stored:
                        if answers.reply_in(earlier) is not None:
                            return earlier
                if answers.failure is not None:  # only now, because a late handler's reply settles the doubt
                    raise answers.failure
                if finished is not None and not answers.has_expired(place.offset):
                    if finished.is_dead_letter:
                        raise RequestFailed(finished.reason)
                    answers.failure_at_timeout = finished.reason
            while not answers.has_expired(place.offset):
                if (found := await answers.next_reply()) is not None:
                    return found
            answers.failure_at_timeout = ""
            record_id = f"{first_id} after {place.offset}"
