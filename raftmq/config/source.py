"""The default locations of the configuration, and ConfigError. This module is fast to import."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

DEFAULT_CONFIG = Path("cluster.yml")
CONFIG_VARIABLE = "RAFTMQ_CONFIG"
BOOTSTRAP_VARIABLE = "RAFTMQ_BOOTSTRAP"


class ConfigError(Exception):
    """The file cannot be used. ``problems`` has a line for each cause, which begins with the key's path in the file."""

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        self.source = source
        self.problems = tuple(problems)
        super().__init__("\n  ".join([f"{source} cannot be used:", *self.problems]))
