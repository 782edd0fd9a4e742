"""Tests that the simulator's transaction workload reaches its states and catches injected bugs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftmq.node.net.interceptor import CallCounts
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.node_components import NodeParts
from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault, draw
from raftmq.testing.sim.scenarios.transaction_scenario import ORDERS, ProducerLifetime, TransactionPlan
from raftmq.testing.sim.simulation import Result, run_plan
from raftmq.testing.sim.world.cluster import SimCluster
from tests.mutants import transactions as bugs
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

Patch = pytest.MonkeyPatch
SECOND = 1_000_000
USING = TransactionPlan(
    coordinators=1, limit_ms=1_000, writes=3, commits=0.7, repeats=0.3, pause_ms=1.0, timeout_ms=400,
    lives=(
        ProducerLifetime("id-0", 0, SECOND // 2, "kill"),
        ProducerLifetime("id-0", 300_000, SECOND, "kill", nap=(400_000, 600_000)),
        ProducerLifetime("id-0", 700_000, 2 * SECOND, "stay", fights=True),
        ProducerLifetime("id-1", 0, SECOND, "kill", keeps_epoch=True),
        ProducerLifetime("id-1", 800_000, 2 * SECOND, "leave", keeps_epoch=True),
        ProducerLifetime("id-2", 500_000, 1_400_000, "kill"),
    ),
)  # fmt: skip
DOWN = ("kill", "isolate", "power", "transfer", "deposed")


def crowded(seed: int) -> Plan:
    """Return a plan with three nodes, one of which is usually down, and producers that start, die, stall and fence each
    other."""
    steps = [
        ScheduledFault(
            150_000 + number * 350_000, DOWN[(seed + number) % len(DOWN)], 300_000, (seed * 7 + number, number, 0)
        )
        for number in range(5)
    ]
    steps += [ScheduledFault(at, "orphaned_end", seed * 20_000, (seed, 0, 0)) for at in (100_000, 600_000, 1_700_000)]
    small = small_plan(seed)
    producers = [replace(small.producers[0], topic=ORDERS, partitions=2, pause_ms=100.0)]
    return replace(
        small, topics={ORDERS: 2}, producers=producers, safety=2 * SECOND, transactions=USING, steps=steps
    )  # fmt: skip


def run(seed: int) -> Result:
    return run_plan(crowded(seed))


def test_transactions_stay_atomic_and_finish_despite_crashes() -> None:
    expect_clean(
        [run(seed) for seed in range(3)],
        "transactions committed",
        "transactions aborted",
        "users killed",
        "users fenced",
        "users stopped for a while",
        "calls of transactions repeated",
        "reads that an open transaction held back",
    )


def billing(seed: int) -> Plan:
    """Billing clients, one of which keeps its epoch, run while transaction ends arrive late and a node is down."""
    lives = (
        ProducerLifetime("id-0", 0, SECOND, "stay", keeps_epoch=True),
        ProducerLifetime("id-1", 0, SECOND // 2, "kill"),
    )
    steps = [
        ScheduledFault(0, "late_ends", 60_000, (seed, 0, 0)),
        ScheduledFault(600_000, DOWN[seed % len(DOWN)], 200_000, (seed, 1, 0)),
    ]
    using = replace(USING, lives=lives, lease_ms=200, commits=0.6)
    return replace(crowded(seed), safety=SECOND, transactions=using, steps=steps)


def test_simulated_transactional_acks_and_offsets_stay_atomic_despite_delayed_commits_or_aborts() -> None:
    expect_clean(
        [run_plan(billing(seed)) for seed in range(2)],
        "messages billed",
        "offsets committed in transactions",
        "ends of transactions that came late",
    )


def test_simulation_with_transactions_is_deterministic() -> None:
    first = run(1)
    second = run(1)
    assert (first.digest, first.events, first.states) == (second.digest, second.events, second.states)


def test_some_random_simulation_scenarios_use_transactions_and_those_have_one_topic_and_no_queues() -> None:
    plans = [draw(seed) for seed in range(300)]
    assert 20 < sum(plan.transactions is not None for plan in plans) < 80
    assert all(list(plan.topics) == [ORDERS] and not plan.queues for plan in plans if plan.transactions)


BUGS: list[tuple[Callable[[Patch], None], Callable[[int], Plan], str]] = [
    (bugs.end_decided_twice, crowded, "T5"),
    (bugs.never_overdue, crowded, "transactions do not end"),
    (bugs.coordinator_not_asked, crowded, "transactions do not end"),
    (bugs.open_records_read, crowded, "T4"),
    (bugs.aborted_for_good, crowded, ", but other reads return ["),
    (bugs.ends_not_numbered, billing, "L5 no phantom"),
    (bugs.committed_offsets_dropped, billing, "T7"),
    (bugs.aborted_acknowledgements_count, billing, "T7"),
]


@pytest.mark.parametrize(("bug", "plan", "caught_by"), BUGS, ids=[bug.__name__ for bug, *_ in BUGS])
def test_simulator_catches_injected_transaction_bugs(
    bug: Callable[[Patch], None], plan: Callable[[int], Plan], caught_by: str, monkeypatch: Patch
) -> None:
    bug(monkeypatch)
    errors = []
    for seed in range(8):
        errors.append(run_plan(plan(seed)).error)
        if caught_by in errors[-1]:
            return
    raise AssertionError(f"not caught by {caught_by}: {errors}")


def test_metrics_and_readiness_can_be_read_at_every_step_of_an_election(monkeypatch: Patch) -> None:
    """A scrape may arrive between a replica's election and its first commit, when it leads but cannot serve."""
    turned = SimCluster.on_turn
    ages_ms = []

    def turn_and_scrape(cluster, process, groups) -> None:
        turned(cluster, process, groups)
        core = process.node_core
        if core is not None and not all(replica.can_serve() for replica in core.replicas.led_replicas.values()):
            parts = NodeParts(process.node.config, CallCounts(), node_core=core, is_serving=True)
            collect(parts)
            parts.readiness()
            if not any(replica.can_serve() for replica in core.replicas.led_internal_groups.values()):
                ages_ms.extend(core.transactions.open_ms())

    monkeypatch.setattr(SimCluster, "on_turn", turn_and_scrape)
    expect_clean([run(seed) for seed in range(3)])
    assert ages_ms, "no new coordinator inherited an open transaction"
    assert min(ages_ms) >= 0
