"""The consumer lag that metrics report."""

from __future__ import annotations

import pytest

from raftmq.common.ids import GroupId
from raftmq.node.broker.dispatch.deadlines import LeaderRetry
from raftmq.node.broker.group_admin import LagWatch
from raftmq.v1 import broker_pb2, groups_pb2
from tests.node.broker.cluster import Node
from tests.support.broker.group_service import commit, lead

pytestmark = pytest.mark.extended


async def test_lag_metrics_skip_a_leaderless_partition_without_waiting(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With sixty groups on that partition, waiting would make all lag metrics 90 seconds stale."""

    async def wait(*_: object) -> None:
        raise AssertionError("waited for a leader")

    lead(node)
    for group in ("a", "b"):
        request = commit(*(("orders", partition, 0) for partition in range(3)))
        await node.groups.CommitOffsets(groups_pb2.CommitOffsetsRequest(group=group, offsets=request.offsets))
    watch = LagWatch(node.coordinator, node.calls, lambda: node.cluster.image, node.clock)
    del node.host.leaders[GroupId(1)]
    monkeypatch.setattr(LeaderRetry, "back_off_or_raise", wait)
    await watch.poll_lag()
    assert [(group, partition) for group, _, partition, _ in watch.known] == [("a", 1), ("a", 2), ("b", 1), ("b", 2)]


async def test_lag_metrics_look_up_record_timestamps_only_once_for_idle_consumer_groups(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead(node)
    for _ in range(3):
        await node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", partition=0, records=[{"value": b"v"}]))
    for number in range(20):
        request = commit(("orders", 0, number % 4))
        await node.groups.CommitOffsets(groups_pb2.CommitOffsetsRequest(group=f"g{number:02}", offsets=request.offsets))
    asked: list[object] = []
    fan_out = node.calls.fan_out
    monkeypatch.setattr(node.calls, "fan_out", lambda *call: asked.append(call) or fan_out(*call))  # type: ignore[func-returns-value]
    watch = LagWatch(node.coordinator, node.calls, lambda: node.cluster.image, node.clock)
    for calls in (4, 1):  # the ends, and at first the time of each record that some group has before it
        asked.clear()
        await watch.poll_lag()
        assert len(asked) == calls
        assert [lag.records for *_, lag in watch.known] == [3, 2, 1, 0] * 5
        assert [lag.age_ms > 0 for *_, lag in watch.known] == [True, True, True, False] * 5
