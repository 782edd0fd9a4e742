"""Starts three nodes of each broker on loopback, set up to sync to disk before they acknowledge."""

from __future__ import annotations

import asyncio
import os
import signal
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.cluster_launcher import HOST, configuration, free_ports, running_cluster
from tools.compare import install
from tools.compare.cluster import NODES, TIMEOUT_S, Cluster, expect

RAFTMQ, KAFKA, NATS, RABBITMQ = "raftmq", "Kafka", "NATS", "RabbitMQ"


class _Processes:
    """The processes of one cluster, which log to `directory`. Each leads a session, so that its helpers end with it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[asyncio.subprocess.Process] = []

    async def __aenter__(self) -> _Processes:
        return self

    async def __aexit__(self, *_: object) -> None:
        for process in self._started:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    async def start(self, *command: object, environment: Mapping[str, str] = {}) -> asyncio.subprocess.Process:
        with (self._directory / "output.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *map(str, command),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={**os.environ, **environment},
                start_new_session=True,
            )
        self._started.append(process)
        return process

    async def wait_listening(self, ports: Iterable[int]) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            for port in ports:
                while not await _is_listening(port):
                    has_failed = any(process.returncode for process in self._started)
                    expect(not has_failed, f"a node has failed: {(self._directory / 'output.log').read_text()[-2000:]}")
                    await asyncio.sleep(0.1)


async def _is_listening(port: int) -> bool:
    with suppress(OSError):
        _, writer = await asyncio.open_connection(HOST, port)
        writer.close()
        return True
    return False


def _addresses(ports: Iterable[int | None]) -> list[str]:
    return [f"{HOST}:{port}" for port in ports]


@asynccontextmanager
async def _raftmq(directory: Path) -> AsyncIterator[Cluster]:
    config = configuration("compare", directory, NODES)
    addresses = {
        "grpc": _addresses(node.client_port for node in config.nodes),
        "kafka": _addresses(node.kafka_port for node in config.nodes),
        "amqp": _addresses(node.amqp_port for node in config.nodes),
    }
    async with running_cluster(LocalCluster(config)) as nodes:
        yield Cluster([pid for node in nodes.nodes if (pid := nodes.pid(node))], addresses)


@asynccontextmanager
async def _kafka(directory: Path) -> AsyncIterator[Cluster]:
    """Each node is a broker and a controller. ``log.flush.interval.messages`` makes it sync every append."""
    ports, controller_ports = free_ports(NODES), free_ports(NODES)
    voters = ",".join(f"{node}@{HOST}:{port}" for node, port in enumerate(controller_ports))
    java = "java", "-Xmx512m", "-XX:+UseG1GC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    cluster_id = uuid.uuid4().hex[:22]

    async def start(node: int) -> int:
        settings = {
            "process.roles": "broker,controller",
            "node.id": node,
            "controller.quorum.voters": voters,
            "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://{HOST}:{ports[node]},CONTROLLER://{HOST}:{controller_ports[node]}",
            "log.dirs": directory / f"n{node}",
            "log.flush.interval.messages": 1,
            "default.replication.factor": NODES,
            "min.insync.replicas": 2,
            "group.initial.rebalance.delay.ms": 0,
        }
        file = directory / f"n{node}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        command = *java, "-cp", install.kafka() / "*"
        await (
            await processes.start(*command, "kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", file)
        ).wait()
        return (await processes.start(*command, "kafka.Kafka", file)).pid

    async with _Processes(directory) as processes:
        pids = await asyncio.gather(*map(start, range(NODES)))
        await processes.wait_listening(ports)
        yield Cluster(pids, {"kafka": _addresses(ports)})


@asynccontextmanager
async def _nats(directory: Path) -> AsyncIterator[Cluster]:
    ports, routes = free_ports(NODES), _addresses(free_ports(NODES))
    async with _Processes(directory) as processes:
        pids = []
        for node, route in enumerate(routes):
            others = ", ".join(f'"nats://{other}"' for other in routes if other != route)
            file = directory / f"n{node}.conf"
            file.write_text(
                f'server_name: n{node}\nlisten: "{HOST}:{ports[node]}"\n'
                f"jetstream {{ store_dir: n{node}, sync_interval: always, max_mem: 1GB, max_file: 20GB }}\n"
                f'cluster {{ name: compare, listen: "{route}", routes: [{others}] }}\n'
            )
            pids.append((await processes.start(install.nats(), "-c", file)).pid)
        await processes.wait_listening(ports)
        yield Cluster(pids, {"nats": _addresses(ports)})


@asynccontextmanager
async def _rabbitmq(directory: Path) -> AsyncIterator[Cluster]:
    """The first node starts alone. The others listen for clients only after they have joined it."""
    prefix = install.rabbitmq()
    scripts = prefix / "lib/rabbitmq/sbin"
    ports, peer_ports, [epmd_port] = free_ports(NODES), free_ports(NODES), free_ports(1)
    (directory / "plugins").write_text("[].")
    (directory / ".erlang.cookie").touch(0o600)
    (directory / ".erlang.cookie").write_text(uuid.uuid4().hex)

    def environment_of(node: int) -> dict[str, str]:
        return {
            "HOME": f"{directory}",
            "PATH": f"{prefix}/bin:{os.environ['PATH']}",
            "ERL_EPMD_ADDRESS": HOST,
            "ERL_EPMD_PORT": f"{epmd_port}",
            "RABBITMQ_NODENAME": f"n{node}@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": HOST,
            "RABBITMQ_NODE_PORT": f"{ports[node]}",
            "RABBITMQ_DIST_PORT": f"{peer_ports[node]}",
            "RABBITMQ_MNESIA_BASE": f"{directory}/n{node}",
            "RABBITMQ_LOG_BASE": f"{directory}/n{node}/logs",
            "RABBITMQ_GENERATED_CONFIG_DIR": f"{directory}/n{node}/config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/plugins",
            "RABBITMQ_CONFIG_FILE": f"{directory}/n{node}.conf",
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RUNNING_UNDER_SYSTEMD": "true",  # The script then replaces itself with the server.
        }

    async def start(node: int) -> int:
        seeds = [f"cluster_formation.classic_config.nodes.{seed + 1} = n{seed}@localhost\n" for seed in {0, node}]
        (directory / f"n{node}.conf").write_text("".join(seeds))
        return (await processes.start(scripts / "rabbitmq-server", environment=environment_of(node))).pid

    async with _Processes(directory) as processes:
        await processes.start(prefix / "bin/epmd", "-address", HOST, "-port", epmd_port)
        pids = [await start(0)]
        await processes.wait_listening(ports[:1])
        pids += [await start(node) for node in range(1, NODES)]
        await processes.wait_listening(ports)
        joined = await processes.start(
            scripts / "rabbitmqctl", "await_online_nodes", NODES, environment=environment_of(0)
        )
        expect(await joined.wait() == 0, "RabbitMQ's nodes have not formed one cluster")
        yield Cluster(pids, {"amqp": _addresses(ports)})


BROKERS: Mapping[str, Callable[[Path], AbstractAsyncContextManager[Cluster]]] = {
    RAFTMQ: _raftmq,
    KAFKA: _kafka,
    NATS: _nats,
    RABBITMQ: _rabbitmq,
}
"""Each runs a cluster whose files are in an empty directory, and kills it at the end of the block."""
