"""Runs a node without importing the argument parser or the terminal libraries, which it would keep in memory.

``serve.py`` has the full command, for arguments that `parse_simple_arguments` does not recognize.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from raftmq.config.source import CONFIG_VARIABLE, DEFAULT_CONFIG, ConfigError

if TYPE_CHECKING:
    from raftmq.config import NodeEntry


def parse_simple_arguments(arguments: Sequence[str]) -> tuple[int, Path] | None:
    """Parse ``--node ID [--config FILE]``, in either order, into the node and the file.

    Returns None for anything else, which typer then parses or rejects.
    """
    options = dict(zip(arguments[::2], arguments[1::2], strict=False))
    if 2 * len(options) != len(arguments):
        return None
    node = options.pop("--node", "")
    file = options.pop("--config", os.environ.get(CONFIG_VARIABLE) or str(DEFAULT_CONFIG))
    is_number = node.isascii() and node.isdecimal() and len(node) <= 10 and int(node) >= 1
    if options or not is_number or not os.access(file, os.R_OK):
        return None
    return int(node), Path(file)


def load_node() -> None:
    """Import what every node needs."""
    # Unless the environment says otherwise, gRPC's native code does not write to stderr: the errors that matter are
    # raised by the calls that fail. It reads the variable when it is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # structlog takes these if it finds them, 6 MB, for coloured tracebacks and greenlets, neither of which a node has.
    hidden = [name for name in ("rich", "greenlet") if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    try:
        import_module("structlog")
    finally:
        for name in hidden:
            del sys.modules[name]
    import_module("raftmq.server.main")
    import_module("raftmq.config.reading")


def run(node: int, config: Path) -> int:
    """Run a node until it receives a stop signal, and return the exit status."""
    load_node()
    from raftmq.config import load
    from raftmq.server import main as server

    try:
        cluster = load(config)
        exit_status = server.run(cluster, cluster.node(node).node_id)
    except ConfigError as error:
        from raftmq.cli import exits, output

        explained = exits.explain(error)
        output.complain(explained.message, explained.hint)
        return server.EXIT_REFUSED
    if exit_status == server.EXIT_NOT_YET:
        _name_holders(cluster.node(node).entry)
    return exit_status


def _name_holders(node: NodeEntry) -> None:
    """Say which processes have the node's ports, if that is why it could not start."""
    from raftmq.cli import listeners, output

    for port in node.ports.values():
        if by := listeners.holder(port):
            output.complain(
                f"port {port} is taken by {by}",
                "stop that process, or give the node other ports. If the process is this same node and does not "
                "respond, it is safe to stop it with 'kill -9'",
            )
            return
