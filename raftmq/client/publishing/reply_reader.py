"""Reads a reply topic, and passes each record to the requests that wait for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from datetime import datetime

from raftmq.client.consuming.consumer import Consumer, Start, Until
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.handling.requests import CORRELATION_ID, header
from raftmq.client.net.router import Router
from raftmq.client.types import ConsumedRecord
from raftmq.errors import Outcome, RaftmqError, Unavailable, UnknownTopic

_READING = FetchSettings(prefetch_bytes=1024 * 1024, on_trimmed="earliest")
"""Replies that are removed before they are read are skipped, because no request is waiting for them any more."""

type Inbox = asyncio.Queue[ConsumedRecord | RaftmqError]


class ReplyReader:
    """Stays usable after an outage of any length, and after the topic was deleted and created again."""

    def __init__(self, topic: str, router: Router) -> None:
        self.topic = topic
        self._router = router
        self._inboxes: dict[bytes, list[Inbox]] = {}
        self._task: asyncio.Task[None] | None = None
        self._start_lock = asyncio.Lock()
        self._is_closed = False

    async def ensure_reading(self) -> None:
        """Read from the current end of the topic, unless that has begun and no error has ended it."""
        async with self._start_lock:
            if not self._is_closed and (self._task is None or self._task.done()):
                consumer = await self._consumer("latest").__aenter__()
                # An eager task has entered the block that closes the consumer before anyone can cancel it.
                self._task = asyncio.Task(
                    self._read(consumer), loop=asyncio.get_running_loop(), name="raftmq-replies", eager_start=True
                )
            if self._is_closed:
                await self.close()  # it may have been started meanwhile
                raise Unavailable("the requester is closed", outcome=Outcome.NOT_APPLIED)

    @contextmanager
    def inbox(self, correlation_id: bytes) -> Iterator[Inbox]:
        """Yield a queue that gets the records with this id from now on, or the error that ends reading."""
        inbox: Inbox = asyncio.Queue()
        inboxes = self._inboxes.setdefault(correlation_id, [])
        inboxes.append(inbox)
        try:
            yield inbox
        finally:
            inboxes.remove(inbox)
            if not inboxes:
                del self._inboxes[correlation_id]

    async def stored_records(self, correlation_id: bytes, since: datetime) -> AsyncGenerator[ConsumedRecord]:
        """Yield the records with this id that the topic has got between `since` and now."""
        async with self._consumer(since, "high_watermark") as consumer:
            async for record in consumer:
                if header(record, CORRELATION_ID) == correlation_id:
                    yield record

    async def close(self) -> None:
        self._is_closed = True
        if self._task is not None and not self._task.done():
            if not self._task.cancelling():
                self._task.cancel()
            await asyncio.wait({self._task})

    def _consumer(self, start: Start, until: Until | None = None) -> Consumer:
        return Consumer(self.topic, self._router, _READING, partitions=None, start=start, until=until)

    async def _read(self, consumer: Consumer) -> None:
        """Pass records to their inboxes until an error occurs that neither waiting nor a new consumer cures."""
        reason = "the requester is closed"
        try:
            while True:
                try:
                    async for record in consumer:
                        for inbox in self._inboxes.get(header(record, CORRELATION_ID) or b"", ()):
                            inbox.put_nowait(record)
                    return
                except UnknownTopic:
                    # If the topic was created again, it may already have the replies to pending requests.
                    await consumer.close()
                    consumer = await self._consumer("earliest").__aenter__()
                except RaftmqError as error:
                    if not error.retriable:
                        raise
        except RaftmqError as error:
            reason = error.message
        finally:
            try:
                await consumer.close()
            finally:
                self._fail_inboxes(reason)  # last, so that no request begins to wait after it

    def _fail_inboxes(self, reason: str) -> None:
        text = f"no more replies are read from topic {self.topic}: {reason}"
        for inboxes in self._inboxes.values():
            for inbox in inboxes:
                inbox.put_nowait(Unavailable(text, outcome=Outcome.UNKNOWN))
