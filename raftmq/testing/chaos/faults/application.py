"""Faults that kill, pause or cut off the user's own application."""

from __future__ import annotations

import asyncio

from raftmq.testing.chaos.application.process_runner import ApplicationProcess
from raftmq.testing.chaos.fault_schema import StrikeApplication
from raftmq.testing.chaos.faults.base import NotAsPlanned
from raftmq.testing.chaos.faults.clients import ClientProcessFault
from raftmq.testing.chaos.topology import link

OUTPUT_SECONDS = 30.0
"""How long a fault waits for the output that triggers it."""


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
        running = [process for process in self._candidates if process.pid is not None]
        if len(running) < self.plan.count:
            raise NotAsPlanned(f"only {len(running)} of the required {self.plan.count} processes are running")
        self.arena.rng.shuffle(running)
        running.sort(key=lambda process: process is not self._triggered)
        await self._strike(running[: self.plan.count])

    @property
    def _candidates(self) -> list[ApplicationProcess]:
        assert self.arena.application is not None
        instances = self.arena.application.instances
        return [one for name in instances if self.plan.process in (None, name) for one in instances[name]]
