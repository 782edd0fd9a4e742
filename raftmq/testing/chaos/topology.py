"""Assigns the ports of the nodes, and of a proxy for every directed link between nodes and from clients to nodes."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from itertools import permutations, product
from pathlib import Path
from typing import Protocol

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, Defaults, Timeouts
from raftmq.config.certificates import secured_config
from raftmq.config.default_paths import OVERRIDE_PREFIX
from raftmq.config.models import ADMIN_FILE
from raftmq.core.raft.membership import majority
from raftmq.testing.chaos.experiment import TIMEOUTS, ClusterPlan
from raftmq.testing.cluster_launcher import HOST, NodeProcesses, entry, free_ports

PROTOCOLS = ("kafka", "amqp", "sqs")


def link(source: int | str, node: int) -> str:
    """Return the name of the proxy through which a node, ``clients`` or a worker process dials `node`."""
    return f"{source}-{node}"


@frozen
class Topology:
    config: ClusterConfig
    routes: dict[str, tuple[int, int]]
    """The listen port and upstream port of each proxy. It is empty without proxies."""

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        return tuple(NodeId(node.id) for node in self.config.nodes)

    def worker_port_map(self, worker: str) -> dict[int, int]:
        """Map each node's advertised port to the port of the proxy, if any, through which `worker` connects to that
        node.
        """
        advertised = {node.id: self.config.node(NodeId(node.id)).client_address.port for node in self.config.nodes}
        return {port: self.routes.get(link(worker, node), (port, 0))[0] for node, port in advertised.items()}

    def with_all_protocol_proxies(self, proxies: Iterable[str]) -> list[str]:
        """Return the given proxy names, plus the Kafka, AMQP and SQS proxies of each node whose gRPC client proxy is
        among them.
        """
        names = list(proxies)
        nodes = [node for node in self.nodes if link("clients", node) in names]
        return names + [link(name, node) for node in nodes for name in PROTOCOLS if link(name, node) in self.routes]

    @property
    def client_proxy_names(self) -> list[str]:
        """The names of the proxies through which an application dials the nodes."""
        return self.with_all_protocol_proxies(
            name for node in self.nodes if (name := link("clients", node)) in self.routes
        )

    def dialed_ports(self, node: NodeId) -> dict[str, int]:
        """Return the port at which an application reaches a node, by protocol. It may be that of a proxy."""
        config = self.config.node(node)
        direct = {protocol: getattr(config.entry, f"{protocol}_port") for protocol in PROTOCOLS}
        ports = {protocol: self.routes.get(link(protocol, node), (port, 0))[0] for protocol, port in direct.items()}
        return ports | {"grpc": config.client_address.port}

    @property
    def client_environment(self) -> dict[str, str]:
        """The variables that give an application the addresses of all listeners, through their proxies if any."""

        def addresses(protocol: str) -> list[str]:
            return [f"{HOST}:{self.dialed_ports(node)[protocol]}" for node in self.nodes]

        amqp = [f"amqp://guest:guest@{address}/%2F" for address in addresses("amqp")]
        sqs = [f"http://{address}" for address in addresses("sqs")]
        return {
            "RAFTMQ_BOOTSTRAP": ",".join(str(self.config.node(node).client_address) for node in self.nodes),
            "RAFTMQ_KAFKA_BOOTSTRAP": ",".join(addresses("kafka")),
            "RAFTMQ_AMQP_URL": amqp[0],
            "RAFTMQ_AMQP_URLS": ";".join(amqp),
            "RAFTMQ_SQS_ENDPOINT": sqs[0],
            "RAFTMQ_SQS_ENDPOINTS": ",".join(sqs),
            # These keep an AWS SDK away from the real service and from the user's real credentials.
            "AWS_ENDPOINT_URL_SQS": sqs[0],
            "AWS_ENDPOINT_URL_SNS": sqs[0],
            "AWS_ACCESS_KEY_ID": "chaos",
            "AWS_SECRET_ACCESS_KEY": "chaos",
            "AWS_REGION": "us-east-1",
            "AWS_DEFAULT_REGION": "us-east-1",
        }

    @property
    def tls(self) -> Path | None:
        """The administrator's certificate, or None if the nodes use plaintext."""
        return None if self.config.tls is None else self.config.tls.ca.with_name(ADMIN_FILE)

    @property
    def kafka_addresses(self) -> str:
        """The addresses of the Kafka listeners, or an empty string if there are none."""
        return ",".join(f"{HOST}:{node.kafka_port}" for node in self.config.nodes if node.kafka_port)

    @property
    def amqp_addresses(self) -> list[tuple[str, int]]:
        return [(HOST, node.amqp_port) for node in self.config.nodes if node.amqp_port]

    @property
    def sqs_endpoints(self) -> list[str]:
        return [f"http://{HOST}:{node.sqs_port}" for node in self.config.nodes if node.sqs_port]


def build(
    plan: ClusterPlan,
    directory: Path,
    *,
    proxied: bool,
    workers: Sequence[str] = (),
    kafka: bool = False,
    amqp: bool = False,
    sqs: bool = False,
    for_applications: bool = False,
    client_links: bool = True,
) -> Topology:
    """Configure nodes 1 to n on free ports, with their data in `directory`.

    Each of `workers` gets its own links. `kafka`, `amqp` and `sqs` add a listener for that protocol, which is not
    proxied. `for_applications` adds all three, each with a proxy. Without `client_links`, clients other than
    `workers` dial the nodes directly.
    """
    kafka, amqp, sqs = (wanted or for_applications for wanted in (kafka, amqp, sqs))
    numbers = range(1, plan.nodes + 1)
    links: list[tuple[int | str, int]] = []
    client_links = client_links and proxied
    if proxied:
        links = [*permutations(numbers, 2), *product(["clients", *workers] if client_links else workers, numbers)]
    ports = free_ports((3 + kafka + amqp + sqs) * plan.nodes + len(links))
    node_ports = {i: (ports.pop(), ports.pop(), ports.pop()) for i in numbers}
    # Nodes dial each other's peer port, all others the client port.
    routes = {link(source, i): (ports.pop(), node_ports[i][1 if isinstance(source, int) else 0]) for source, i in links}
    nodes = tuple(
        entry(
            i,
            directory,
            node_ports[i],
            kafka_port=ports.pop() if kafka else None,
            amqp_port=ports.pop() if amqp else None,
            sqs_port=ports.pop() if sqs else None,
            advertised_client_port=routes[link("clients", i)][0] if client_links else None,
            peer_overrides={j: Address(HOST, routes[link(i, j)][0]) for j in numbers if j != i and proxied},
        )
        for i in numbers
    )
    if client_links and for_applications:
        listeners = list(product(PROTOCOLS, nodes))
        for (name, node), port in zip(listeners, free_ports(len(listeners)), strict=True):
            routes[link(name, node.id)] = port, getattr(node, f"{name}_port")
        nodes = tuple(
            node.model_copy(update={"advertised_kafka_port": routes[link("kafka", node.id)][0]}) for node in nodes
        )
    replicas = min(plan.replicas, plan.nodes)
    in_sync = plan.min_in_sync or majority(replicas)
    defaults = Defaults(partitions=plan.partitions, replication_factor=replicas, min_in_sync_replicas=in_sync)
    speed = plan.snapshot_bytes_per_s or plan.limits.snapshot_bytes_per_s
    limits = plan.limits.model_copy(update={"snapshot_bytes_per_s": speed})
    timeouts = Timeouts(**{name: getattr(plan, name) for name in TIMEOUTS})
    config = ClusterConfig(cluster="chaos", nodes=nodes, defaults=defaults, limits=limits, timeouts=timeouts)
    return Topology(secured_config(config, directory) if plan.tls else config, routes)


# -- starting nodes ----------------------------------------------------------------------------------------------------


class ProcessesFactory(Protocol):
    """A factory that creates the node processes for a configuration file, with ``python`` as their interpreter."""

    def __call__(self, config: ClusterConfig, *, config_file: Path, python: str) -> NodeProcesses: ...


_LAUNCHER = """\
#!/bin/sh
# Starts one node as the experiment wants it: $5 is its number, $5.env what is to be set before.
# This process becomes the node: its pid and its arguments stay.
here=$(dirname "$0")
# The user's overrides could point the node at ports or data that are not the experiment's.
unset $(env | sed -n 's/^\\({prefix}[A-Za-z0-9_]*\\)=.*/\\1/p') _
node=$5  # A node's own lines may put further arguments in front.
[ -e "$here/$node.previous" ] && shift 2 && exec {previous} "$@"
[ -e "$here/$node.env" ] && . "$here/$node.env"
exec "{python}" "$@"
"""


class LaunchScript:
    """A shell script that stands in for the Python interpreter of the nodes.

    It first runs the node's own shell lines, which preload the fault library or install the fault wrappers. A node
    can run `previous_release` instead, which is the ``raftmq`` executable of an earlier release.
    """

    def __init__(self, directory: Path, python: str, previous_release: Path | None = None) -> None:
        self.previous_release = previous_release
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.path = directory / "launch"
        previous = shlex.quote(str(previous_release or ""))
        self.path.write_text(_LAUNCHER.format(python=python, previous=previous, prefix=OVERRIDE_PREFIX))
        self.path.chmod(0o755)

    def select_release(self, node: NodeId, *, previous: bool) -> None:
        """Choose whether a node runs the previous or the current raftmq release from its next start on.

        If no previous release is configured, the node runs the current one.
        """
        marker = self._directory / f"{node}.previous"
        if previous and self.previous_release is not None:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)

    def set(self, node: NodeId, lines: Iterable[str]) -> None:
        """Set the shell commands that the launch script runs before it starts `node`, from its next start on."""
        (self._directory / f"{node}.env").write_text("".join(f"{line}\n" for line in lines))
