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

    def check(self) -> None:
        """Raise the error of a failure that stands."""
        if (error := standing_error(self._failures)) is not None:
            raise error

    def _note_failure(self, failure: Failure) -> None:
        if failure not in self._failures:
            self._failures = [*(earlier for earlier in self._failures if earlier.stands), failure]
