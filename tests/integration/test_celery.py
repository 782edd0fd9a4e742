"""Celery on real nodes: the scenarios of tests/clients/celery-app, each with its own workers."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import copy_client
from tests.support.integration.amqp_clients import addresses, kill_first, told

pytestmark = pytest.mark.integration


async def run_scenario(cluster: LocalCluster, directory: Path, *arguments: str, **settings: object) -> Any:
    broker = ";".join(f"amqp://guest:guest@{address}//" for address in addresses(cluster))
    command = [sys.executable, "check.py", *arguments]
    return await told(command, copy_client("celery-app", directory), BROKER=broker, SETTINGS=json.dumps(settings))


async def test_celery_returns_results_of_tasks_retries_and_groups(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await run_scenario(cluster, tmp_path, "results") == {"sum": 5, "retries": 2, "group": [0, 2, 4, 6, 8]}


@pytest.mark.slow
async def test_celery_delays_a_countdown_task_revokes_a_task_and_emits_events(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    report = await run_scenario(cluster, tmp_path, "control")
    assert report["waited_s"] >= 2
    assert report["revoked"] == "REVOKED"
    assert {"worker-online", "task-received", "task-revoked"} <= set(report["events"])


@pytest.mark.slow
async def test_celery_chord_returns_its_result(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await run_scenario(cluster, tmp_path, "chords", result_backend=f"file://{tmp_path}") == 380


@pytest.mark.slow
async def test_celery_tasks_of_a_killed_worker_go_to_another_worker(cluster: LocalCluster, tmp_path: Path) -> None:
    assert await run_scenario(cluster, tmp_path, "killed_worker") == ["a", "b", *range(1, 11)]


@pytest.mark.slow
async def test_celery_runs_all_tasks_when_its_node_is_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    report = await run_scenario(cluster, tmp_path, "killed_node", kill_first(cluster))
    assert cluster.running == cluster.nodes[1:]
    assert report["done"] == 300


@pytest.mark.slow
async def test_celery_countdown_with_quorum_queues_waits_in_the_broker(cluster: LocalCluster, tmp_path: Path) -> None:
    report = await run_scenario(
        cluster, tmp_path, "delay_queues", task_default_queue_type="quorum", task_default_exchange_type="topic"
    )
    assert report["held"] == []
    assert report["waited_s"] >= 5
    async with raftmq.connect(cluster.bootstrap) as client:
        assert sum("celery_delayed_" in topic.name for topic in await client.admin.list_topics()) == 28
