"""``raftmq bench restart`` measures how long a node with a large log takes to serve again."""

from __future__ import annotations

import time
from collections import Counter
from typing import Annotated

import typer

from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.harness import Benchmark, PartitionsOption, SizeOption
from raftmq.cli.commands.bench.load_generators import LoadSettings
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import MEGABYTE, Baseline, Figure, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.output import format_count
from raftmq.client import Acks
from raftmq.common.ids import NodeId

BATCH_BYTES = 100_000
VOLUME_MEGABYTES = 1000


def restart(
    volume: Annotated[
        int, typer.Option(min=1, metavar="MB", help="Megabytes to write before the restart.")
    ] = VOLUME_MEGABYTES,
    size: SizeOption = 1000,
    partitions: PartitionsOption = 3,
) -> Benchmark:
    """Measure restart time after SIGKILL, first of one node and then of all nodes at once. Requires --cluster."""
    return lambda cluster, floors: measure(cluster, floors, volume, size=size, partitions=partitions)


async def measure(cluster: BenchCluster, _floors: Baselines, volume: int, *, size: int, partitions: int) -> Result:
    cluster.require_own_cluster()
    records = max(volume * MEGABYTE // size, 1)
    setting = LoadSettings(partitions, 1, size, max(BATCH_BYTES // size, 1), 8, Acks.ALL, None, records)
    topic = (await cluster.create_topic("restart", partitions)).name
    empty, _ = await _measure_node_restart(cluster, topic)
    produced, _ = await produce.load(cluster, setting, topic)
    answering, in_sync = await _measure_node_restart(cluster, topic)
    everything = await _measure_cluster_restart(cluster, topic)
    checks = await produce.check_produced_records(cluster, topic, produced)
    floor = Baseline("an empty node", empty)
    return Result(
        benchmark="restart",
        setting=f"{volume:,} MB in records of {size:,} B, {format_count(partitions, 'partition')}, after SIGKILL",
        figures=(
            Figure("time until a restarted node responds", answering, "s", floor),
            Figure("time until all its replicas are in sync", in_sync, "s", floor),
            Figure("time until all partitions have leaders after killing all nodes", everything, "s", floor),
        ),
        checks=checks,
    )


async def _measure_node_restart(cluster: BenchCluster, topic: str) -> tuple[float, float]:
    """Restart the node that leads the most partitions. Return the seconds until it responds and until it is in sync."""
    description = await cluster.wait_in_sync(topic)
    led = Counter(p.leader for p in description.partitions if p.leader is not None)
    node = NodeId(min(led, key=lambda node: (-led[node], node)))
    await cluster.own_cluster.kill(node)
    await cluster.wait_leaders(topic, without=node)
    began = time.monotonic()
    await cluster.own_cluster.start(node)
    await cluster.own_cluster.wait_answering(node)
    answered = time.monotonic()
    await cluster.wait_in_sync(topic)
    return answered - began, time.monotonic() - began


async def _measure_cluster_restart(cluster: BenchCluster, topic: str) -> float:
    """Restart all nodes, and return the seconds until every partition has a leader that serves its offsets."""
    for node in cluster.own_cluster.nodes:
        await cluster.own_cluster.kill(node)
    began = time.monotonic()
    await cluster.own_cluster.start_all()
    await cluster.wait_in_sync(topic)
    await cluster.high_watermarks(topic)
    return time.monotonic() - began
