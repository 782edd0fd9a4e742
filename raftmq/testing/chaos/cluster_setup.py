"""Starts the cluster of a run, with its proxies and fault tools, and shuts it down afterwards."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from raftmq.common.ids import NodeId
from raftmq.config import dump
from raftmq.config.models import Limits
from raftmq.testing.chaos import faults, packet_filter, private_network, shim, topology, workloads
from raftmq.testing.chaos.application import login, triggers
from raftmq.testing.chaos.cluster_monitor import Observer, direct_client
from raftmq.testing.chaos.experiment import AmqpClients, Experiment, KafkaClients, SqsClients
from raftmq.testing.chaos.fault_targets import TOPIC, Capabilities, RunContext
from raftmq.testing.chaos.faults.base import InNodeFault, PreloadFault
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.node_faults import NodeFaultControls
from raftmq.testing.chaos.proxies import Proxies
from raftmq.testing.chaos.raft_roles import RoleTracker
from raftmq.testing.chaos.shim import Shim
from raftmq.testing.chaos.topology import LaunchScript, ProcessesFactory, Topology
from raftmq.testing.chaos.verdict import (
    HISTORY_FILE,
)
from raftmq.testing.chaos.worker_supervisor import WorkerProcesses
from raftmq.testing.cluster_launcher import NodeProcesses

CONFIG_FILE = "cluster.yml"
START_SECONDS = 60.0
CHECKPOINT_BYTES = 64 * 1024
"""With the default, an experiment would end before any record had reached a segment file."""
ATTEMPTS, RESTART_SECONDS = 3, 10.0
"""The number of attempts, and the time limit, for starting a cluster whose nodes exit immediately."""


@dataclass(frozen=True)
class Settings:
    folder: Path
    seed: int
    python: str
    launch: ProcessesFactory
    for_applications: bool = False
    """Whether the nodes serve all protocols even if the experiment has no application."""
    previous_release: Path | None = None
    """The ``raftmq`` executable with which the nodes start, for experiments that upgrade them."""
    why_no_packets: str = private_network.NOT_ENTERED
    """The result of ``packet_filter.prepare``, which the caller must run before this process has threads."""


async def start_cluster(
    experiment: Experiment, settings: Settings, capabilities: Capabilities, view: ProgressView, stack: AsyncExitStack
) -> RunContext:
    """Start the cluster. If a node exits immediately, retry on other ports, because another process may have taken
    one."""
    gives_up = asyncio.get_running_loop().time() + RESTART_SECONDS
    apart = workloads.process_names(experiment.workloads)
    has_links = experiment.drops_packets or not capabilities.why_no_proxies
    kafka = any(isinstance(plan, KafkaClients) for plan in experiment.workloads)
    amqp = any(isinstance(plan, AmqpClients) for plan in experiment.workloads)
    sqs = any(isinstance(plan, SqsClients) for plan in experiment.workloads)
    cluster = experiment.cluster
    if settings.previous_release is None and cluster.limits.checkpoint_bytes == Limits().checkpoint_bytes:
        limits = cluster.limits.model_copy(update={"checkpoint_bytes": CHECKPOINT_BYTES})
        cluster = cluster.model_copy(update={"limits": limits})
    login_method = experiment.application.login if experiment.application else None
    if login_method:
        cluster = cluster.model_copy(update={"tls": True})
    for left in range(ATTEMPTS, 0, -1):
        built = topology.build(
            cluster,
            settings.folder,
            proxied=has_links,
            workers=apart,
            kafka=kafka,
            amqp=amqp,
            sqs=sqs,
            for_applications=settings.for_applications or experiment.application is not None,
            client_links=settings.for_applications or any(plan.needs_client_links for plan in experiment.faults),
        )
        if login_method:
            built = login.secure_topology(built, login_method)
        try:
            return await stack.enter_async_context(_running_cluster(experiment, settings, built, capabilities, view))
        except Exception as error:
            if left == 1 or asyncio.get_running_loop().time() > gives_up:
                raise
            view.show_event(f"retrying the cluster start on other ports: {error}")
    raise AssertionError("unreachable: the last attempt to start the cluster must return or raise")


async def _wait_until_ready(processes: NodeProcesses) -> None:
    """Wait until all nodes are up, and raise an error as soon as one exits."""
    ready = asyncio.create_task(processes.wait_ready(timeout=START_SECONDS))
    while not ready.done():
        await asyncio.wait({ready}, timeout=0.1)
        ended = [node for node in processes.nodes if processes.pid(node) is None]
        if ended and not ready.done():
            ready.cancel()
            last_line = processes.log_file(ended[0]).read_text(errors="replace").rstrip().rpartition("\n")[2]
            raise OSError(f"node {ended[0]} exited during startup: {last_line[:300]}")
    ready.result()


@asynccontextmanager
async def _running_cluster(
    experiment: Experiment, settings: Settings, built: Topology, capabilities: Capabilities, view: ProgressView
) -> AsyncIterator[RunContext]:
    """Start the cluster with its proxies and fault tools, yield it once it is stable, and always shut it down."""
    folder = settings.folder
    launcher = LaunchScript(folder / "launch", settings.python, settings.previous_release)
    shims, layers = _install_fault_hooks(experiment, built.nodes, folder / "launch", launcher, capabilities)
    config_file = folder / CONFIG_FILE
    if settings.previous_release is None:
        config_file.write_text(dump(built.config))
    else:  # an earlier release rejects keys that were added since, so defaults are left out
        config_file.write_text(yaml.safe_dump(built.config.model_dump(exclude_defaults=True)))
    processes = settings.launch(built.config, config_file=config_file, python=str(launcher.path))
    ports = {NodeId(node.id): node.client_port for node in built.config.nodes}
    async with AsyncExitStack() as stack:
        server: Proxies | None = None
        if experiment.drops_packets:
            await asyncio.to_thread(packet_filter.redirect_ports, built.routes.values())
        elif built.routes:
            traced = built.client_proxy_names if experiment.application else ()
            server = await Proxies.start(built.routes, folder / "toxiproxy.log", keep_ports=traced)
            stack.push_async_callback(server.stop)
        for node in built.nodes:
            stack.push_async_callback(processes.kill, node)
        for node in built.nodes:
            await processes.start(node)
        await _wait_until_ready(processes)
        admin = await stack.enter_async_context(direct_client(ports, dict(built.routes.values()), built.tls))
        if isinstance(built, login.SecuredTopology):
            await stack.enter_async_context(login.provision_credentials(built, admin))
        assert view.recorder is not None
        view.observer = Observer(ports, admin, view.recorder, processes.pid, built.tls)
        stack.push_async_callback(view.observer.stop)
        yield RunContext(
            folder=folder,
            topology=built,
            processes=processes,
            launcher=launcher,
            observer=view.observer,
            roles=RoleTracker(processes, view.observer),
            admin=admin,
            proxies=server,
            shims=shims,
            frames=layers,
            capabilities=capabilities,
            rng=random.Random(settings.seed),
            python=settings.python,
            worker_processes=WorkerProcesses(built, folder / HISTORY_FILE, settings.python),
            topic=_main_topic(experiment),
            coordinator=workloads.coordinator_partition(experiment),
        )


def _main_topic(experiment: Experiment) -> str:
    """Return the topic of the application's first queue, or else that of the built-in workloads."""
    queues = experiment.application.queues if experiment.application else ()
    return queues[0].address[0] if queues else TOPIC


def _install_fault_hooks(
    experiment: Experiment,
    nodes: tuple[NodeId, ...],
    directory: Path,
    launcher: LaunchScript,
    capabilities: Capabilities,
) -> tuple[dict[NodeId, Shim], dict[NodeId, NodeFaultControls]]:
    """Configure the nodes to use the LD_PRELOAD library and the wrappers that the experiment needs."""
    shims: dict[NodeId, Shim] = {}
    layers: dict[NodeId, NodeFaultControls] = {}
    root = directory.resolve()
    kinds = [faults.fault_class(plan, capabilities) for plan in experiment.faults]
    if any(issubclass(kind, PreloadFault) for kind in kinds):
        library = shim.build(root)
        keeps = any(kind.keeps_synced for kind in kinds)
        shims = {node: Shim(library, root / f"{node}.cells", keeps_synced=keeps) for node in nodes}
    if any(issubclass(kind, InNodeFault) for kind in kinds):
        layers = {node: NodeFaultControls(root / f"{node}.frames", create=True) for node in nodes}
    traced: tuple[str, ...] = ()
    if experiment.application is not None:
        traced = triggers.TriggerFiles(root.parent / triggers.FOLDER).prepare_nodes(
            TOPIC if experiment.workloads else ""
        )
    for node in nodes:
        launcher.select_release(node, previous=True)
        lines = [line for layer in (shims.get(node), layers.get(node)) if layer for line in layer.environment]
        launcher.set(node, [*lines, *traced])
    return shims, layers
