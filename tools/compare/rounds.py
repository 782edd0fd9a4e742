"""Runs the workloads of a table. The brokers take turns, so that a change in the machine's speed affects them all."""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.compare import install, kafka_tools
from tools.compare.brokers import BROKERS, KAFKA
from tools.compare.cluster import TIMEOUT_S, Cluster
from tools.compare.tables import Program, Row, Table, Workload, broker_of

DATA = install.ROOT / "data"
"""The nodes' files are not in the temporary directory, which may be in memory, where a sync costs nothing."""

Samples = dict[Row, dict[str, list[float]]]
"""The figure of each round, by row and column."""


async def measure(table: Table, rounds: int) -> Samples:
    """Only one cluster runs at a time, and each round has new ones. The first error ends the measurement."""
    for prepare in table.prepare:
        prepare()
    samples: Samples = {row: defaultdict(list) for workload in table.workloads for row in workload.rows}
    sharing = [workload for workload in table.workloads if not workload.needs_new_nodes]
    alone = [[workload] for workload in table.workloads if workload.needs_new_nodes]
    for number in range(1, rounds + 1):
        print(f"{table.name}, round {number} of {rounds}", file=sys.stderr)
        for workloads in (sharing, *alone):
            for broker in BROKERS:
                await _run_on_new_cluster(broker, workloads, samples)
    return samples


async def _run_on_new_cluster(broker: str, workloads: Sequence[Workload], samples: Samples) -> None:
    turns = [
        (workload, column) for workload in workloads for column in workload.programs if broker_of(column) == broker
    ]
    if not turns:
        return
    DATA.mkdir(exist_ok=True)
    with TemporaryDirectory(prefix="compare-", dir=DATA) as directory:
        async with BROKERS[broker](Path(directory)) as cluster:
            if broker == KAFKA and not workloads[0].needs_new_nodes:
                await _run_in_new_process(kafka_tools.warm_up, cluster)
            for workload, column in turns:
                figures = await _run_in_new_process(workload.programs[column], cluster)
                for row, figure in zip(workload.rows, figures, strict=True):
                    samples[row][column].append(figure)
                    print(f"  {column:<10} {row.title:<60} {figure:>12,.2f} {row.unit}", file=sys.stderr)


async def _run_in_new_process(program: Program, cluster: Cluster) -> Sequence[float]:
    """No thread, connection or garbage of one client is then left for the next."""
    with ProcessPoolExecutor(1) as pool:
        return await asyncio.get_running_loop().run_in_executor(pool, _run, program, cluster)


def _run(program: Program, cluster: Cluster) -> Sequence[float]:
    cluster.wait_until_quiet()
    return asyncio.run(asyncio.wait_for(program(cluster), 5 * TIMEOUT_S))
