"""Tests the checks of availability and elections during faults, using histories of clusters that stop serving."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.chaos import experiment
from raftmq.testing.chaos.experiment import Experiment, schedule_faults
from raftmq.testing.chaos.verdict import RunOutcome, Verdict, judge
from raftmq.testing.history.jsonl_recorder import history_from_events
from raftmq.testing.history.properties.recovery_limits import Bounds
from tests.testing.history.events import Events, client, fault, history, machine, observe, run, send

SECOND = 1_000_000
SHIPPED = [experiment.load(path) for path in sorted((Path(__file__).parents[3] / "chaos").glob("*.yml"))]
MOST = Bounds(unavailable_s_max=6)
NONE = Bounds(elections_max=0)


def load(until: int, *, held: tuple[int, int] = (0, 0), every: int = SECOND // 4) -> list[Events]:
    """Return sends that are acknowledged after a millisecond, except that those in the span `held` wait
    until its end."""
    parts: list[Events] = []
    for number, t in enumerate(range(10, until, every)):
        answered = held[1] + number if held[0] <= t < held[1] else t + 1000
        parts.append(send(number, number + 1, t=t, until=answered, offset=number))
    return parts


def test_availability_check_flags_acks_stalled_for_a_whole_fault() -> None:
    found = run("availability", *load(30 * SECOND, held=(5 * SECOND, 17 * SECOND)), fault(5 * SECOND, 17 * SECOND),
                bounds=MOST)  # fmt: skip
    assert found.violations == [
        "records/0: no acknowledgement from 5.000 s to 17.000 s (12.0 s) during a fault; the limit is 6 s"
    ]


def test_availability_check_allows_a_short_outage_for_an_election() -> None:
    found = run("availability", *load(30 * SECOND, held=(5 * SECOND, 8 * SECOND)), fault(5 * SECOND, 17 * SECOND),
                bounds=MOST)  # fmt: skip
    assert (found.examined, found.violations) == (1, [])


def test_availability_check_flags_a_single_stalled_record() -> None:
    waits = send(1, 1, t=5 * SECOND, until=20 * SECOND, offset=1)
    meanwhile = send(2, 2, t=5 * SECOND + 5, until=5 * SECOND + 9, offset=0)
    assert run("availability", waits, meanwhile, fault(5 * SECOND, 17 * SECOND), bounds=MOST).count == 1


def test_availability_check_counts_failed_sends_as_an_outage() -> None:
    refused = [send(n, n, t=n * SECOND, until=n * SECOND + 9, outcome="fail") for n in range(5, 17)]
    assert run("availability", *refused, fault(5 * SECOND, 17 * SECOND), bounds=MOST).count == 1


def test_availability_check_ignores_periods_without_sends() -> None:
    parts = (send(1, 1, t=1, until=9, offset=0), send(2, 2, t=20 * SECOND, until=20 * SECOND + 9, offset=1))
    assert run("availability", *parts, fault(5 * SECOND, 17 * SECOND), bounds=MOST).count == 0


def test_availability_check_counts_an_outage_only_during_the_fault() -> None:
    held = load(30 * SECOND, held=(15 * SECOND, 24 * SECOND))
    assert run("availability", *held, fault(5 * SECOND, 17 * SECOND), bounds=MOST).count == 0


def test_availability_check_fails_if_writes_keep_succeeding_when_the_experiment_expects_an_outage() -> None:
    parts = (*load(30 * SECOND), fault(5 * SECOND, 13 * SECOND))
    least = Bounds(unavailable_s_min=4)
    assert run("availability", *parts, bounds=least).violations == [
        "records/0: the longest outage during the faults lasted 0.0 s, but the experiment expects at least 4 s"
    ]
    silent = load(30 * SECOND, held=(5 * SECOND, 13 * SECOND))
    assert run("availability", *silent, parts[-1], bounds=least).count == 0


def back_and_forth(until: int) -> list[Events]:
    """Return observations of a different leader every second."""
    return [observe(1 + t % 2, t * SECOND, term=t) for t in range(1, until)]


def test_election_check_flags_flapping_leadership() -> None:
    found = run("elections", *back_and_forth(20), fault(5 * SECOND, 10 * SECOND), bounds=Bounds(elections_max=3))
    assert found.violations == [
        "records/0: 6 elections during the faults, at 5.000 s, 6.000 s, 7.000 s, 8.000 s, 9.000 s; the limit is 3"
    ]


def test_election_check_accepts_a_stable_leader() -> None:
    parts = [observe(1, t * SECOND, term=7) for t in range(20)]
    found = run("elections", *parts, fault(5 * SECOND, 10 * SECOND), bounds=NONE)
    assert (found.examined, found.violations) == (1, [])


def test_history_check_ignores_elections_before_and_after_an_injected_fault() -> None:
    parts = (observe(1, SECOND, term=1), observe(2, 4 * SECOND, term=2), observe(1, 11 * SECOND, term=3))
    assert run("elections", *parts, fault(5 * SECOND, 10 * SECOND), bounds=NONE).count == 0


def test_election_check_counts_terms_without_a_winner() -> None:
    parts = (observe(1, SECOND, term=1), observe(2, 9 * SECOND, term=5))
    assert "4 elections" in run("elections", *parts, fault(5 * SECOND, 10 * SECOND), bounds=NONE).violations[0]


def test_election_check_counts_the_terms_skipped_after_a_disk_rollback_as_one_election() -> None:
    parts = (observe(1, SECOND, term=3), observe(2, 9 * SECOND, term=1_012))
    assert "1 election" in run("elections", *parts, fault(5 * SECOND, 10 * SECOND), bounds=NONE).violations[0]


@pytest.mark.parametrize(("stall", "violations"), [(50_000, 1), (600_000, 0)])
@pytest.mark.parametrize("check", ["availability", "elections"])
def test_availability_and_election_checks_are_inconclusive_if_the_test_machine_stalled(
    check: str, stall: int, violations: int
) -> None:
    stalls = [machine(t * SECOND, waited=stall) for t in range(30)]
    found = run(
        check, *load(30 * SECOND, held=(5 * SECOND, 17 * SECOND)), *back_and_forth(20), *stalls,
        fault(5 * SECOND, 17 * SECOND), bounds=Bounds(unavailable_s_max=6, elections_max=0),
    )  # fmt: skip
    assert (found.count, len(found.unclear)) == (violations, 1 - violations)
    assert violations or found.unclear[0].endswith("so the result is inconclusive")


def test_availability_and_election_checks_are_skipped_if_no_limits_are_configured() -> None:
    parts = (*load(30 * SECOND, held=(5 * SECOND, 17 * SECOND)), *back_and_forth(20), fault(5 * SECOND, 17 * SECOND))
    assert run("availability", *parts).examined == run("elections", *parts).examined == 0


def shown(plan: Experiment, *, held: bool, stall: int = 0) -> Verdict:
    """Return the verdict on a healthy run of the plan's schedule.

    With `held`, acknowledgements wait for the end of the longest fault.
    """
    fault_time = max(schedule_faults(plan.faults, plan.duration, 1), key=lambda one: one.end - one.begin)
    begin = round(fault_time.begin * SECOND)
    end = round(fault_time.end * SECOND)
    parts = load(end + 10 * SECOND, held=(begin, end) if held else (0, 0))
    observed = [observe(1, t * SECOND, term=1) for t in range(end // SECOND + 10)]
    stalls = [machine(t * SECOND, lag=stall) for t in range(end // SECOND + 10)]
    events = history_from_events(history(client("a"), *parts, *observed, *stalls, fault(begin, end)))
    asked = plan.model_copy(
        update={
            "checks": ("availability",),
            "also": (),
            "workloads": (),
            "minimum": experiment.Minimum(acknowledged=0, polled=0, in_faults=0, faults=0),
        }
    )
    return judge(asked, events, [FIRED])


FIRED: dict[str, Any] = {
    "fault": 0, "name": "x", "injected_s": 0.1, "healed_s": 0.2, "fired": True, "violation": "", "evidence": {},
}  # fmt: skip


@pytest.mark.parametrize(
    "plan", [one for one in SHIPPED if one.bounds.unavailable_s_max is not None], ids=lambda plan: plan.name
)
def test_bundled_chaos_experiments_fail_if_the_cluster_acks_nothing_for_the_whole_fault(plan: Experiment) -> None:
    assert shown(plan, held=False).level is RunOutcome.PASS
    found = shown(plan, held=True)
    assert found.level is RunOutcome.FAIL
    assert found.reasons[0].startswith("availability: records/0: no acknowledgement from")
    assert shown(plan, held=True, stall=SECOND).level is RunOutcome.INVALID
