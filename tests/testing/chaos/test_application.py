"""Tests the user's own application as a workload: its schema, its processes, its properties and its report."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from raftmq.common.polling import poll_until
from raftmq.testing.chaos import topology
from raftmq.testing.chaos.application import process_runner
from raftmq.testing.chaos.application.process_runner import ApplicationProcess, Environment
from raftmq.testing.chaos.experiment import ClusterPlan, Experiment, ExperimentError, load, parse
from raftmq.testing.chaos.faults.processes import wait_until_stopped
from raftmq.testing.chaos.report import page, summary
from raftmq.testing.chaos.verdict import RunOutcome, Verdict, judge
from raftmq.testing.history.history import History
from raftmq.testing.history.jsonl_recorder import Recorder, history_from_events
from raftmq.testing.history.properties import all_checks
from raftmq.testing.history.properties.recovery_limits import Bounds
from tests.support.chaos.verdict import FIRED
from tests.testing.chaos import short_runs

EXAMPLES = Path(__file__).parents[3] / "examples" / "chaos"
TEXT = """
name: x
shows: y
checks: [application-runs]
minimum: {processed: 5}
application:
  processes: [{name: worker, command: work}]
  queues: [{amqp: tasks}]
  groups: [audit]
  check: verify
"""
SECOND = 1_000_000
Event = dict[str, Any]


def progress(second: float, done: int, backlog: int, source: str = "queue tasks", **more: int) -> Event:
    return {"t": int(second * SECOND), "f": "progress", "source": source, "done": done, "backlog": backlog, **more}


def process(second: int, event: str, name: str = "worker.1", **more: object) -> Event:
    return {"t": second * SECOND, "f": "process", "process": name, "event": event, **more}


def recorded(*more: Event, resumes_at: int = 5) -> History:
    events = [
        process(0, "started"),
        {"t": SECOND, "f": "output", "process": "worker.1", "text": "billed <order> 1"},
        {"t": 2 * SECOND, "f": "fault", "type": "inject", "fault": 0, "name": "kill worker.1"},
        {"t": 3 * SECOND, "f": "fault", "type": "heal", "fault": 0},
        progress(1, 1, 2),
        progress(3.5, 2, 4),
        progress(resumes_at, 6, 0),
        progress(4, 6, 0, "group audit"),
        process(60, "checked", "check", status=0),
        *more,
    ]
    return history_from_events(sorted(events, key=lambda event: event["t"]))


def verdict(events: History) -> Verdict:
    return judge(parse(TEXT, source="x"), events, [FIRED])


def test_chaos_run_passes_if_the_users_application_resumes_processing_after_the_fault() -> None:
    found = verdict(recorded())
    assert (found.level, found.reasons) == (RunOutcome.PASS, ())
    assert found.figures["application"]["queue tasks"]["resumed_after_s"] == [2.0]
    assert 0 < found.figures["application"]["queue tasks"]["unobserved_s"] <= 2.0


def test_chaos_check_descriptions_do_not_start_with_an_internal_property_id() -> None:
    assert [check.name for check in all_checks(Bounds()) if re.match(r"[A-Z]\d", check.description)] == []


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (process(9, "crashed", status=3, output=["boom"]), "application-runs: worker.1 exited with status 3 at 9.000"),
        (progress(50, 6, 2), "application-queues: queue tasks: 2 messages were neither acknowledged nor"),
        (progress(50, 8, 0, discarded=2), "application-queues: queue tasks: 2 messages were discarded"),
        (progress(50, 6, 7, "group audit"), "application-groups: group audit has a lag of 7 records"),
        (
            process(61, "checked", status=1, output=["twice"]),
            "application-check: the check exited with status 1: twice",
        ),
    ],
)
def test_chaos_run_fails_if_the_users_application_crashes_leaves_messages_or_fails_its_own_check(
    event: Event, reason: str
) -> None:
    found = verdict(recorded(event))
    assert found.level is RunOutcome.FAIL
    assert [one[: len(reason)] for one in found.reasons] == [reason]


def test_application_that_resumes_too_late_fails_the_chaos_run() -> None:
    (reason,) = verdict(recorded(resumes_at=40)).reasons
    assert reason.startswith("application-resumes: queue tasks made progress 37.0 s after the fault")


def test_chaos_run_is_invalid_if_the_application_is_idle_after_the_faults() -> None:
    late_fault = [
        {"t": 20 * SECOND, "f": "fault", "type": "inject", "fault": 1, "name": "kill node 1"},
        {"t": 21 * SECOND, "f": "fault", "type": "heal", "fault": 1},
    ]
    found = verdict(recorded(*late_fault, progress(22, 6, 0), progress(22, 6, 0, "group audit")))
    assert found.level is RunOutcome.INVALID
    assert "an empty backlog proves nothing" in " ".join(found.reasons)


def test_chaos_run_is_invalid_if_the_users_application_only_dead_letters_its_messages() -> None:
    found = verdict(recorded(progress(50, 9, 0, dead_letters=9, retries=3)))
    assert found.level is RunOutcome.INVALID
    assert re.search(r"the application processed only .* messages of queue tasks,", " ".join(found.reasons))
    wait, sentence = (one for one in summary.describe_statistics(found.figures) if "queue tasks" in one)
    assert found.figures["waits"][0]["purpose"] in wait
    assert ("9 dead letters" in sentence, "3 reported failures" in sentence) == (True, True)


@pytest.mark.parametrize(("hits", "level"), [(2, RunOutcome.INVALID), (3, RunOutcome.PASS)])
def test_chaos_run_is_invalid_if_a_repeating_fault_fires_fewer_times_than_required(
    hits: int, level: RunOutcome
) -> None:
    kills = "faults: [{fault: application, when: received, repeat: {end: 9, lasts: [1, 1], pause: [1, 1], hits: 3}}]"
    assert judge(parse(TEXT + kills, source="x"), recorded(), [FIRED | {"repeat_of": 0}] * hits).level is level


def test_summary_prints_brackets_in_application_output_literally() -> None:
    console = Console(width=300)
    with console.capture() as captured:
        console.print(
            summary._properties_table(verdict(recorded(process(61, "checked", status=1, output=["[/tmp/x] [a]"]))))
        )
    assert "[/tmp/x] [a]" in captured.get()


def test_chaos_run_is_invalid_if_the_final_counts_are_unreadable() -> None:
    assert verdict(recorded({"t": 59 * SECOND, "f": "drained", "complete": False})).level is RunOutcome.INVALID


def test_report_interleaves_application_output_with_the_faults(tmp_path: Path) -> None:
    events = recorded()
    page.write(tmp_path / "report.html", parse(TEXT, source="x"), verdict(events), events, seed=1)
    table = (tmp_path / "report.html").read_text().partition('class="card log"')[2]
    assert 0 < table.index("billed &lt;order&gt; 1") < table.index("kill worker.1")


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("command: work", "command: work | tee out", "commands do not run in a shell"),
        ("command: work", "command: []", "the command must not be empty"),
        ("amqp: tasks", "topic: tasks", "set either 'topic' and 'group'"),
        (
            "shows: y",
            "shows: y\nfaults: [{fault: application, at: 1, process: wroker}]",
            "there is no process 'wroker'",
        ),
        (
            "shows: y",
            "shows: y\nfaults: [{fault: application, at: 1, count: 2}]",
            "count: must be at most 1,",
        ),
        ("  queues: [{amqp: tasks}]\n  groups: [audit]\n  check: verify", "", "or nothing can be verified"),
    ],
)
def test_invalid_application_section_of_an_experiment_is_rejected(old: str, new: str, problem) -> None:
    with pytest.raises(ExperimentError, match=problem):
        parse(TEXT.replace(old, new), source="x")


def test_chaos_experiment_with_a_user_application_has_no_built_in_workloads_and_uses_its_directory() -> None:
    plan = load(EXAMPLES / "orders-naive.yml")
    assert plan.workloads == ()
    assert plan.application is not None
    assert plan.application.directory == str(EXAMPLES.resolve())
    assert Experiment.model_validate_json(plan.model_dump_json()) == plan


def test_chaos_run_connects_the_users_application_to_every_protocol_listener_through_a_proxy(tmp_path: Path) -> None:
    built = topology.build(ClusterPlan(), tmp_path, proxied=True, for_applications=True)
    variables = built.client_environment
    names = {"clients": "BOOTSTRAP", "kafka": "KAFKA_BOOTSTRAP", "amqp": "AMQP_URLS", "sqs": "SQS_ENDPOINTS"}
    assert built.with_all_protocol_proxies(["clients-2"]) == [f"{protocol}-2" for protocol in names]
    for protocol, name in names.items():
        assert f":{built.routes[f'{protocol}-2'][0]}" in variables[f"RAFTMQ_{name}"]
    assert built.config.nodes[1].advertised_kafka_port == built.routes["kafka-2"][0]


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Environment]:
    with Recorder(tmp_path / "history.jsonl") as recorder:
        yield Environment(tmp_path, {"PATH": os.defpath, "WORD": "ready"}, tmp_path, recorder)


def is_alive(pid: int) -> bool:
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


@pytest.mark.parametrize(
    "script",
    ["sleep 600 & echo ${WORD} $!; wait", "timeout 600 sh -c 'sleep 600 & echo ${WORD} $!; wait'; true"],
    ids=["child", "child in another process group"],
)
async def test_chaos_app_pause_and_kill_reach_child_processes_and_the_app_can_be_restarted(
    environment: Environment, script: str
) -> None:
    worker = ApplicationProcess("worker.1", ["sh", "-c", script], environment)
    worker.start()
    printed = asyncio.create_task(worker.wait_for_output("ready"))
    supervising = asyncio.create_task(worker.supervise(restart=False))
    try:
        await printed
        child = int(worker.last_lines[-1].split()[1])
        worker.pause()
        assert await wait_until_stopped({"child": child}) == {"child": "stopped"}
        await worker.kill()
        assert await poll_until(lambda: not is_alive(child), 60)
        worker.revive()
        await worker.wait_for_output("ready")
        assert not worker.has_crashed
    finally:
        await worker.stop()
        supervising.cancel()
    assert worker.pid is None


async def test_chaos_run_restarts_a_crashed_application_process_only_if_restart_is_enabled(
    environment: Environment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_runner, "RESTART_DELAY_S", 0)
    for restart in (False, True):
        script = f"test -e {restart} || {{ touch {restart}; printf boom; exit 3; }}"
        worker = ApplicationProcess(f"worker.{restart}", ["sh", "-c", script], environment)
        worker.start()
        await worker.supervise(restart=restart)
        assert (worker.has_crashed, worker.last_lines) == (not restart, ["boom"])


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize(("version", "level"), [("naive", RunOutcome.FAIL), ("idempotent", RunOutcome.PASS)])
async def test_chaos_run_fails_the_example_app_that_bills_twice_and_passes_the_idempotent_one(
    tmp_path: Path, version: str, level: RunOutcome
) -> None:
    _, found, _ = await short_runs.run(load(EXAMPLES / f"orders-{version}.yml"), tmp_path)
    assert found.level is level, found.reasons
    assert bool(re.search("was billed [2-9] times", " ".join(found.reasons))) is (level is RunOutcome.FAIL)
