"""Runs one chaos experiment: starts the cluster, applies the load and the faults, and computes the verdict."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from raftmq.errors import RaftmqError
from raftmq.testing.chaos import (
    cluster_monitor,
    disk_mounts,
    faults,
    final_readback,
    proxies,
    shim,
    topology,
    workloads,
)
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.cluster_setup import Settings as Settings
from raftmq.testing.chaos.cluster_setup import start_cluster
from raftmq.testing.chaos.experiment import Experiment, Occurrence, SqsClients, schedule
from raftmq.testing.chaos.fault_schema import DiskFull, FaultPlan, PowerCut, StrikeApplication, Targeted, Upgrade
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities, RunContext
from raftmq.testing.chaos.faults.base import Fault
from raftmq.testing.chaos.live_view import View
from raftmq.testing.chaos.storage_features import StorageFeatures, open_bucket
from raftmq.testing.chaos.topology import Topology
from raftmq.testing.chaos.verdict import (
    EXPERIMENT_FILE,
    FAULTS_FILE,
    HISTORY_FILE,
    RUN_FILE,
    VERDICT_FILE,
    Level,
    Verdict,
    judge,
    with_role_checked,
)
from raftmq.testing.chaos.workloads.shared_state import Load
from raftmq.testing.history.history import History
from raftmq.testing.history.jsonl_recorder import Recorder, load

DRAIN_SECONDS = 90.0
"""The time to wait for outstanding sends. It is longer than any delivery timeout."""
MEASURED_AT_S = 1.9
TOPIC_TIMEOUT_MS = 30_000


async def run(experiment: Experiment, settings: Settings, view: View) -> tuple[Verdict, History]:
    """Run the experiment and write its results to the folder. Unless it is cancelled, it always returns a verdict."""
    folder = settings.folder
    folder.mkdir(parents=True)
    _write_json(folder / EXPERIMENT_FILE, experiment.model_dump(mode="json"))
    _write_json(folder / RUN_FILE, {"seed": settings.seed})
    fault_log: list[dict[str, Any]] = []
    left = ""
    history, begun = Recorder(folder / HISTORY_FILE), False
    try:
        async with AsyncExitStack() as stack:
            means = _means(experiment, folder, stack)
            if reasons := _missing(experiment, means):
                return _end(folder, Verdict(experiment.name, Level.UNAVAILABLE, tuple(reasons)), History())
            view.recorder = stack.enter_context(history)
            try:
                bucket = open_bucket(folder, stack) if experiment.storage else ""
                arena = await start_cluster(experiment, settings, means, view, stack)
                begun = True
                await _Run(experiment, settings.seed, arena, history, view, fault_log).run(settings, bucket)
            except Exception as error:  # noqa: BLE001  any error makes the run inconclusive
                began = "the run was aborted" if begun else "the cluster did not start"
                view.note(f"{began}: {_said(error)}")
                history.write("broken", message=f"{began}: {_said(error)}")
            except asyncio.CancelledError:
                history.write("broken", message="the run was interrupted")  # for `raftmq chaos check`
                raise
    except Exception as error:  # noqa: BLE001  teardown failed, so processes may be left over
        left = f"cleanup after the run failed: {_said(error)}"
    finally:
        (folder / FAULTS_FILE).write_text("".join(json.dumps(entry) + "\n" for entry in fault_log))
    try:
        events = await asyncio.to_thread(load, folder / HISTORY_FILE)
        view.note(f"check {events.events:,} events")
        verdict = await asyncio.to_thread(judge, experiment, events, fault_log)
    except Exception as error:  # noqa: BLE001  a check with a bug: `raftmq chaos check` shows where
        reason = f"the history could not be checked: {_said(error)}"
        verdict = Verdict(experiment.name, Level.INVALID, (reason,))
        events = History()
    if left:
        level = Level.INVALID if verdict.level is Level.PASS else verdict.level
        verdict = replace(verdict, level=level, reasons=(*verdict.reasons, left))
    return _end(folder, verdict, events)


def _end(folder: Path, verdict: Verdict, events: History) -> tuple[Verdict, History]:
    _write_json(folder / VERDICT_FILE, verdict.as_json())
    return verdict, events


def _said(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def _means(experiment: Experiment, folder: Path, stack: AsyncExitStack) -> Capabilities:
    """Detect which fault injection tools work on this machine, and mount the file systems that the experiment needs."""
    built = topology.build(experiment.cluster, folder, proxied=proxies.why_missing() is None)
    return Capabilities(
        why_no_proxies=proxies.why_missing() or "",
        why_no_shims=shim.why_missing() or "",
        why_no_disks=_mount_disks(experiment, built, stack),
    )


def _missing(experiment: Experiment, means: Capabilities) -> list[str]:
    reasons = [(fault.fault, faults.kind(fault, means).available(fault, means)) for fault in experiment.faults]
    tls = experiment.cluster.tls
    loads: list[tuple[str, str]] = [
        (plan.workload, workloads.why_unavailable(plan, tls=tls)) for plan in experiment.workloads
    ]
    if experiment.application is not None and tls:
        loads.append(
            ("application", "TLS certificates cannot be passed to the application, so it needs a cluster without TLS")
        )
    if experiment.storage is not None and tls:
        loads.append(("storage", "the backup and the mirror of an experiment need a cluster without TLS"))
    found = dict.fromkeys([*reasons, *loads])
    return [f"{name}: {reason}" for name, reason in found if reason]


def _mount_disks(experiment: Experiment, built: Topology, stack: AsyncExitStack) -> str:
    """Give a file system of its own to every node that needs one. Returns why that cannot be done, or ""."""
    powered = any(isinstance(plan, PowerCut) for plan in experiment.faults)
    filled = {plan.target for plan in experiment.faults if isinstance(plan, DiskFull)}
    for node in built.nodes if powered else sorted(filled):
        directory = built.config.node(node).data_directory
        if reason := (disk_mounts.mount_image if powered else disk_mounts.mount_small)(directory):
            return reason
        stack.callback(disk_mounts.unmount, directory)
    return ""


@dataclass
class _Run:
    """Runs the phases of an experiment: load, faults, recovery and the final read."""

    experiment: Experiment
    seed: int
    arena: RunContext
    recorder: Recorder
    view: View
    log: list[dict[str, Any]]
    """The log in which each fault records its result, even if the run is aborted."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the active fault if faults occur one at a time."""
    _storage: StorageFeatures | None = None

    async def run(self, settings: Settings, bucket: str) -> None:
        experiment, arena = self.experiment, self.arena
        await arena.admin.admin.create_topic(
            TOPIC,
            partitions=experiment.cluster.partitions,
            retention_bytes=experiment.cluster.retention_bytes,
            amqp_settings=workloads.amqp_settings(experiment.workloads, TOPIC),
            timeout_ms=TOPIC_TIMEOUT_MS,
        )
        if any(isinstance(plan, SqsClients) for plan in experiment.workloads):
            await asyncio.to_thread(workloads.sqs.prepare, arena.topology.sqs_endpoints)
        self.recorder.begin()
        self.view.has_begun = True
        arena.observer.start()
        watching = asyncio.create_task(self._watch(), name="strain")
        bootstrap = ",".join(str(arena.topology.config.node(node).client_address) for node in arena.nodes)
        load = Load(
            bootstrap,
            TOPIC,
            experiment.cluster.partitions,
            self.recorder,
            worker_processes=arena.worker_processes,
            tls=arena.topology.tls,
            kafka_bootstrap=arena.topology.kafka_addresses,
            amqp_addresses=arena.topology.amqp_addresses,
            sqs_endpoints=arena.topology.sqs_endpoints,
        )
        if experiment.application is not None:
            arena.application = Application(
                experiment.application, arena.topology, arena.folder, arena.admin, self.recorder
            )
        try:
            if experiment.storage is not None:
                self._storage = StorageFeatures(experiment, settings, bucket, arena, load, self.view.note)
                self.view.phase = "filling the disks"
                self.view.note(f"fill each node with {experiment.storage.fill_bytes:,} bytes")
                await self._storage.fill()
            await self._under_load(load)
            watching.cancel()
            await self._last_reading(load)
            if self._storage is not None:
                self.view.phase = "promotion and restore"
                await self._storage.finish()
        finally:
            watching.cancel()
            # These have already finished unless the run was aborted.
            tasks = *load.tasks, *load.working, *load.endless
            for task in tasks:
                task.cancel()
            if arena.application is not None:
                await arena.application.close()
            if self._storage is not None:
                await self._storage.close()
            await asyncio.gather(watching, *tasks, return_exceptions=True)

    async def _watch(self) -> None:
        async with asyncio.TaskGroup() as watchers:
            watchers.create_task(cluster_monitor.watch_machine(self.arena.processes, self.recorder))
            if "growth" in self.experiment.properties:
                watchers.create_task(cluster_monitor.watch_usage(self.arena.processes, self.recorder))

    async def _under_load(self, load: Load) -> None:
        experiment, arena, view = self.experiment, self.arena, self.view
        if arena.application is not None:
            view.phase = "starting the application"
            view.note("start the application, and wait for its first progress")
            await arena.application.start()
        # Start worker processes first. They take seconds on a busy machine, and would start with a long backlog.
        for is_apart in (True, False):
            for number, plan in enumerate(experiment.workloads):
                if getattr(plan, "processes", False) is is_apart:
                    workloads.start(plan, load, number, self.seed)
            await arena.worker_processes.wait_begun(workloads.process_names(experiment.workloads))
        # By then the connections are open, and no fault is active yet.
        begins = [occurrence.begin for occurrence in schedule(experiment.faults, experiment.duration, self.seed)]
        asyncio.get_running_loop().call_later(
            min([MEASURED_AT_S, *begins]), cluster_monitor.write_resources, arena.processes, self.recorder
        )
        view.ends_s = self.recorder.now_us / 1e6 + experiment.duration + experiment.settle
        view.phase = "load and faults"
        view.note(f"load begins; seed {self.seed}")
        try:
            await self._inject_all()
            view.phase = "load without faults"
            view.note("all faults are healed; the load continues")
            await asyncio.sleep(experiment.settle)
        finally:
            load.stopping.set()
        view.phase = "waiting for operations in flight"
        await self._drain(load)
        if arena.application is not None:
            view.note("wait until the application has no backlog, and run its check")
            await arena.application.finish()
        await arena.observer.stop()

    async def _last_reading(self, load: Load) -> None:
        self.view.phase = "final read"
        self.view.note("wait until the replicas are identical, and read all records")
        for message, late in await final_readback.read_out(self.arena, load):
            self._amiss(message, late=late)
        cluster_monitor.write_resources(self.arena.processes, self.recorder)

    async def _drain(self, load: Load) -> None:
        """Wait until all client operations finish or time out, and then until workers and consumers catch up."""
        stuck: set[asyncio.Task[None]] = set()
        if load.tasks:
            _, stuck = await asyncio.wait(load.tasks, timeout=DRAIN_SECONDS)
        for task in stuck:
            self._amiss(
                f"{task.get_name()} was still waiting for a response {DRAIN_SECONDS:.0f} s after the load ended",
                late=True,
            )
        await final_readback.wait_drained(self.arena, load)
        await _end_all(load.working)
        await final_readback.wait_consumed(self.arena, load)
        await _end_all([*load.tasks, *load.endless])

    def _amiss(self, message: str, *, late: bool) -> None:
        self.view.note(message)
        self.recorder.write("amiss", message=message, late=late)

    async def _inject_all(self) -> None:
        """Inject each scheduled fault at its time. Returns when the load period is over and all faults are healed."""
        began = asyncio.get_running_loop().time()
        occurrences = schedule(self.experiment.faults, self.experiment.duration, self.seed)
        tasks = [asyncio.create_task(self._occur(occurrence, began)) for occurrence in occurrences]
        try:
            await asyncio.sleep(self.experiment.duration)
            if tasks:
                await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await self._repeat_until_hit()

    async def _repeat_until_hit(self) -> None:
        """Repeat each fault that lacks hits, until it has them or has missed too often for a valid run."""
        rng, plans = random.Random(f"{self.seed}/hits"), self.experiment.faults
        for plan in plans:
            while (repeat := plan.repeat) is not None:
                own = (entry for entry in self.log if entry["repeat_of"] == plans.index(plan))
                outcomes = Counter(with_role_checked(entry)["fired"] for entry in own)
                best_share = repeat.hits / max(1, repeat.hits + outcomes[False])
                if outcomes[True] >= repeat.hits or best_share < self.experiment.minimum.repeats_fired:
                    break
                await asyncio.sleep(rng.uniform(*repeat.pause))
                await self._run_fault(plan, rng.uniform(*repeat.lasts))
                with suppress(Exception):  # the checks report a cluster that does not recover
                    await self.arena.processes.wait_ready()

    async def _occur(self, occurrence: Occurrence, began: float) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(began + occurrence.begin - loop.time())
        if not self.experiment.one_at_a_time:
            await self._run_fault(occurrence.plan, occurrence.end - occurrence.begin)
            return
        async with self._turn:
            # A fault that repeats may run less often than scheduled. A single one must run, even if it is late.
            if self._must_run(occurrence.plan) or loop.time() < began + self.experiment.duration:
                plan = occurrence.plan
                joining = self._storage if isinstance(plan, Upgrade) and plan.raise_version else None
                if joining is not None:
                    joining.configure()
                await self._run_fault(plan, occurrence.end - occurrence.begin)
                with suppress(Exception):  # the checks report a cluster that does not recover
                    await self.arena.processes.wait_ready()
                if joining is not None and self.log[-1]["fired"]:
                    await joining.join()

    def _must_run(self, plan: FaultPlan) -> bool:
        """Return whether a fault runs even after the end of the duration. Each kill of a consumer can take a whole
        session timeout, so a repeating fault of the application runs at least once."""
        if plan.repeat is None:
            return True
        number = self.experiment.faults.index(plan)
        return isinstance(plan, StrikeApplication) and all(entry["repeat_of"] != number for entry in self.log)

    async def _run_fault(self, plan: FaultPlan, lasts: float) -> None:
        kind = faults.kind(plan, self.arena.means)
        for part in kind.split(plan, self.arena):
            await self._run_part(kind(part, self.arena), plan, lasts)

    async def _run_part(self, fault: Fault[Any], plan: FaultPlan, lasts: float) -> None:
        loop = asyncio.get_running_loop()
        await fault.wait_until_due()
        number = len(self.log)
        ends = loop.time() + lasts
        now_s = self.recorder.now_us / 1e6
        entry: dict[str, Any] = {
            "fault": number,
            "injected_s": now_s,
            "name": fault.title,
            "means": fault.means,
            "healed_s": now_s,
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
            await self._attempt(fault.inject(), entry)
            self.view.active[number] = fault.title
            self.view.note(fault.title)
            await asyncio.sleep(ends - loop.time())
        finally:
            # Undo the changes to processes and proxies even if the run is aborted.
            await asyncio.shield(self._attempt(fault.heal(), entry))
            self._healed(number, fault, entry)

    async def _attempt(self, step: Any, entry: dict[str, Any]) -> None:
        """Run one step of a fault. A failure makes the run invalid but does not end it."""
        try:
            await step
        except Exception as error:  # noqa: BLE001  the fault's log records the error
            entry["error"] = f"{entry['error']}; then {_said(error)}" if "error" in entry else _said(error)

    def _healed(self, number: int, fault: Fault[Any], entry: dict[str, Any]) -> None:
        self.view.active.pop(number, None)
        self.recorder.write("fault", type="heal", fault=number, name=fault.title)
        proof = fault.proof
        entry |= {
            "name": fault.title,
            "means": fault.means,
            "healed_s": self.recorder.now_us / 1e6,
            "fired": proof.fired and "error" not in entry,
            "violation": proof.violation,
            "evidence": proof.evidence,
        }
        if proof.role is not None:
            entry["role_proof"] = proof.role.model_dump(mode="json")
        entry |= with_role_checked(entry)
        reason = f": {entry['error']}" if "error" in entry else ""
        self.view.note(f"healed: {fault.title}" + ("" if entry["fired"] else f"  (it did not fire{reason})"))


async def _end_all(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Cancel the tasks that are still running, and re-raise any exception that is not a raftmq error."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception) and not isinstance(result, RaftmqError):
            raise result  # a crashed workload must not look like an idle one


def _write_json(path: Path, content: object) -> None:
    path.write_text(json.dumps(content, indent=1, default=str) + "\n")
