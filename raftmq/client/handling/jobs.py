"""Provides the jobs of a service: a worker or a group member with its handler, or a function that is repeated."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import closing
from contextvars import copy_context
from functools import partial
from typing import Any, Protocol

from raftmq.client.callbacks import is_async
from raftmq.client.handling.functions import Hook, check_handler, is_work_left
from raftmq.client.handling.stopping import Drainable, pause_unless_stopped
from raftmq.client.handling.threads import OneThread
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.client.times import Duration, to_ms
from raftmq.errors import RaftmqError, UnknownTopic

_log = logging.getLogger("raftmq.service")

RETRY_S = 1.0


class Job(ABC):
    """Something that `Client.serve` runs. `QueueWorker.handled_by`, `GroupConsumer.handled_by` and `every` make one."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __repr__(self) -> str:
        return f"<Job {self._name}>"

    @property
    @abstractmethod
    def _has_begun(self) -> bool:
        """Whether the application's code may be running, so that the job should get time to end."""

    @abstractmethod
    async def _run(self, stop: asyncio.Event, around: Hook | None) -> None: ...

    @abstractmethod
    async def _progress_if_drained(self) -> object | None: ...

    @abstractmethod
    async def _close(self) -> None: ...


class Reader(Drainable, Protocol):
    """A queue worker or a group member."""

    @property
    def _is_open(self) -> bool: ...

    async def __aenter__(self) -> object: ...
    async def close(self) -> None: ...

    def _check_may_go_on(self) -> None:
        """Raise the error that `run` would raise again and again."""


class ReaderJob(Job):
    """Opens `reader` and calls its method `run`, and repeats both while the cluster or the topic is unavailable."""

    def __init__(self, name: str, reader: Reader, run: Callable[..., Awaitable[None]]) -> None:
        super().__init__(name)
        self._reader = reader
        self._run_reader = run

    @property
    def _has_begun(self) -> bool:
        return self._reader._is_open

    async def _run(self, stop: asyncio.Event, around: Hook | None) -> None:
        while not stop.is_set():
            try:
                if not self._reader._is_open:
                    await self._reader.__aenter__()
                await self._run_reader(stop=stop, around=around)
            except RaftmqError as error:
                may_be_recreated = isinstance(error, UnknownTopic) and self._reader._is_open
                if not (error.retriable or may_be_recreated):
                    raise
                self._reader._check_may_go_on()
                _log.warning("%r is waiting for the cluster: %r", self, error)
                await pause_unless_stopped(RETRY_S, stop)
            else:
                return

    async def _progress_if_drained(self) -> object | None:
        return await self._reader._progress_if_drained() if self._reader._is_open else None

    async def _close(self) -> None:
        if self._reader._is_open:
            await self._reader.close()


def every(interval_ms: Duration, function: Callable[[], object]) -> Job:
    """Create a job for `Client.serve` that calls `function` again and again, with `interval_ms` between the calls.

    Use it for the relay of an outbox. `function` is an ``async def``, or a plain function, which runs on a thread. Its
    errors are logged, and the next call follows as usual.
    """
    interval_ms = to_ms(interval_ms)
    in_range(1, 2**31 - 1, interval_ms=interval_ms)
    check_handler(function)
    return _RepeatedJob(function, interval_ms / 1000)


def _name_of(function: Callable[..., object]) -> str:
    """Return a name for the log, without the arguments of a ``partial``, which may be long or secret."""
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__qualname__", type(function).__qualname__)


class _RepeatedJob(Job):
    _has_begun = True

    def __init__(self, function: Callable[[], object], interval_s: float) -> None:
        super().__init__(_name_of(function))
        self._function = function
        self._interval_s = interval_s
        self._next_call: asyncio.Future[bool] | None = None
        """Gets whether the next call that begins has succeeded."""

    async def _run(self, stop: asyncio.Event, around: Hook | None) -> None:
        with closing(OneThread()) as thread:
            while not stop.is_set():
                watcher, self._next_call = self._next_call, None
                has_succeeded = await self._call(thread)
                if watcher is not None and not watcher.done():
                    watcher.set_result(has_succeeded)
                await pause_unless_stopped(self._interval_s, stop)

    async def _call(self, thread: OneThread) -> bool:
        call = self._function
        try:
            result: Any = call() if is_async(call) else await thread.call(partial(copy_context().run, call))
            if is_work_left(result):
                await result
        except Exception as error:  # noqa: BLE001  the next call may succeed, as after an outage
            _log.warning("%r has failed, and will be repeated: %r", self, error, exc_info=error)
            return False
        return True

    async def _progress_if_drained(self) -> object | None:
        self._next_call = asyncio.get_running_loop().create_future()
        return await self._next_call or None

    async def _close(self) -> None:
        pass
