"""A fake run context in which no fault has any effect. Requested actions are recorded but not carried out."""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig
from raftmq.errors import NotReady
from raftmq.testing.chaos import topology
from raftmq.testing.chaos.experiment import ClusterPlan
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities, RunContext
from raftmq.testing.chaos.faults import proxy_probe
from raftmq.testing.chaos.node_faults import NodeFaultControls
from raftmq.testing.chaos.proxies import Toxic
from raftmq.testing.chaos.raft_roles import RoleTracker
from raftmq.testing.chaos.shim import Shim
from raftmq.testing.chaos.worker_supervisor import WorkerProcesses

N1 = NodeId(1)
WORKER = "worker-1"
NOBODY = 2**22 + 1
"""No process has this id: the kernel gives none above 2**22."""


class StubbornProcesses:
    """Fake nodes that ignore every signal. They all report the pid of one idle process."""

    def __init__(self, config: ClusterConfig, folder: Path, pid: int | None, done: list[str]) -> None:
        self.config = config
        self.nodes = self.running = tuple(NodeId(node.id) for node in config.nodes)
        self._folder = folder
        self._pid = pid
        self._done = done

    def pid(self, node: NodeId) -> int | None:
        return self._pid

    def exit_status(self, node: NodeId) -> int | None:
        return None

    def log_file(self, node: NodeId) -> Path:
        path = self._folder / f"n{node}.log"
        path.touch()
        return path

    async def start(self, node: NodeId) -> None:
        self._done.append(f"start {node}")

    async def stop(self, node: NodeId) -> bool:
        self._done.append(f"stop {node}")
        return False

    async def kill(self, node: NodeId) -> None:
        self._done.append(f"kill {node}")

    def pause(self, node: NodeId) -> None:
        self._done.append(f"pause {node}")

    def resume(self, node: NodeId) -> None:
        self._done.append(f"resume {node}")

    async def wait_ready(self, nodes: Iterable[NodeId] | None = None, timeout: float = 60.0) -> None:
        self._done.append("wait")


class StubbornWorker:
    """A fake workload worker that ignores every signal."""

    def __init__(self, name: str, pid: int, done: list[str]) -> None:
        self.name = name
        self.pid = pid
        self._done = done

    async def kill(self) -> None:
        self._done.append(f"end {self.name}")

    def revive(self) -> None:
        self._done.append(f"revive {self.name}")

    def pause(self) -> None:
        self._done.append(f"pause {self.name}")

    def resume(self) -> None:
        self._done.append(f"resume {self.name}")


class IdleProxies:
    """Fake proxies that pass all traffic, whichever toxics are added."""

    def __init__(self, listen: dict[str, int], done: list[str]) -> None:
        self.listen = listen
        self._done = done

    async def add(self, toxics: Sequence[Toxic]) -> None:
        self._done += [f"add {toxic.type}" for toxic in toxics]

    async def remove(self, toxics: Sequence[Toxic]) -> None:
        self._done += [f"remove {toxic.type}" for toxic in toxics]

    async def enable(self, names: Sequence[str], enabled: bool) -> None:
        self._done += [f"{'enable' if enabled else 'disable'} {name}" for name in names]

    async def active_toxics(self, proxy: str) -> dict[str, Any]:
        return {"listed": {}}


class Idle:
    """A fake client whose cluster responds but carries out no request."""

    def __init__(self, done: list[str]) -> None:
        self._done = done
        self.admin = self.cluster = self

    async def describe_topic(self, name: str) -> Any:
        return SimpleNamespace(partitions=[SimpleNamespace(partition=0, replicas=(1, 2, 3))])

    async def list_offsets(self, topic: str, **_named: Any) -> Any:
        return [SimpleNamespace(partition=0, log_start_offset=0, high_watermark=5)]

    async def list_replicas(self, *_arguments: Any, **_named: Any) -> Any:
        return [SimpleNamespace(topic=TOPIC, partition=0, log_end_offset=5)]

    async def describe(self, **_named: Any) -> Any:
        return SimpleNamespace(version=SimpleNamespace(version=1, behind=()))

    async def raise_version(self, version: int, **_named: Any) -> Any:
        self._done.append("raise")
        return (await self.describe()).version

    async def drain_node(self, node: NodeId) -> Any:
        return SimpleNamespace(operation_id=1)

    async def add_node(self, node: NodeId) -> Any:
        return SimpleNamespace(operation_id=2)

    async def wait(self, operation_id: int, **_named: Any) -> Any:
        return SimpleNamespace(state="failed")

    async def transfer_leader(self, *_arguments: Any, **_named: Any) -> Any:
        self._done.append("transfer")
        raise NotReady("leaders stay where they are")

    async def move_replica(self, *_arguments: Any, **_named: Any) -> Any:
        self._done.append("move")
        raise NotReady("replicas stay where they are")

    def consumer(self, *_arguments: Any, **_named: Any) -> Any:
        raise NotReady("there is nothing to read")


class SingleLeaderObserver:
    """A fake observer that reports node 1 as the leader of everything."""

    def __init__(self, nodes: Iterable[NodeId]) -> None:
        self.answering = dict.fromkeys(nodes, True)
        self.groups = {f"{TOPIC}/0": 1}

    def holds(self, node: NodeId, pid: int, partition: str) -> bool:
        return True

    def leader(self, topic: str, partition: int) -> NodeId | None:
        return N1


@asynccontextmanager
async def run_context(
    folder: Path, *, nodes: int = 3, proxied: bool = True, alive: bool = True
) -> AsyncIterator[tuple[RunContext, list[str]]]:
    """Yield the run context and the list of requested actions.

    With `alive`, the nodes have a process and a server responds behind each proxy.
    """
    done: list[str] = []
    built = topology.build(ClusterPlan(nodes=nodes), folder, proxied=proxied, workers=[WORKER])
    for node in built.config.nodes:
        directory = built.config.node(node.id).data_directory / "db"
        directory.mkdir(parents=True)
        (directory / "000004.log").write_bytes(b"entries")
    idle = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)  # noqa: ASYNC220
    assert idle.stdin is not None
    assert idle.stdout is not None
    idle.stdin.write(b"x")
    idle.stdout.read(1)  # it has begun, and has nothing to do from now on
    answering: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering.add(asyncio.create_task(_answer(reader, writer)))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    if not alive:
        server.close()
        await server.wait_closed()
    worker_processes = WorkerProcesses(built, folder / "history.jsonl", "/bin/false")
    worker_processes.workers[WORKER] = cast(Any, StubbornWorker(WORKER, idle.pid, done))
    processes = StubbornProcesses(built.config, folder, idle.pid if alive else NOBODY, done)
    processes.log_file(N1).write_text(
        f"event='starting' pid={processes.pid(N1)}\nevent='leadership began' group=1 term=1\n"
    )
    observer = cast(Any, SingleLeaderObserver(built.nodes))
    try:
        yield (
            RunContext(
                folder=folder,
                topology=built,
                processes=processes,
                launcher=topology.LaunchScript(folder / "launch", "/bin/false"),
                observer=observer,
                roles=RoleTracker(processes, observer),
                admin=cast(Any, Idle(done)),
                proxies=cast(Any, IdleProxies(dict.fromkeys(built.routes, port), done)) if proxied else None,
                shims={
                    node: Shim(folder / "no.so", folder / f"{node}.cells", keeps_synced=True) for node in built.nodes
                },
                frames={node: NodeFaultControls(folder / f"{node}.frames", create=True) for node in built.nodes},
                capabilities=Capabilities()
                if proxied
                else Capabilities(why_no_proxies="no proxies", why_no_disks="no root"),
                rng=random.Random(1),
                python="/bin/false",
                worker_processes=worker_processes,
                application=cast(
                    Any,
                    SimpleNamespace(
                        instances={"worker": [worker_processes.workers[WORKER]]},
                        note_kill=lambda _: None,
                        crashed_process=None,
                        detached_consumers=list,
                    ),
                ),
            ),
            done,
        )
    finally:
        idle.communicate()
        server.close()
        await asyncio.gather(*answering)


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer each ping with a pong, as a gRPC server does, and close the connection when the peer does."""
    buffered = b""
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            buffered += data
            pings = buffered.count(proxy_probe.PING)
            buffered = buffered.rpartition(proxy_probe.PING)[2] if pings else buffered
            writer.write(proxy_probe.PONG * pings)
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()
