"""Tests the final read of a replica."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.client import Client
from raftmq.testing.chaos import final_readback
from raftmq.testing.chaos.fault_targets import TOPIC
from raftmq.testing.chaos.workloads.shared_state import lag_of
from raftmq.testing.sim import Cluster
from raftmq.v1 import broker_pb2, broker_pb2_grpc
from tests.testing.chaos import fake_run_context

pytestmark = pytest.mark.extended


async def test_chaos_final_replica_read_retries_at_a_later_offset_if_retention_moves_the_log_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def bounds(start: int) -> Any:
        return SimpleNamespace(partition=0, log_start_offset=start, high_watermark=400)

    async def fetch(request: broker_pb2.FetchRequest, **_options: Any) -> broker_pb2.FetchResponse:
        asked.append(request.offset)
        return broker_pb2.FetchResponse(next_offset=400 if request.offset >= 250 else 0)

    async def list_offsets(*_arguments: Any, **_options: Any) -> list[Any]:
        return [bounds(250)]

    monkeypatch.setattr(broker_pb2_grpc, "BrokerStub", lambda _channel: SimpleNamespace(Fetch=fetch))
    monkeypatch.setattr(final_readback, "AGAIN_S", 0)
    async with fake_run_context.run_context(tmp_path) as (run_context, _):
        run_context.admin = cast(Any, SimpleNamespace(list_offsets=list_offsets))
        assert (
            await final_readback._read_replica_checksums(run_context, fake_run_context.N1, TOPIC, bounds(50))
            is not None
        )
    assert asked == [100, 300]


def test_chaos_consumer_lag_is_zero_if_only_a_transaction_marker_is_unread() -> None:
    async def ask(client: Client) -> list[int]:
        async with client:
            async with client.transaction("writer") as transaction:
                await transaction.send(TOPIC, b"1")
            while (await client.list_offsets(TOPIC))[0].high_watermark < 2:
                continue  # the marker follows the commit
            return [await lag_of(client, TOPIC, {0: offset}) for offset in range(3)]

    with Cluster(nodes=1, seed=1) as cluster:
        cluster.create_topic(TOPIC, partitions=1)
        assert cluster.run(ask(cluster.client())) == [2, 0, 0]


@pytest.mark.parametrize(("backlogs", "left"), [([9, 5, 1, 0, 7], [7]), ([9, 5, 6, 0], [0])])
async def test_chaos_run_waits_for_consumers_past_the_timeout_only_while_the_backlog_shrinks(
    monkeypatch: pytest.MonkeyPatch, backlogs: list[int], left: list[int]
) -> None:
    remaining = list(backlogs)

    async def backlog() -> int:
        return remaining.pop(0)

    async def time_out_after_one_attempt(is_done: Any, _seconds: float) -> bool:
        return bool(await is_done())

    monkeypatch.setattr(final_readback, "_poll_cluster", time_out_after_one_attempt)
    monkeypatch.setattr(final_readback, "AGAIN_S", 0)
    await final_readback._wait_while_backlog_shrinks(backlog)
    assert remaining == left
