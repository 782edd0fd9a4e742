"""Keeps track of a client's open producers and workers, which may have work in the background."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from raftmq.client.completion import process_exit
from raftmq.client.completion.failures import Failure, standing_error
from raftmq.errors import RaftmqError


class OpenWorker(Protocol):
    async def close(self) -> None: ...


class OpenProducer(OpenWorker, Protocol):
    topic: str
    _is_interrupted: bool

    def _failed_since(self, since: float) -> RaftmqError | None: ...
    async def _wait_for_records(self) -> None: ...
    def _unfinished_error(self) -> RaftmqError | None: ...


class OpenObjects:
    """The open producers and workers of one client. With `outlives_loop`, the end of the process closes them."""

    def __init__(self, *, outlives_loop: bool = False) -> None:
        self.failure_watchers: dict[Callable[[Failure], None], None] = {}
        """Called when records of any producer have failed."""
        self._producers: dict[OpenProducer, None] = {}
        self._workers: dict[OpenWorker, None] = {}
        self._outlives_loop = outlives_loop

    def add_producer(self, producer: OpenProducer) -> None:
        self._producers[producer] = None
        self._note_change()

    def add_worker(self, worker: OpenWorker) -> None:
        self._workers[worker] = None
        self._note_change()

    def discard(self, closed: OpenWorker) -> None:
        self._producers.pop(closed, None)  # type: ignore[call-overload]
        self._workers.pop(closed, None)
        self._note_change()

    async def wait_for_records(self) -> None:
        """Wait until every record that was enqueued so far, on any thread, is stored or has failed."""
        for producer in list(self._producers):
            await producer._wait_for_records()

    async def wait_for_relayed_records(self, source: str, since: float) -> None:
        """Wait for all records that a message from the topic `source` may have led to, and raise the error of one that
        has failed since the event loop time `since`.

        Records for `source` itself are left out, because they may be waiting for this message to make room.
        """
        for producer in [producer for producer in self._producers if producer.topic != source]:
            await producer._wait_for_records()
            if (error := producer._failed_since(since)) is not None:
                raise error

    def note_interrupted(self) -> None:
        """Record that Ctrl-C or a cancellation will hide the errors of closing."""
        for producer in self._producers:
            producer._is_interrupted = True

    def report_at_exit(self, find_error: Callable[[], RaftmqError | None]) -> None:
        """Fail the process if a closed producer still has a failure at its end."""
        if self._outlives_loop:
            process_exit.remember(find_error)

    def unfinished_error(self) -> RaftmqError | None:
        """Return an error if a record is unsent, or its failure stands. This needs no event loop."""
        return next(filter(None, (producer._unfinished_error() for producer in list(self._producers))), None)

    async def close(self) -> None:
        """Close everything that is still open, and raise the first error. The workers may wait for the producers."""
        errors = []
        for unclosed in [*self._producers, *self._workers]:
            try:
                await unclosed.close()
            except RaftmqError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _note_change(self) -> None:
        if self._outlives_loop and (self._producers or self._workers):
            process_exit.watch(self, asyncio.get_running_loop())
        else:
            process_exit.forget(self)


class CommitBarrier:
    """Keeps a consumer's commits behind the records that its client has enqueued. Call `open` before use."""

    def __init__(self, objects: OpenObjects) -> None:
        self._objects = objects
        self._failures: list[Failure] = []
        """The failures since `open`. They outlast their producers, whose records are missing all the same."""

    def open(self) -> None:
        self._objects.failure_watchers[self._note_failure] = None

    def close(self) -> None:
        self._objects.failure_watchers.pop(self._note_failure, None)
        self._failures = []

    async def wait(self) -> None:
        """Wait until every record that was enqueued so far is stored or has failed, and then call `check`."""
        await self._objects.wait_for_records()
        self.check()

    @property
    def has_failures(self) -> bool:
        """Whether a failure stands, or was taken after the last `forget_taken`."""
        return bool(self._failures)

    def forget_taken(self) -> None:
        """Record that the program has gone on after the errors that it has taken."""
        if self._failures:
            self._failures = [failure for failure in self._failures if failure.stands]

    def check(self) -> None:
        """Raise the error of a failure that stands."""
        if (error := standing_error(self._failures)) is not None:
            raise error

    def _note_failure(self, failure: Failure) -> None:
        if failure not in self._failures:
            self._failures = [*(earlier for earlier in self._failures if earlier.stands), failure]
