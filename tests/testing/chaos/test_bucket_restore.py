"""The experiment that deletes all disks and restores the cluster from a bucket, and its verdict."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.chaos import bucket_restore
from raftmq.testing.chaos.bucket_restore import RECORDS_PER_TRANSACTION, RestoreHistory
from raftmq.testing.seaweedfs import NOT_INSTALLED, find_weed

WHOLE = [b"0.%d" % position for position in range(RECORDS_PER_TRANSACTION)]
GOOD = RestoreHistory(committed={0: 10, 2: 99}, aborted={1}, received=set(WHOLE), lost_at=100, restored=WHOLE)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"restored": WHOLE[1:]}, ["partial"]),
        ({"aborted": {0}}, ["aborted"]),
        ({"restored": WHOLE + WHOLE[:1]}, ["twice"]),
        ({"received": set(WHOLE[1:])}, ["never reached"]),
        ({"committed": {0: 10, 2: 20}}, ["two intervals"]),
        ({"acknowledged": {WHOLE[0]: 20}, "received_after": {WHOLE[0]}}, ["two intervals"]),
    ],
)
def test_bucket_restore_experiment_reports_partial_aborted_duplicate_or_stale_data(
    changes: dict[str, Any], expected: list[str]
) -> None:
    violations = replace(GOOD, **changes).violations()
    assert all(word in violation for word, violation in zip(expected, violations, strict=True)), violations


@pytest.mark.slow
@pytest.mark.integration
async def test_cluster_is_restored_from_the_bucket_after_losing_all_disks(tmp_path: Path) -> None:
    history = await bucket_restore.run(
        tmp_path, sys.executable, find_weed() or pytest.skip(NOT_INSTALLED), LocalCluster, print
    )
    assert history.restored
    assert history.violations() == []
