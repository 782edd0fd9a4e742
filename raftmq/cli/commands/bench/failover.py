"""``raftmq bench failover`` kills a node repeatedly, and measures how long producing is unavailable."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from enum import Enum
from typing import Annotated

import typer

from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.harness import BatchOption, Benchmark, SizeOption
from raftmq.cli.commands.bench.load_generators import LoadSettings, ProduceLoad, ProduceResults
from raftmq.cli.commands.bench.load_processes import Worker, run_workers
from raftmq.cli.commands.bench.machine_baseline import Baselines
from raftmq.cli.commands.bench.result import Check, Figure, Latency, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.client import Acks, TopicDescription
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.testing import statistics
from raftmq.testing.statistics import Percentiles

PAUSE_SECONDS = 0.005
"""The pause between two batches. It lets an outage be measured to a few milliseconds without loading the machine."""
IN_FLIGHT = 4
DOWN_SECONDS = 2.0
"""A killed node stays down this long, so that the pause at its restart is not mistaken for the pause when it was
killed."""
QUIET_SECONDS = 1.0
"""The minimum wait before the next kill. A random delay of up to 1 s is added, so that kills do not align with
heartbeats."""


class Victim(Enum):
    """The replica that the failover benchmark kills."""

    LEADER = "leader"
    FOLLOWER = "follower"


@frozen
class KillTimeline:
    """The timeline of one kill, in seconds of CLOCK_MONOTONIC."""

    killed_at: float
    restarted_at: float
    settled_at: float
    """When all replicas were in sync again."""


def failover(
    kills: Annotated[int, typer.Option(min=1, help="Number of times to kill a node.")] = 30,
    victim: Annotated[
        Victim, typer.Option(help="Which replica of the partition to kill: its leader or a follower.")
    ] = (Victim.LEADER),
    size: SizeOption = 100,
    batch: BatchOption = 10,
) -> Benchmark:
    """Measure failover time: kill a node with SIGKILL while producing with acks=all. Requires --cluster."""
    return lambda cluster, floors: measure(cluster, floors, kills, victim, size=size, batch=batch)


async def measure(
    cluster: BenchCluster, _floors: Baselines, kills: int, victim: Victim, *, size: int, batch: int
) -> Result:
    cluster.require_own_cluster()
    topic = await cluster.create_topic("failover", 1)
    setting = LoadSettings(1, 1, size, batch, IN_FLIGHT, Acks.ALL, None, None)
    load = ProduceLoad(cluster.addresses, topic.name, (0,), setting, pause_seconds=PAUSE_SECONDS)
    async with run_workers([load]) as (worker,):
        worker.begin()
        events = await _kill_repeatedly(cluster, topic.name, kills, victim, worker)
        worker.end()
        produced = await worker.outcome()
    checks = await produce.check_produced_records(cluster, topic.name, produced)
    at_kill, at_return = ack_gap_percentiles(produced, events)
    recovery = statistics.percentiles([event.settled_at - event.restarted_at for event in events])
    return Result(
        benchmark="failover",
        setting=(
            f"{kills} SIGKILLs of the {victim.value} of a single partition, {size:,} B, batches of {batch}, at most "
            f"{1 / PAUSE_SECONDS:.0f} per second, acks=all, three nodes"
        ),
        figures=(
            Figure("failover time, median", at_kill.p50 * 1000, "ms"),
            Figure("failover time, 95th percentile", at_kill.p95 * 1000, "ms"),
            Figure("catch-up time of the restarted node, median", recovery.p50, "s"),
        ),
        latencies=(
            Latency("produce pause after the kill", at_kill),
            Latency("produce pause when the node rejoins", at_return),
            Latency("acknowledgement, including failovers", statistics.latency_percentiles(produced.samples)),
        ),
        checks=(*checks, Check("the cluster recovered from every kill", len(events) == kills, f"{len(events)} kills")),
        panels=produce.panels(produced),
    )


def ack_gap_percentiles(produced: ProduceResults, events: Sequence[KillTimeline]) -> tuple[Percentiles, Percentiles]:
    """Return percentiles of the longest gap in produce acknowledgements after each kill, and after each restart."""
    at_kill = [statistics.longest_pause(produced.samples, event.killed_at, event.restarted_at) for event in events]
    at_return = [statistics.longest_pause(produced.samples, event.restarted_at, event.settled_at) for event in events]
    return statistics.percentiles(at_kill), statistics.percentiles(at_return)


async def _kill_repeatedly(
    cluster: BenchCluster, topic: str, kills: int, victim: Victim, worker: Worker[ProduceResults]
) -> list[KillTimeline]:
    generator = random.Random(kills)
    events = []
    for _ in range(kills):
        description = await cluster.wait_in_sync(topic)
        await asyncio.sleep(QUIET_SECONDS + generator.random())
        node = _choose_victim_node(description, victim)
        killed_at = time.monotonic()
        await cluster.own_cluster.kill(node)
        await asyncio.sleep(DOWN_SECONDS)
        restarted_at = time.monotonic()
        await cluster.own_cluster.start(node)
        await cluster.wait_in_sync(topic)
        events.append(KillTimeline(killed_at, restarted_at, time.monotonic()))
        worker.raise_if_dead()
    return events


def _choose_victim_node(topic: TopicDescription, victim: Victim) -> NodeId:
    partition = topic.partitions[0]
    assert partition.leader is not None
    if victim is Victim.LEADER:
        return NodeId(partition.leader)
    return NodeId(min(set(partition.replicas) - {partition.leader}))
