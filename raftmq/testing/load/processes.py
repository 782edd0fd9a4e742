"""Runs a load in a process of its own, because CPU-bound clients must not share an interpreter.

main process            worker
Worker(load)  ───────>  connects, prepares
ready()       <───────  signals.wait_for_start() reports that it is ready, and waits
begin()       ───────>  ... runs ...
call(f, ...)  <──────>  await f(subject, ...)            (only loads that use ``signals.serve``)
end(payload)  ───────>  signals.ending is set            (only loads without an end of their own)
outcome()     <───────  what ``load.run`` returned
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from typing import Any, ClassVar, Concatenate, Protocol

import uvloop

# Forking this process would copy locks held by gRPC's threads, so workers fork from a server that only imports.
_CONTEXT = multiprocessing.get_context("forkserver")
_TERMINATE_SECONDS = 5.0


class LoadError(Exception):
    """A load has raised an exception, or its process has died."""


class ControlChannel:
    """Exchanges start and stop signals between a load generator process and the main process."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._start_event = asyncio.Event()
        self.ending = asyncio.Event()
        self.payload: Any = None
        """The payload of the stop signal."""
        self._call_target: object = None
        self._call_task: asyncio.Task[None] | None = None

    async def wait_for_start(self) -> None:
        """Report that this load generator is ready, and wait for the signal that starts all of them."""
        self._connection.send((_ControlMessageType.READY, None))
        await self._start_event.wait()

    async def serve(self, subject: object) -> None:
        """Report that this load generator is ready, and run each ``Worker.call`` on `subject` until the stop signal."""
        self._call_target = subject
        self._connection.send((_ControlMessageType.READY, None))
        await self.ending.wait()

    async def _run_call_and_reply(
        self, function: Callable[..., Awaitable[object]], arguments: Any, options: Any
    ) -> None:
        try:
            self._connection.send(
                (_ControlMessageType.ANSWER, await function(self._call_target, *arguments, **options))
            )
        except Exception as error:  # noqa: BLE001  every error is reported to the main process
            self._connection.send(_failure_signal(error))

    def receive_signal(self, load: asyncio.Task[Any]) -> None:
        try:
            word, content = self._connection.recv()
        except EOFError, OSError:  # the main process is gone, and the rest is not needed
            asyncio.get_running_loop().remove_reader(self._connection.fileno())
            signal.setitimer(signal.ITIMER_REAL, _TERMINATE_SECONDS)  # ends this process even if a task does not stop
            load.cancel()
            return
        if word is _ControlMessageType.BEGIN:
            self._start_event.set()
        elif word is _ControlMessageType.CALL:
            self._call_task = asyncio.create_task(self._run_call_and_reply(*content))
        else:
            self.payload = content
            self.ending.set()


class Load[Outcome](Protocol):
    """A workload that runs in its own process. Both the workload and its result are pickled."""

    async def run(self, signals: ControlChannel) -> Outcome: ...


class _ControlMessageType(Enum):
    """The types of message between the main process and a load generator process. Each carries a payload, a result or
    None.
    """

    READY = auto()
    BEGIN = auto()
    CALL = auto()
    ANSWER = auto()
    END = auto()
    DONE = auto()
    FAILED = auto()
    """The load failed. The message carries the error and its traceback as text."""


class Worker[OutcomeT]:
    """A child process that runs one workload. `close` must be called.

    The methods that wait for the process raise the error of `failure` if the workload has failed or the process died.
    """

    preloaded: ClassVar[Sequence[str]] = ()
    """The modules that are imported once for all workers. Only those of a program's first worker count."""

    def __init__(self, load: Load[OutcomeT]) -> None:
        self.preload_imports()
        self._thread = ThreadPoolExecutor(1)
        """Waits for the process. Many workers would use up the threads of the event loop's own executor."""
        self._connection, child_connection = _CONTEXT.Pipe()
        self._process = _CONTEXT.Process(target=_main, args=(child_connection, load, dict(os.environ)), daemon=True)
        self._process.start()
        child_connection.close()  # so that the connection closes when the worker dies

    @classmethod
    def preload_imports(cls) -> None:
        """Begin the imports in the background, unless that has been done. They take seconds."""
        _CONTEXT.set_forkserver_preload(list(cls.preloaded))
        forkserver.ensure_running()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    async def ready(self) -> None:
        """Wait until the load generator is ready to start."""
        await self._receive_reply(_ControlMessageType.READY)

    def begin(self) -> None:
        self._connection.send((_ControlMessageType.BEGIN, None))

    async def call[**Arguments, ResultT](
        self,
        function: Callable[Concatenate[Any, Arguments], Awaitable[ResultT]],
        *arguments: Arguments.args,
        **options: Arguments.kwargs,
    ) -> ResultT:
        """Await `function` in the process, on the subject that it serves. Calls run one at a time, and are pickled."""
        result: ResultT = await self._receive_reply(
            _ControlMessageType.ANSWER, (_ControlMessageType.CALL, (function, arguments, options))
        )
        return result

    def end(self, payload: object = None) -> None:
        """Tell a workload that has no fixed duration to stop. This does nothing if it has already ended."""
        try:
            self._connection.send((_ControlMessageType.END, payload))
        except OSError:
            return  # `outcome` reports the result

    async def outcome(self) -> OutcomeT:
        """Wait for the workload's result."""
        outcome: OutcomeT = await self._receive_reply(_ControlMessageType.DONE)
        return outcome

    def failure(self, message: str, trace: str = "") -> Exception:
        """Return the error to raise for a failed workload. `trace` is its traceback, if it raised an exception."""
        error = LoadError(message)
        error.add_note(trace)
        return error

    def raise_if_dead(self) -> None:
        if not self._process.is_alive():
            raise self._exit_error()

    async def close(self) -> None:
        """Stop the load generator process, even if its workload is still running."""
        if self._process.is_alive():
            self._process.terminate()
        await asyncio.to_thread(self._process.join, _TERMINATE_SECONDS)
        if self._process.is_alive():
            self._process.kill()
        await asyncio.to_thread(self._thread.shutdown, cancel_futures=True)
        self._connection.close()

    def _exit_error(self) -> Exception:
        return self.failure(f"a load generator process exited with status {self._process.exitcode}")

    async def _receive_reply(self, expected: _ControlMessageType, request: object = None) -> Any:
        def exchange() -> Any:
            if request is not None:
                self._connection.send(request)
            return self._connection.recv()

        try:
            word, content = await asyncio.get_running_loop().run_in_executor(self._thread, exchange)
        except EOFError, OSError:
            await asyncio.to_thread(self._process.join, _TERMINATE_SECONDS)
            raise self._exit_error() from None
        if word is _ControlMessageType.FAILED:
            text, trace = content
            raise self.failure(f"a load generator failed: {text}", trace)
        assert word is expected, word
        return content


def _failure_signal(error: Exception) -> tuple[_ControlMessageType, tuple[str, str]]:
    return _ControlMessageType.FAILED, (f"{type(error).__name__}: {error}", traceback.format_exc())


def _main(connection: Connection, load: Load[Any], environment: Mapping[str, str]) -> None:
    os.environ.clear()  # this process was forked from one that has an older environment
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main process handles Ctrl-C
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            word: tuple[_ControlMessageType, Any] = _ControlMessageType.DONE, runner.run(_run(connection, load))
    except asyncio.CancelledError:
        return
    except Exception as error:  # noqa: BLE001  every error is reported to the main process
        word = _failure_signal(error)
    # The event loop made it non-blocking, but a result may exceed the pipe's buffer.
    os.set_blocking(connection.fileno(), True)
    connection.send(word)


async def _run(connection: Connection, load: Load[Any]) -> Any:
    signals = ControlChannel(connection)
    task = asyncio.ensure_future(load.run(signals))
    loop = asyncio.get_running_loop()
    loop.add_reader(connection.fileno(), signals.receive_signal, task)
    try:
        return await task
    finally:
        loop.remove_reader(connection.fileno())
