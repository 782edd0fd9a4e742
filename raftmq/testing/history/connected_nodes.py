"""Finds the nodes that a network partition leaves connected."""

from __future__ import annotations

from collections.abc import Collection, Sequence

Link = tuple[int, int]
"""The connections that the first node opens to the second."""


def find_largest_component(nodes: Sequence[int], links: Collection[Link]) -> set[int]:
    """Return the most nodes that can all dial each other, directly or through others."""
    reachable = {node: {node} for node in nodes}
    for _ in nodes:
        for source, target in links:
            reachable[source] |= reachable[target]
    components = ({other for other in reachable[node] if node in reachable[other]} for node in nodes)
    return max(components, key=len, default=set())
