"""``raftmq bench idle`` measures the cost of idle partitions, and the time to create them and to fail them over."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import typer

from raftmq.cli.commands.bench.harness import Benchmark, SecondsOption
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.resource_usage import Usage, watch_processes
from raftmq.cli.commands.bench.result import MEGABYTE, Check, Figure, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.exit_codes import CommandError
from raftmq.common.ids import NodeId

SETTLE_SECONDS = 5.0
"""The wait after creating the partitions, so that start-up work is not measured as idle cost."""


def idle(
    partitions: Annotated[int, typer.Option(min=1, max=10_000, help="Number of idle partitions to create.")] = 1000,
    seconds: SecondsOption = 60,
) -> Benchmark:
    """Measure the CPU and memory cost of many idle partitions. With --cluster, also kill a node at the end."""
    return lambda cluster, floors: measure(cluster, floors, partitions, seconds)


async def measure(cluster: BenchCluster, _floors: Baselines, partitions: int, seconds: float) -> Result:
    """Run the idle benchmark. Raises CommandError if the nodes do not run on this machine."""
    if not cluster.processes:
        raise CommandError("this benchmark measures the nodes' processes, so they must run on this machine")
    began = time.monotonic()
    topic = await cluster.create_topic("idle", partitions)
    created = time.monotonic() - began
    await asyncio.sleep(SETTLE_SECONDS)
    epochs = await cluster.leader_epoch_sum(topic.name)
    async with watch_processes(cluster.processes) as watch:
        await asyncio.sleep(seconds)
    usage = watch.usage()
    elections = await cluster.leader_epoch_sum(topic.name) - epochs
    figures = [*_busiest_node_figures(usage), Figure("time to create all partitions and elect leaders", created, "s")]
    if cluster.is_own:
        figures.append(
            Figure(
                "time to re-elect all leaders after SIGKILL of a node",
                await _measure_failover_time(cluster, topic.name),
                "s",
            )
        )
    await cluster.drop_topic(topic.name)
    return Result(
        benchmark="idle",
        setting=f"{partitions:,} partitions of three replicas, {seconds:g} s without a client",
        figures=figures,
        usage=usage,
        checks=(Check("no elections", elections == 0, f"{elections} terms passed"),),
    )


def _busiest_node_figures(usage: tuple[Usage, ...]) -> tuple[Figure, Figure]:
    """Return the CPU and memory figures of the node that uses the most."""
    return (
        Figure("CPU of the busiest node", max(process.cpu_share for process in usage) * 100, "% of a core"),
        Figure("memory of the largest node", max(process.memory_max for process in usage) / MEGABYTE, "MB"),
    )


async def _measure_failover_time(cluster: BenchCluster, topic: str) -> float:
    """Kill a node, and return the seconds until other nodes lead all of its partitions."""
    node = NodeId(cluster.own_cluster.nodes[-1])
    began = time.monotonic()
    await cluster.own_cluster.kill(node)
    await cluster.wait_leaders(topic, without=node)
    return time.monotonic() - began
