"""Clusters of real hosts that run several processes each."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftmq.cli import process_lookup
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, NodeEntry
from tests.integration.clusters import end, free_ports

PORT_KEYS = ("client_port", "peer_port", "http_port", "kafka_port", "amqp_port", "sqs_port")
PROCESSES_MAX = 4


def configuration(directory: Path, processes: int, hosts: int = 3) -> ClusterConfig:
    """Configure hosts on loopback, with free ports for up to `PROCESSES_MAX` processes."""
    taken: set[int] = set()

    def free_block() -> int:
        while True:
            (first,) = free_ports(1)
            block = set(range(first, first + PROCESSES_MAX))
            if not block & taken and not any(
                process_lookup.bind_failure_reason(Address("127.0.0.1", port)) for port in block
            ):
                taken.update(block)
                return first

    nodes = [
        {"id": number, "data": directory / f"n{number}", "processes": processes, "port_step": 1}
        | {key: free_block() for key in PORT_KEYS}
        for number in range(1, hosts + 1)
    ]
    return ClusterConfig(cluster="processes", nodes=tuple(map(NodeEntry.model_validate, nodes)))


def with_processes(config: ClusterConfig, processes: int) -> ClusterConfig:
    nodes = tuple(node.model_copy(update={"processes": processes}) for node in config.nodes)
    return config.model_copy(update={"nodes": nodes})


@asynccontextmanager
async def started(config: ClusterConfig) -> AsyncIterator[LocalCluster]:
    cluster = LocalCluster(config)
    try:
        await cluster.start_all()
        await cluster.wait_ready(timeout=120)
        yield cluster
    finally:
        await end(cluster)


def pids(cluster: LocalCluster, host: int) -> list[int]:
    """Return the pids of a host's broker processes, without its supervisor."""
    pid = cluster.pid(NodeId(host))
    assert pid is not None, f"host {host} is not running"
    return process_lookup.children(pid) or [pid]
