"""Implements ``GroupConsumer.run``, which passes a member's records to a handler, one at a time.

    returned ──────────> processed
    DeadLetter ────────> copied to the dead-letter topic ──> processed
    another exception ─> put back; its partition waits, while the others go on

A plain handler's thread takes the records of a whole turn itself, as the blocking client's iteration does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import closing
from contextvars import copy_context
from threading import Lock
from typing import Any, NamedTuple, Protocol

from raftmq.client.callbacks import is_async
from raftmq.client.consuming.commits import OwnedPartition
from raftmq.client.consuming.membership import Partition
from raftmq.client.handling.functions import Handle, is_work_left
from raftmq.client.handling.threads import OneThread
from raftmq.client.net.event_loop import is_current_task_cancelling
from raftmq.client.types import ConsumedRecord
from raftmq.client.verdicts import DeadLetter, Retry, retry_reason, verdict_in

_log = logging.getLogger("raftmq.client.group_consumer")

BACKOFF_FIRST_S, BACKOFF_MAX_S = 1.0, 60.0

type SendDeadLetter = Callable[[ConsumedRecord[Any], DeadLetter], Awaitable[None]]


class Member(Protocol):
    """The parts of `GroupConsumer` that the loop uses."""

    group: str

    async def _begin_turn(self, after: Callable[[OwnedPartition], int]) -> bool: ...
    def _take_record(self) -> ConsumedRecord[Any] | None: ...
    def _finish_record(self) -> None: ...
    def _put_back_record(self) -> None: ...
    def _delay_partition(self, key: Partition, seconds: float) -> None: ...
    def _may_be_returned_again(self, key: Partition, offset: int) -> bool: ...


class _Failure(NamedTuple):
    offset: int
    backoff_s: float


class RecordLoop:
    def __init__(
        self, member: Member, handle: Handle, stop: asyncio.Event, send_dead_letter: SendDeadLetter | None
    ) -> None:
        self._member = member
        self._handle = handle
        self._stop = stop
        self._send_dead_letter = send_dead_letter
        self._context = copy_context()
        self._record: ConsumedRecord[Any]
        """The record that was taken last."""
        self._failures: dict[Partition, _Failure] = {}
        self._dead_letters: set[tuple[Partition, int]] = set()
        """Those that the member may return again, because an aborted transaction rewinds it."""
        self._has_ended = False
        """Whether `run` has given up on its thread, which must not take the records of the member's next reader."""
        self._take_lock = Lock()

    async def run(self) -> None:
        stopping = asyncio.create_task(self._stop.wait())
        try:
            with closing(OneThread()) as thread:
                while not self._stop.is_set() and await self._wait_for_turn(stopping):
                    await self._handle_turn(thread)
                    self._member._finish_record()
        except BaseException:
            with self._take_lock:
                self._has_ended = True
            self._member._put_back_record()
            raise
        finally:
            stopping.cancel()

    async def _wait_for_turn(self, stopping: asyncio.Task[Any]) -> bool:
        turn = asyncio.create_task(self._member._begin_turn(OwnedPartition.offset_after_next))
        try:
            await asyncio.wait({turn, stopping}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if turn.cancel():
                await asyncio.wait({turn})
        return not turn.cancelled() and turn.result()

    async def _handle_turn(self, thread: OneThread) -> None:
        try:
            if is_async(self._handle):
                while self._take():
                    await self._handle(self._record)
            else:
                while (rest := await thread.call(self._handle_on_thread)) is not None:
                    await rest
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and is_current_task_cancelling():
                raise
            await self._on_failure(self._record, error)

    def _handle_on_thread(self) -> Awaitable[object] | None:
        """Handle records until the turn ends, or the handler returns something that the event loop must await."""
        while self._take_on_thread():
            result: Awaitable[object] | None = self._context.copy().run(self._handle, self._record)
            if result is not None and is_work_left(result):
                return result
        return None

    def _take_on_thread(self) -> bool:
        with self._take_lock:
            return not self._has_ended and self._take()

    def _take(self) -> bool:
        while not self._stop.is_set() and (record := self._member._take_record()) is not None:
            if not self._dead_letters or ((record.topic, record.partition), record.offset) not in self._dead_letters:
                self._record = record
                return True
        return False

    async def _on_failure(self, record: ConsumedRecord[Any], error: BaseException) -> None:
        key = record.topic, record.partition
        name = f"group {self._member.group}: {record.topic}/{record.partition}@{record.offset}"
        verdict = verdict_in(error)
        if not isinstance(verdict, DeadLetter):
            delay_s = self._retry_delay_s(key, record.offset, verdict)
            self._member._put_back_record()
            self._member._delay_partition(key, delay_s)
            if isinstance(verdict, Retry):
                _log.info("%s is retried after %g s: %s", name, delay_s, retry_reason(verdict))
            else:
                _log.warning("%s was not handled, and is retried in %g s: %r", name, delay_s, error, exc_info=error)
        elif self._send_dead_letter is None:
            error.add_note(f"{name} is not skipped, because the member has no dead_letter_topic")
            raise error
        else:
            await self._send_dead_letter(record, verdict)
            self._dead_letters.add((key, record.offset))
            self._dead_letters = {place for place in self._dead_letters if self._member._may_be_returned_again(*place)}
            _log.warning("%s is now a dead letter: %r", name, error)

    def _retry_delay_s(self, key: Partition, offset: int, error: BaseException) -> float:
        last = self._failures.get(key)
        backoff_s = min(2 * last.backoff_s, BACKOFF_MAX_S) if last and last.offset == offset else BACKOFF_FIRST_S
        self._failures[key] = _Failure(offset, backoff_s)
        return error.delay_ms / 1000 if isinstance(error, Retry) and error.delay_ms is not None else backoff_s
