"""Recognizes the releases whose nodes this one refuses."""

from __future__ import annotations

from collections.abc import Collection


def is_outdated(software_version: str) -> bool:
    """Return whether a node's version is one of the two that the releases before 0.8.0 report."""
    return software_version.startswith(("0.1.", "0.6."))


def describe_outdated_nodes(nodes: Collection[int]) -> str:
    return (
        f"the release on node{'s' * (len(nodes) > 1)} {', '.join(map(str, sorted(nodes)))} is older than 0.8.0, and "
        "newer nodes refuse it. Stop all nodes, upgrade them and start them, or do a rolling upgrade to 0.8.0 first"
    )
