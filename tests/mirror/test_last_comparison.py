"""The last comparison outlives the leader that received it, so that a forced promotion can list it."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.cli.commands.mirrors.mirror import _wait_for_comparison
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind, to_wire
from raftmq.mirror.promotion import describe_topics
from tests.support.mirrored_copies import COPY, mirrored_topic
from tests.support.mirrors import records_at
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

OLD = Finding(Kind.POLICIES, "a policy is missing")
NEW = Finding(Kind.BINDINGS, "a binding is missing", COPY)


async def report(cluster: FrontEndCluster, *reports: Finding | None) -> None:
    async with cluster.grpc() as client:
        topics = [one for one in await client.admin.list_topics() if one.name == COPY]
        topic = topics[0] if topics else await mirrored_topic(client, records_at(0))
        for finding in reports:
            await Destination(client).report_progress(
                topic, 0, 1, {}, comparison=to_wire([finding]) if finding else None
            )


async def last_known_after_a_crash(cluster: FrontEndCluster) -> list[Finding]:
    for node in cluster.sim.nodes.values():
        node.kill()
        node.store.crash()
        cluster.sim.restart_if_stopped(node)
    await asyncio.sleep(20)
    async with cluster.grpc() as client:
        (current,) = await describe_topics(Destination(client), [COPY])
        assert current.findings is None, "an inherited comparison must not confirm a copy"
        return (await _wait_for_comparison(client, ["*"], (), None)).differences


def machine(cluster: FrontEndCluster) -> PartitionMachine:
    group = cluster.sim.node_cores[0].controller.image.topics[COPY].partitions[0].group
    return next(
        one.replicas.led_replicas[group] for one in cluster.sim.node_cores if group in one.replicas.led_replicas
    ).machine


@pytest.mark.parametrize("last", [NEW, None], ids=["a comparison", "a mirror of an earlier release"])
def test_last_reported_mirror_differences_are_still_listed_after_a_node_crash(last: Finding | None) -> None:
    with front_end_cluster() as cluster:
        cluster.run(report(cluster, OLD, last))
        assert cluster.run(last_known_after_a_crash(cluster)) == ([last] if last else [])


def test_mirror_difference_report_is_written_to_the_raft_log_only_when_it_changes() -> None:
    with front_end_cluster() as cluster:
        cluster.run(report(cluster, OLD))
        index = machine(cluster).applied_index
        cluster.run(report(cluster, OLD, NEW, NEW))
        assert machine(cluster).applied_index == index + 1
        restored = PartitionMachine()
        restored.restore(machine(cluster).all_rows())
        assert restored.comparison == to_wire([NEW]).SerializeToString()
