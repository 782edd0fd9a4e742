"""Measures how several processes per host share the work. Run it with ``pytest -s`` to see the figures.

Both clusters get the same batches as fast as they acknowledge them. The result is CPU time, not throughput, so the
measurement also works on a machine with fewer cores than processes.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from statistics import mean

import pytest

import raftmq
from raftmq.cli.commands.bench import resource_usage
from raftmq.client import NewRecord
from tests.support.integration.processes import configuration, pids, started

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PARTITIONS = 24
RECORD_BYTES = 100
COST_MAX = 3
"""This bound only detects regressions. The aim is 1.3, and docs/reference/speed.md has the measured figures."""
WARM_UP_BATCHES = 60
MEASURED_BATCHES = 60


async def produce(client: raftmq.Client, batches: int, batch_records: int) -> int:
    """Send `batches` to each partition, one at a time, and return the number of acknowledged records."""
    batch = [NewRecord(os.urandom(RECORD_BYTES)) for _ in range(batch_records)]
    async with client.producer("load") as producer:

        async def fill(partition: int) -> None:
            for _ in range(batches):
                await producer.send_batch(batch, partition=partition)

        await asyncio.gather(*map(fill, range(PARTITIONS)))
    return PARTITIONS * batches * batch_records


async def cpu_us_per_record(directory: Path, processes: int, batch_records: int) -> list[float]:
    """Return the CPU time that each broker process spends for one record, and then that of all supervisors."""
    async with started(configuration(directory, processes)) as cluster, raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("load", partitions=PARTITIONS)
        await produce(client, WARM_UP_BATCHES, batch_records)
        brokers = [pid for host in cluster.nodes for pid in pids(cluster, host)]
        supervisors = [pid for host in cluster.nodes if (pid := cluster.pid(host)) and pid not in brokers]

        def cpu_seconds() -> list[float]:
            each = [resource_usage.read(pid).cpu_seconds for pid in brokers]
            return [*each, sum(resource_usage.read(pid).cpu_seconds for pid in supervisors)]

        before = cpu_seconds()
        records = await produce(client, MEASURED_BATCHES, batch_records)
        return [(after - first) * 1e6 / records for first, after in zip(before, cpu_seconds(), strict=True)]


@pytest.mark.parametrize("batch_records", [100, 2_000])
async def test_four_processes_per_host_share_the_cpu_time_evenly(tmp_path: Path, batch_records: int) -> None:
    single = await cpu_us_per_record(tmp_path / "single", 1, batch_records)
    several = await cpu_us_per_record(tmp_path / "several", 4, batch_records)
    brokers = several[:-1]
    imbalance = max(brokers) / mean(brokers)
    cost = sum(several) / sum(single)
    figures = (
        f"CPU time per record: {sum(single):.2f} us with 1 process per host, {sum(several):.2f} us with 4 "
        f"({cost:.2f} times). The busiest of the 12 processes takes {imbalance:.2f} times the mean."
    )
    print(figures)
    assert len(brokers) == 12
    assert imbalance <= 1.3, figures
    assert cost <= COST_MAX, figures
