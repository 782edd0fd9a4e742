"""Faults that kill, pause or cut off the user's own application."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from raftmq.common.polling import poll_until
from raftmq.testing.chaos.application.process_runner import ApplicationProcess
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.application.triggers import MessageEvent, Trigger
from raftmq.testing.chaos.fault_schema import StrikeApplication
from raftmq.testing.chaos.fault_targets import RunContext
from raftmq.testing.chaos.faults.base import NotAsPlanned
from raftmq.testing.chaos.faults.clients import ClientProcessFault
from raftmq.testing.chaos.topology import link

OUTPUT_SECONDS = 30.0
"""How long a fault waits for the output that triggers it."""
RESTART_SECONDS = 5.0
"""How long a fault waits for processes that an earlier fault killed."""
HANDLED_SECONDS = 15.0
"""How long a node may take to handle the acknowledgement at which it stopped the application."""


class StrikeApplicationFault(ClientProcessFault[StrikeApplication]):
    """Kills or pauses processes of the application, or cuts all of them off.

    A cut cannot single out a process, because Kafka and gRPC clients all dial the addresses that the nodes advertise.
    """

    _triggered: ApplicationProcess | None = None
    _printer_pid: int | None = None

    @property
    def subject(self) -> str:
        if self.plan.manner == "cut":
            return "the application"
        return ", ".join(process.name for process in self._struck) or self.plan.process or "the application"

    async def wait_for_target(self) -> None:
        if self.plan.after_output is None:
            await self._wait_unless_crashed(
                lambda: self.plan.manner == "cut" or len(self._running_processes) >= self.plan.count, RESTART_SECONDS
            )
            return
        waits = {
            asyncio.create_task(process.wait_for_output(self.plan.after_output)): process
            for process in self._candidates
        }
        give_up = asyncio.create_task(self._wait_unless_crashed(lambda: False, OUTPUT_SECONDS))
        try:
            await asyncio.wait([*waits, give_up], return_when=asyncio.FIRST_COMPLETED)
            self._triggered = next((process for wait, process in waits.items() if wait.done()), None)
            self._printer_pid = self._triggered.pid if self._triggered else None
        finally:
            for wait in (*waits, give_up):
                wait.cancel()

    async def inject(self) -> None:
        if self.plan.after_output is not None and self._triggered is None:
            self._expect_no_crash()
            raise NotAsPlanned(f"no process printed '{self.plan.after_output}' within {OUTPUT_SECONDS:g} s")
        if self.plan.manner == "cut":
            topology = self.run_context.topology
            await self._cut_client_links(
                topology.with_all_protocol_proxies(link("clients", node) for node in topology.nodes)
            )
            return
        running = self._running_processes
        if self._triggered is not None:
            if self._triggered.pid is None or self._triggered.pid != self._printer_pid:
                raise NotAsPlanned(f"{self._triggered.name} exited after it printed '{self.plan.after_output}'")
            self.proof.evidence["printed_by"] = {self._triggered.name: self._printer_pid}
        if len(running) < self.plan.count:
            raise NotAsPlanned(f"only {len(running)} of the required {self.plan.count} processes are running")
        self.run_context.rng.shuffle(running)
        running.sort(key=lambda process: process is not self._triggered)
        await self._hit_processes(running[: self.plan.count])

    async def _wait_unless_crashed(self, is_so: Callable[[], bool], seconds: float) -> bool:
        """Like ``poll_until``, but give up once a process has crashed, because the moment may then never come."""
        await poll_until(lambda: is_so() or self._application.crashed_process is not None, seconds)
        return is_so()

    def _expect_no_crash(self) -> None:
        if process := self._application.crashed_process:
            raise NotAsPlanned(f"{process.name} has crashed, so the fault did not wait for its moment")

    def _check_reachable_by_signals(self, processes: list[ApplicationProcess]) -> None:
        if process := next(filter(processes.__contains__, self._application.detached_consumers()), None):
            raise NotAsPlanned(
                f"{process.name} has received no messages, but a process outside the application has; signals do not "
                "reach a worker that runs in a container, as a daemon or with setsid"
            )

    async def _hit_processes(self, processes: list[ApplicationProcess]) -> None:
        self._check_reachable_by_signals(processes)
        if self.plan.manner == "kill":
            self._application.note_kill(processes)
        await self._kill_or_pause(processes)

    @property
    def _application(self) -> Application:
        assert self.run_context.application is not None
        return self.run_context.application

    @property
    def _candidates(self) -> list[ApplicationProcess]:
        instances = self._application.instances
        return [instance for name in instances if self.plan.process in (None, name) for instance in instances[name]]

    @property
    def _running_processes(self) -> list[ApplicationProcess]:
        return [process for process in self._candidates if process.pid is not None]


class KillAtMomentFault(StrikeApplicationFault):
    """Kills all instances of a command when one of them receives or acknowledges a message.

    The proof is the call that fired the trigger, with the process that owned its connection.
    """

    injected_by = "a trigger in the nodes"
    _call: MessageEvent | None = None

    @classmethod
    def split(cls, plan: StrikeApplication, run_context: RunContext) -> Sequence[StrikeApplication]:
        """Aim at each consumer and at each of its queues and groups in turn, as far as the plan leaves them open.
        Otherwise the busiest one would take every kill.
        """
        assert plan.when is not None
        assert run_context.application is not None
        aims = run_context.application.reached_trigger_targets(
            Trigger(plan.when, plan.topic, [], group=plan.group), plan.process
        )
        return [plan.model_copy(update=aim._asdict()) for aim in aims] or [plan]

    @property
    def title(self) -> str:
        moments = {"received": "after a delivery", "acknowledging": "before an ack", "acknowledged": "after an ack"}
        return f"{super().title} {moments[str(self.plan.when)]}"

    async def wait_for_target(self) -> None:
        assert self.plan.when is not None
        application = self._application
        await application.trigger_lock.acquire()  # `heal` releases it
        delay_s = 10 ** self.run_context.rng.uniform(-3, -1) if self.plan.when == "received" else 0.0
        trigger = Trigger(self.plan.when, self.plan.topic, [], delay_s, self.plan.group)
        deadline = asyncio.get_running_loop().time() + application.wait_limit_s
        # Let one message pass. Otherwise each kill would hit the same redelivered message, until it is dead-lettered.
        seen = len(application.triggers.events())

        def has_passed() -> bool:
            return any(map(replace(trigger, pids=self._pids()).matches, application.triggers.events()[seen:]))

        if await self._wait_unless_crashed(has_passed, application.wait_limit_s) and (
            claimed := await self._arm_until_claimed(trigger, deadline)
        ):
            events = application.triggers.events()[seen:]
            self._call = next((event for event in events if event.fired and claimed.matches(event)), None)

    def _pids(self) -> list[int]:
        return [pid for process in self._candidates if (pid := process.pid) is not None]

    async def _arm_until_claimed(self, trigger: Trigger, deadline: float) -> Trigger | None:
        """Keep the trigger armed with the current process ids, and return it once a node has claimed it."""
        files = self._application.triggers
        loop = asyncio.get_running_loop()
        while loop.time() < deadline and self._application.crashed_process is None:
            trigger = replace(trigger, pids=self._pids())
            files.arm(trigger)
            try:
                armed = trigger.pids
                await self._wait_unless_crashed(
                    lambda: not files.is_armed or self._pids() != armed,  # noqa: B023
                    deadline - loop.time(),
                )
            finally:
                is_claimed = not files.disarm()
            if is_claimed:
                await poll_until(lambda: files.is_done, HANDLED_SECONDS)  # the node may have been killed meanwhile
                return trigger
        return None

    async def inject(self) -> None:
        if (call := self._call) is None:
            self._expect_no_crash()
            self._check_reachable_by_signals(self._running_processes)
            what = "received" if self.plan.when == "received" else "acknowledged"
            source = "/".join(filter(None, (self.plan.topic, self.plan.group)))
            raise NotAsPlanned(f"{self.subject} {what} no messages{source and f' of {source}'} in time")
        caller = self._application.names[call.pid]
        if call.pid not in self._pids():
            raise NotAsPlanned(f"{caller} exited between its call and the kill")
        self.proof.evidence["call"] = {
            "process": caller,
            "pid": call.pid,
            "connection": call.connection,
            "event": call.kind,
            "moment": self.plan.when,
            "group": call.group,
            "partition": f"{call.topic}/{call.partition}",
            "offset": call.end - 1,
        }
        await self._hit_processes(self._running_processes)

    async def heal(self) -> None:
        try:
            await super().heal()
        finally:
            self._application.trigger_lock.release()

    @property
    def _candidates(self) -> list[ApplicationProcess]:
        return super()._candidates if self.plan.process else self._application.consumers
