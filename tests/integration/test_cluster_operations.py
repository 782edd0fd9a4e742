"""Cluster operations under load: a fourth node joins, an original node leaves, and a lost disk is replaced. Producers
and consumers see no errors."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.types import OperationDescription
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig, dump
from raftmq.config.models import NodeEntry
from raftmq.errors import PreconditionFailed
from tests.integration.clusters import configuration, free_ports
from tests.integration.workload import TOPIC, Workload, until, until_logged
from tests.server.observe.asking import page

pytestmark = pytest.mark.integration

FOUR = NodeId(4)
WAIT_MS = 90_000


class GrowingCluster:
    """Three nodes that know only each other, and a fourth whose configuration lists all four."""

    def __init__(self, directory: Path) -> None:
        config = configuration(directory)
        self.three = LocalCluster(config, config_file=self._written(directory / "cluster.yml", config))
        client, peer, http, self.kafka_port = free_ports(4)
        fourth = NodeEntry(
            id=4, client_port=client, peer_port=peer, http_port=http, kafka_port=self.kafka_port,
            data=directory / "n4", rack="r4",
        )  # fmt: skip
        grown = ClusterConfig(cluster=config.cluster, nodes=(*config.nodes, fourth))
        self.four = LocalCluster(grown, config_file=self._written(directory / "grown.yml", grown))
        self.peer_port = peer

    @staticmethod
    def _written(file: Path, config: ClusterConfig) -> Path:
        file.write_text(dump(config))
        return file

    async def end(self) -> None:
        for cluster, nodes in ((self.three, self.three.nodes), (self.four, (FOUR,))):
            for node in nodes:
                await cluster.kill(node)
                print(f"--- node {node}", cluster.log_tail(node, 40), sep="\n")


@pytest.fixture
async def grown(tmp_path: Path) -> AsyncIterator[GrowingCluster]:
    grown = GrowingCluster(tmp_path)
    try:
        await grown.three.start_all()
        await grown.three.wait_ready()
        yield grown
    finally:
        await grown.end()


async def wait_for_operation(load: Workload, operation: OperationDescription) -> OperationDescription:
    seen: list[str] = []
    try:
        return await load.client.cluster.wait(
            operation.operation_id, timeout_ms=WAIT_MS, told=lambda one: seen.append(one.reason)
        )
    finally:
        print(operation.kind, *dict.fromkeys(seen), sep="\n    ")


class Reader:
    """Reads the topic as it grows, from its start, until it is stopped; then it has every record once, in order."""

    def __init__(self, load: Workload) -> None:
        self.numbers: list[int] = []
        self._load = load
        self._task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async with self._load.client.consumer(TOPIC, start="earliest") as consumer:
            async for record in consumer:
                assert record.value is not None
                self.numbers.append(int(record.value))

    async def check(self, count: int) -> None:
        """Check that it has read the given number of records, each exactly once."""

        async def read() -> bool:
            if self._task.done():
                self._task.result()
            return len(self.numbers) >= count

        await until(read)
        self._task.cancel()
        await asyncio.wait({self._task})
        assert sorted(self.numbers) == list(range(count))


async def test_adding_draining_and_removing_nodes_under_load_loses_no_record(grown: GrowingCluster) -> None:
    async with Workload(grown.three) as load:
        reader = Reader(load)
        await load.more()
        cluster = load.client.cluster
        with pytest.raises(PreconditionFailed) as refused:
            await cluster.drain_node(1)
        assert refused.value.field == "node_id"  # two nodes would stay
        await grown.four.start(FOUR)
        added = await _add_fourth_node(load, grown)
        assert (await wait_for_operation(load, added)).state == "done"
        moved = await cluster.move_replica(TOPIC, 0, 2, 4)
        assert (await wait_for_operation(load, moved)).state == "done"
        assert (await wait_for_operation(load, await cluster.drain_node(1))).state == "done"
        topic = await load.client.admin.describe_topic(TOPIC)
        held = [sorted(partition.replicas) for partition in topic.partitions]
        assert all(1 not in replicas for replicas in held)
        assert 4 in held[0]
        assert (await wait_for_operation(load, await cluster.remove_node(1))).state == "done"
        await until(lambda: _reports_removal(grown))
        await grown.three.stop(NodeId(1))
        await load.more()
        described = await cluster.describe()
        assert [node.info.node_id for node in described.nodes] == [2, 3, 4]
        assert [node.info.node_id for node in described.nodes if node.controller_voter] == [2, 3, 4]
        second = grown.three.config.nodes[1].kafka_port
        known = await asyncio.to_thread(
            AdminClient({"bootstrap.servers": f"127.0.0.1:{second}"}).list_topics, timeout=60
        )
        assert known.brokers[4].port == grown.kafka_port, "though no file of the first three names it"
        await load.stop()
        assert load.errors == []
        assert len(load.acked) == load.sent
        await reader.check(load.sent)


async def _reports_removal(grown: GrowingCluster) -> bool:
    status, text = await page(grown.three.config.nodes[0].http_port, "/readyz")
    return status == 503 and "cluster: this node was removed" in text


async def _add_fourth_node(load: Workload, grown: GrowingCluster) -> OperationDescription:
    """Add node 4, and retry until its newly started process listens."""
    begun: list[OperationDescription] = []

    async def answers() -> bool:
        try:
            begun.append(await load.client.cluster.add_node(4, "127.0.0.1", grown.peer_port))
        except PreconditionFailed:
            return False
        return True

    await until(answers)
    return begun[0]


async def test_node_with_a_wiped_disk_rejoins_only_after_repair_node(cluster: LocalCluster) -> None:
    async with Workload(cluster) as load:
        await load.more()
        with pytest.raises(PreconditionFailed) as refused:
            await load.client.cluster.repair_node(3)
        assert refused.value.field == "node_id"  # nothing is lost
        await cluster.kill(NodeId(3))
        shutil.rmtree(cluster.config.node(3).data_directory)
        # A node that starts before there is a controller leader gives similar advice.
        cluster.log_file(NodeId(3)).write_text("")
        await cluster.start(NodeId(3))
        await until_logged(cluster, NodeId(3), lambda log: "repair-node 3" in log)
        await load.more()
        assert (await wait_for_operation(load, await load.client.cluster.repair_node(3))).state == "done"
        await cluster.kill(NodeId(2))  # now the new disk is needed for a quorum, here and of the metadata
        await load.more()
        await cluster.start(NodeId(2))
        await cluster.wait_ready()
        await load.check()


async def test_balance_spreads_replicas_from_one_node_under_load(cluster: LocalCluster) -> None:
    async with Workload(cluster, replicas=1) as load:
        operators = load.client.cluster
        placed = (await load.client.admin.describe_topic(TOPIC)).partitions
        (crowded,) = placed[0].replicas
        for partition in placed[1:]:
            (source,) = partition.replicas
            moved = await operators.move_replica(TOPIC, partition.partition, source, crowded)
            assert (await wait_for_operation(load, moved)).state == "done"
        await load.more()

        async def is_planned() -> bool:
            """Once the new leaders have said which replicas are in sync."""
            plan = (await operators.balance(validate_only=True)).plan
            return plan is not None and [move.from_node_id for move in plan.moves if move.bytes] == [crowded] * 2

        await until(is_planned)
        assert (await wait_for_operation(load, await operators.balance())).state == "done"
        placed = (await load.client.admin.describe_topic(TOPIC)).partitions
        assert len({partition.replicas for partition in placed}) == 3
        await load.more()
        again = await operators.balance()
        assert (again.operation_id, again.state) == (0, "done")
        await load.check()


async def test_replica_move_to_a_hung_node_can_be_cancelled(grown: GrowingCluster) -> None:
    async with Workload(grown.three) as load:
        await grown.four.start(FOUR)
        await wait_for_operation(load, await _add_fourth_node(load, grown))
        grown.four.pause(FOUR)  # it is heard no more, but not yet known to be away
        moved = await load.client.cluster.move_replica(TOPIC, 1, 2, 4)

        async def waits() -> bool:
            return "is catching up" in (await load.client.cluster.operation(moved.operation_id)).reason

        await until(waits)
        await load.client.cluster.cancel_operation(moved.operation_id)
        assert (await wait_for_operation(load, moved)).state == "cancelled"
        grown.four.resume(FOUR)
        topic = await load.client.admin.describe_topic(TOPIC)
        assert 2 in topic.partitions[1].replicas
        await load.stop()
        assert load.errors == []
