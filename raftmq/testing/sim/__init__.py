"""Deterministic simulation of a whole cluster under virtual time, with faults that are drawn from a seed.

Use ``Cluster`` in your own tests, and ``raftmq sim`` to run seeds. README.md explains how the simulator works.
"""

from raftmq.testing.sim.playground import Cluster

__all__ = ["Cluster"]
