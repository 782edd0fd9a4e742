"""Injects random node faults into a simulated cluster."""

from __future__ import annotations

from random import Random

from raftmq.testing.sim import Cluster


def disturb(cluster: Cluster, rng: Random) -> None:
    """Kill, pause or isolate one random node, and bring it back."""
    node = rng.choice([1, 2, 3])
    seconds = 5 * rng.random()
    harm, heal = rng.choice(
        [
            (cluster.kill, cluster.restart),
            (cluster.pause, cluster.resume),
            (cluster.isolate, lambda _: cluster.heal()),
        ]
    )
    cluster.pass_time(rng.random())
    harm(node)
    cluster.pass_time(seconds)
    heal(node)
