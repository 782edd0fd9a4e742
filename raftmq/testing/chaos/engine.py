"""Runs one chaos experiment: starts the cluster, applies the load and the faults, and computes the verdict."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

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
from raftmq.testing.chaos.experiment import BURST_TOPIC, Experiment, schedule_faults
from raftmq.testing.chaos.fault_scheduler import FaultScheduler, describe_error
from raftmq.testing.chaos.fault_schema import Burst, DiskFull, FlipBit, PowerCut
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities, RunContext
from raftmq.testing.chaos.faults import burst, disk
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.run_validity import reasons_cannot_pass
from raftmq.testing.chaos.storage_features import StorageFeatures, open_bucket
from raftmq.testing.chaos.topology import Topology
from raftmq.testing.chaos.verdict import (
    EXPERIMENT_FILE,
    FAULTS_FILE,
    HISTORY_FILE,
    RUN_FILE,
    VERDICT_FILE,
    RunOutcome,
    Verdict,
    judge,
)
from raftmq.testing.chaos.workload_processes import LoadProcess, Workloads
from raftmq.testing.chaos.workloads.runner import DRAIN_SECONDS, MEASURE_S, WorkloadRunner
from raftmq.testing.chaos.workloads.shared_state import LoadContext
from raftmq.testing.history.history import History
from raftmq.testing.history.jsonl_recorder import Recorder, load
from raftmq.testing.history.properties.resource_leaks import SAMPLES_MIN
from raftmq.testing.load.tasks import Work, run_in_background
from raftmq.testing.orphan_reaper import reap_orphans_on_death

COUNT_EVERY_S = 1.0
MEASURED_AT_S = 1.9
GROWTH_S = SAMPLES_MIN * cluster_monitor.USAGE_EVERY_S
STORAGE_MEASURE_S = 30.0
"""Backups and uploads come in bursts. A shorter measurement can fall between two, and find twice the real capacity."""
TOPIC_TIMEOUT_MS = 30_000
PROXIES_HIDE_PACKETS = "an experiment with the fault 'packets' runs without proxies, so use two experiments"


async def run(experiment: Experiment, settings: Settings, view: ProgressView) -> tuple[Verdict, History]:
    """Run the experiment and write its results to the folder. Unless it is cancelled, it always returns a verdict."""
    folder = settings.folder
    folder.mkdir(parents=True)
    _write_json(folder / EXPERIMENT_FILE, experiment.model_dump(mode="json"))
    _write_json(folder / RUN_FILE, {"seed": settings.seed})
    if reasons := reasons_cannot_pass(experiment):
        return _save_verdict(folder, Verdict(experiment.name, RunOutcome.INVALID, tuple(reasons)), History())
    fault_log: list[dict[str, Any]] = []
    left = ""
    history = Recorder(folder / HISTORY_FILE)
    begun = False
    try:
        async with AsyncExitStack() as stack:
            capabilities = _detect_fault_tools(experiment, settings, stack)
            if reasons := _missing_requirements(experiment, capabilities):
                return _save_verdict(
                    folder, Verdict(experiment.name, RunOutcome.UNAVAILABLE, tuple(reasons)), History()
                )
            stack.enter_context(reap_orphans_on_death())
            view.recorder = stack.enter_context(history)
            view.show_event(f"start a temporary cluster for the experiment {experiment.name}")
            if "growth" in experiment.properties and experiment.duration + experiment.settle < GROWTH_S:
                view.show_event(
                    f"the property growth needs {GROWTH_S:g} s of load, so this run will probably be INVALID"
                )
            try:
                if experiment.workloads:
                    LoadProcess.preload_imports()
                bucket = open_bucket(folder, stack) if experiment.storage else ""
                run_context = await start_cluster(experiment, settings, capabilities, view, stack)
                begun = True
                await _ExperimentRun(experiment, settings, run_context, history, view, fault_log).run(bucket)
            except Exception as error:  # noqa: BLE001  any error makes the run inconclusive
                began = "the run was aborted" if begun else "the cluster did not start"
                view.show_event(f"{began}: {describe_error(error)}")
                history.write("broken", message=f"{began}: {describe_error(error)}")
            except asyncio.CancelledError:
                history.write("broken", message="the run was interrupted")  # for `raftmq chaos check`
                raise
    except Exception as error:  # noqa: BLE001  teardown failed, so processes may be left over
        left = f"cleanup after the run failed: {describe_error(error)}"
    finally:
        (folder / FAULTS_FILE).write_text("".join(json.dumps(entry) + "\n" for entry in fault_log))
        sizes = {path.name: path.stat().st_size for path in folder.glob("*.jsonl")}
        _write_json(folder / RUN_FILE, {"seed": settings.seed, "bytes": sizes})
    try:
        events = await asyncio.to_thread(load, folder / HISTORY_FILE)
        view.show_event(f"check {events.events:,} events")
        verdict = await asyncio.to_thread(judge, experiment, events, fault_log)
    except Exception as error:  # noqa: BLE001  a check with a bug: `raftmq chaos check` shows where
        reason = f"the history could not be checked: {describe_error(error)}"
        verdict = Verdict(experiment.name, RunOutcome.INVALID, (reason,))
        events = History()
    if left:
        level = RunOutcome.INVALID if verdict.level is RunOutcome.PASS else verdict.level
        verdict = replace(verdict, level=level, reasons=(*verdict.reasons, left))
    return _save_verdict(folder, verdict, events)


def _save_verdict(folder: Path, verdict: Verdict, events: History) -> tuple[Verdict, History]:
    _write_json(folder / VERDICT_FILE, verdict.as_json())
    return verdict, events


def _detect_fault_tools(experiment: Experiment, settings: Settings, stack: AsyncExitStack) -> Capabilities:
    """Detect which fault injection tools work on this machine, and mount the file systems that the experiment needs."""
    built = topology.build(experiment.cluster, settings.folder, proxied=proxies.why_missing() is None)
    return Capabilities(
        why_no_proxies=PROXIES_HIDE_PACKETS if experiment.drops_packets else proxies.why_missing() or "",
        why_no_packets=settings.why_no_packets,
        why_no_shims=shim.why_cannot_build() or "",
        why_no_disks=_mount_disks(experiment, built, stack),
    )


def _missing_requirements(experiment: Experiment, capabilities: Capabilities) -> list[str]:
    reasons = [
        (fault.fault, faults.fault_class(fault, capabilities).unavailable_reason(fault, capabilities))
        for fault in experiment.faults
    ]
    tls = experiment.cluster.tls
    loads: list[tuple[str, str]] = [
        (plan.workload, workloads.why_unavailable(plan, tls=tls)) for plan in experiment.workloads
    ]
    if experiment.application is not None and tls:
        loads.append(
            ("application", "to run an application on a secured cluster, set its 'login' instead of 'cluster.tls'")
        )
    if experiment.storage is not None and tls:
        loads.append(("storage", "the backup and the mirror of an experiment need a cluster without TLS"))
    if tls and any(isinstance(plan, Burst) for plan in experiment.faults):
        loads.append(("burst", "the clients of a burst do not support TLS"))
    requirements = dict.fromkeys([("toxiproxy", proxies.why_misconfigured()), *reasons, *loads])
    return [f"{name}: {reason}" for name, reason in requirements if reason]


def _mount_disks(experiment: Experiment, built: Topology, stack: AsyncExitStack) -> str:
    """Give a file system of its own to every node that needs one. Returns why that cannot be done, or ""."""
    powered = any(isinstance(plan, PowerCut) for plan in experiment.faults)
    filled = {plan.target for plan in experiment.faults if isinstance(plan, DiskFull)}
    for node in built.nodes if powered else sorted(filled):
        directory = built.config.node(node).data_directory
        if reason := (disk_mounts.mount_image if powered else disk_mounts.mount_small_tmpfs)(directory):
            return reason
        stack.callback(disk_mounts.unmount, directory)
    return ""


@dataclass
class _ExperimentRun:
    """Runs the phases of an experiment: load, faults, recovery and the final read."""

    experiment: Experiment
    settings: Settings
    run_context: RunContext
    recorder: Recorder
    view: ProgressView
    log: list[dict[str, Any]]
    _storage: StorageFeatures | None = None

    async def run(self, bucket: str) -> None:
        experiment = self.experiment
        run_context = self.run_context
        load = self._build_load()
        if experiment.storage is not None:
            self._storage = StorageFeatures(experiment, self.settings, bucket, run_context, load, self.view.show_event)
            await self._storage.prepare()
        await self._create_topics()
        self.recorder.begin()
        self.view.has_begun = True
        run_context.observer.start()
        clients = Workloads(experiment, self.settings.seed, load, self.settings.folder / HISTORY_FILE)
        for topic_load in clients.topics()[1:]:
            self.recorder.write(
                "unconsumed", partitions=[*map(topic_load.partition_name, range(topic_load.partitions))]
            )
        async with AsyncExitStack() as stack:
            stack.push_async_callback(clients.close)
            await stack.enter_async_context(run_in_background(self._node_restart_loops()))
            if experiment.application is not None:
                run_context.application = Application(
                    experiment.application, run_context.topology, run_context.folder, run_context.admin, self.recorder
                )
                stack.push_async_callback(run_context.application.close)
            async with run_in_background(self._monitors()):
                if self._storage is not None:
                    stack.push_async_callback(self._storage.close)
                    self.view.phase = "filling the disks"
                    await self._storage.fill(clients)
                await self._run_under_load(clients)
                await self._drain(clients)
                run_context.roles.record_terms(self.recorder)
            await self._final_read(clients)
            if self._storage is not None:
                self.view.phase = "promotion and restore"
                await self._storage.finish()

    async def _create_topics(self) -> None:
        experiment = self.experiment
        create = partial(self.run_context.admin.admin.create_topic, timeout_ms=TOPIC_TIMEOUT_MS)
        await create(
            TOPIC,
            partitions=experiment.cluster.partitions,
            retention_bytes=experiment.cluster.retention_bytes,
            amqp_settings=workloads.amqp_settings(experiment.workloads, TOPIC),
        )
        for name, partitions in experiment.dedicated_topic_partitions.items():
            await create(name, partitions=partitions)
        if bursts := [plan.partitions for plan in experiment.faults if isinstance(plan, Burst)]:
            await create(BURST_TOPIC, partitions=max(bursts), retention_bytes=burst.RETENTION_BYTES)

    def _build_load(self) -> LoadContext:
        run_context = self.run_context
        return LoadContext(
            ",".join(str(run_context.topology.config.node(node).client_address) for node in run_context.nodes),
            TOPIC,
            self.experiment.cluster.partitions,
            self.recorder,
            worker_processes=run_context.worker_processes,
            tls=run_context.topology.tls,
            kafka_bootstrap=run_context.topology.kafka_addresses,
            amqp_addresses=run_context.topology.amqp_addresses,
            sqs_endpoints=run_context.topology.sqs_endpoints,
        )

    def _node_restart_loops(self) -> Iterator[Work]:
        kinds = {type(plan) for plan in self.experiment.faults}
        processes = self.run_context.processes
        if FlipBit in kinds:
            yield disk.keep_restarting_nodes(processes, disk.REPAIRED)
        if DiskFull in kinds:  # An active fault restarts its node itself, once there is space.
            yield disk.keep_restarting_nodes(processes, disk.NO_SPACE, lambda: not self.view.active)

    def _monitors(self) -> Iterator[Work]:
        yield cluster_monitor.watch_cpu_contention(self.run_context.processes, self.recorder)
        yield self._watch_raft_terms()
        if "growth" in self.experiment.properties:
            yield cluster_monitor.watch_usage(self.run_context.processes, self.recorder)

    async def _watch_raft_terms(self) -> None:
        while True:
            self.run_context.roles.record_terms(self.recorder)
            await asyncio.sleep(cluster_monitor.ASK_EVERY_S)

    async def _watch_clients(self, clients: Workloads) -> None:
        """Keep the view's counts current. Raises LoadError as soon as a load process has died."""
        while True:
            self.view.counts = await clients.counts()
            await asyncio.sleep(COUNT_EVERY_S)

    async def _run_under_load(self, clients: Workloads) -> None:
        experiment = self.experiment
        run_context = self.run_context
        view = self.view
        if run_context.application is not None:
            view.phase = "starting the application"
            view.show_event("start the application, and wait for its first progress")
            await run_context.application.start()
        view.phase = "starting the workloads"
        await clients.start()
        await self._measure_capacity(clients)
        if self._storage is not None:
            await self._measure_baseline_latency()
        # By then the connections are open, and no fault is active yet.
        begins = [
            occurrence.begin
            for occurrence in schedule_faults(experiment.faults, experiment.duration, self.settings.seed)
        ]
        asyncio.get_running_loop().call_later(
            min([MEASURED_AT_S, *begins]), cluster_monitor.record_resource_usage, run_context.processes, self.recorder
        )
        view.ends_s = self.recorder.now_us / 1e6 + experiment.duration + experiment.settle
        view.phase = "load and faults"
        view.show_event(f"load begins; seed {self.settings.seed}")
        async with run_in_background([self._faults_and_recovery(clients), self._watch_clients(clients)]) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    async def _faults_and_recovery(self, clients: Workloads) -> None:
        measure = partial(self._remeasure_after_upgrade, clients)
        await FaultScheduler(
            self.experiment,
            self.settings.seed,
            self.run_context,
            self.recorder,
            self.view,
            self.log,
            self._storage,
            measure,
        ).run()
        self.view.phase = "load without faults"
        self.view.show_event("all faults are healed; the load continues")
        await asyncio.sleep(self.experiment.settle)

    async def _measure_capacity(self, clients: Workloads) -> None:
        if self.experiment.has_measured_rate:
            self.view.show_event("measure how many records the nodes can carry")
            measure = partial(WorkloadRunner.measure, seconds=STORAGE_MEASURE_S if self._storage else MEASURE_S)
            self.view.show_event(f"the nodes can carry {await clients.total(measure):,.0f} records/s")

    async def _remeasure_after_upgrade(self, clients: Workloads) -> None:
        """Adapt the rate to the upgraded nodes. The latency at the earlier rate says nothing about the new one."""
        if self.experiment.has_measured_rate:
            await self._measure_capacity(clients)
            await self._measure_baseline_latency()

    async def _measure_baseline_latency(self) -> None:
        self.view.show_event("measure the latency without faults")
        await asyncio.sleep(STORAGE_MEASURE_S)

    async def _drain(self, clients: Workloads) -> None:
        """Wait until all client operations finish or time out, and then until workers and consumers catch up."""
        self.view.phase = "waiting for operations in flight"
        for task in chain(*await clients.run_in_each_process(WorkloadRunner.stop_sending)):
            self._record_problem(
                f"{task} was still waiting for a response {DRAIN_SECONDS:.0f} s after the load ended", late=True
            )
        await final_readback.drain(clients)
        if self.run_context.application is not None:
            self.view.show_event("wait until the application has no backlog, and run its check")
            await self.run_context.application.finish()
        await self.run_context.observer.stop()

    async def _final_read(self, clients: Workloads) -> None:
        self.view.phase = "final read"
        self.view.show_event("wait until the replicas are identical, and read all records")
        for message, late in await final_readback.record_final_state(self.run_context, clients):
            self._record_problem(message, late=late)
        await clients.finish()
        cluster_monitor.record_resource_usage(self.run_context.processes, self.recorder)

    def _record_problem(self, message: str, *, late: bool) -> None:
        self.view.show_event(message)
        self.recorder.write("amiss", message=message, late=late)


def _write_json(path: Path, content: object) -> None:
    path.write_text(json.dumps(content, indent=1, default=str) + "\n")
