"""The metrics of a continuous backup, and the alerts that use them."""

from __future__ import annotations

import asyncio
import math
import re
from pathlib import Path

import yaml

from raftmq.node.backup.bucket.continuous import ContinuousBackup
from raftmq.node.backup.bucket.metrics import BackupMetrics
from raftmq.testing.sim.world.object_store import StoreFaults
from tests.node.backup.cluster import running
from tests.support.backup.bucket import MINUTE_MS, Bucket

AGE = "raftmq_backup_restore_point_age_seconds"
FAILURES = "raftmq_backup_failures_total"
ALERTS = Path(__file__).parents[3] / "deploy/prometheus/alerts.yml"


def scrape(backup: ContinuousBackup) -> dict[str, float]:
    return {one.name: one.value for family in BackupMetrics(backup, MINUTE_MS).collect() for one in family.samples}


async def test_restore_point_age_grows_during_an_outage_and_resets_afterwards(bucket: Bucket) -> None:
    backup = bucket.process(running())
    events = asyncio.Queue[object]()
    assert scrape(backup)[AGE] == math.inf
    await bucket.take(backup)
    bucket.now_ms += 10 * MINUTE_MS
    bucket.store.faults = StoreFaults(throttled=1)
    backup.on_point = backup.on_problem = events.put_nowait
    task = asyncio.create_task(backup.run(1))
    assert isinstance(await events.get(), str)
    assert (scrape(backup)[AGE], scrape(backup)[FAILURES] > 0) == (600, True)
    bucket.store.faults = StoreFaults()
    while isinstance(await events.get(), str):
        pass
    task.cancel()
    await asyncio.wait([task])
    assert scrape(backup)[AGE] == 0


def test_backup_alerts_use_metrics_that_exist(bucket: Bucket) -> None:
    rules = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
    used = {name for rule in rules for name in re.findall(r"raftmq_backup_\w+", rule["expr"])}
    assert AGE in used
    assert used <= scrape(bucket.process(running())).keys()
