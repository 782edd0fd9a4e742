"""Short experiments on real nodes, with a real toxiproxy-server where there is one."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from rich.console import Console

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.chaos import engine
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.experiment import Experiment, find_experiment_file, load
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.proxies import BINARY_VARIABLE, SWITCHED_OFF, why_missing
from raftmq.testing.chaos.report import page
from raftmq.testing.chaos.verdict import HISTORY_FILE, RunOutcome, Verdict, judge_folder
from tests.testing.chaos import short_runs
from tests.testing.chaos.short_runs import short

pytestmark = pytest.mark.integration

needs_proxies = pytest.mark.skipif(why_missing() is not None, reason=str(why_missing()))


async def run(plan: Experiment, folder: Path) -> Verdict:
    place, verdict, events = await short_runs.run(plan, folder)
    page.write(place / "report.html", plan, verdict, events, seed=1)
    return verdict


@pytest.mark.slow
async def test_leader_kill_experiment_passes_on_real_nodes(tmp_path: Path) -> None:
    verdict = await run(short("[{fault: kill, target: leader, at: 3, lasts: 3}]"), tmp_path / "run")
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    again, _ = judge_folder(max((tmp_path / "run").iterdir()))
    assert again == verdict


@pytest.mark.slow
@needs_proxies
async def test_leader_isolation_experiment_passes_on_a_tls_cluster(tmp_path: Path) -> None:
    faults = "[{fault: cut, shape: isolate, target: leader, at: 3, lasts: 6}]"
    verdict = await run(short(faults, duration=12, tls=True), tmp_path / "run")
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    (fault,) = verdict.faults
    assert fault["evidence"]["before"]["pongs"] == 1
    assert fault["evidence"]["during"]["pongs"] == 0


async def test_chaos_network_partition_and_crash_faults_take_effect_without_toxiproxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(BINARY_VARIABLE, SWITCHED_OFF)
    cut = "{fault: cut, shape: isolate, target: leader, at: 3, lasts: 4}"
    die = "{fault: die, write: applied-state, where: before-write, target: follower, at: 8, lasts: 1}"
    verdict = await run(short(f"[{cut}, {die}]"), tmp_path / "run")
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    silent, killed = verdict.faults
    assert silent["means"] == "message layer in the nodes"
    assert min(silent["evidence"]["dropped"].values()) > 0
    assert killed["evidence"]["status"] == -signal.SIGKILL


async def test_chaos_run_is_invalid_if_the_cluster_does_not_start(tmp_path: Path) -> None:
    settings = Settings(tmp_path / "run", 1, "/bin/false", LocalCluster)
    verdict, _ = await engine.run(short("[{fault: kill, at: 3}]"), settings, ProgressView(Console(stderr=True), "x"))
    assert verdict.level is RunOutcome.INVALID
    assert verdict.reasons[0].startswith("the cluster did not start: ")


async def test_experiment_that_needs_a_missing_toxiproxy_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(BINARY_VARIABLE, SWITCHED_OFF)
    verdict = await run(short("[{fault: cut, shape: clients, at: 3}]"), tmp_path / "run")
    assert verdict.level is RunOutcome.UNAVAILABLE
    assert not list((tmp_path / "run").rglob(HISTORY_FILE))


async def test_kafka_experiment_is_unavailable_without_confluent_kafka(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftmq.testing.chaos.workloads.kafka.find_spec", lambda _: None)
    verdict = await run(load(find_experiment_file("kafka-kill-leader")), tmp_path / "run")
    assert verdict.level is RunOutcome.UNAVAILABLE
    assert verdict.reasons == ("kafka: this workload needs the package confluent-kafka: pip install confluent-kafka",)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["kafka", "amqp", "sqs", "sqs-fifo"])
async def test_leader_kill_experiment_passes_with_kafka_amqp_and_sqs_clients(tmp_path: Path, protocol: str) -> None:
    plan = load(find_experiment_file(f"{protocol}-kill-leader"))
    patient = plan.bounds.model_copy(update={"leader_s": 60, "acknowledged_s": 60, "latency_s": 60})
    verdict = await run(plan.model_copy(update={"bounds": patient}), tmp_path / "run")
    assert verdict.level is RunOutcome.PASS, verdict.reasons
