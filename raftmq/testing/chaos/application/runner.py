"""Runs a user's application in a chaos experiment: sets it up, starts it, drains its backlog and runs its check."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections import Counter
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from pathlib import Path
from string import Template
from typing import Any

from raftmq.client import Client
from raftmq.testing.chaos.application import message_life, triggers
from raftmq.testing.chaos.application.consumer_progress import POLL_S, ProgressWatcher
from raftmq.testing.chaos.application.message_life import Kill, command_of
from raftmq.testing.chaos.application.process_runner import ApplicationProcess, Environment
from raftmq.testing.chaos.application.schema import ApplicationPlan, split_command
from raftmq.testing.chaos.topology import Topology
from raftmq.testing.history.jsonl_recorder import Recorder

OUTSIDE_CALLS_MIN = 2
"""A single call may have an unknown owner because its client exited at once."""


class ApplicationError(Exception):
    """The application could not be run, so the experiment cannot check it."""


class _PidTrackingProcess(ApplicationProcess):
    """An instance that remembers the ids of all its processes, by which the nodes name the callers."""

    pids: tuple[int, ...] = ()

    def start(self) -> None:
        super().start()
        assert self.pid is not None
        self.pids += (self.pid,)


class Application:
    """The application of one run. `close` must be called, and ends all of its processes."""

    def __init__(
        self, plan: ApplicationPlan, topology: Topology, folder: Path, client: Client, recorder: Recorder
    ) -> None:
        self._plan = plan
        self._client = client
        self._recorder = recorder
        self._kills: list[Kill] = []
        self._setup_event_count = 0
        self.triggers = triggers.TriggerFiles(folder.resolve() / triggers.FOLDER)
        self.triggers.publish_ports({node: topology.dialed_ports(node) for node in topology.nodes})
        self.trigger_lock = asyncio.Lock()
        """Held by the fault that uses the trigger, until it is healed."""
        self._progress_watcher = ProgressWatcher(plan, client, recorder)
        self._tasks: list[asyncio.Task[None]] = []
        directory = folder.resolve() / "application"
        (directory / "state").mkdir(parents=True)
        variables = {
            **os.environ,
            # The user's programs come first. `raftmq` is still found if its installation is not activated.
            "PATH": os.pathsep.join([os.environ.get("PATH", os.defpath), str(Path(sys.executable).parent)]),
            "RAFTMQ_CHAOS_PYTHON": sys.executable,
            "PYTHONUNBUFFERED": "1",
            "RAFTMQ_CHAOS_DIR": str(directory / "state"),
            **topology.client_environment,
        }
        variables |= {name: Template(value).safe_substitute(variables) for name, value in plan.env.items()}
        self._environment = Environment(Path(plan.directory), variables, directory, recorder)
        self.instances = {
            process.name: [
                _PidTrackingProcess(f"{process.name}.{number + 1}", split_command(process.command), self._environment)
                for number in range(process.instances)
            ]
            for process in plan.processes
        }
        """The instances of each command, by its name."""

    @property
    def consumers(self) -> list[ApplicationProcess]:
        return self._instances_with_role("consumer")

    @property
    def crashed_process(self) -> ApplicationProcess | None:
        """An instance that has crashed and is not restarted. It fails the run, and others may get no more work."""
        return next((process for process in self._processes() if process.has_crashed), None)

    @property
    def names(self) -> dict[int, str]:
        """The name of the instance behind each process id that the application has had."""
        return {
            pid: instance.name
            for instances in self.instances.values()
            for instance in instances
            for pid in instance.pids
        }

    def reached_trigger_targets(self, trigger: triggers.Trigger, process: str | None) -> list[triggers.TriggerTarget]:
        """Return the aims within `trigger` that the command `process`, or else each consumer, has reached so far."""
        consumers = [plan.name for plan in self._plan.processes if plan.role == "consumer"]
        commands = {pid: command_of(name) for pid, name in self.names.items()}
        trigger_aims = replace(trigger, pids=[*commands]).matching_targets(self.triggers.events(), commands)
        return [aim for name in ([process] if process else consumers) for aim in trigger_aims if aim.process == name]

    def detached_consumers(self) -> list[ApplicationProcess]:
        """Return the consumers whose command has received nothing while a client outside all commands has. Their work
        then probably runs in a container or a daemon, which signals do not reach."""
        names = self.names
        events = self.triggers.events()[self._setup_event_count :]
        calls = Counter(command_of(names[event.pid]) if event.pid in names else None for event in events)
        silent = [process for process in self.consumers if not calls[command_of(process.name)]]
        return silent if calls[None] >= OUTSIDE_CALLS_MIN else []

    @property
    def wait_limit_s(self) -> float:
        """How long to wait for progress: the timeout, plus the time for which a killed consumer may still block it."""
        since_kill_s = (time.monotonic_ns() - self._kills[-1].time_ns) / 1e9 if self._kills else float("inf")
        return self._plan.timeout + max(0.0, self._progress_watcher.takeover_s - since_kill_s)

    def note_kill(self, processes: Sequence[ApplicationProcess]) -> None:
        """Record that a fault is killing these processes, if any of them is a consumer."""
        if names := ", ".join(process.name for process in processes if process in self.consumers):
            self._kills.append(Kill(time.monotonic_ns(), names))
            self._recorder.write("process", process=names, event="killed")

    async def start(self) -> None:
        """Run the setup, start the processes, and wait until every queue and consumer group shows progress.

        Raises ApplicationError if one of these steps fails, and OSError if a command cannot be run.
        """
        if self._plan.setup is not None:
            status, output = await self._run_to_completion("setup", self._plan.setup)
            if status:
                raise ApplicationError(f"the application's setup exited with status {status}: {' | '.join(output)}")
        self._setup_event_count = len(self.triggers.events())
        for plan in self._plan.processes:
            for instance in self.instances[plan.name]:
                instance.start()
                self._spawn(instance.supervise(restart=plan.restart))
        self._spawn(self._progress_watcher.run())
        deadline = asyncio.get_running_loop().time() + self._plan.timeout
        while idle := self._progress_watcher.idle:
            if process := self.crashed_process:
                raise ApplicationError(f"{process.name} crashed at startup: {' | '.join(process.last_lines)}")
            if asyncio.get_running_loop().time() > deadline:
                raise ApplicationError(
                    f"nothing was processed from {', '.join(idle)} in {self._plan.timeout:g} s; "
                    "check that the application consumes them, or raise its 'timeout'"
                )
            await asyncio.sleep(POLL_S / 5)

    async def finish(self) -> None:
        """Stop the producers, let the consumers work off the backlog, stop them, and run the user's check command.

        Raises ApplicationError if the check does not finish in time.
        """
        await self._stop_role("producer")
        deadline = asyncio.get_running_loop().time() + self.wait_limit_s
        while not (is_drained := await self._progress_watcher.is_drained()):
            have_all_crashed = bool(self.consumers) and all(process.has_crashed for process in self.consumers)
            if have_all_crashed or asyncio.get_running_loop().time() > deadline:
                break
            await asyncio.sleep(POLL_S)
        self._recorder.write("drained", complete=is_drained)
        await self._stop_role("consumer")
        await self._end_tasks()
        status, events = 0, list(self.triggers.events())  # the check may read messages too
        self._record_consumers(events)
        if self._plan.check is not None:
            status, output = await self._run_to_completion("check", self._plan.check)
            self._recorder.write("process", process="check", event="checked", status=status, output=output)
        complaint = (self._environment.logs / "check.log").read_text(errors="replace") if status else ""
        if life := await message_life.describe(self._client, events, self._kills, complaint, self.names):
            steps = [((time_ns - self._recorder.began_ns) // 1000, text) for time_ns, text in life.steps]
            self._recorder.write("life", title=life.title, steps=steps)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*(process.kill() for process in self._processes()))
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _record_consumers(self, events: Sequence[triggers.MessageEvent]) -> None:
        """Record which instances consume each queue and group. Only their deaths can excuse a pause in it."""
        names = self.names
        calls = {(event.topic, event.group, command_of(names[event.pid])) for event in events if event.pid in names}
        commands = {
            f"group {name}": {command for _, group, command in calls if group == name} for name in self._plan.groups
        }
        for queue in self._plan.queues:
            commands[queue.title] = {command for *address, command in calls if tuple(address) == queue.address}
        for source, source_commands in commands.items():
            if source_commands:
                processes = [
                    instance.name for command in sorted(source_commands) for instance in self.instances[command]
                ]
                self._recorder.write("consumers", source=source, processes=processes)

    def _processes(self) -> list[ApplicationProcess]:
        return [process for instances in self.instances.values() for process in instances]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.create_task(work))

    async def _end_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    def _instances_with_role(self, role: str) -> list[ApplicationProcess]:
        return [
            instance for plan in self._plan.processes if plan.role == role for instance in self.instances[plan.name]
        ]

    async def _stop_role(self, role: str) -> None:
        await asyncio.gather(*(process.stop() for process in self._instances_with_role(role)))

    async def _run_to_completion(self, name: str, command: str | list[str]) -> tuple[int, list[str]]:
        """Run a command to its end, and return its exit status and last lines of output."""
        process = ApplicationProcess(name, split_command(command), self._environment)
        process.start()
        try:
            async with asyncio.timeout(self._plan.timeout):
                return await process.wait(), process.last_lines
        except TimeoutError:
            raise ApplicationError(f"{name} did not finish in {self._plan.timeout:g} s") from None
        finally:
            await process.kill()
