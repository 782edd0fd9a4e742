"""Tests a power cut on real nodes, simulated by the preloaded library where disks cannot be mounted."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.testing.chaos import disk_mounts, shim
from raftmq.testing.chaos.verdict import RunOutcome
from tests.testing.chaos import short_runs

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(shim.why_cannot_build() is not None, reason=str(shim.why_cannot_build())),
]


async def test_power_cut_experiment_discards_unsynced_writes_and_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_mounts, "_why_root_is_needed", lambda: "no root")
    plan = short_runs.short("[{fault: power-cut, target: all, at: 2, lasts: 1}]", duration=6, acknowledged=100)
    _, verdict, _ = await short_runs.run(plan, tmp_path)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    (fault,) = verdict.faults
    assert fault["means"].startswith("preloaded library")
    taken = fault["evidence"]["bytes_taken_back_of_logs_and_others"]
    assert set(taken) == {"1", "2", "3"}
    assert any(logs for logs, _ in taken.values())
