"""The default locations of the configuration, and ConfigError. This module is fast to import."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

DEFAULT_CONFIG = Path("cluster.yml")
CONFIG_VARIABLE = "RAFTMQ_CONFIG"
BOOTSTRAP_VARIABLE = "RAFTMQ_BOOTSTRAP"
NODE_VARIABLE = "RAFTMQ_NODE"
OVERRIDE_PREFIX = "RAFTMQ_CFG_"
"""Environment variables with this prefix override keys of the configuration."""


def environment_without_overrides() -> dict[str, str]:
    """Return a copy of the environment without the ``RAFTMQ_CFG_*`` variables, which would override a node's
    configuration file.
    """
    return {name: value for name, value in os.environ.items() if not name.startswith(OVERRIDE_PREFIX)}


class ConfigError(Exception):
    """The configuration is invalid or unreadable. ``problems`` has one line per cause, which begins with the key's
    path.
    """

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        self.source = source
        self.problems = tuple(problems)
        super().__init__("\n  ".join([f"{source} cannot be used:", *self.problems]))
