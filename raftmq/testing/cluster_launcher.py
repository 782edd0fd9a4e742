"""Starts clusters of real nodes on free ports of this machine.

    config = configuration("bench", directory)
    async with running_cluster(LocalCluster(config)) as cluster, connect(cluster.bootstrap) as client:
        ...
        await wait_in_sync(client, "orders")

`raftmq.cli.local_cluster.LocalCluster` runs the processes; this module uses it through the protocol `NodeProcesses`.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Protocol

from raftmq.client import Client, TopicDescription
from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, NodeEntry
from raftmq.errors import RaftmqError

HOST = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""The range is below the ephemeral ports of operating systems, because the port of a killed node must still be
free when the node restarts."""
if (_worker := os.environ.get("PYTEST_XDIST_WORKER", "").removeprefix("gw")).isdecimal():
    # Test processes that run side by side get ranges of their own, and so do the commands that they start.
    PORTS = PORTS[int(_worker) % 8 * 1_500 :][:1_500]
PORTS_PER_NODE = 6
_POLL_SECONDS = 0.05
_CALL_TIMEOUT_MS = 2_000

_given: deque[int] = deque(maxlen=500)
"""Ports that this process chose recently. They are not chosen again soon, as a node may need seconds until it
listens."""


class NodeProcesses(Protocol):
    """The interface for starting, stopping and inspecting the node processes of a local cluster."""

    @property
    def config(self) -> ClusterConfig: ...
    @property
    def nodes(self) -> tuple[NodeId, ...]: ...
    @property
    def running(self) -> tuple[NodeId, ...]:
        """The nodes whose processes run, paused processes included."""

    def pid(self, node: NodeId) -> int | None: ...
    def exit_status(self, node: NodeId) -> int | None:
        """Return the exit status of a node's last process, or None while it runs."""

    def log_file(self, node: NodeId) -> Path: ...
    async def start(self, node: NodeId) -> None: ...
    async def stop(self, node: NodeId) -> bool:
        """Send SIGTERM, and wait for the end of the process. Returns False if it had to be killed."""

    async def kill(self, node: NodeId) -> None:
        """Send SIGKILL, and wait for the end of the process."""

    def pause(self, node: NodeId) -> None: ...
    def resume(self, node: NodeId) -> None: ...
    async def wait_ready(self, nodes: Iterable[NodeId] | None = None, timeout: float = 60.0) -> None: ...


def bootstrap_addresses(cluster: NodeProcesses) -> str:
    """Return the nodes' own client addresses for ``--bootstrap``, and not those of any proxies that they advertise."""
    return ",".join(f"{HOST}:{node.client_port}" for node in cluster.config.nodes)


def free_ports(count: int, within: range = PORTS) -> list[int]:
    """Find loopback ports on which no process listens now. Raises OSError if there are too few.

    The ports are chosen at random, without those that this process chose recently, so that clusters which start at the
    same time rarely choose the same ports.
    """
    ports: list[int] = []
    for port in random.SystemRandom().sample(within, len(within)):
        if len(ports) == count:
            break
        if port not in _given and _is_port_free(port):
            ports.append(port)
    if len(ports) < count:
        raise OSError(f"cannot find {count} free ports from {within.start} to {within.stop - 1}")
    _given.extend(ports)
    return ports


def _is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def entry(
    number: int,
    directory: Path,
    ports: tuple[int, int, int],
    *,
    rack: str | None = None,
    kafka_port: int | None = None,
    amqp_port: int | None = None,
    sqs_port: int | None = None,
    advertised_client_port: int | None = None,
    peer_overrides: Mapping[int, Address] | None = None,
) -> NodeEntry:
    """Configure a node on loopback with its data in `directory`. `ports` are the client, peer and HTTP ports."""
    client, peer, http = ports
    return NodeEntry(
        id=number,
        host=HOST,
        client_port=client,
        peer_port=peer,
        http_port=http,
        kafka_port=kafka_port,
        amqp_port=amqp_port,
        sqs_port=sqs_port,
        data=directory.resolve() / f"n{number}",
        rack=rack or f"rack-{number}",
        advertised_client_port=advertised_client_port,
        peer_overrides=dict(peer_overrides or {}),
    )


def configuration(
    cluster: str,
    directory: Path,
    count: int = 3,
    *,
    within: range = PORTS,
    peer_overrides: Callable[[int], Mapping[int, Address]] | None = None,
    pattern: ClusterConfig | None = None,
) -> ClusterConfig:
    """Configure `count` nodes on free ports, with the timeouts and limits of `pattern`. `peer_overrides` returns, for a
    node id, the addresses at which that node connects to other nodes."""
    ports = free_ports(count * PORTS_PER_NODE, within)
    nodes = tuple(
        entry(
            number,
            directory,
            (ports.pop(), ports.pop(), ports.pop()),
            kafka_port=ports.pop(),
            amqp_port=ports.pop(),
            sqs_port=ports.pop(),
            peer_overrides=None if peer_overrides is None else peer_overrides(number),
        )
        for number in range(1, count + 1)
    )
    return make_config_for_nodes(cluster, nodes, pattern)


def make_config_for_nodes(
    cluster: str, nodes: tuple[NodeEntry, ...], pattern: ClusterConfig | None = None
) -> ClusterConfig:
    """Configure a cluster of `nodes`, with the timeouts and limits of `pattern` but not its topic defaults."""
    if pattern is None:
        return ClusterConfig(cluster=cluster, nodes=nodes)
    return ClusterConfig(cluster=cluster, nodes=nodes, timeouts=pattern.timeouts, limits=pattern.limits)


@asynccontextmanager
async def running_cluster[Cluster: NodeProcesses](cluster: Cluster) -> AsyncIterator[Cluster]:
    """Start all nodes, and wait until they have formed a cluster. Kills the nodes when the context ends."""
    try:
        for node in cluster.nodes:
            await cluster.start(node)
        await cluster.wait_ready()
        yield cluster
    finally:
        for node in cluster.nodes:
            await cluster.kill(node)


async def wait_in_sync(client: Client, topic: str, timeout: float = 180.0) -> TopicDescription:
    """Wait until every replica of every partition is in sync. Raises TimeoutError, and RaftmqError if the cluster does
    not answer."""

    def is_whole(description: TopicDescription) -> bool:
        return all(p.leader is not None and set(p.in_sync) == set(p.replicas) for p in description.partitions)

    return await wait_for_topic_state(client, topic, is_whole, "has replicas that are not in sync", timeout)


async def wait_for_topic_state(
    client: Client, topic: str, is_ready: Callable[[TopicDescription], bool], complaint: str, timeout: float = 180.0
) -> TopicDescription:
    """Poll a topic's description until `is_ready` accepts it, and return that description.

    Raises the errors of `wait_in_sync`, with `complaint` as the reason in a TimeoutError.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while True:
        try:
            description = await client.admin.describe_topic(topic, timeout_ms=_CALL_TIMEOUT_MS)
        except RaftmqError:
            if loop.time() > deadline:
                raise
        else:
            if is_ready(description):
                return description
            if loop.time() > deadline:
                raise TimeoutError(f"topic {topic} {complaint} after {timeout:.0f} s")
        await asyncio.sleep(_POLL_SECONDS)
