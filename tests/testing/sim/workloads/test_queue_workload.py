"""Tests that the simulator's queue workload reaches its states and catches injected bugs.

It covers published results, depth limits and dead letters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from raftmq.client.types import Acks
from raftmq.core.partition.queues import command_handlers
from raftmq.core.partition.queues.commands import SettleKind, Status
from raftmq.settings import OverflowPolicy
from raftmq.testing.sim.scenarios.retention_scenario import POLICIES, BacklogLimitPlan
from raftmq.testing.sim.scenarios.scenario_generator import Plan, draw
from raftmq.testing.sim.simulation import run_plan
from raftmq.testing.sim.workloads.ack_publish_workload import ResultPlan
from raftmq.testing.sim.workloads.queue_workload import DEAD, LETTERS
from raftmq.testing.sim.workloads.stub_clients import StubClientPlan
from tests.mutants.queues import (
    acknowledged_in_an_entry_of_its_own,
    active_worker_forgotten,
    expired_not_parked,
    expired_too_young,
    first_delivery_forgotten,
    group_delay_ignored,
    key_order_ignored,
    key_run_goes_on_after_failure,
    known_work_published_again,
    late_ack_of_what_another_has,
    letters_sent_under_new_ids,
    letters_taken_for_sent,
    own_lease_ends_with_the_others,
    own_lease_only_grows,
    partition_half_as_deep,
    record_ids_forgotten,
    record_ids_in_flight_unknown,
    refused_records_not_counted,
    releases_without_limit,
    retry_not_counted,
    ttl_runs_during_the_delay,
    unseen_delivery_counted,
    verdicts_told_taken,
)
from tests.testing.sim import expect_clean
from tests.testing.sim.queue_plans import dense

pytestmark = pytest.mark.extended

Patch = pytest.MonkeyPatch


def test_simulated_queue_workload_covers_ack_retry_dead_letter_and_expiry_and_passes() -> None:
    results = [run_plan(dense(seed)) for seed in range(3)]
    expect_clean(
        results,
        "messages parked",
        "messages redriven",
        "queues sought",
        "settlement ack taken",
        "settlement retry taken",
        "settlement LEASE_EXPIRED",
        "settlements DUPLICATE",
        "settlements under another leader",
        "records held beside the log",
        "trims applied",
        "leases run out",
        "leases of single messages shortened",
    )


def test_about_one_simulation_seed_in_five_uses_queues() -> None:
    plans = [draw(seed) for seed in range(300)]
    assert 45 < sum(bool(plan.queues) for plan in plans) < 90
    settings = [queue.settings for plan in plans for queue in plan.queues]
    assert {setting.retention for setting in settings} == {"log", "delete_on_ack", "all_groups"}
    assert {setting.at_end for setting in settings} == {"park", "drop"}


def publishing(seed: int, share: float = 1.0) -> Plan:
    """Return a dense queue plan whose workers publish results and recognize two messages as the same work."""
    plan = dense(seed, ordered_by_key=False, processed_keys_max=10_000)
    queues = [
        replace(queue, results=ResultPlan(share, 2), prefetch=8, tending=("redrive", "seek")) for queue in plan.queues
    ]
    return replace(plan, queues=queues)


def test_ack_and_publish_stores_each_result_once_under_faults() -> None:
    results = [run_plan(publishing(seed, share)) for seed, share in ((0, 1.0), (1, 1.0), (2, 0.5))]
    expect_clean(
        results,
        "results published",
        "publications told as duplicates",
        "publications of several messages",
        "publications that overlap",
        "publications of work done before",
        "publications with other records refused",
        "publication LEASE_EXPIRED",
    )


def test_a_minority_of_simulated_queue_groups_use_atomic_ack_and_publish() -> None:
    shares = Counter(queue.results.share for seed in range(600) for queue in draw(seed).queues)
    assert set(shares) == {0.0, 0.5, 1.0}
    assert shares[0.0] > shares[0.5] + shares[1.0] > 30


def depth_limited_plan(seed: int, overflow: OverflowPolicy) -> Plan:
    """Return a dense queue plan whose topic has room for only a few records."""
    plan = dense(seed, ordered_by_key=False, retention="log")
    queues = [replace(queue, work_ms=40.0, tending=("redrive",)) for queue in plan.queues]
    return replace(plan, queues=queues, depth=BacklogLimitPlan("t0", overflow, max_records=10))


@pytest.mark.parametrize(
    ("overflow", "state"),
    [
        ("reject", "call QUEUE_FULL"),
        ("drop_oldest", "records dropped for newer ones"),
        ("sample", "call OVERFLOW_DROPPED"),
        ("drop_lowest_priority", "call OVERFLOW_DROPPED"),
    ],
)
def test_partition_depth_limit_holds_under_each_overflow_policy(overflow: OverflowPolicy, state: str) -> None:
    result = run_plan(depth_limited_plan(1, overflow))
    assert (result.error, result.states[state] > 0) == ("", True)


@pytest.mark.parametrize("overflow", POLICIES)
def test_queue_group_depth_limit_holds_under_each_overflow_policy(overflow: OverflowPolicy) -> None:
    plan = dense(1, ordered_by_key=False, retention="log", max_depth_records=3, overflow=overflow, sample_one_in=2)
    queues = [replace(queue, work_ms=100.0, workers=1, hands=1, tending=("redrive", "seek")) for queue in plan.queues]
    result = run_plan(replace(plan, queues=queues))
    assert result.error == ""
    if overflow == "reject":
        assert result.states["call QUEUE_FULL"] > 0
    elif overflow != "block":
        assert result.states["messages dropped for others of their group"] > 0


def test_simulation_seeds_with_queues_cover_every_overflow_policy() -> None:
    plans = [plan for seed in range(600) if (plan := draw(seed)).queues]
    policies = Counter(plan.depth.overflow for plan in plans if plan.depth is not None)
    assert set(policies) == set(POLICIES)
    assert 0.2 < sum(policies.values()) / len(plans) < 0.6
    limited = Counter(
        queue.settings.overflow for plan in plans for queue in plan.queues if queue.settings.max_depth_records
    )
    assert set(limited) == set(POLICIES)


def lettered(seed: int, *, remove: bool) -> Plan:
    """Return a dense queue plan that dead-letters many messages and redrives some."""
    plan = dense(seed, attempts_max=1, dead_letter_topic=LETTERS, dead_letter_remove=remove)
    queues = [replace(queue, tending=("redrive",)) for queue in plan.queues]
    return replace(plan, queues=queues, topics={**plan.topics, LETTERS: 1})


def test_simulated_dead_letters_are_copied_to_the_dead_letter_topic_under_faults() -> None:
    results = [run_plan(lettered(seed, remove=seed == 1)) for seed in (1, 4)]
    expect_clean(
        results,
        "dead letters copied",
        "dead letters removed",
        "dead letters copied by another leader",
        "dead letters of a message parked again",
    )


def test_some_simulation_seeds_with_queues_enable_dead_lettering() -> None:
    settings = [queue.settings for seed in range(600) for queue in draw(seed).queues]
    lettered = [setting for setting in settings if setting.has_dead_letters]
    assert 0.2 < len(lettered) / len(settings) < 0.5
    assert {one.dead_letter_remove for one in lettered} == {False, True}


def expiring_plan(seed: int) -> Plan:
    """Return a dense plan with a single active worker, whose messages end in every way and go to a dead-letter
    exchange."""
    plan = dense(
        seed, ordered_by_key=seed % 2 == 1, attempts_max=8, deliveries_max=1, message_ttl_ms=150, at_expiry="park",
        max_depth_records=8, overflow="drop_oldest", depth_counts_leased=False, at_overflow="park", priority_turns=2,
        single_active_worker=True, dead_letter_exchange=DEAD, dead_letter_remove=seed % 2 == 0,
    )  # fmt: skip
    queues = [replace(queue, tending=("redrive", "purge")) for queue in plan.queues]
    return replace(plan, queues=queues, topics={**plan.topics, LETTERS: 1})


def test_simulation_with_queue_message_expiry_overflow_and_purges_violates_no_invariant() -> None:
    expect_clean(
        [run_plan(expiring_plan(seed)) for seed in range(2)],
        *(f"messages swept as {cause}" for cause in ("EXPIRED", "OVERFLOWED", "PURGED")),
        *(f"messages parked as {reason}" for reason in ("EXPIRED", "OVERFLOWED", "TOO_MANY_DELIVERIES")),
        "messages given back unseen",
        "dead letters copied",
        "dead letters removed",
    )


def delaying(seed: int) -> Plan:
    """Return a plan like ``expiring_plan``, with a delay that is longer than the TTL and a limit on the
    size of values."""
    plan = expiring_plan(seed)
    changes: dict[str, Any] = {"delay_ms": 200, "max_depth_bytes": 40, "depth_values_only": True}
    changes |= {"dead_letter_on_receive": True, "early_key_retries": True, "late_acks": True}
    return replace(plan, queues=[replace(queue, settings=replace(queue.settings, **changes)) for queue in plan.queues])


def test_delayed_messages_are_delivered_and_expire_on_time() -> None:
    expect_clean(
        [run_plan(delaying(0))],
        "messages parked as EXPIRED",
        "messages parked as TOO_MANY_DELIVERIES",
        "messages swept for the size of their values",
    )


def leasing(seed: int, *, runs: bool = False, late_acks: bool = True) -> Plan:
    """Return a dense queue plan with per-message leases, and leases that hold several messages of one key."""
    plan = dense(seed, late_acks=late_acks, attempts_max=8)
    queues = [
        replace(queue, own_leases=True, key_run_max=4, prefetch=8, keys=2, runs=runs, tending=("redrive", "seek"))
        for queue in plan.queues
    ]
    return replace(plan, queues=queues)


def record_id_plan(seed: int) -> Plan:
    """Return a dense plan without queues, with a client that gives each record an id."""
    named = StubClientPlan("t0", 1, Acks.ALL, pause_ms=10.0, timeout_ms=200)
    return replace(dense(3 * seed), queues=[], named=[named])


def test_simulated_per_message_leases_and_same_key_batches_keep_the_queue_invariants() -> None:
    expect_clean(
        [run_plan(leasing(seed, runs=seed == 1)) for seed in range(2)],
        *(f"leases of single messages {how}" for how in ("prolonged", "shortened", "ended at once")),
        "late acknowledgements taken",
        "late acknowledgements of what another has",
        "messages leased behind one of their key",
        "messages left to run to acknowledge",
    )


def test_records_with_the_same_id_are_stored_once_under_faults() -> None:
    expect_clean([run_plan(record_id_plan(0))], "records left out for their ids")


def closed_when_released(patch: Patch) -> None:
    """Inject a bug that acknowledges a message when a worker releases it."""
    settle_one = command_handlers._settle_one

    def settled(group: Any, lease: Any, op: Any, *rest: Any) -> Status:
        return settle_one(
            group, lease, replace(op, kind=SettleKind.ACK) if op.kind is SettleKind.RELEASE else op, *rest
        )

    patch.setattr(command_handlers, "_settle_one", settled)


BUGS: list[tuple[Callable[[Patch], None], Callable[[int], Plan], str]] = [
    (verdicts_told_taken, dense, "Q1"),
    (closed_when_released, dense, "Q"),
    (key_order_ignored, dense, "Q7"),
    (retry_not_counted, dense, "Q4"),
    (acknowledged_in_an_entry_of_its_own, publishing, "Q"),
    (known_work_published_again, publishing, "Q8"),
    (partition_half_as_deep, partial(depth_limited_plan, overflow="reject"), "L16"),
    (refused_records_not_counted, partial(depth_limited_plan, overflow="reject"), "L16"),
    (letters_taken_for_sent, partial(lettered, remove=False), "Q9"),
    (letters_sent_under_new_ids, partial(lettered, remove=False), "Q9"),
    (expired_not_parked, expiring_plan, "Q3"),
    (unseen_delivery_counted, expiring_plan, "Q11"),
    (ttl_runs_during_the_delay, delaying, "Q11"),
    (group_delay_ignored, delaying, "Q11"),
    (expired_too_young, expiring_plan, "Q11"),
    (releases_without_limit, expiring_plan, "Q11"),
    (active_worker_forgotten, expiring_plan, "Q12"),
    (own_lease_only_grows, partial(leasing, late_acks=False), "Q13"),
    (own_lease_ends_with_the_others, leasing, "Q"),
    (late_ack_of_what_another_has, leasing, "Q"),
    (first_delivery_forgotten, leasing, "Q13"),
    (key_run_goes_on_after_failure, leasing, "Q7"),
    (record_ids_forgotten, record_id_plan, "L"),
    (record_ids_in_flight_unknown, record_id_plan, ""),
]


@pytest.mark.slow  # `make mutants` has these, too
@pytest.mark.parametrize(("bug", "plan", "caught_by"), BUGS, ids=[bug.__name__ for bug, *_ in BUGS])
def test_simulator_catches_injected_queue_bugs(
    bug: Callable[[Patch], None], plan: Callable[[int], Plan], caught_by: str, monkeypatch: Patch
) -> None:
    bug(monkeypatch)
    errors = (run_plan(plan(seed)).error for seed in range(10 if caught_by == "Q9" else 4))
    assert any(error and error.startswith(caught_by) for error in errors)
