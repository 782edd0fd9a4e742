"""Tiered storage, the backup and the mirror of an experiment join as early as the nodes' release allows."""

import sys

import pytest

from raftmq.testing.chaos import engine
from raftmq.testing.chaos.experiment import parse
from raftmq.testing.chaos.verdict import RunOutcome
from tests.testing.chaos import short_runs

PLAN = """
name: storage
shows: the copies are complete
duration: 45
settle: 8
cluster: {partitions: 1}
storage: {fill_bytes: 8MiB, backup_interval_s: 5}
one_at_a_time: true
faults: [{fault: upgrade, raise_version: true, at: 1}]
bounds: {leader_s: 60, acknowledged_s: 60, latency_s: 60}
"""
WITHOUT_BUCKETS = 'for config; do :; done; if grep -q tiered_storage "$config"; then exit 78; fi'


@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("has_buckets", [True, False])
async def test_storage_features_join_before_the_load_if_the_previous_release_can_use_the_bucket(
    tmp_path, capsys, monkeypatch, has_buckets
):
    monkeypatch.setattr(engine, "STORAGE_MEASURE_S", 3)
    release = tmp_path / "raftmq"
    release.write_text(f'#!/bin/sh\n{"" if has_buckets else WITHOUT_BUCKETS}\nexec "{sys.executable}" -m raftmq "$@"\n')
    release.chmod(0o755)
    _, verdict, _ = await short_runs.run(parse(PLAN, source="storage.yml"), tmp_path, release)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    assert verdict.figures["storage"].get("joined_late", False) is not has_buckets
    notes = capsys.readouterr().err
    assert (notes.index("have joined") < notes.index("load begins")) is has_buckets
