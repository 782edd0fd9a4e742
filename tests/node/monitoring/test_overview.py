"""The cluster snapshot that all callers share for a short time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.common.ids import NodeId
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.monitoring import overview
from raftmq.v1 import cluster_pb2, types_pb2

pytestmark = pytest.mark.extended


async def test_cluster_overview_cache_lifetime_is_not_extended_by_a_slow_thread_pool(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def describe(*_: object) -> cluster_pb2.DescribeClusterResponse:
        return cluster_pb2.DescribeClusterResponse(header=types_pb2.ResponseHeader(node_id=1), cluster_name="c")

    async def late(work: Callable[..., Any], *arguments: Any) -> Any:
        await asyncio.sleep(0.1)
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", late)
    nodes = cast(OtherNodes, SimpleNamespace(with_me=lambda: [NodeId(1)]))
    snapshots = overview.ClusterSnapshots(nodes, cast(CallDispatcher, SimpleNamespace(call=describe)))
    assert (await snapshots.get()).cluster.name == "c"
    assert snapshots.refresh_after_s <= overview.KEPT_S
