"""Runs each benchmark workload in its own process, because CPU-bound clients must not share an interpreter.

main process            worker
Worker(load)  ───────>  connects, prepares
ready()       <───────  signals.started() reports that it is ready, and waits
begin()       ───────>  ... runs ...
end(payload)  ───────>  signals.ending is set            (only loads without an end of their own)
outcome()     <───────  what ``load.run`` returned
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import traceback
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from enum import Enum, auto
from multiprocessing.connection import Connection
from typing import Any, Generic, Protocol, TypeVar

import uvloop

from raftmq.cli.command_runner import TLS_VARIABLE
from raftmq.cli.exit_codes import CommandError

# Forking this process would copy locks held by gRPC's threads, so workers fork from a server that only imports.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    ["raftmq.cli.commands.bench.load_generators", "raftmq.cli.commands.bench.machine_baseline"]
)
_TERMINATE_SECONDS = 5.0

Outcome = TypeVar("Outcome", covariant=True)
OutcomeT = TypeVar("OutcomeT")


class Signals:
    """Exchanges start and stop signals between a load generator process and the main benchmark process."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._begun = asyncio.Event()
        self.ending = asyncio.Event()
        self.payload: Any = None
        """The payload of the stop signal."""

    async def started(self) -> None:
        """Report that this load generator is ready, and wait for the signal that starts all of them."""
        self._connection.send((_Signal.READY, None))
        await self._begun.wait()

    def hear(self, load: asyncio.Task[Any]) -> None:
        try:
            word, content = self._connection.recv()
        except EOFError:  # the main process is gone, and the rest is not needed
            asyncio.get_running_loop().remove_reader(self._connection.fileno())
            load.cancel()
            return
        if word is _Signal.BEGIN:
            self._begun.set()
        else:
            self.payload = content
            self.ending.set()


class Load(Protocol[Outcome]):
    """A benchmark workload that runs in its own process. Both the workload and its result are pickled."""

    async def run(self, signals: Signals) -> Outcome: ...


class _Signal(Enum):
    """The types of message between the main process and a load generator process. Each carries a payload, a result or
    None.
    """

    READY = auto()
    BEGIN = auto()
    END = auto()
    DONE = auto()
    FAILED = auto()
    """The load failed. The message carries the error and its traceback as text."""


class Worker(Generic[OutcomeT]):
    """A child process that runs one benchmark workload. The context manager `working` creates it."""

    def __init__(self, load: Load[OutcomeT]) -> None:
        self._connection, theirs = _CONTEXT.Pipe()
        self._process = _CONTEXT.Process(target=_main, args=(theirs, load, certificate()), daemon=True)
        self._process.start()
        theirs.close()  # so that the connection closes when the worker dies

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    async def ready(self) -> None:
        """Wait until the load generator is ready to start. Raises CommandError if its workload failed or its process
        died.
        """
        await self._hear(_Signal.READY)

    def begin(self) -> None:
        self._connection.send((_Signal.BEGIN, None))

    def end(self, payload: object = None) -> None:
        """Tell a workload that has no fixed duration to stop. This does nothing if it has already ended."""
        try:
            self._connection.send((_Signal.END, payload))
        except OSError:
            return  # `outcome` reports the result

    async def outcome(self) -> OutcomeT:
        """Wait for the workload's result. Raises CommandError if the workload raised an exception or the process
        died.
        """
        outcome: OutcomeT = await self._hear(_Signal.DONE)
        return outcome

    def raise_if_dead(self) -> None:
        """Check that the process is still running. Raises CommandError otherwise."""
        if not self._process.is_alive():
            raise CommandError(f"a load generator process exited with status {self._process.exitcode}")

    async def close(self) -> None:
        """Stop the load generator process, even if its workload is still running."""
        self._connection.close()
        if self._process.is_alive():
            self._process.terminate()
        await asyncio.to_thread(self._process.join, _TERMINATE_SECONDS)
        if self._process.is_alive():
            self._process.kill()

    async def _hear(self, expected: _Signal) -> Any:
        try:
            word, content = await asyncio.to_thread(self._connection.recv)
        except (EOFError, OSError):
            await asyncio.to_thread(self._process.join, _TERMINATE_SECONDS)
            raise CommandError(f"a load generator process exited with status {self._process.exitcode}") from None
        if word is _Signal.FAILED:
            text, trace = content
            raise CommandError(f"a load generator failed: {text}", hint=trace)
        assert word is expected, word
        return content


@asynccontextmanager
async def working(loads: Sequence[Load[OutcomeT]]) -> AsyncIterator[tuple[Worker[OutcomeT], ...]]:
    """Start one process per benchmark workload, and wait until all are ready. They are stopped when the block ends."""
    workers = tuple(Worker(load) for load in loads)
    try:
        for worker in workers:
            await worker.ready()
        yield workers
    finally:
        for worker in workers:
            await worker.close()


async def run_all(workers: Sequence[Worker[OutcomeT]]) -> list[OutcomeT]:
    """Start all benchmark workloads at the same time, and wait for their results."""
    for worker in workers:
        worker.begin()
    return [await worker.outcome() for worker in workers]


def certificate() -> str | None:
    """Return the certificate file with which this process connects, or None if the nodes use plain text."""
    return os.environ.get(TLS_VARIABLE) or None


def _main(connection: Connection, load: Load[Any], certificate: str | None) -> None:
    os.environ[TLS_VARIABLE] = certificate or ""  # this process was forked from one that has an older environment
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main process handles Ctrl-C
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            word: tuple[_Signal, Any] = _Signal.DONE, runner.run(_run(connection, load))
    except asyncio.CancelledError:
        return
    except Exception as error:  # noqa: BLE001  every error is reported to the main process
        word = _Signal.FAILED, (f"{type(error).__name__}: {error}", traceback.format_exc())
    # The event loop made it non-blocking, but a result may exceed the pipe's buffer.
    os.set_blocking(connection.fileno(), True)
    connection.send(word)


async def _run(connection: Connection, load: Load[Any]) -> Any:
    signals = Signals(connection)
    task = asyncio.ensure_future(load.run(signals))
    loop = asyncio.get_running_loop()
    loop.add_reader(connection.fileno(), signals.hear, task)
    try:
        return await task
    finally:
        loop.remove_reader(connection.fileno())
