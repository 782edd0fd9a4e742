"""Tests that a run which misses its load or its schedule is INVALID, and that a pointless one does not start."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.chaos import engine, experiment
from raftmq.testing.chaos.experiment import parse
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.report import summary
from raftmq.testing.chaos.run_validity import reasons_cannot_pass
from raftmq.testing.chaos.verdict import HISTORY_FILE, RunOutcome, Verdict, judge
from raftmq.testing.history.jsonl_recorder import history_from_events
from tests.support.chaos.verdict import FIRED, TEXT
from tests.testing.history.events import Events, fault, good, history, observe, send

SECOND = 1_000_000
NAME = "workloads[0] (produce)"


def rates(planned: int, *acknowledged: int, unsuccessful: int = 0, process: int = 0) -> Events:
    """Return the samples of a load process, from the records that were acknowledged in each second."""
    own = {"f": "rate", "workload": NAME, "process": process, "planned": planned, "unsuccessful": unsuccessful}
    return [own | {"t": at * SECOND, "acknowledged": sum(acknowledged[:at])} for at in range(len(acknowledged) + 1)]


def capacity(rate: int, multiple: float, cpu_share: float = 0.3, process: int = 0) -> Events:
    fields = {"rate": rate, "multiple": multiple, "cpu_share": cpu_share}
    return [{"t": 0, "f": "capacity", "workload": NAME, "process": process, **fields}]


def verdict(*parts: Events, **logged: Any) -> Verdict:
    return judge(parse(TEXT, source="x"), history_from_events(history(*good(), *parts)), [FIRED | logged])


def only_reason(found: Verdict) -> str:
    assert found.level is RunOutcome.INVALID
    (reason,) = found.reasons
    return reason


def test_chaos_run_is_invalid_if_producers_reach_less_than_half_the_planned_rate() -> None:
    assert verdict(rates(1000, 500, 500, 500)).level is RunOutcome.PASS
    assert f"{NAME} reached 490 of 1,000 records/s" in only_reason(verdict(rates(1000, 490, 490, 490)))


def test_chaos_throughput_check_ignores_seconds_in_which_a_fault_was_active() -> None:
    events = history_from_events(history(rates(100, 100, 0, 0, 0, 100), fault(SECOND, 4 * SECOND)))
    found = judge(parse(TEXT, source="x"), events, [FIRED])
    assert found.figures["rates"][NAME] == {"planned": 100, "reached": 40, "without_faults": 100}
    assert "while no fault was active; a valid run needs" not in " ".join(found.reasons)


def test_chaos_run_is_invalid_if_most_sends_fail() -> None:
    assert verdict(rates(100, 100, 100, unsuccessful=200)).level is RunOutcome.PASS
    reason = only_reason(verdict(rates(100, 100, 100, unsuccessful=201)))
    assert f"{NAME}: 201 of 401 records failed or had an unknown outcome" in reason


def test_chaos_run_is_invalid_if_the_load_generator_was_cpu_bound_while_measuring_max_throughput() -> None:
    found = verdict(capacity(100, 1, cpu_share=0.97), rates(100, 100, 100))
    assert f"{NAME}: a producer used" in only_reason(found)


def test_chaos_run_is_invalid_if_the_measured_max_throughput_is_zero() -> None:
    reason = only_reason(verdict(capacity(0, 0.5), rates(0, 0, 0)))
    assert "acknowledged nothing while their capacity was measured" in reason


def test_chaos_run_is_invalid_if_max_throughput_collapses_between_two_measurements() -> None:
    assert verdict(capacity(560, 0.5), capacity(140, 0.5), rates(70, 70, 70)).level is RunOutcome.PASS
    reason = only_reason(verdict(capacity(560, 0.5), capacity(24, 0.5), rates(12, 12, 12)))
    assert "the measured capacity collapsed" in reason


def test_chaos_overload_run_is_invalid_if_the_cluster_keeps_up_with_the_offered_rate() -> None:
    assert verdict(capacity(100, 3), rates(100, 110, 110)).level is RunOutcome.PASS
    assert f"{NAME} did not overload the nodes" in only_reason(verdict(capacity(100, 3), rates(100, 300, 300)))


def test_chaos_report_sums_the_rates_of_all_load_generator_processes_of_a_workload() -> None:
    found = verdict(capacity(100, 0.5), rates(50, 40, 40), capacity(60, 0.5, process=1), rates(30, 30, 30, process=1))
    figures = found.figures["rates"][NAME]
    assert (figures["capacities"], figures["planned"], figures["reached"]) == ([160], 80, 70)


@pytest.mark.parametrize("edge", ["began", "ended"])
def test_chaos_run_is_invalid_if_a_fault_starts_or_ends_far_behind_schedule(edge: str) -> None:
    assert verdict(planned_s=5, **{f"{edge}_late_s": 2.9}).level is RunOutcome.PASS
    reason = only_reason(verdict(planned_s=5, **{f"{edge}_late_s": 10.7}))
    assert f"{edge} 10.7 s late; a valid run allows" in reason


def test_chaos_summary_counts_elections_found_only_in_node_logs() -> None:
    terms = [{"t": t, "f": "term", "node": 2, "group": 1, "term": term} for t, term in ((20, 2), (90, 4))]
    events = history_from_events(history(observe(1, 5, term=1), fault(10, 30), terms))
    figures = judge(parse(TEXT, source="x"), events, [FIRED]).figures
    assert (figures["elections_in_faults"], figures["elections"]) == (1, {"records/0": 3})
    assert "3 elections" in " ".join(summary.describe_statistics(figures))


def test_chaos_summary_gives_the_whole_outage_that_the_chart_shows_if_it_outlasts_the_fault() -> None:
    second = 1_000_000
    events = history_from_events(
        history(send(1, 1, t=2 * second, until=7 * second, offset=0), fault(1 * second, 4 * second))
    )
    figures = judge(parse(TEXT, source="x"), events, [FIRED]).figures
    assert (figures["unavailable_in_faults_s"], figures["unavailable_s"]) == (2, 5)
    assert " 5 s." in " ".join(summary.describe_statistics(figures))


KILL = "name: x\nshows: y\nfaults: [{fault: kill, at: 1}]\n"
APPLICATION = "application: {processes: [{name: worker, command: 'true'}], queues: [{amqp: orders}]}\n"


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("workloads: [{workload: produce}, {workload: consume}]", "latest"),
        ("also: [queue-tokens]", "work-queue"),
        ("also: [application-check]", "'application'"),
        ("also: [elections]", "elections_max"),
        ("workloads: [{workload: produce}]\nchecks: [no-lost-write]", "minimum.polled"),
        ("workloads: [{workload: consume}]\nchecks: [epoch-order]", "minimum.acknowledged"),
        (APPLICATION + "also: [application-check]", "'application.check'"),
        (APPLICATION + "bounds: {leader_s: 1}", "'bounds.leader_s'"),
        (APPLICATION + "bounds: {unavailable_s_max: 1}", "'bounds.unavailable_s_max'"),
        ("minimum: {faults: 5}", "'minimum.faults'"),
        ("minimum: {acknowledged: 1000000}", "'minimum.acknowledged'"),
        ("bounds: {resume_s: 1}", "'bounds.resume_s'"),
        ("bounds: {unavailable_s_min: 8, unavailable_s_max: 2}", "'bounds.unavailable_s_min'"),
    ],
)
async def test_chaos_experiment_is_invalid_before_it_runs_if_a_check_lacks_its_workload_or_threshold(
    tmp_path: Path, text: str, missing: str
) -> None:
    settings = engine.Settings(tmp_path / "run", 1, sys.executable, LocalCluster)
    found, _ = await engine.run(parse(KILL + text, source="x"), settings, ProgressView(Console(quiet=True), "x"))
    assert missing in only_reason(found)
    assert not (settings.folder / HISTORY_FILE).exists()


@pytest.mark.parametrize(
    ("target", "named"),
    [("topic: recrods", "'recrods'"), ("partition: 4", "partition 4"), ("target: follower", "replicas")],
)
def test_chaos_fault_whose_target_cannot_exist_is_reported_before_the_run(target: str, named: str) -> None:
    text = f"name: x\nshows: y\ncluster: {{replicas: 1}}\nfaults: [{{fault: kill, at: 1, {target}}}]"
    (reason,) = reasons_cannot_pass(parse(text, source="x"))
    assert named in reason


@pytest.mark.parametrize(
    "fault", ["pause, lasts: 0", "workers, manner: pause, lasts: 0", "clock-jump, offset_s: 0", "pause, lasts: 1"]
)
def test_fault_that_changes_nothing_is_reported_before_the_run(fault):
    workloads = "[{workload: produce}, {workload: consume}, {workload: latest}, {workload: group, processes: true}]"
    text = f"name: x\nshows: y\nworkloads: {workloads}\nfaults: [{{at: 1, fault: {fault}}}]"
    reasons = reasons_cannot_pass(experiment.parse(text, source="x"))
    assert ["faults[0]" in reason for reason in reasons] == [True] * fault.endswith("0")


def test_chaos_fault_may_target_a_topic_that_the_churn_workload_creates():
    workloads = "workloads: [{workload: produce}, {workload: consume}, {workload: latest}, {workload: churn}]"
    text = f"name: x\nshows: y\n{workloads}\nfaults: [{{fault: kill, at: 1, topic: churn-0-1}}]"
    assert reasons_cannot_pass(parse(text, source="x")) == []


def test_every_bundled_chaos_experiment_defines_the_workloads_and_thresholds_that_its_checks_need() -> None:
    assert [
        name for name, path in experiment.available_experiments().items() if reasons_cannot_pass(experiment.load(path))
    ] == []
