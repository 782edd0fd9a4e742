"""Faults that kill, pause or cut off the user's own application."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from raftmq.testing.chaos.application.process_runner import ApplicationProcess
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.application.triggers import Trigger
from raftmq.testing.chaos.fault_schema import StrikeApplication
from raftmq.testing.chaos.faults.base import NotAsPlanned, until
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

    @property
    def subject(self) -> str:
        if self.plan.manner == "cut":
            return "the application"
        return ", ".join(process.name for process in self._struck) or self.plan.process or "the application"

    async def wait_until_due(self) -> None:
        if self.plan.after_output is None:
            await until(lambda: self.plan.manner == "cut" or len(self._running) >= self.plan.count, RESTART_SECONDS)
            return
        waits = {asyncio.create_task(process.printed(self.plan.after_output)): process for process in self._candidates}
        try:
            done, _ = await asyncio.wait(waits, timeout=OUTPUT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            self._triggered = next((process for wait, process in waits.items() if wait in done), None)
        finally:
            for wait in waits:
                wait.cancel()

    async def inject(self) -> None:
        if self.plan.after_output is not None and self._triggered is None:
            raise NotAsPlanned(f"no process printed '{self.plan.after_output}' within {OUTPUT_SECONDS:g} s")
        if self.plan.manner == "cut":
            topology = self.arena.topology
            await self._cut(topology.with_protocols(link("clients", node) for node in topology.nodes))
            return
        running = self._running
        if len(running) < self.plan.count:
            raise NotAsPlanned(f"only {len(running)} of the required {self.plan.count} processes are running")
        self.arena.rng.shuffle(running)
        running.sort(key=lambda process: process is not self._triggered)
        await self._hit(running[: self.plan.count])

    async def _hit(self, processes: list[ApplicationProcess]) -> None:
        if self.plan.manner == "kill":
            self._application.note_kill(processes)
        await self._strike(processes)

    @property
    def _application(self) -> Application:
        assert self.arena.application is not None
        return self.arena.application

    @property
    def _candidates(self) -> list[ApplicationProcess]:
        instances = self._application.instances
        return [one for name in instances if self.plan.process in (None, name) for one in instances[name]]

    @property
    def _running(self) -> list[ApplicationProcess]:
        return [process for process in self._candidates if process.pid is not None]


class KillAtMomentFault(StrikeApplicationFault):
    """Kills the application when it receives or acknowledges a message.

    A node cannot tell which instance is behind a connection, so it stops all of them (see ``application.triggers``).
    """

    means = "a trigger in the nodes"
    _has_fired = False

    @property
    def title(self) -> str:
        moments = {"received": "after a delivery", "acknowledging": "before an ack", "acknowledged": "after an ack"}
        return f"{super().title} {moments[str(self.plan.when)]}"

    async def wait_until_due(self) -> None:
        assert self.plan.when is not None
        application = self._application
        await application.trigger_lock.acquire()  # `heal` releases it
        delay_s = 10 ** self.arena.rng.uniform(-3, -1) if self.plan.when == "received" else 0.0
        trigger = Trigger(self.plan.when, self.plan.topic, [], delay_s)
        deadline = asyncio.get_running_loop().time() + application.wait_limit_s
        # Let one message pass. Otherwise each kill would hit the same redelivered message, until it is dead-lettered.
        seen = len(application.triggers.events())

        def has_passed() -> bool:
            return any(trigger.matches(event.kind, event.topic) for event in application.triggers.events()[seen:])

        if await until(has_passed, application.wait_limit_s):
            self._has_fired = await self._fire(trigger, deadline)

    async def _fire(self, trigger: Trigger, deadline: float) -> bool:
        """Keep the trigger armed with the current process ids until a node claims it. Return False at the deadline."""
        files, loop = self._application.triggers, asyncio.get_running_loop()

        def pids() -> list[int]:
            return [pid for process in self._candidates if (pid := process.pid) is not None]

        while loop.time() < deadline:
            trigger = replace(trigger, pids=pids())
            files.arm(trigger)
            try:
                armed = trigger.pids
                await until(lambda: not files.is_armed or pids() != armed, deadline - loop.time())  # noqa: B023
            finally:
                is_claimed = not files.disarm()
            if is_claimed:
                await until(lambda: files.is_done, HANDLED_SECONDS)  # the node may have been killed meanwhile
                return True
        return False

    async def inject(self) -> None:
        if not self._has_fired:
            what = "received" if self.plan.when == "received" else "acknowledged"
            raise NotAsPlanned(f"the application {what} no messages in time")
        if not self._running:
            raise NotAsPlanned("none of the processes is running")
        await self._hit(self._running)

    async def heal(self) -> None:
        try:
            await super().heal()
        finally:
            self._application.trigger_lock.release()

    @property
    def _candidates(self) -> list[ApplicationProcess]:
        return super()._candidates if self.plan.process else self._application.consumers
