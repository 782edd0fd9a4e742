"""A simulated cluster for the tests of applications. The simulator itself is in ``raftmq.testing.sim``."""

from raftmq.testing.sim import Cluster

__all__ = ["Cluster"]
