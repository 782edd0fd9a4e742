"""A simulated cluster, and a client of it that backs off for a millisecond."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import raftmq
from raftmq.client import Client, RetryPolicy
from raftmq.client.consuming import group_member
from tests.client.fake_group import Fetcher
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, simulated_cluster

QUICK = RetryPolicy(initial_ms=1, max_ms=2)


@pytest.fixture
async def clock() -> LoopClock:
    return LoopClock()


@pytest.fixture
def nodes() -> int:
    return 2


@pytest.fixture
async def cluster(nodes: int) -> AsyncIterator[Cluster]:
    async with simulated_cluster(nodes) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: Cluster) -> AsyncIterator[Client]:
    async with raftmq.connect(cluster.addresses, retry=QUICK) as client:
        yield client


@pytest.fixture
def records(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give group consumers a fake fetcher that returns one record per batch."""
    monkeypatch.setattr(group_member, "PartitionFetcher", Fetcher)
