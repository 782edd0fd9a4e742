"""Tracks the records that a task or thread enqueues while it holds queue messages.

A record belongs to every message that its task holds. Tasks that a handler starts inherit that from their context:

    takes message 1         takes message 2         finishes 1              finishes 2
    ├── HandlerRecords ────>├── HandlerRecords ────>├── HandlerRecords ────>│
    └───────────────── records of message 1 ────────┘                       │
                            └───────────────── records of message 2 ────────┘

Other records of the client do not hold an acknowledgement back. They may be waiting for room in the very queue that
the acknowledgement would drain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import NamedTuple

from raftmq.client.completion.failures import Failure, standing_error
from raftmq.errors import RaftmqError


class HandlerRecords:
    """The records that one task has enqueued between taking or finishing two messages."""

    is_used = False
    later: HandlerRecords | None = None
    pending = 0
    """The number of records that are neither stored nor failed. Only the event loop changes it."""
    failures: tuple[Failure, ...] = ()
    will_be_repeated = False
    """Whether a message of these records was returned to its queue, so that its next handler sends them again."""
    _waiters: tuple[Callable[[], object], ...] = ()

    def note_finished(self, records: int) -> None:
        self.pending -= records
        if not self.pending:
            waiters, self._waiters = self._waiters, ()
            for waiter in waiters:
                # The program's own callbacks on the receipts come first, because they may take an error.
                asyncio.get_running_loop().call_soon(waiter)

    def failure_in(self, whole: Failure, error: RaftmqError) -> Failure:
        """Return the part of a producer's failure that counts these records."""
        for failure in self.failures:
            if failure.stands and failure._whole is whole:
                return failure
        failure = Failure(whole.topic, error, None if self.will_be_repeated else whole)
        self.failures = (*(earlier for earlier in self.failures if earlier.stands), failure)
        return failure


class Holder(NamedTuple):
    """A task or thread that holds messages."""

    identity: int
    current: dict[int, HandlerRecords]
    """Where new records go, by the id of the event loop that sends them."""

    def mark(self, loop_id: int) -> HandlerRecords:
        """Return the beginning of the records that are enqueued from now on."""
        current = self.current.get(loop_id)
        if current is None or current.is_used:
            following = self.current[loop_id] = HandlerRecords()
            if current is not None:
                current.later = following
            return following
        return current

    def since(self, mark: HandlerRecords, loop_id: int) -> tuple[HandlerRecords, ...]:
        """Return the records that were enqueued between `mark` and now."""
        end = self.mark(loop_id)
        found = []
        records: HandlerRecords | None = mark
        while records is not None and records is not end:
            found.append(records)
            records = records.later
        return tuple(found)


_holder: ContextVar[Holder | None] = ContextVar("raftmq_holder", default=None)


def holder_for(identity: int) -> Holder:
    """Return the holder of the calling task or thread, which has this `identity`."""
    holder = _holder.get()
    if holder is None or holder.identity != identity:
        holder = Holder(identity, {})
        _holder.set(holder)
    return holder


def hold_first_message(identity: int, loop_id: int) -> tuple[Holder, HandlerRecords]:
    """Make a new task a holder. Return that, and the beginning of its records."""
    mark = HandlerRecords()
    _holder.set(holder := Holder(identity, {loop_id: mark}))
    return holder, mark


def is_caller_among(holders: Sequence[Holder]) -> bool:
    """Return whether the records that the caller enqueues belong to one of `holders`."""
    caller = _holder.get()
    return any(holder is caller for holder in holders)


def records_of_caller(loop_id: int) -> HandlerRecords | None:
    """Return where a record belongs that the caller enqueues now, or None if it has never held a message."""
    holder = _holder.get()
    records = None if holder is None else holder.current.get(loop_id)
    if records is not None:
        records.is_used = True
    return records


def when_finished(parts: Sequence[HandlerRecords], then: Callable[[RaftmqError | None], object]) -> None:
    """Call `then` once all records are stored or have failed, with the error of a failure that stands, or None."""
    for records in parts:
        if records.pending:
            records._waiters += (lambda: when_finished(parts, then),)
            return
    then(standing_error(failure for records in parts for failure in records.failures))


async def wait_until_stored(parts: Sequence[HandlerRecords]) -> None:
    """Wait until all records are stored or have failed, and raise the error of a failure that stands."""
    ended: asyncio.Future[RaftmqError | None] = asyncio.get_running_loop().create_future()
    when_finished(parts, lambda error: None if ended.done() else ended.set_result(error))
    if (error := await ended) is not None:
        raise error


def note_verdict(parts: Sequence[HandlerRecords], *, will_be_repeated: bool) -> None:
    """Take the failures of a message's records from their producers, because the message is not acknowledged.

    If it `will_be_repeated`, that includes records that fail later.
    """
    for records in parts:
        records.will_be_repeated |= will_be_repeated
        for failure in records.failures:
            failure.leave_whole()
