"""Runs the workloads of a benchmark in separate processes that start together."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from raftmq.cli.command_runner import TLS_VARIABLE
from raftmq.cli.exit_codes import CommandError
from raftmq.testing.load import processes
from raftmq.testing.load.processes import ControlChannel as ControlChannel
from raftmq.testing.load.processes import Load as Load


class Worker[OutcomeT](processes.Worker[OutcomeT]):
    """A load generator process whose failure ends the command with a CommandError. `run_workers` creates it."""

    preloaded = ("raftmq.cli.commands.bench.load_generators", "raftmq.cli.commands.bench.machine_baseline")

    def failure(self, message: str, trace: str = "") -> Exception:
        return CommandError(message, hint=trace)


@asynccontextmanager
async def run_workers[OutcomeT](loads: Sequence[Load[OutcomeT]]) -> AsyncIterator[tuple[Worker[OutcomeT], ...]]:
    """Start one process per benchmark workload, and wait until all are ready. They are stopped when the block ends."""
    workers = tuple(Worker(load) for load in loads)
    try:
        for worker in workers:
            await worker.ready()
        yield workers
    finally:
        for worker in workers:
            await worker.close()


async def run_all[OutcomeT](workers: Sequence[Worker[OutcomeT]]) -> list[OutcomeT]:
    """Start all benchmark workloads at the same time, and wait for their results."""
    for worker in workers:
        worker.begin()
    return [await worker.outcome() for worker in workers]


def client_certificate() -> str | None:
    """Return the certificate file with which this process connects, or None if the nodes use plain text."""
    return os.environ.get(TLS_VARIABLE) or None
