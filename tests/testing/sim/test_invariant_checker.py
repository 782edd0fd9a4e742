"""Tests when invariants are checked, and what they cover beyond the changes of one step."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from raftmq.core.partition.producer_state import ProducerTable
from raftmq.testing.sim.invariants import log
from raftmq.testing.sim.simulation import run_plan
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended


def test_simulator_reports_a_corrupt_committed_log_during_the_run_and_not_only_at_its_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log, "decode_records", lambda header, payload: [])
    result = run_plan(small_plan(1))
    assert "L12" in result.error
    assert result.details.startswith("safety")


def test_invariants_detect_diverged_producer_state_between_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    put = ProducerTable.put
    number = count()

    def putting(self: ProducerTable, producer_id: Any, state: Any) -> None:
        put(self, producer_id, replace(state, log_tick=state.log_tick + next(number) % 2))

    monkeypatch.setattr(ProducerTable, "put", putting)
    assert "R5" in run_plan(small_plan(1)).error
