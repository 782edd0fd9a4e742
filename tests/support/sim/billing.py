"""Helpers that `testing/sim/test_billing.py` shares with other tests."""

from __future__ import annotations

from random import Random

from raftmq.testing.sim import Cluster


def disturb(cluster: Cluster, rng: Random) -> None:
    """One node dies, hangs, or is cut off, and comes back."""
    node, seconds = rng.choice([1, 2, 3]), 5 * rng.random()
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
