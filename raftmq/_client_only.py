"""Explains the import errors of the distribution ``raftmq-client``, which contains only a part of this package."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import ModuleType

FULL_PACKAGE_ONLY = frozenset(
    f"raftmq.{name}"
    for name in (
        "cli", "config", "definitions_file", "mirror", "node", "protocols", "pytest_plugin", "server", "sim", "testing",
        "core.consumer_groups", "core.exchanges", "core.metadata", "core.partition", "core.state_machine_factory",
        "core.transactions",
    )
)  # fmt: skip


class FullPackageOnlyFinder:
    """An import hook that comes last in ``sys.meta_path``, so it sees only modules that are not installed."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        if name in FULL_PACKAGE_ONLY:
            raise ModuleNotFoundError(
                f"{name} is not part of raftmq-client. The broker, the 'raftmq' command and the test tools need the "
                "full package: run 'pip install .' in raftmq's repository",
                name=name,
            )


def install() -> None:
    sys.meta_path.append(FullPackageOnlyFinder())
