"""Sends requests, and matches replies to them.

Request-reply uses ordinary topics and two headers::

    requester ── raftmq-reply-to: replies, raftmq-correlation-id: 7f.. ──> topic or exchange ──> responder
              <───────────────────── topic "replies", raftmq-correlation-id: 7f.. ──────────────────┘

This is a convention between clients, and the broker is unaware of it. Requests and replies are stored, ordered and
replicated like any other record. Several requesters can share a reply topic, because each skips the others' replies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol, Self
from uuid import uuid4

from raftmq.client.admin.exchanges import Published
from raftmq.client.consuming.consumer import Consumer, Start
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.net.router import Router
from raftmq.client.times import Duration, to_ms
from raftmq.client.tracing import with_context
from raftmq.client.types import BatchReceipt, ConsumedRecord, Headers, Key, NewRecord, Value
from raftmq.core.records.batch import generated_id
from raftmq.errors import DeadlineExceeded, InvalidArgument, Outcome, RaftmqError, Unavailable, UnknownTopic

REPLY_TO = "raftmq-reply-to"
"""The request header that names the topic for the reply."""
CORRELATION_ID = "raftmq-correlation-id"
"""The header that matches a reply to its request. Both have the same value."""

_READING = FetchSettings(prefetch_bytes=1024 * 1024, on_trimmed="earliest")
"""Replies that are removed before they are read are skipped, because no request is waiting for them any more."""


class Request(Protocol):
    """A consumed record or a queue message that can be replied to."""

    @property
    def headers(self) -> Sequence[tuple[str, bytes]]: ...


def header(record: Request, name: str) -> bytes | None:
    """Return the value of the first header with this name, or None if the record has none."""
    return next((value for header_name, value in record.headers if header_name == name), None)


def reply_record(request: Request, value: Value, headers: Headers) -> tuple[str, NewRecord]:
    """Return the topic and the record of the reply to `request`. Raises InvalidArgument if it expects no reply."""
    reply_to = header(request, REPLY_TO)
    if not reply_to:
        raise InvalidArgument(
            f"the record has no {REPLY_TO} header, so there is nowhere to send a reply", field="record"
        )
    correlation_id = header(request, CORRELATION_ID)
    correlation = [] if correlation_id is None else [(CORRELATION_ID, correlation_id)]
    # The correlation id is also the key, which spreads replies over the partitions.
    return reply_to.decode(), NewRecord(value, correlation_id, [*with_context(headers), *correlation])


class _Sender(Protocol):
    """The methods of `Client` that send a request."""

    async def send_once(
        self, topic: str, records: Sequence[NewRecord], *, message_id: str, timeout_ms: int
    ) -> tuple[BatchReceipt, ...]: ...

    async def publish_batch(
        self, exchange: str, records: Sequence[NewRecord], *,
        routing_key: str, headers: Headers, mandatory: bool, message_id: str, timeout_ms: int,
    ) -> Published: ...  # fmt: skip


class Requester:
    """Sends concurrent requests, and reads their replies from one topic. Create it with `Client.requester`.

    It stays usable after an outage of any length, and after the reply topic was deleted and created again.
    """

    def __init__(self, reply_to: str, client: _Sender, router: Router) -> None:
        self.reply_to = reply_to
        self._router = router
        self._client = client
        self._pending_replies: dict[bytes, asyncio.Future[ConsumedRecord]] = {}
        self._reader_task: asyncio.Task[None] | None = None
        self._restart_lock = asyncio.Lock()
        self._is_closed = False
        self._loop_affinity = LoopAffinity("the requester")

    async def request(
        self,
        value: Value,
        *,
        topic: str = "",
        exchange: str = "",
        routing_key: str = "",
        key: Key = None,
        headers: Headers = (),
        timeout_ms: Duration = 30_000,
    ) -> ConsumedRecord:
        """Send a request to a topic or an exchange, and return the first reply.

        The request is an ordinary record that stays in the topic, so it may still be processed after this call times
        out. Calling again sends a second request.

        Raises Unroutable if an exchange routes to no topic, DeadlineExceeded (outcome UNKNOWN) if no reply arrives, and
        any error from sending or reading.
        """
        if bool(topic) == bool(exchange):
            raise InvalidArgument("specify either a topic or an exchange for the request", field="topic")
        self._loop_affinity.check()
        timeout_ms = to_ms(timeout_ms)
        correlation_id = uuid4().hex
        message_id = generated_id(correlation_id)
        reply_headers = [(REPLY_TO, self.reply_to.encode()), (CORRELATION_ID, correlation_id.encode())]
        record = NewRecord(value, key, [*with_context(headers), *reply_headers])
        reply: asyncio.Future[ConsumedRecord] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._ensure_reading()
                self._pending_replies[correlation_id.encode()] = reply
                if topic:
                    await self._client.send_once(topic, [record], message_id=message_id, timeout_ms=timeout_ms)
                else:
                    await self._client.publish_batch(
                        exchange,
                        [record],
                        routing_key=routing_key,
                        headers=record.headers,
                        mandatory=True,
                        message_id=message_id,
                        timeout_ms=timeout_ms,
                    )
                return await reply
        except TimeoutError:
            raise DeadlineExceeded(
                f"no reply in topic {self.reply_to} within {timeout_ms} ms", outcome=Outcome.UNKNOWN
            ) from None
        finally:
            self._pending_replies.pop(correlation_id.encode(), None)
            if not reply.cancel() and not reply.cancelled():
                reply.exception()  # asyncio would log it if sending has failed too

    async def __aenter__(self) -> Self:
        self._reader_task = await self._start_reading()
        self._is_closed = False
        self._loop_affinity.bind_to_running_loop()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._reader_task is not None
        self._is_closed = True
        self._reader_task.cancel()
        await asyncio.wait({self._reader_task})

    async def _ensure_reading(self) -> None:
        """Start reading again if an error has ended that. Raises the error if it persists."""
        async with self._restart_lock:
            assert self._reader_task is not None
            if self._reader_task.done() and not self._is_closed:
                self._reader_task = await self._start_reading()
            if self._is_closed:
                if not self._reader_task.cancelling():  # it was started while the requester was closed
                    self._reader_task.cancel()
                raise Unavailable("the requester is closed", outcome=Outcome.NOT_APPLIED)

    async def _start_reading(self) -> asyncio.Task[None]:
        """Read from the current end of the topic, which must be known before a request is sent."""
        reader = await self._open_reader("latest")
        # An eager task has entered the block that closes the reader before anyone can cancel it.
        return asyncio.Task(
            self._read(reader), loop=asyncio.get_running_loop(), name="raftmq-replies", eager_start=True
        )

    async def _open_reader(self, start: Start) -> Consumer:
        reader = Consumer(self.reply_to, self._router, _READING, partitions=None, start=start, until=None)
        return await reader.__aenter__()

    async def _read(self, reader: Consumer) -> None:
        """Pass replies to their requests until an error occurs that neither waiting nor a new reader cures."""
        reason = "the requester is closed"
        try:
            while True:
                try:
                    async for record in reader:
                        waiting = self._pending_replies.get(header(record, CORRELATION_ID) or b"")
                        if waiting is not None and not waiting.done():
                            waiting.set_result(record)
                    return
                except UnknownTopic:
                    # If the topic was created again, it may already have the replies to pending requests.
                    await reader.close()
                    reader = await self._open_reader("earliest")
                except RaftmqError as error:
                    if not error.retriable:
                        raise
        except RaftmqError as error:
            reason = error.message
        finally:
            try:
                await reader.close()
            finally:
                self._fail_pending_requests(reason)  # last, so that no request begins to wait after it

    def _fail_pending_requests(self, reason: str) -> None:
        for waiting in self._pending_replies.values():
            if not waiting.done():
                text = f"no more replies are read from topic {self.reply_to}: {reason}"
                waiting.set_exception(Unavailable(text, outcome=Outcome.UNKNOWN))
