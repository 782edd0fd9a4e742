"""Provides three new raftmq nodes with a memory limit for one cell, and injects their faults."""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from raftmq.cli.commands.bench.overload.broker import Broker
from raftmq.cli.commands.bench.target_cluster import SETTLE_SECONDS
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, ReplicaDescription, TopicDescription, connect
from raftmq.client.admin.queues import State
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.config.models import Limits
from raftmq.settings import QueueSettings
from raftmq.testing import cluster_launcher, statistics
from raftmq.testing.chaos import shim
from raftmq.testing.chaos.topology import LaunchScript
from raftmq.testing.cluster_launcher import HOST
from raftmq.testing.load.client import CONNECTIONS, Protocol
from raftmq.testing.load.connections.base import WORKER_GROUP, Address, Queue, TrafficCounts
from raftmq.testing.load.tasks import run_all
from raftmq.testing.load.traffic import Batch, Traffic

MEMORY_BYTES = 512 * 1024 * 1024
PORTS = 3 * cluster_launcher.PORTS_PER_NODE
_PORT_FIELDS = {
    Protocol.GRPC: "client_port",
    Protocol.KAFKA: "kafka_port",
    Protocol.AMQP: "amqp_port",
    Protocol.SQS: "sqs_port",
}
_QUEUE_GROUPS = {Protocol.AMQP: "amqp", Protocol.SQS: "sqs"}
_STATES: tuple[State, ...] = ("leased", "delayed", "ready", "parked")
_READERS = 8
_FILL_IN_FLIGHT = 12
_DETECTION_MARGIN_SECONDS = 1.0


class OwnCluster(Broker):
    def __init__(self, protocol: Protocol, nodes: LocalCluster, client: Client, shims: dict[NodeId, shim.Shim]) -> None:
        entries = nodes.config.nodes
        self._nodes_by_address = {
            Address(HOST, getattr(entry, _PORT_FIELDS[protocol])): NodeId(entry.id) for entry in entries
        }
        pids = [nodes.pid(NodeId(entry.id)) or 0 for entry in entries]
        super().__init__(protocol, list(self._nodes_by_address), pids)
        self.health_checks = {pid: Address(HOST, entry.http_port) for pid, entry in zip(pids, entries, strict=True)}
        self.memory_limit_bytes = MEMORY_BYTES
        self._nodes = nodes
        self._client = client
        self._disk_fault_shims = shims
        self._initial_replicas: list[ReplicaDescription] = []
        self._faulty_node: NodeId | None = None
        self._killed_node: NodeId | None = None

    async def create(self, name: str, count: int) -> list[Queue]:
        if CONNECTIONS[self.protocol].is_log:
            await self._client.admin.create_topic(name, partitions=count, timeout_ms=int(SETTLE_SECONDS * 1000))
            names = [name]
        else:
            names = [queue.name for queue in await self._declare_queues(name, count)]
        topics = [await cluster_launcher.wait_in_sync(self._client, name) for name in names]
        return [queue for topic in topics for queue in self._queues(topic)]

    def _queues(self, topic: TopicDescription) -> list[Queue]:
        addresses: dict[int | None, Address] = {node: address for address, node in self._nodes_by_address.items()}
        return [Queue(topic.name, partition.partition, addresses[partition.leader]) for partition in topic.partitions]

    async def create_worker_group(self, queue: Queue, lease_seconds: float) -> None:
        await self._client.queues.set_group(queue.name, WORKER_GROUP, QueueSettings(lease_ms=int(lease_seconds * 1000)))

    async def bind_to_exchange(self, queue: Queue) -> None:
        """Create an exchange for a topic of one partition, through which gRPC clients then send to it."""
        queue.exchange = queue.name
        await self._client.exchanges.declare(queue.exchange, "fanout")
        await self._client.exchanges.bind(queue.exchange, topic=queue.name)

    async def wait_for_failover(self, queue: Queue) -> Queue:
        """Wait until the killed node leads no partition of a queue's topic, and return the queue at its leader."""

        def is_led(topic: TopicDescription) -> bool:
            return all(partition.leader not in (None, self._killed_node) for partition in topic.partitions)

        topic = await cluster_launcher.wait_for_topic_state(self._client, queue.name, is_led, "has no new leader")
        return self._queues(topic)[queue.partition]

    async def fill(self, traffic: Traffic, batches: Sequence[Batch]) -> None:
        """Write a backlog with gRPC, so that the nodes must convert it for the other protocols."""
        ports = {entry.id: entry.client_port for entry in self._nodes.config.nodes}

        def over_grpc(queue: Queue) -> Queue:
            return Queue(queue.name, queue.partition, Address(HOST, ports[self._nodes_by_address[queue.address]]))

        rerouted = (batch._replace(queue=over_grpc(batch.queue)) for batch in batches)
        await traffic.send(rerouted, _FILL_IN_FLIGHT, Protocol.GRPC)

    async def read_back(self, queues: Sequence[Queue], tally: TrafficCounts) -> None:
        """Read the topics that store `queues` with gRPC, which is fast and need not wait for leases to end."""
        # The log of a queue shrinks while it is read, which the client would report.
        logging.getLogger("raftmq.client.fetcher").setLevel(logging.ERROR)
        remaining = iter(queues)

        async def read() -> None:
            for queue in remaining:
                async with self._client.consumer(
                    queue.name,
                    partitions=[queue.partition],
                    start="earliest",
                    until="high_watermark",
                    on_trimmed="earliest",
                ) as consumer:
                    async for record in consumer:
                        tally.note_delivery(record.value or b"")

        await run_all(read() for _ in range(_READERS))
        if group := _QUEUE_GROUPS.get(self.protocol):
            # Messages that were delivered but not acknowledged may have left the log. Their state can change between
            # two calls, so each state is read twice.
            for state in 2 * _STATES:
                if not tally.acknowledged <= tally.read:
                    await run_all(self._peek_and_tally(queue, group, state, tally) for queue in queues)

    async def _peek_and_tally(self, queue: Queue, group: str, state: State, tally: TrafficCounts) -> None:
        offset: int | None = 0
        while offset is not None:
            messages, offset = await self._client.queues.peek(
                queue.name, group, queue.partition, state, offset=offset, max_messages=1000
            )
            for message in messages:
                if message.value:
                    tally.note_delivery(message.value)

    async def start_counting_elections(self) -> None:
        self._initial_replicas = await self._describe_live_replicas()

    async def count_elections(self) -> int:
        """Count the terms that have passed in the Raft groups that the faulty node did not lead."""
        excused = {
            replica.group_id for replica in self._initial_replicas if replica.leader == (self._faulty_node or -1)
        }
        before = _highest_terms([replica for replica in self._initial_replicas if replica.group_id not in excused])
        return statistics.total_increase(before, _highest_terms(await self._describe_live_replicas()))

    async def _describe_live_replicas(self) -> list[ReplicaDescription]:
        nodes = [node for node in self._nodes.nodes if node != self._killed_node]
        return [replica for node in nodes for replica in await self._client.cluster.list_replicas(node)]

    def check_running(self) -> None:
        """Raise CommandError if a node has exited unexpectedly."""
        for node in self._nodes.nodes:
            if node != self._killed_node and self._nodes.pid(node) is None:
                raise CommandError(f"node {node} has exited: {self._nodes.log_tail(node, 1)}")

    async def kill(self, address: Address) -> None:
        self._killed_node = self._begin_fault(address)
        await self._nodes.kill(self._killed_node)

    async def hang_disk(self, address: Address, seconds: float) -> None:
        """Make all syncs of a node wait until `seconds` have passed. Raises CommandError if none did."""
        cells = self._disk_fault_shims[self._begin_fault(address)]
        end = time.monotonic() + seconds
        try:
            while (left := end - time.monotonic()) > 0:
                cells[shim.SLOW_SYNC_US] = int(left * 1_000_000)
                await asyncio.sleep(min(left, 0.1))
        finally:
            cells[shim.SLOW_SYNC_US] = 0
        await asyncio.sleep(_DETECTION_MARGIN_SECONDS)  # a sync is counted when it returns
        if not cells[shim.SLOWED]:
            raise CommandError("the disk fault had no effect")

    async def wait_in_sync(self, queues: Sequence[Queue]) -> None:
        for name in {queue.name for queue in queues}:
            await cluster_launcher.wait_in_sync(self._client, name)

    def _begin_fault(self, address: Address) -> NodeId:
        now = time.monotonic()
        lag_seconds = self._nodes.config.timeouts.replica_lag_max_ms / 1000
        self.fault_window = (now, now + lag_seconds + _DETECTION_MARGIN_SECONDS)
        self._faulty_node = self._nodes_by_address[address]
        return self._faulty_node


def _highest_terms(replicas: Sequence[ReplicaDescription]) -> dict[int, int]:
    """Return the highest term of each Raft group."""
    return {replica.group_id: replica.term for replica in sorted(replicas, key=lambda replica: replica.term)}


@asynccontextmanager
async def run_own_cluster(
    protocol: Protocol, folder: Path, base_port: int | None, *, with_disk_faults: bool
) -> AsyncIterator[OwnCluster]:
    """Run three nodes in `folder`, on `PORTS` ports from `base_port` on, or on any free ports."""
    ports = cluster_launcher.free_ports(PORTS) if base_port is None else range(base_port, base_port + PORTS)
    entries = []
    for index in range(3):
        client, peer, http, kafka, amqp, sqs = ports[index::3]
        entries.append(
            cluster_launcher.entry(
                index + 1, folder, (client, peer, http), kafka_port=kafka, amqp_port=amqp, sqs_port=sqs
            )
        )
    config = ClusterConfig(cluster="bench", nodes=tuple(entries), limits=Limits(memory_bytes=MEMORY_BYTES))
    nodes = LocalCluster(config)
    shims = {}
    if with_disk_faults:
        launcher = LaunchScript(folder / "launcher", sys.executable)
        library = await asyncio.to_thread(shim.build, folder)
        for node in nodes.nodes:
            shims[node] = shim.Shim(library, folder / f"{node}.cells")
            launcher.set(node, shims[node].environment)
        nodes.python = str(launcher.path)
    async with cluster_launcher.running_cluster(nodes), connect(nodes.bootstrap, client_id="bench") as admin:
        yield OwnCluster(protocol, nodes, admin, shims)
