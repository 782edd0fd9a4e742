"""Monitors the cluster during a run, bypassing the proxies.

It records each node's leaderships, metadata and resource usage. It also samples the machine's load every second, so
that a slow machine is not mistaken for a slow cluster.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import grpc
import grpc.aio
import psutil

from raftmq.client import Client, connect
from raftmq.common.ids import NodeId
from raftmq.common.tls.client import open_channel
from raftmq.errors import RaftmqError
from raftmq.testing.cluster_launcher import HOST, NodeProcesses
from raftmq.testing.history.jsonl_recorder import Recorder
from raftmq.v1 import broker_pb2, broker_pb2_grpc

ASK_EVERY_S = 0.25
METADATA_EVERY = 4
"""Every n-th poll also requests the cluster metadata."""
CALL_TIMEOUT_MS = 1_000
RETRY_TIMEOUT_MS = 8_000
"""The timeout for a node that did not answer last time, so that a node which is merely slow is still observed."""


@dataclass
class Observer:
    """Polls each node in a separate task, so that an unresponsive node does not delay the others."""

    ports: dict[NodeId, int]
    client: Client
    recorder: Recorder
    pid: Callable[[NodeId], int | None]
    tls: Path | None = None
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    led: dict[NodeId, dict[str, tuple[int, int, int]]] = field(default_factory=dict)
    """The term, high watermark and group of each partition that a node leads, keyed by node and partition."""
    groups: dict[str, int] = field(default_factory=dict)
    """The Raft group of each partition that a node has reported."""
    _replicas: dict[NodeId, tuple[int | None, set[str]]] = field(default_factory=dict)
    """The process id and the partitions in each node's latest response."""

    def __post_init__(self) -> None:
        self.answering = dict.fromkeys(self.ports, False)

    def start(self) -> None:
        self.tasks = [asyncio.create_task(self._poll_node(node), name=f"observe-{node}") for node in self.ports]

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    def leaders(self) -> dict[str, tuple[int, NodeId]]:
        """Return the latest term and leader of each partition that has one, keyed as "topic/0" ("/0" for the
        controller).
        """
        newest: dict[str, tuple[int, NodeId]] = {}
        for node, led in self.led.items():
            for partition, (term, _, _) in led.items():
                newest[partition] = max(newest.get(partition, (0, NodeId(0))), (term, node))
        return newest

    def leader(self, topic: str, partition: int) -> NodeId | None:
        leadership = self.leaders().get(f"{topic}/{partition}")
        return leadership[1] if leadership else None

    def holds(self, node: NodeId, pid: int, partition: str) -> bool:
        """Return whether a node process listed a replica of the partition in its latest response."""
        responder, partitions = self._replicas.get(node, (None, set()))
        return responder == pid and partition in partitions

    async def _poll_node(self, node: NodeId) -> None:
        turn = 0
        while True:
            pid = self.pid(node)
            timeout_ms = CALL_TIMEOUT_MS if self.answering[node] else RETRY_TIMEOUT_MS
            try:
                replicas = await self.client.cluster.list_replicas(node, timeout_ms=timeout_ms)
            except RaftmqError:
                self.answering[node] = False
                self.led[node] = {}
            else:
                self.answering[node] = True
                groups = {f"{replica.topic}/{replica.partition}": replica.group_id for replica in replicas}
                self.groups |= groups
                self._replicas[node] = pid, set(groups)
                self.led[node] = {
                    f"{replica.topic}/{replica.partition}": (replica.term, replica.high_watermark, replica.group_id)
                    for replica in replicas
                    if replica.role == "leader"
                }
                self.recorder.write("observe", node=node, leads=self.led[node])
                if turn % METADATA_EVERY == 0:
                    await self.record_metadata(node)
            turn += 1
            await asyncio.sleep(ASK_EVERY_S)

    async def record_metadata(self, node: NodeId, *, is_last: bool = False) -> int:
        """Record a node's cluster metadata and return its version, or 0 if the node does not respond or has
        restarted."""
        pid = self.pid(node)
        timeout = CALL_TIMEOUT_MS / 1000
        options = [("grpc.enable_http_proxy", 0)]
        async with open_channel(f"{HOST}:{self.ports[node]}", self.tls, options) as channel:
            stub = broker_pb2_grpc.BrokerStub(channel)
            try:
                server = await stub.GetServerInfo(broker_pb2.GetServerInfoRequest(), timeout=timeout)
                answer = await stub.GetMetadata(broker_pb2.GetMetadataRequest(), timeout=timeout)
            except grpc.aio.AioRpcError:
                return 0
        if pid is None or pid != self.pid(node):
            return 0
        topics = {
            topic.name: (topic.topic_id, topic.replication_factor, [sorted(p.replicas) for p in topic.partitions])
            for topic in answer.topics
        }
        self.recorder.write(
            "metadata",
            node=node,
            pid=pid,
            boot=server.boot_count,
            version=answer.metadata_version,
            last=is_last,
            nodes=sorted(node.node_id for node in answer.nodes),
            topics=topics,
        )
        return int(answer.metadata_version)


def direct_client(ports: dict[NodeId, int], address_map: dict[int, int], tls: Path | None) -> Client:
    """Return a client that bypasses the proxies. `address_map` maps advertised ports to the nodes' real ports."""
    return connect(
        ",".join(f"{HOST}:{port}" for port in ports.values()),
        connect_timeout_ms=30_000,
        tls=tls,
        address_map=lambda host, port: (host, address_map.get(port, port)),
    )


# -- the machine -------------------------------------------------------------------------------------------------------


EVERY_S = 1.0
STEP_S = 0.05
USAGE_EVERY_S = 5.0
SCRAPE_TIMEOUT_S = 2.0
_TASKS_METRIC = re.compile(rb"^raftmq_node_tasks (\d+)", re.MULTILINE)


async def watch_cpu_contention(processes: NodeProcesses, recorder: Recorder) -> None:
    """Record every second how long the nodes waited for a CPU and how late this event loop ran, until cancelled."""
    loop = asyncio.get_running_loop()
    before = _cpu_wait_ns(processes)
    while True:
        lag = 0.0
        ends = loop.time() + EVERY_S
        while (now := loop.time()) < ends:
            await asyncio.sleep(STEP_S)
            lag = max(lag, loop.time() - now - STEP_S)
        after = _cpu_wait_ns(processes)
        # A process that was started meanwhile counts from its start.
        waited = {str(pid): (after[pid] - before.get(pid, 0)) // 1000 for pid in after}
        recorder.write("machine", lag=round(lag * 1e6), waited=waited)
        before = after


def _cpu_wait_ns(processes: NodeProcesses) -> dict[int, int]:
    """Return the total time that each node's main thread has waited for a CPU, by process id."""
    waited_ns: dict[int, int] = {}
    for pid in filter(None, map(processes.pid, processes.nodes)):
        with suppress(OSError):  # it has ended
            waited_ns[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
    return waited_ns


def record_resource_usage(processes: NodeProcesses, recorder: Recorder) -> None:
    """Record the current resource usage of every running node."""
    for node in processes.nodes:
        if (pid := processes.pid(node)) is not None:
            with suppress(OSError, psutil.Error):  # it has ended
                recorder.write("resources", node=node, **_read_process_resources(pid))


async def watch_usage(processes: NodeProcesses, recorder: Recorder) -> None:
    """Record the resource and disk usage of every running node periodically, and the cluster's totals, until
    cancelled."""
    written: dict[int, int] = {}
    while True:
        total = 0
        for node in processes.nodes:
            config = processes.config.node(node)
            disk = await asyncio.to_thread(disk_bytes, config.data_directory)
            total += disk
            if (pid := processes.pid(node)) is None:
                continue
            tasks = await _count_asyncio_tasks(config.entry.http_port)
            with suppress(OSError, psutil.Error):  # it has ended
                recorder.write("usage", node=node, pid=pid, disk=disk, tasks=tasks, **_read_process_resources(pid))
                written[pid] = psutil.Process(pid).io_counters().write_bytes
        recorder.write("disks", used=total, written=sum(written.values()))
        await asyncio.sleep(USAGE_EVERY_S)


async def _count_asyncio_tasks(http_port: int) -> int | None:
    """Return the number of a node's asyncio tasks, or None if it does not answer or its release does not tell."""
    timeout = aiohttp.ClientTimeout(total=SCRAPE_TIMEOUT_S)
    with suppress(aiohttp.ClientError, TimeoutError):
        async with aiohttp.request("GET", f"http://{HOST}:{http_port}/metrics", timeout=timeout) as response:
            if match := _TASKS_METRIC.search(await response.read()):
                return int(match[1])
    return None


def _read_process_resources(pid: int) -> dict[str, object]:
    """Return the threads, open files and resident memory of a process. Raises OSError or psutil.Error if it is gone."""
    process = psutil.Process(pid)
    kinds = _count_open_files(pid)
    return {
        "threads": process.num_threads(),
        "files": kinds.total(),
        "kinds": kinds,
        "memory": process.memory_info().rss,
    }


def _count_open_files(pid: int) -> Counter[str]:
    """Count the descriptors of a process by kind, without RocksDB's table files.

    Those grow with the data and with every restart, up to a limit that the store sets. One that stays open after its
    deletion is a leak, and is counted because the kernel appends "(deleted)" to its name. psutil lists neither such
    files nor pipes.
    """
    kinds: Counter[str] = Counter()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it has been closed
            kinds[_descriptor_kind(descriptor.readlink())] += 1
    del kinds[".sst"], kinds[".blob"]
    return kinds


def _descriptor_kind(target: Path) -> str:
    """Return the kind of a descriptor, such as "socket", "pipe" or a file's suffix."""
    if not target.is_absolute():
        return str(target).partition(":")[0]
    return "deleted" if target.name.endswith(" (deleted)") else target.suffix or "other"


def disk_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # a compaction has removed it
                total += Path(parent, name).stat().st_size
    return total
