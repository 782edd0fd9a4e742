"""Seeds use every pair of features on one topic, unless raftmq rejects the pair."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftmq.testing.sim.pairs import feature_catalog
from raftmq.testing.sim.pairs import runner as run
from raftmq.testing.sim.pairs.feature_catalog import PAIR_STATES, Feature, pair_coverage_name, pairs_of
from raftmq.testing.sim.pairs.feature_selection import PairPlan
from raftmq.testing.sim.scenarios.scenario_generator import Plan, draw
from raftmq.testing.sim.simulation import run_plan, run_seed
from tests.mutants import backups, compaction, queues

pytestmark = pytest.mark.extended

SEEDS = 1_200
RUNS_MAX = 40


def drawn_pairs() -> dict[int, set[str]]:
    """Return the pairs that each pair seed draws."""
    plans = {seed: draw(seed).pairs for seed in range(SEEDS)}
    return {
        seed: set(map(pair_coverage_name, pairs_of(plan.features))) for seed, plan in plans.items() if plan is not None
    }


@pytest.mark.timeout(1_200)  # It simulates dozens of runs, beside tests that start real nodes.
def test_simulation_seeds_exercise_every_pair_of_features_that_the_broker_allows() -> None:
    """A run reports a pair only if it saw the effects of both features, or the error that rejects them."""
    missing, seeds = set(PAIR_STATES), drawn_pairs()
    for _ in range(RUNS_MAX):
        seed = max(seeds, key=lambda seed: len(seeds[seed] & missing))
        if not seeds.pop(seed) & missing:
            break
        result = run_seed(seed)
        assert result.passed, result.describe_failure()
        missing -= set(+result.states)
    assert sorted(missing) == []


def test_simulator_sees_a_record_that_is_committed_in_the_turn_that_deletes_its_topic() -> None:
    assert not run_seed(363).error


def plan_with(seed: int, *chosen: Feature) -> Plan:
    """Return a short run with busy clients and no faults."""
    pairs = PairPlan(chosen, keys=8, pause_ms=40.0)
    return Plan(seed, nodes=1, replication_factor=1, heartbeat_ms=100, election_ms=1_000, safety=600_000, pairs=pairs)


def test_simulation_counts_a_feature_pair_as_covered_only_if_both_features_had_an_effect() -> None:
    """Schedules need a queue group, which this run lacks."""
    result = run_plan(plan_with(0, feature_catalog.COMPACT, feature_catalog.CONSUMER_GROUP, feature_catalog.SCHEDULES))
    assert result.passed, result.describe_failure()
    assert [state for state in PAIR_STATES if result.states[state]] == ["pair exercised: compact + consumer group"]


def test_simulation_with_transactions_queues_consumer_groups_and_a_backup_is_deterministic() -> None:
    chosen = (
        feature_catalog.TRANSACTIONS,
        feature_catalog.QUEUE_LOG,
        feature_catalog.CONSUMER_GROUP,
        feature_catalog.SCHEDULES,
        feature_catalog.BACKUP,
    )
    first, second = (run_plan(plan_with(0, *chosen)) for _ in range(2))
    assert first.states["records restored"]
    assert (first.digest, first.states) == (second.digest, second.states)


def test_simulation_notices_a_backup_that_loses_a_moving_message(monkeypatch: pytest.MonkeyPatch) -> None:
    def error_of(seed: int) -> str:
        plan = plan_with(seed, feature_catalog.BACKUP)
        plan.pairs = replace(plan.pairs, moves_messages=True)
        return run_plan(plan).error

    monkeypatch.setattr(run, "LIMIT_MICROS", 10_000_000)
    with monkeypatch.context() as broken:
        backups.backup_without_late_batches(broken)
        # A message crosses the cut in about one run of twenty.
        seed = next(seed for seed in range(200) if "lacks the moving messages" in error_of(seed))
    assert error_of(seed) == ""


@pytest.mark.parametrize(
    ("bug", "chosen", "finding"),
    [
        (compaction.acks_remove_compacted_keys, (feature_catalog.COMPACT, feature_catalog.QUEUE_DELETE_ON_ACK), "P3"),
        (compaction.tombstones_of_moved_keys_expire, (feature_catalog.COMPACT, feature_catalog.ADDED_PARTITIONS), "P4"),
        (compaction.newest_batch_never_compacted, (feature_catalog.COMPACT,), "P8 progress: compaction"),
        (
            compaction.aborted_records_count_as_depth,
            (feature_catalog.TRANSACTIONS, feature_catalog.CONSUMER_GROUP, feature_catalog.DEPTH_LIMIT),
            "P8 progress: partition",
        ),
        (queues.late_ack_of_another_group, (feature_catalog.QUEUE_LOG, feature_catalog.RECREATION), "P6"),
        (backups.backup_without_consistent_cut, (feature_catalog.TRANSACTIONS, feature_catalog.BACKUP), "P2"),
    ],
)
def test_simulations_that_combine_features_catch_injected_feature_interaction_bugs(
    bug: Callable[[pytest.MonkeyPatch], None],
    chosen: tuple[Feature, ...],
    finding: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bug(monkeypatch)
    monkeypatch.setattr(run, "LIMIT_MICROS", 10_000_000)
    assert any(run_plan(plan_with(seed, *chosen)).error.startswith(finding) for seed in range(8))
