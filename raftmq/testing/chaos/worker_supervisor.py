"""Runs workers in separate processes, so that they can be killed, paused and cut off like real applications.

Each process is ``python -m raftmq.testing.chaos.workloads.worker_process``. It writes its own history next to the
run's, by the same clock, and ``recording.load`` merges them.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import BaseModel

from raftmq.testing.chaos.experiment import WorkloadPlan
from raftmq.testing.chaos.topology import Topology, link
from raftmq.testing.history.history import FAR
from raftmq.testing.history.jsonl_recorder import worker_history_path

MODULE = "raftmq.testing.chaos.workloads.worker_process"
STOP = b"stop\n"
"""The command that a worker receives when the load ends. It exits when its input is closed."""
BEGIN_SECONDS = 60.0
END_SECONDS = 20.0
first_values = itertools.count(FAR, FAR)
"""The number above which the next process counts its operations and values."""


class Task(BaseModel):
    """The startup parameters of a worker process, which are sent as one line of JSON."""

    plan: WorkloadPlan
    number: int
    """The index of the workload in the experiment."""
    position: int
    """The index of the worker in the workload."""
    seed: int
    topic: str
    partitions: int
    began_ns: int
    """When the run began, by the monotonic clock of the machine."""
    ports: dict[int, int] = {}
    """Maps each node's advertised port to the port at which this worker dials it."""
    tls: Path | None = None
    """The worker's certificate, or None if the nodes use plaintext."""
    history: Path = Path()
    first: int = 0
    """The worker's operation numbers and record values are greater than this number."""


class Worker:
    """One worker, whose process is replaced whenever a fault kills it."""

    def __init__(self, name: str, history: Path, python: str) -> None:
        self.name = name
        self._history_path = history
        self._python = python
        self._may_run = asyncio.Event()
        self._may_run.set()
        self._process: asyncio.subprocess.Process | None = None
        self._last_killed_process: asyncio.subprocess.Process | None = None
        """The last process that a fault killed. The worker may be revived before that exit is noticed."""

    @property
    def pid(self) -> int | None:
        """The id of the current process, whether it is running or paused."""
        return None if self._process is None or self._process.returncode is not None else self._process.pid

    async def run(self, task: Task, stopping: asyncio.Event) -> None:
        """Keep the worker running until cancelled. Raises OSError if it exits without being killed by a fault."""
        life = 0
        try:
            while True:
                await self._may_run.wait()
                life += 1
                overrides = {
                    "history": worker_history_path(self._history_path, f"{self.name}.{life}"),
                    "first": next(first_values),
                }
                process = await self._start(task.model_copy(update=overrides))
                stopper = asyncio.create_task(_stop_process(process, stopping))
                try:
                    status = await process.wait()
                finally:
                    stopper.cancel()
                if process is not self._last_killed_process:
                    raise OSError(f"{self.name} exited unexpectedly with status {status}: see {self._log.name}")
        finally:
            await self._end_process()

    async def kill(self) -> None:
        """Kill the process with SIGKILL. It stays down until `revive` is called."""
        self._may_run.clear()
        if self._process is not None and self.pid is not None:
            self._last_killed_process = self._process
            self._process.kill()
            await self._process.wait()

    def revive(self) -> None:
        self._may_run.set()

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self.pid is not None:
            self._process.send_signal(number)

    @property
    def _log(self) -> Path:
        return self._history_path.with_name(f"{self.name}.log")

    async def _start(self, task: Task) -> asyncio.subprocess.Process:
        with self._log.open("ab") as log:
            process = self._process = await asyncio.create_subprocess_exec(
                self._python,
                "-m",
                MODULE,
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        assert process.stdin is not None
        process.stdin.write(task.model_dump_json().encode() + b"\n")
        return process

    async def _end_process(self) -> None:
        process = self._process
        if process is None or process.returncode is not None:
            return
        assert process.stdin is not None
        process.stdin.close()
        try:
            async with asyncio.timeout(END_SECONDS):
                await process.wait()
        except TimeoutError:
            process.kill()
            await process.wait()


async def _stop_process(process: asyncio.subprocess.Process, stopping: asyncio.Event) -> None:
    await stopping.wait()
    assert process.stdin is not None
    process.stdin.write(STOP)


@dataclass
class WorkerProcesses:
    """All worker processes of a run, by name."""

    topology: Topology
    history: Path
    python: str
    workers: dict[str, Worker] = field(default_factory=dict)

    async def run(self, name: str, task: Task, stopping: asyncio.Event) -> None:
        """Keep a worker running until cancelled. Raises OSError if it exits without being killed by a fault."""
        worker = self.workers[name] = Worker(name, self.history, self.python)
        overrides = {"ports": self.topology.worker_port_map(name), "tls": self.topology.tls}
        await worker.run(task.model_copy(update=overrides), stopping)

    async def wait_until_started(self, names: Sequence[str]) -> None:
        """Wait until these workers have started, which takes seconds on a busy machine. Raises TimeoutError
        otherwise."""
        async with asyncio.timeout(BEGIN_SECONDS):
            first = [worker_history_path(self.history, f"{name}.1") for name in names]
            while not all(history.exists() for history in first):  # noqa: ASYNC110  there is no event for it
                await asyncio.sleep(0.1)

    def links(self, name: str) -> list[str]:
        """Return the names of the proxies through which a worker dials the nodes."""
        return [link(name, node) for node in self.topology.nodes]
