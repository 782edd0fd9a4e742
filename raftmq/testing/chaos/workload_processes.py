"""Runs each workload in a process of its own, so that no load can delay a fault.

Each process writes its own part of the history, by the run's clock. Only workloads that have ``processes: true`` stay
in the main process, where they do nothing but supervise their workers.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.chaos import workloads
from raftmq.testing.chaos.experiment import Experiment, Produce, WorkloadPlan, planned_rate
from raftmq.testing.chaos.worker_supervisor import first_values
from raftmq.testing.chaos.workloads.measured_rate import MeasuredRate
from raftmq.testing.chaos.workloads.runner import WorkloadRunner
from raftmq.testing.chaos.workloads.shared_state import LoadContext
from raftmq.testing.history.jsonl_recorder import Recorder, worker_history_path
from raftmq.testing.load.processes import ControlChannel, Worker


class LoadProcess[OutcomeT](Worker[OutcomeT]):
    preloaded = (__name__, "raftmq.testing.chaos.faults.burst")


@frozen
class _LoadProcessSpec:
    """What a load process serves. `settings` are the fields of its ``LoadContext``."""

    settings: dict[str, Any]
    history: Path
    began_ns: int
    first: int
    name: str
    process: int
    rate: float

    async def run(self, signals: ControlChannel) -> None:
        os.setsid()  # Linux may share the CPUs by session, and the load must not use up the share of the faults
        if endpoints := self.settings["sqs_endpoints"]:
            workloads.sqs.prepare(endpoints)
        with Recorder.for_worker(self.history, self.began_ns, self.first, may_be_killed=False) as recorder:
            runner = WorkloadRunner(LoadContext(recorder=recorder, **self.settings), self.name, self.process, self.rate)
            await signals.serve(runner)
            await runner.close()


class Workloads:
    """All clients of a run. `load` is that of the main process, and `close` must be called.

    The methods raise LoadError if a workload has crashed.
    """

    def __init__(self, experiment: Experiment, seed: int, load: LoadContext, history: Path) -> None:
        self._experiment = experiment
        self._seed = seed
        self._load = load
        self._history_path = history
        self._main_process_runner = WorkloadRunner(load)
        self._processes: list[tuple[LoadProcess[None], Callable[[LoadContext], None]]] = []

    async def add(
        self, name: str, rate: float, start: Callable[[LoadContext], None], process: int = 0, **overrides: Any
    ) -> None:
        """Create a process in which `start` will start clients. `overrides` overrides fields of their
        ``LoadContext``."""
        load = self._load
        shared = ("bootstrap", "topic", "partitions", "tls", "kafka_bootstrap", "amqp_addresses")
        settings = {field: getattr(load, field) for field in shared} | {"sqs_endpoints": ()} | overrides
        history = worker_history_path(self._history_path, f"load-{len(self._processes) + 1}")
        clients = _LoadProcessSpec(settings, history, load.recorder.began_ns, next(first_values), name, process, rate)
        # The first process waits for the imports.
        self._processes.append((await asyncio.to_thread(LoadProcess, clients), start))

    async def start(self) -> None:
        """Start all workloads at the same time, once their processes are ready."""
        plans = self._experiment.workloads
        for number, plan in enumerate(plans):
            if getattr(plan, "processes", False):
                workloads.start(plan, self._load, number, self._seed)
            else:
                await self._add_workload(number, plan)
        for process, _ in self._processes:
            await process.ready()
        assert self._load.worker_processes is not None
        await self._load.worker_processes.wait_until_started(workloads.process_names(plans))
        await asyncio.gather(*(process.call(WorkloadRunner.start, start) for process, start in self._processes))

    async def _add_workload(self, number: int, plan: WorkloadPlan) -> None:
        name = f"workloads[{number}] ({plan.workload})"
        start = partial(workloads.start, plan, number=number, seed=self._seed)
        overrides: dict[str, Any] = {"sqs_endpoints": self._load.sqs_endpoints} if plan.workload == "sqs" else {}
        if isinstance(plan, Produce) and plan.topic:
            overrides = {"topic": plan.topic, "partitions": self._experiment.dedicated_topic_partitions[plan.topic]}
        if isinstance(plan, Produce) and plan.multiple:
            for i in range(plan.producers):
                await self.add(
                    name, 0, partial(start, producer=i), i, measured_rate=MeasuredRate(plan.multiple), **overrides
                )
        else:
            await self.add(name, planned_rate(plan), start, **overrides)

    async def run_in_each_process[T](self, phase: Callable[[WorkloadRunner], Awaitable[T]]) -> list[T]:
        """Run a method of ``WorkloadRunner`` in all processes at once, and return the results."""
        return await asyncio.gather(
            phase(self._main_process_runner), *(process.call(phase) for process, _ in self._processes)
        )

    async def total(self, phase: Callable[[WorkloadRunner], Awaitable[float]]) -> float:
        return sum(await self.run_in_each_process(phase))

    async def counts(self) -> Counter[str]:
        return sum(await self.run_in_each_process(WorkloadRunner.counts), Counter())

    def topics(self) -> list[LoadContext]:
        """Return the main process's load, and a copy of it for each separate topic."""
        separate = self._experiment.dedicated_topic_partitions.items()
        return [self._load, *(replace(self._load, topic=name, partitions=count) for name, count in separate)]

    async def finish(self) -> None:
        """Wait until every process has written all of its history."""
        for process, _ in self._processes:
            process.end()
            await process.outcome()

    async def close(self) -> None:
        await asyncio.gather(self._main_process_runner.close(), *(process.close() for process, _ in self._processes))
