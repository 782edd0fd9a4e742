"""The fixture for one node with fake partitions, which the tests of the broker use too."""

from tests.node.broker.conftest import node

__all__ = ["node"]
