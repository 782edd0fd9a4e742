"""Celery on real nodes: the stories of tests/clients/celery-app, each with workers of its own."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import copied
from tests.support.integration.amqp_clients import addresses, kill_first, told

pytestmark = pytest.mark.integration


async def story(cluster: LocalCluster, directory: Path, *arguments: str, **settings: object) -> Any:
    broker = ";".join(f"amqp://guest:guest@{address}//" for address in addresses(cluster))
    command = [sys.executable, "check.py", *arguments]
    return await told(command, copied("celery-app", directory), BROKER=broker, SETTINGS=json.dumps(settings))


async def test_results_come_back_also_of_retries_and_groups(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await story(cluster, tmp_path, "results") == {"sum": 5, "retries": 2, "group": [0, 2, 4, 6, 8]}


@pytest.mark.slow
async def test_countdowns_revoke_and_events(cluster: LocalCluster, tmp_path: Path) -> None:
    said = await story(cluster, tmp_path, "control")
    assert said["waited_s"] >= 2
    assert said["revoked"] == "REVOKED"
    assert {"worker-online", "task-received", "task-revoked"} <= set(said["events"])


@pytest.mark.slow
async def test_chords(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await story(cluster, tmp_path, "chords", result_backend=f"file://{tmp_path}") == 380


@pytest.mark.slow
async def test_another_worker_gets_the_tasks_of_one_that_is_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await story(cluster, tmp_path, "killed_worker") == ["a", "b", *range(1, 11)]


@pytest.mark.slow
async def test_all_tasks_run_though_the_node_of_caller_and_worker_is_killed(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    said = await story(cluster, tmp_path, "killed_node", kill_first(cluster))
    assert cluster.running == cluster.nodes[1:]
    assert said["done"] == 300


@pytest.mark.slow
async def test_with_quorum_queues_a_countdown_waits_in_the_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    said = await story(
        cluster, tmp_path, "delay_queues", task_default_queue_type="quorum", task_default_exchange_type="topic"
    )
    assert said["held"] == []
    assert said["waited_s"] >= 5
    async with raftmq.connect(cluster.bootstrap) as client:
        assert sum("celery_delayed_" in topic.name for topic in await client.admin.list_topics()) == 28
