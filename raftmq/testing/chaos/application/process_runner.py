"""Runs the commands of an application, and records their output and exits in the history.

Each command runs in a new session. Signals go to that session, so they reach the command's children and no other
process.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from string import Template

from raftmq.testing.chaos.application.sessions import signal_session
from raftmq.testing.chaos.log_tail import LogTail
from raftmq.testing.history.jsonl_recorder import Recorder

POLL_S = 0.02
RESTART_DELAY_S = 1.0
STOP_SECONDS = 30.0
"""The time between SIGTERM and SIGKILL, as in Kubernetes. A producer needs it to flush into a full queue."""
LINES_MAX, LINE_LENGTH_MAX = 20_000, 500
"""The limits on the output of one process in the history. Its log file has all output."""


@dataclass(frozen=True)
class Environment:
    """The working directory, environment variables, log directory and history recorder of an application's commands."""

    directory: Path
    variables: Mapping[str, str]
    logs: Path
    recorder: Recorder


class ApplicationProcess:
    """One instance of a command. Its process is replaced when a fault that killed it is healed."""

    def __init__(self, name: str, arguments: Sequence[str], environment: Environment) -> None:
        self.name = name
        self._environment = environment
        self._environment_variables = {**environment.variables, "RAFTMQ_CHAOS_PROCESS": name}
        self._arguments = [Template(argument).safe_substitute(self._environment_variables) for argument in arguments]
        self._output_tail = LogTail(environment.logs / f"{name}.log")
        self._process: subprocess.Popen[bytes] | None = None
        self._is_exit_expected = False
        self._may_run = asyncio.Event()
        self._lines = 0
        self._output_waiters: list[tuple[str, asyncio.Event]] = []
        self.last_lines: list[str] = []
        self.has_crashed = False

    @property
    def pid(self) -> int | None:
        """The id of the current process, whether it is running or paused."""
        return None if self._process is None or self._process.returncode is not None else self._process.pid

    def start(self) -> None:
        """Start the process. Raises OSError if the command cannot be run."""
        with self._output_tail.path.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603  running the user's command is the purpose
                self._arguments,
                cwd=self._environment.directory,
                env=self._environment_variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._is_exit_expected = False
        self._may_run.set()
        self._environment.recorder.write("process", process=self.name, event="started")

    async def wait(self) -> int:
        """Record the output until the process exits, and return its exit status."""
        process = self._process
        assert process is not None
        while process.returncode is None and not _has_exited(process.pid):
            self._record_output()
            await asyncio.sleep(POLL_S)
        if process.returncode is None:
            self._signal(signal.SIGKILL)
        status = process.wait()
        self._record_output(to_end=True)
        return status

    async def supervise(self, *, restart: bool) -> None:
        """Watch the process, and restart it after a fault killed it or, with `restart`, after a crash. Raises OSError
        if the restart fails."""
        while True:
            status = await self.wait()
            if not self._is_exit_expected:
                if status == 0:
                    event = "finished"
                elif restart:
                    event = "restarted"
                else:
                    event = "crashed"
                self._environment.recorder.write(
                    "process", process=self.name, event=event, status=status, output=self.last_lines
                )
                if event != "restarted":
                    self.has_crashed = event == "crashed"
                    return
                await asyncio.sleep(RESTART_DELAY_S)
            await self._may_run.wait()
            self.start()

    async def wait_for_output(self, text: str) -> None:
        """Wait for the next line of output that contains `text`."""
        entry = text, asyncio.Event()
        self._output_waiters.append(entry)
        try:
            await entry[1].wait()
        finally:
            self._output_waiters.remove(entry)

    async def kill(self) -> None:
        """Kill the process with SIGKILL. It stays down until `revive` is called."""
        if self._process is not None:
            self._signal_and_expect_exit(signal.SIGKILL)
            await self.wait()

    async def stop(self) -> None:
        """Stop the process with SIGTERM, or with SIGKILL if it is still running after STOP_SECONDS."""
        if self._process is not None:
            self._signal_and_expect_exit(signal.SIGTERM)
            self.resume()
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(STOP_SECONDS):
                        await self.wait()
            finally:
                await self.kill()

    def revive(self) -> None:
        self._may_run.set()

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal_and_expect_exit(self, number: signal.Signals) -> None:
        self._is_exit_expected = True
        self._may_run.clear()
        self._signal(number)

    def _signal(self, number: signal.Signals) -> None:
        if (pid := self.pid) is not None:
            signal_session(pid, number)

    def _record_output(self, *, to_end: bool = False) -> None:
        for line in self._output_tail.new_lines(to_end=to_end):
            self._lines += 1
            text = line[:LINE_LENGTH_MAX]
            self.last_lines = [*self.last_lines[-4:], text]
            if self._lines <= LINES_MAX:
                shown = text if self._lines < LINES_MAX else f"(further output is in {self._output_tail.path.name})"
                self._environment.recorder.write("output", process=self.name, text=shown)
            for awaited, event in self._output_waiters:
                if awaited in line:
                    event.set()


def _has_exited(pid: int) -> bool:
    """Return whether a child process has exited. It is not reaped, so that its session id cannot be reused before its
    own children are killed."""
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
