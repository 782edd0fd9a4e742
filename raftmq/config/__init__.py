"""Reads and checks cluster.yml. A configuration that ``load`` returns is consistent; no other code checks it again.

config = load("cluster.yml")
node = config.node(1)
node.client_bind, node.dial(NodeId(2)), config.timeouts.election_timeout_ms

The models are loaded when they are first used: a command that is given addresses needs none.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftmq.config.address import Address, is_wildcard
from raftmq.config.default_paths import BOOTSTRAP_VARIABLE, CONFIG_VARIABLE, ConfigError

if TYPE_CHECKING:
    from raftmq.config.loader import dump, load, parse
    from raftmq.config.models import (
        CONTROLLER_VOTERS_MAX,
        ClusterConfig,
        Defaults,
        Limits,
        NodeConfig,
        NodeEntry,
        Timeouts,
    )
else:

    def __getattr__(name: str) -> object:
        if name in __all__:
            return getattr(import_module(f"{__name__}.{'loader' if name.islower() else 'models'}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "BOOTSTRAP_VARIABLE",
    "CONFIG_VARIABLE",
    "CONTROLLER_VOTERS_MAX",
    "Address",
    "ClusterConfig",
    "ConfigError",
    "Defaults",
    "Limits",
    "NodeConfig",
    "NodeEntry",
    "Timeouts",
    "dump",
    "is_wildcard",
    "load",
    "parse",
]
