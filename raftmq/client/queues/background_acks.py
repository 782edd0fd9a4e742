"""Acknowledges the messages whose handlers or blocks have ended, while the application goes on.

    handled ──> its records are stored ──> acknowledged, in one batch with others
                      └── one has failed ──> retried, with that record's error

An acknowledgement takes as long as committing a log entry, so a fast handler would spend most of its time waiting.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import filterfalse, groupby
from operator import attrgetter

from raftmq.client.completion.handler_records import when_finished
from raftmq.client.queues.acknowledgements import Results, SettleResult
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.prefetch_buffer import PrefetchBuffer
from raftmq.client.queues.stop_limit import ShutdownTimeout
from raftmq.errors import InternalError, RaftmqError

_log = logging.getLogger("raftmq.queue")
_delivery_of = attrgetter("delivery")
_key_run_of = attrgetter("_key_run")
_partition_of = attrgetter("partition")


class BackgroundAcks:
    """The acknowledgements of one worker that nobody waits for. `raise_failure` reports those that have failed."""

    def __init__(self, buffer: PrefetchBuffer, stop_limit: ShutdownTimeout) -> None:
        self._buffer = buffer
        self._stop_limit = stop_limit
        self._due: list[QueueMessage] = []
        """The messages that the next iteration of the event loop acknowledges."""
        self._behind_records: dict[QueueMessage, None] = {}
        self._retries: set[asyncio.Task[bool]] = set()
        self._unfinished = 0
        """The number of messages that wait for records or a retry, or are being acknowledged."""
        self._all_finished = asyncio.Event()
        self._report = self._on_acknowledged
        """Always the same object, so that the acknowledgements of several calls can share a batch."""
        self._first_error: RaftmqError | None = None
        self._failed = 0

    def add(self, message: QueueMessage) -> None:
        """Acknowledge a message that was handled without an error, unless it needs no acknowledgement."""
        if message.is_settled or message._is_in_transaction or message._is_handled:
            return
        message._is_handled = message.delivery.is_kept_alive = True
        if message._records:
            self._unfinished += 1
            self._behind_records[message] = None
            when_finished(message._records, partial(self._on_records_finished, message))
        elif self._due:
            self._due.append(message)
        else:
            self._schedule(message)

    async def wait(self) -> None:
        """Wait until every acknowledgement has succeeded or failed. The stop limit must be in force."""
        self._buffer.mailbox.drain()
        try:
            await self._stop_limit.call(self._wait_until_finished())
        except RaftmqError as error:
            for message in list(self._behind_records):
                del self._behind_records[message]
                self._on_acknowledged([message], {0: error})
            await self._wait_until_finished()  # the requests in flight end at the same limit

    def raise_failure(self) -> None:
        """Raise the error of the first acknowledgement that has failed since the last call."""
        error, failed = self._first_error, self._failed
        self.forget_failures()
        if error is not None:
            error.add_note(f"{failed} of the handled messages were not acknowledged, and may be delivered again.")
            raise error

    def forget_failures(self) -> None:
        self._first_error, self._failed = None, 0

    async def _wait_until_finished(self) -> None:
        while self._unfinished or self._due:
            self._all_finished.clear()
            await self._all_finished.wait()

    def _on_records_finished(self, message: QueueMessage, error: RaftmqError | None) -> None:
        if message not in self._behind_records:
            return  # the worker has stopped waiting
        del self._behind_records[message]
        if error is None:
            message._records = ()
            self._schedule(message)
            self._note_finished(1)
            return
        _log.warning("%r is retried, because a record of its handler has failed: %r", message, error)
        self._note_failure(error)
        retry = asyncio.create_task(message._return_to_queue(error), name="raftmq-queue-retry")
        self._retries.add(retry)
        retry.add_done_callback(self._on_retried)

    def _on_retried(self, retry: asyncio.Task[bool]) -> None:
        self._retries.discard(retry)
        self._note_finished(1)

    def _schedule(self, message: QueueMessage) -> None:
        if not self._due:
            self._buffer.loop.call_soon(self._send_due)
        self._due.append(message)

    def _send_due(self) -> None:
        due, self._due = self._due, []
        self._buffer.leases.free_capacity(map(_delivery_of, due))
        self._unfinished += len(due)
        unordered = sorted(filterfalse(_key_run_of, due), key=_partition_of)
        for message in list(filter(_key_run_of, due)):
            _key_run_of(message).acknowledge(message, _SingleAckCallback(partial(self._report, [message])))
        for partition, batch in groupby(unordered, _partition_of):
            self._buffer.settler(partition).ack_in_background(list(batch), self._report)

    def _on_acknowledged(self, messages: Sequence[QueueMessage], results: Results) -> None:
        # This is `QueueMessage.settled` for a whole batch, whose messages have left their key runs.
        for message in messages:
            message.is_settled = True
        self._buffer.leases.forget(*map(_delivery_of, messages))
        for position, result in results.items():
            if isinstance(result, BaseException):
                _log.warning("%r was handled, but not acknowledged: %r", messages[position], result)
                self._note_failure(result if isinstance(result, RaftmqError) else InternalError(repr(result)))
        self._note_finished(len(messages))

    def _note_failure(self, error: RaftmqError) -> None:
        self._first_error = self._first_error or error.copy()
        self._failed += 1

    def _note_finished(self, messages: int) -> None:
        self._unfinished -= messages
        if not self._unfinished:
            self._all_finished.set()


class _SingleAckCallback:
    """Adapts the result of acknowledging a single message to a `report` callback that expects a batch's results."""

    __slots__ = ("_report",)

    def __init__(self, report: Callable[[Results], None]) -> None:
        self._report = report

    def done(self) -> bool:
        return False  # unlike a future, it cannot be cancelled

    def set_result(self, _: SettleResult, /) -> None:
        self._report({})

    def set_exception(self, error: BaseException, /) -> None:
        self._report({0: error})
