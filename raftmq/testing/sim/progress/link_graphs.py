"""Draws random sets of broken links that leave a majority of every Raft group connected."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import permutations
from random import Random

from raftmq.core.raft.membership import majority
from raftmq.testing.history.connected_nodes import Link, find_largest_component


def draw_cuts(rng: Random, nodes: Sequence[int], groups: Collection[Collection[int]]) -> list[Link]:
    """Return at least one link to cut. `groups` has the voters of each Raft group. It takes three nodes or more."""
    links = list(permutations(nodes, 2))
    is_mutual = rng.random() < 0.6
    while True:
        share = rng.uniform(0.1, 0.7)
        cuts = [link for link in links if rng.random() < share]
        if is_mutual:
            cuts = [link for link in links if (min(link), max(link)) in cuts]
        connected = find_largest_component(nodes, [link for link in links if link not in cuts])
        if cuts and all(len(connected.intersection(voters)) >= majority(len(voters)) for voters in groups):
            return cuts
