"""A failover, failback or restore is invisible to clients, except for what the promotion has reported.

``support.switch.scenario`` describes the run of one seed.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.support.switch.scenario import run_seed

pytestmark = pytest.mark.extended

QUICK_SEEDS = range(5)
EXPECTED_EVENTS = {
    "produce", "alter topic", "transact", "abort", "add partition", "delete records", "commit offsets",
    "ack by a worker", "park by a worker", "keep by a worker", "produce kafka", "commit kafka", "publish amqp",
    "ack by amqp", "reject by amqp", "bind", "set policy", "delete definition", "send sqs", "delete by sqs",
    "publish sns", "killed the mirror", "killed a source node", "killed a standby node", "compared records",
    "compared messages", "compared delayed messages", "compared dead letters", "compared compacted partitions",
    "failed back in full", "failed back in place",
}  # fmt: skip


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)


def events_of(seeds: range, directory: Path) -> set[str]:
    return set(sum((run_seed(seed, directory) for seed in seeds), Counter()))


def test_after_random_operations_a_mirror_equals_its_source_or_promotion_reports_the_difference(tmp_path: Path) -> None:
    assert events_of(QUICK_SEEDS, tmp_path) >= EXPECTED_EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 200, 20))
def test_mirror_equals_its_source_or_reports_the_difference_over_many_random_seeds(first: int, tmp_path: Path) -> None:
    assert events_of(range(first, first + 20), tmp_path) >= EXPECTED_EVENTS
