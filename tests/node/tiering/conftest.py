from collections.abc import Callable, Iterator

import pytest

from raftmq.testing.sim.world.cluster import SimCluster
from tests.support.tiering import TieredCluster, new_cluster


@pytest.fixture
def start() -> Iterator[Callable[..., TieredCluster]]:
    started: list[SimCluster] = []

    def start(cluster: SimCluster, topic: str = "t") -> TieredCluster:
        started.append(cluster)
        return TieredCluster(cluster, topic)

    yield start
    for cluster in started:
        cluster.close()


@pytest.fixture
def three(start: Callable[..., TieredCluster]) -> TieredCluster:
    return start(new_cluster(3))


@pytest.fixture
def one(start: Callable[..., TieredCluster]) -> TieredCluster:
    return start(new_cluster(1))
