"""Keeps the import paths of earlier releases working: ``import raftmq.tls`` gives ``raftmq.common.tls``.

An old path and its current one name the same module object, so ``isinstance``, pickles and patches work with both.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_MOVED_INTO = {
    "raftmq.common": "ids tls",
    "raftmq.core": "consumer_groups exchanges metadata partition raft records transactions",
    "raftmq.node": "backup broker controller coordinator replica storage",
    "raftmq.protocols": "amqp kafka sqs",
    "raftmq.server": "console observe",
    "raftmq.testing": "chaos",
}
ALIASES = {
    **{f"raftmq.{name}": f"{package}.{name}" for package, names in _MOVED_INTO.items() for name in names.split()},
    **{
        f"raftmq.testing.history.{name}": f"raftmq.testing.{name}"
        for name in ("charts", "cluster_launcher", "seaweedfs", "statistics")
    },
    "raftmq.access": "raftmq.common.auth",
    "raftmq.assembly": "raftmq.node.wiring",
    "raftmq.common.health": "raftmq.health",
    "raftmq.frozen": "raftmq.common.frozen_dataclass",
    "raftmq.machines": "raftmq.core.state_machine_factory",
    "raftmq.measure": "raftmq.common.histogram",
    "raftmq.pace": "raftmq.common.aligned_timers",
    "raftmq.ports": "raftmq.node.io_interfaces",
    "raftmq.protobuf": "raftmq.common.protobuf_conversion",
    "raftmq.rpc": "raftmq.node.transport",
    "raftmq.schema": "raftmq.common.settings_schema",
    "raftmq.sim.playground": "raftmq.testing.sim.playground",
    "raftmq.status": "raftmq.common.grpc_status",
    "raftmq.survey": "raftmq.health",
    "raftmq.testkit": "raftmq.testing.history",
}
"""The current name of each module or package that has moved. The modules of a package move with it."""


def current_name(name: str) -> str | None:
    """Return the current name of the module `name`, or None if it has not moved."""
    if name in ALIASES:
        return ALIASES[name]
    parent, _, child = name.rpartition(".")
    moved = current_name(parent) if parent else None
    return moved and f"{moved}.{child}"


class AliasImporter:
    """An import hook that resolves the old names of moved modules. It must come first in ``sys.meta_path``, because the
    default finder would load the modules of a moved package a second time under their old names.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        current = current_name(name) if name.startswith("raftmq.") else None
        return None if current is None else ModuleSpec(name, self, loader_state=current)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates a placeholder module, which ``exec_module`` replaces with the moved
        one.
        """

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)


def install() -> None:
    sys.meta_path.insert(0, AliasImporter())
