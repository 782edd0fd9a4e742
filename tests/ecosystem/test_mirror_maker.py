"""MirrorMaker 2 copies a topic and its group offsets from one cluster to another."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Message

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem.programs import Program, Programs, bootstrap, create, has_offsets, kill_leader, read, write
from tests.integration.clusters import configuration, end

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

COUNT = 1_000
TOPIC = "orders"
COPY = "here.orders"
GROUP = "billing"


@pytest.fixture
async def target_cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Start a second, independent cluster of three nodes."""
    running = LocalCluster(configuration(tmp_path / "another"))
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
    finally:
        await end(running)


def start(programs: Programs, here: LocalCluster, there: LocalCluster, *, exactly_once: bool) -> Program:
    settings = {
        "clusters": "here, there",
        "here.bootstrap.servers": bootstrap(here),
        "there.bootstrap.servers": bootstrap(there),
        "here->there.enabled": "true",
        "here->there.topics": TOPIC,
        "there.exactly.once.source.support": "enabled" if exactly_once else "disabled",
        "replication.factor": 3,  # it makes copies with 2 replicas, which need both
        "there.offset.flush.interval.ms": 1_000,
        "sync.group.offsets.enabled": "true",
        "sync.topic.acls.enabled": "false",  # rules are raftmq's own
        "emit.heartbeats.enabled": "false",
        "scheduled.rebalance.max.delay.ms": 0,
        "session.timeout.ms": 10_000,  # until the work of a killed program is its successor's
        "plugin.discovery": "service_load",
    }
    often = ("refresh.topics", "refresh.groups", "emit.checkpoints", "sync.group.offsets")
    settings |= {f"{name}.interval.seconds": 1 for name in often}
    return programs.start_java("connect", "org.apache.kafka.connect.mirror.MirrorMaker", settings)


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_mirror_maker_copies_a_topic_and_offsets_despite_node_and_process_kills(
    cluster: LocalCluster, target_cluster: LocalCluster, programs: Programs, exactly_once: bool
) -> None:
    """A node of each cluster is killed while records flow, and then MirrorMaker. A group that moves to the other
    cluster resumes there."""

    def numbers(messages: list[Message]) -> Counter[int]:
        return Counter(int(message.value()) for message in messages)

    def has_copied(count: int) -> bool:
        return numbers(read(target_cluster, COPY)).keys() >= set(range(count))

    def feed(more: range) -> None:
        write(cluster, TOPIC, [(None, f"{number}") for number in more])

    async def go_on(first: int) -> None:
        await asyncio.to_thread(feed, range(first, first + COUNT))
        await copying.until(lambda: has_copied(first + COUNT))

    await asyncio.to_thread(create, cluster, TOPIC)
    copying = start(programs, cluster, target_cluster, exactly_once=exactly_once)
    await go_on(0)
    assert len(await asyncio.to_thread(read, cluster, TOPIC, GROUP)) == COUNT
    await copying.until(lambda: has_offsets(target_cluster, COPY, GROUP))
    await copying.until(lambda: read(target_cluster, "mm2-offsets.here.internal"))
    second, count = await copying.works_through(partial(kill_leader, target_cluster, COPY), COUNT, feed, has_copied)
    first, count = await copying.works_through(partial(kill_leader, cluster, TOPIC), count, feed, has_copied)
    copying.kill()
    await cluster.start(first)
    await target_cluster.start(second)
    copying = start(programs, cluster, target_cluster, exactly_once=exactly_once)
    await go_on(count)
    copying.stop()
    found = numbers(await asyncio.to_thread(read, target_cluster, COPY))
    if exactly_once:
        assert set(found.values()) == {1}
    else:
        assert min(found[number] for number in range(COUNT)) == 1, "it has begun again, and not gone on"
    rest = numbers(await asyncio.to_thread(read, target_cluster, COPY, GROUP))
    assert rest.keys() >= set(range(COUNT, count + COUNT))
    assert len(rest) < count + COUNT, "the group has begun again, and not gone on"
