"""Injects and heals the faults of a run at their times, and logs each with its proof."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from raftmq.testing.chaos import faults
from raftmq.testing.chaos.cluster_monitor import USAGE_EVERY_S
from raftmq.testing.chaos.experiment import Experiment, FaultOccurrence, schedule_faults
from raftmq.testing.chaos.fault_schema import FaultPlan, Targeted, Upgrade
from raftmq.testing.chaos.fault_targets import RunContext
from raftmq.testing.chaos.faults.base import Fault, NotAsPlanned
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.storage_features import StorageFeatures
from raftmq.testing.chaos.verdict import with_role_checked
from raftmq.testing.history.jsonl_recorder import Recorder
from raftmq.testing.load.tasks import run_all, run_in_background

SILENT_WAIT_S = 5.0
CALM_S, CALM_EVERY_S = 3 * USAGE_EVERY_S, 90.0
"""The property ``growth`` needs two samples without a fault between them in each quarter of a run. On a slow machine,
faults that take turns would otherwise follow each other without such a gap."""


def describe_error(error: Exception) -> str:
    return str(error) if isinstance(error, NotAsPlanned) else f"{type(error).__name__}: {error}"


def wait_before_next_fault_s(log: Sequence[dict[str, Any]], now_s: float) -> float:
    """Return how long the next fault must wait, so that a gap of `CALM_S` comes at least every `CALM_EVERY_S`."""
    if not log:
        return 0.0
    gaps = (after for before, after in pairwise(log) if after["injected_s"] - before["healed_s"] >= CALM_S)
    is_due = now_s - [log[0], *gaps][-1]["injected_s"] > CALM_EVERY_S
    return max(0.0, log[-1]["healed_s"] + CALM_S - now_s) if is_due else 0.0


@dataclass
class FaultScheduler:
    experiment: Experiment
    seed: int
    run_context: RunContext
    recorder: Recorder
    view: ProgressView
    log: list[dict[str, Any]]
    """The log in which each fault records its result, even if the run is aborted."""
    storage: StorageFeatures | None = None
    measure_capacity: Callable[[], Awaitable[None]] | None = None
    """Called again after the last upgrade of a run with `storage`, and once more if its features join only then."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the active fault if faults occur one at a time."""

    async def run(self) -> None:
        """Inject each scheduled fault at its time. Returns when the load period is over and all faults are healed."""
        began = asyncio.get_running_loop().time()
        occurrences = schedule_faults(self.experiment.faults, self.experiment.duration, self.seed)
        async with run_in_background([self._measure_when_steady()]):
            await run_all(
                [
                    asyncio.sleep(self.experiment.duration),
                    *(self._run_occurrence(occurrence, began) for occurrence in occurrences),
                ]
            )
        await self._repeat_missed_faults()

    async def _measure_when_steady(self) -> None:
        if self.storage is not None and self.storage.joins_late and self.measure_capacity is not None:
            await self.storage.steady.wait()
            async with self._turn:
                await self.measure_capacity()

    async def _repeat_missed_faults(self) -> None:
        """Repeat each fault that lacks hits, until it has them or has missed too often for a valid run. A crash of the
        application has decided the verdict, so it ends the repetitions.
        """
        rng = random.Random(f"{self.seed}/hits")
        plans = self.experiment.faults
        for plan in plans:
            while (repeat := plan.repeat) is not None:
                if (
                    self.run_context.application is not None
                    and self.run_context.application.crashed_process is not None
                ):
                    return
                entries = (entry for entry in self.log if entry["repeat_of"] == plans.index(plan))
                outcomes = Counter(with_role_checked(entry)["fired"] for entry in entries)
                best_share = repeat.hits / max(1, repeat.hits + outcomes[False])
                if outcomes[True] >= repeat.hits or best_share < self.experiment.minimum.repeats_fired:
                    break
                await asyncio.sleep(rng.uniform(*repeat.pause))
                await self._run_fault(plan, rng.uniform(*repeat.lasts))
                with suppress(Exception):  # the checks report a cluster that does not recover
                    await self.run_context.processes.wait_ready()

    async def _run_occurrence(self, occurrence: FaultOccurrence, began: float) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(began + occurrence.begin - loop.time())
        late_s = loop.time() - began - occurrence.begin
        if not self.experiment.one_at_a_time:
            await self._run_fault(occurrence.plan, occurrence.end - occurrence.begin, late_s)
            return
        async with self._turn:
            if self._must_run_after_deadline(occurrence.plan) or loop.time() < began + self.experiment.duration:
                plan = occurrence.plan
                if "growth" in self.experiment.properties:
                    await asyncio.sleep(wait_before_next_fault_s(self.log, self.recorder.now_us / 1e6))
                storage = self.storage if isinstance(plan, Upgrade) and plan.raise_version else None
                if storage is not None and storage.joins_late:
                    storage.configure()
                await self._run_fault(plan, occurrence.end - occurrence.begin, late_s)
                with suppress(Exception):  # the checks report a cluster that does not recover
                    await self.run_context.processes.wait_ready()
                if storage is not None and self.log[-1]["fired"]:
                    await storage.on_upgraded()
                    if self.measure_capacity is not None:
                        await self.measure_capacity()

    def _must_run_after_deadline(self, plan: FaultPlan) -> bool:
        """Return whether a fault runs even after the end of the duration, because it has not occurred yet."""
        if plan.repeat is None:
            return True
        number = self.experiment.faults.index(plan)
        return all(entry["repeat_of"] != number for entry in self.log)

    async def _run_fault(self, plan: FaultPlan, lasts: float, late_s: float = 0.0) -> None:
        kind = faults.fault_class(plan, self.run_context.capabilities)
        for part in kind.split(plan, self.run_context):
            await self._run_part(kind(part, self.run_context), plan, lasts, late_s)

    async def _run_part(self, fault: Fault[Any], plan: FaultPlan, lasts: float, late_s: float) -> None:
        loop = asyncio.get_running_loop()
        notice = loop.call_later(
            SILENT_WAIT_S, self.view.show_event, f"waiting for the moment to inject: {fault.title}"
        )
        try:
            await fault.wait_for_target()
        finally:
            notice.cancel()
        number = len(self.log)
        ends = loop.time() + lasts
        self.run_context.roles.record_terms(self.recorder)
        now_s = self.recorder.now_us / 1e6
        entry: dict[str, Any] = {
            "fault": number,
            "injected_s": now_s,
            "name": fault.title,
            "means": fault.injected_by,
            "healed_s": now_s,
            "planned_s": lasts,
            "began_late_s": round(late_s, 3),
            "fired": False,
            "role": plan.role if isinstance(plan, Targeted) else None,
            "repeat_of": None if plan.repeat is None else self.experiment.faults.index(plan),
            "violation": "",
            "evidence": {},
        }
        self.log.append(entry)
        self.recorder.write("fault", type="inject", fault=number, name=fault.title)
        self.view.active[number] = fault.title
        try:
            await self._try_fault_step(fault.inject(), entry)
            self.view.active[number] = fault.title
            self.view.show_event(fault.title)
            due = max(ends, loop.time())
            await asyncio.sleep(ends - loop.time())
            entry["ended_late_s"] = round(loop.time() - due, 3)
        finally:
            # Undo the changes to processes and proxies even if the run is aborted.
            await asyncio.shield(self._try_fault_step(fault.heal(), entry))
            if fault.is_punctual:
                entry["ended_late_s"] = round(loop.time() - ends, 3)
            self._record_heal(number, fault, entry)

    async def _try_fault_step(self, step: Any, entry: dict[str, Any]) -> None:
        """Run one step of a fault. A failure makes the run invalid but does not end it."""
        try:
            await step
        except Exception as error:  # noqa: BLE001  the fault's log records the error
            entry["error"] = (
                f"{entry['error']}; then {describe_error(error)}" if "error" in entry else describe_error(error)
            )

    def _record_heal(self, number: int, fault: Fault[Any], entry: dict[str, Any]) -> None:
        self.view.active.pop(number, None)
        self.run_context.roles.record_terms(self.recorder)
        self.recorder.write("fault", type="heal", fault=number, name=fault.title)
        proof = fault.proof
        entry |= {
            "name": fault.title,
            "means": fault.injected_by,
            "healed_s": self.recorder.now_us / 1e6,
            "fired": proof.fired and "error" not in entry,
            "violation": proof.violation,
            "evidence": proof.evidence,
        }
        # An earlier release may promise no progress, and a node that refuses to start is in no fault's disruption.
        if fault.disruption and self.run_context.launcher.previous_release is None and not self.run_context.given_up:
            entry["disruption"] = fault.disruption
        if proof.role is not None:
            entry["role_proof"] = proof.role.model_dump(mode="json")
        entry |= with_role_checked(entry)
        reason = f": {entry['error']}" if "error" in entry else ""
        self.view.show_event(f"healed: {fault.title}" + ("" if entry["fired"] else f"  (it did not fire{reason})"))
