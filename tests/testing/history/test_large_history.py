"""Tests that the synthetic history for benchmarking the checks passes them all, so that the benchmark is meaningful."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.testing.chaos.verdict import RunOutcome, judge_folder
from tests.testing.history import large_history

pytestmark = pytest.mark.extended


def test_synthetic_large_history_passes_every_check(tmp_path: Path) -> None:
    records = large_history.leave(tmp_path, 9_000)
    verdict, history = judge_folder(tmp_path)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    assert len(history.sends) == records
    assert history.events >= 9_000
