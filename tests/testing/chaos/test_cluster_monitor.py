"""Tests the observer that records which nodes lead."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.errors import DeadlineExceeded
from raftmq.testing.chaos import cluster_monitor
from raftmq.testing.history.jsonl_recorder import Recorder
from tests.testing.chaos.fake_run_context import N1


async def test_chaos_monitor_identifies_a_partition_leader_that_takes_two_seconds_to_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leaders: asyncio.Queue[int | None] = asyncio.Queue()

    async def list_replicas(_node: int, *, timeout_ms: int) -> list[Any]:
        leaders.put_nowait(watcher.leader("orders", 0))
        if timeout_ms < 2_000:
            raise DeadlineExceeded("the node is busy")
        return [SimpleNamespace(topic="orders", partition=0, group_id=1, term=1, high_watermark=0, role="leader")]

    async def write_metadata(_node: int) -> int:
        return 0

    client = cast(Any, SimpleNamespace(cluster=SimpleNamespace(list_replicas=list_replicas)))
    watcher = cluster_monitor.Observer({N1: 0}, client, Recorder(tmp_path / "history"), lambda _: 1)
    monkeypatch.setattr(cluster_monitor, "ASK_EVERY_S", 0)
    monkeypatch.setattr(watcher, "record_metadata", write_metadata)
    watcher.start()
    seen = [await leaders.get() for _ in range(3)]
    await watcher.stop()
    assert N1 in seen
