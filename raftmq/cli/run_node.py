"""Runs a node without importing the argument parser or the terminal libraries, which it would keep in memory.

``serve.py`` has the full command, for arguments that `parse_simple_arguments` does not recognize.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from raftmq.common.process_layout import process_directories
from raftmq.config.address import Address
from raftmq.config.default_paths import (
    BOOTSTRAP_VARIABLE,
    CONFIG_VARIABLE,
    DEFAULT_CONFIG,
    NODE_VARIABLE,
    OVERRIDE_PREFIX,
    ConfigError,
)

if TYPE_CHECKING:
    from raftmq.config import ClusterConfig, NodeConfig

STOP_MARGIN_S = 5.0
"""How much longer than its shutdown timeout a process of a host may take to stop before it is killed."""


def parse_simple_arguments(arguments: Sequence[str]) -> tuple[int | None, Path] | None:
    """Return the node id and configuration file from arguments of the form ``[--node ID] [--config FILE]``, or None for
    any other command line.

    Typer parses the others, and reports their errors.
    """
    options = dict(zip(arguments[::2], arguments[1::2], strict=False))
    if 2 * len(options) != len(arguments):
        return None
    node = options.pop("--node", os.environ.get(NODE_VARIABLE) or None)
    file = options.pop("--config", os.environ.get(CONFIG_VARIABLE) or str(DEFAULT_CONFIG))
    has_overrides = any(name.startswith(OVERRIDE_PREFIX) for name in os.environ)
    if options or not (has_overrides or os.access(file, os.R_OK)):
        return None
    if node is None:
        return None, Path(file)
    is_number = node.isascii() and node.isdecimal() and len(node) <= 10 and int(node) >= 1
    return (int(node), Path(file)) if is_number else None


def import_server_modules() -> None:
    """Import the server modules, keeping out optional libraries that a node does not need."""
    # Unless the environment says otherwise, gRPC's native code does not write to stderr: the errors that matter are
    # raised by the calls that fail. It reads the variable when it is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # structlog imports these (6 MB) if it finds them, for coloured tracebacks and greenlets. A node uses neither.
    hidden = [name for name in ("rich", "greenlet") if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    try:
        import_module("structlog")
    finally:
        for name in hidden:
            del sys.modules[name]
    import_module("raftmq.server.main")
    import_module("raftmq.config.loader")


def run(node_id: int | None, config: Path | None, options: Sequence[str] = ()) -> int:
    """Run a node until it receives a stop signal, and return the exit status.

    Without `config`, it is a development node. `options` are overrides in the form ``KEY=VALUE``.
    """
    import_server_modules()
    from raftmq.config.loader import load, load_development
    from raftmq.config.overrides import variables_without_prefix
    from raftmq.server import main as server

    for name, meant in variables_without_prefix(os.environ):
        print(f"raftmq: {name} has no effect; did you mean {meant}?", file=sys.stderr)
    try:
        cluster = load_development(options) if config is None else load(config, options)
        node = cluster.host(node_id or local_node_id(cluster, socket.gethostname()))
        _check_process_directories(node)
        if config is None:
            print(_development_summary(node), file=sys.stderr)
        exit_status = _supervise(node) if node.additional_processes else server.run(cluster, node.node_id)
    except ConfigError as error:
        from raftmq.cli import exit_codes, output

        explained = exit_codes.explain(error)
        output.print_error(explained.message, explained.hint)
        return server.EXIT_REFUSED
    if exit_status == server.EXIT_NOT_YET:
        _report_port_owners(node)
    return exit_status


def _supervise(host: NodeConfig) -> int:
    """Run all processes of a host, and return the exit status."""
    from raftmq.cli.host_supervisor import HostSupervisor
    from raftmq.server import main as server

    return HostSupervisor(
        (host.node_id, *host.siblings),
        partial(server.run, host.cluster),
        fatal_codes=(server.EXIT_STORAGE_FAILED, server.EXIT_NOT_YET, server.EXIT_REFUSED),
        stop_timeout_s=host.cluster.timeouts.shutdown_timeout_ms / 1000 + STOP_MARGIN_S,
    ).run()


def _check_process_directories(host: NodeConfig) -> None:
    """Raise ConfigError if the host has a data directory for a process that is no longer configured.

    Lowering the `processes` setting would otherwise take that data offline.
    """
    stored = process_directories(host.data_directory)
    if extra := [node for node in stored if node not in host.entry.process_ids]:
        node = extra[-1]
        problem = (
            f"processes: node {host.node_id} must keep running process {node}, whose data is in {stored[node]}. To "
            f"lower the number, restore the previous setting, run 'raftmq cluster drain {node}' and 'raftmq cluster "
            f"remove-node {node}', and only then delete that directory"
        )
        raise ConfigError("the configuration", [problem])


def local_node_id(cluster: ClusterConfig, host_name: str) -> int:
    """Return the id of the only node, or of the only one whose `host` is `host_name`, with or without a domain."""
    name = host_name.lower()
    matching = [
        node.id for node in cluster.nodes if len(cluster.nodes) == 1 or f"{node.host.lower()}.".startswith(f"{name}.")
    ]
    if len(matching) != 1:
        problem = f"the host name '{host_name}' does not identify one node; choose it with --node or {NODE_VARIABLE}"
        raise ConfigError("the configuration", [f"nodes: {problem}"])
    return matching[0]


def _development_summary(node: NodeConfig) -> str:
    entry = node.entry
    host = node.client_address.host
    scheme = "http" if node.cluster.tls is None else "https"
    rows = (
        ("Console", f"{scheme}://", entry.http_port),
        ("gRPC", "", entry.client_port),
        ("Kafka", "", entry.kafka_port),
        ("AMQP", "", entry.amqp_port),
        ("SQS, SNS", f"{scheme}://", entry.sqs_port),
    )
    return "\n".join(
        [
            f"Starting a development node. The only copy of its data is in {node.data_directory}.",
            *(f"  {name:<9} {prefix}{Address(host, port)}" for name, prefix, port in rows if port),
            f"For raftmq commands, run: export {BOOTSTRAP_VARIABLE}={node.client_address}",
        ]
    )


def _report_port_owners(host: NodeConfig) -> None:
    """Report which processes hold the node's ports, if a port conflict prevented it from starting."""
    from raftmq.cli import output, process_lookup

    for port in (port for node in (host, *host.additional_processes) for port in node.entry.ports.values()):
        if by := process_lookup.describe_port_owner(port):
            output.print_error(
                f"port {port} is taken by {by}",
                "stop that process, or give the node other ports. If the process is this same node and does not "
                "respond, it is safe to stop it with 'kill -9'",
            )
            return
