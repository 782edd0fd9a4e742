"""Tests that a chaos run ends in a verdict even if it is aborted."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from rich.console import Console
from typer.testing import CliRunner

from raftmq.cli.local_cluster import LocalCluster
from raftmq.cli.main import build
from raftmq.errors import NotReady
from raftmq.testing.chaos import engine
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.experiment import FaultOccurrence, parse
from raftmq.testing.chaos.fault_scheduler import CALM_S, FaultScheduler
from raftmq.testing.chaos.fault_schema import Kill
from raftmq.testing.chaos.fault_targets import RunContext
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.report import page
from raftmq.testing.chaos.verdict import FAULTS_FILE, REPORT_FILE, VERDICT_FILE, RunOutcome, Verdict, judge_folder
from raftmq.testing.history.jsonl_recorder import Recorder
from raftmq.testing.load.tasks import run_in_background
from tests.testing.chaos import fake_run_context

pytestmark = pytest.mark.extended

PLAN = parse("name: x\nshows: y\nduration: 1\nfaults: [{fault: kill, at: 0.1, lasts: 0.1}]", source="x")


class NoTopics:
    def __init__(self) -> None:
        self.admin = self

    async def create_topic(self, *_arguments: Any, **_named: Any) -> None:
        raise NotReady("no controller")


@pytest.fixture
def broken(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Start a fake cluster on which creating the topic fails."""
    monkeypatch.setattr(engine, "_mount_disks", lambda *_: "no root")

    async def come_up(_plan: Any, settings: Settings, _means: Any, _view: Any, stack: AsyncExitStack) -> RunContext:
        return await stack.enter_async_context(world(settings.folder))

    @asynccontextmanager
    async def world(folder: Path) -> AsyncIterator[RunContext]:
        async with fake_run_context.run_context(folder, proxied=False) as (run_context, _):
            run_context.admin = NoTopics()  # type: ignore[assignment]
            yield run_context

    monkeypatch.setattr(engine, "start_cluster", come_up)


async def run(folder: Path) -> Verdict:
    view = ProgressView(Console(file=io.StringIO()), "x")
    verdict, events = await engine.run(PLAN, Settings(folder, 1, "python", LocalCluster), view)
    page.write(folder / REPORT_FILE, PLAN, verdict, events, seed=1)
    return verdict


async def test_aborted_chaos_run_is_invalid_and_still_gets_a_report(broken: None, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    verdict = await run(folder)
    assert verdict.level is RunOutcome.INVALID
    assert verdict.reasons == ("the run was aborted: NotReady: no controller",)
    assert json.loads((folder / VERDICT_FILE).read_text())["level"] == "INVALID"
    assert "the run was aborted: NotReady: no controller" in (folder / REPORT_FILE).read_text()
    assert (folder / FAULTS_FILE).read_text() == ""
    again, _ = judge_folder(folder)
    assert again == verdict


async def test_checking_a_saved_chaos_run_with_a_truncated_history_fails(broken: None, tmp_path: Path) -> None:
    await run(tmp_path / "run")
    (tmp_path / "run/history.jsonl").write_text("")
    with pytest.raises(ValueError, match=r"history\.jsonl is incomplete"):
        judge_folder(tmp_path / "run")


async def test_interrupted_chaos_run_is_judged_invalid(
    broken: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    reached = asyncio.Event()

    async def wait(*_arguments: Any, **_named: Any) -> None:
        reached.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(NoTopics, "create_topic", wait)
    running = asyncio.create_task(run(tmp_path / "run"))
    await reached.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    verdict, _ = judge_folder(tmp_path / "run")
    assert (verdict.level, verdict.reasons) == (RunOutcome.INVALID, ("the run was interrupted",))


async def test_failed_cleanup_after_a_chaos_run_makes_the_verdict_invalid_and_is_given_as_a_reason(
    broken: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def mount(_experiment: Any, _built: Any, stack: AsyncExitStack) -> str:
        stack.callback(lambda: (tmp_path / "nowhere").rmdir())
        return ""

    monkeypatch.setattr(engine, "_mount_disks", mount)
    verdict = await run(tmp_path / "run")
    assert verdict.level is RunOutcome.INVALID
    assert verdict.reasons[1].startswith("cleanup after the run failed: FileNotFoundError")


async def test_exception_in_a_history_checker_makes_the_chaos_verdict_invalid(
    broken: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def wrong(*_arguments: Any) -> Verdict:
        raise ZeroDivisionError("a check with a bug")

    monkeypatch.setattr(engine, "judge", wrong)
    verdict = await run(tmp_path / "run")
    assert verdict.level is RunOutcome.INVALID
    assert verdict.reasons == ("the history could not be checked: ZeroDivisionError: a check with a bug",)


def test_aborted_chaos_run_exits_with_5_and_leaves_a_report(broken: None, tmp_path: Path) -> None:
    file = tmp_path / "x.yml"
    file.write_text("name: x\nshows: y\nfaults: [{fault: kill, at: 1}]\n")
    done = CliRunner().invoke(build(), ["chaos", "run", str(file), "--directory", str(tmp_path / "run")])
    assert done.exit_code == 5, done.output
    assert "the run was aborted: NotReady: no controller" in done.output
    assert (tmp_path / "run" / REPORT_FILE).exists()


@pytest.mark.parametrize(("one_at_a_time", "order"), [(True, "kill start wait"), (False, "kill kill start")])
async def test_chaos_faults_run_concurrently_unless_the_experiment_sets_one_at_a_time(
    tmp_path: Path, one_at_a_time: bool, order: str
) -> None:
    plan = parse(
        f"name: x\nshows: y\none_at_a_time: {one_at_a_time}\nfaults: [{{fault: kill, at: 0, lasts: 0}}]", source="x"
    )
    async with fake_run_context.run_context(tmp_path) as (run_context, done):
        run_context.processes.pid = lambda node: None if done else 1  # type: ignore[method-assign]
        run = FaultScheduler(
            plan, 1, run_context, Recorder(tmp_path / "history"), ProgressView(Console(quiet=True), "x"), []
        )
        occurrence = FaultOccurrence(0, 0, Kill(fault="kill", at=0, target=1))
        began = asyncio.get_running_loop().time()
        await asyncio.gather(*(run._run_occurrence(occurrence, began) for _ in range(2)))
    assert [step.split()[0] for step in done[:3]] == order.split()


@pytest.mark.parametrize(("outcomes", "runs"), [([True] * 9, 3), ([True, False] + [True] * 9, 2)])
async def test_repeating_chaos_fault_stops_after_the_required_number_of_hits_or_its_first_miss(
    tmp_path: Path, outcomes: list[bool], runs: int
) -> None:
    repeat = "{end: 9, lasts: [1, 1], pause: [0, 0.001], hits: 3}"
    plan = parse(f"name: x\nshows: y\nfaults: [{{fault: kill, target: 1, repeat: {repeat}}}]", source="x")
    async with fake_run_context.run_context(tmp_path) as (run_context, _):
        run = FaultScheduler(
            plan, 1, run_context, Recorder(tmp_path / "history"), ProgressView(Console(quiet=True), "x"), []
        )

        async def run_fault(*_: object) -> None:
            run.log.append({"repeat_of": 0, "fired": outcomes[len(run.log)]})

        run._run_fault = run_fault  # type: ignore[method-assign]
        await run._repeat_missed_faults()
    assert len(run.log) == runs


async def test_missed_faults_are_not_repeated_after_the_application_has_crashed() -> None:
    repeat = "{end: 9, lasts: [1, 1], pause: [0, 0.001], hits: 3}"
    plan = parse(f"name: x\nshows: y\nfaults: [{{fault: kill, target: 1, repeat: {repeat}}}]", source="x")
    run = FaultScheduler(
        plan, 1, SimpleNamespace(application=SimpleNamespace(crashed_process="shop.1")), None, None, []
    )
    run._run_fault = mock.AsyncMock(side_effect=AssertionError("a fault was repeated"))
    await run._repeat_missed_faults()


@pytest.mark.parametrize(("also", "paused"), [("[growth]", [4, 8]), ("[]", [])])
async def test_faults_that_take_turns_leave_regular_gaps_for_the_samples_of_growth(monkeypatch, also, paused):
    plan = parse(f"name: x\nshows: y\none_at_a_time: true\nalso: {also}\nfaults: [{{fault: kill, at: 0}}]", source="x")
    clock = SimpleNamespace(now_us=0)
    run_context = SimpleNamespace(processes=mock.AsyncMock())
    run = FaultScheduler(plan, 1, run_context, clock, None, [])

    async def sleep(seconds):
        clock.now_us += max(0, round(seconds * 1e6))

    async def run_fault(*_):
        run.log.append({"injected_s": clock.now_us / 1e6, "healed_s": clock.now_us / 1e6 + 25})
        await sleep(25 + 1)

    run._run_fault = run_fault
    monkeypatch.setattr(asyncio, "sleep", sleep)
    for _ in range(10):
        await run._run_occurrence(FaultOccurrence(0, 0, plan.faults[0]), began=0)
    gaps = [after["injected_s"] - before["healed_s"] for before, after in pairwise(run.log)]
    assert gaps == [CALM_S if number in paused else 1 for number in range(1, 10)]


@pytest.mark.parametrize(
    ("status", "error", "active", "restarts"),
    [
        (75, errno.ENOSPC, {}, 1),
        (75, errno.ENOSPC, {0: "full"}, 0),
        (75, errno.EMFILE, {}, 0),
        (70, errno.ENOSPC, {}, 0),
    ],
)
async def test_node_that_stops_for_a_full_disk_after_the_fault_is_restarted(tmp_path, status, error, active, restarts):
    plan = parse("name: x\nshows: y\nfaults: [{fault: disk-full, at: 1}]", source="x")
    (log := tmp_path / "log").write_text(f"a write failed: {os.strerror(error)}\n")
    processes = SimpleNamespace(nodes=[1], exit_status=lambda _: status, log_file=lambda _: log, start=mock.AsyncMock())
    run = engine._ExperimentRun(
        plan, None, SimpleNamespace(processes=processes), None, SimpleNamespace(active=active), []
    )
    async with run_in_background(run._node_restart_loops()):
        await asyncio.sleep(0)
    assert processes.start.await_count == restarts


@pytest.mark.parametrize("waits", [True, False])
async def test_run_names_a_fault_that_waits_long_for_its_moment(tmp_path, monkeypatch, waits):
    plan = parse("name: x\nshows: y\nfaults: [{fault: kill, at: 0, lasts: 0}]", source="x")
    notes = []
    monkeypatch.setattr("raftmq.testing.chaos.fault_scheduler.SILENT_WAIT_S", 0)

    async def wait_until_due(_fault):
        while waits and not notes:  # noqa: ASYNC110  the note comes from a timer
            await asyncio.sleep(0)

    monkeypatch.setattr("raftmq.testing.chaos.faults.base.Fault.wait_for_target", wait_until_due)
    async with fake_run_context.run_context(tmp_path) as (run_context, _):
        view = ProgressView(Console(quiet=True), "x")
        view.show_event = notes.append
        await FaultScheduler(plan, 1, run_context, Recorder(tmp_path / "history"), view, [])._run_fault(
            plan.faults[0], 0
        )
    assert len(notes) == 2 + waits  # the others report the injection and the healing


async def test_repeating_chaos_fault_delayed_past_its_end_time_still_runs_exactly_once(tmp_path: Path) -> None:
    repeat = "{end: 9, lasts: [1, 1], pause: [1, 1]}"
    text = f"name: x\nshows: y\none_at_a_time: true\nfaults: [{{fault: kill, target: 1, repeat: {repeat}}}]"
    plan = parse(text, source="x")
    async with fake_run_context.run_context(tmp_path) as (run_context, _):
        run = FaultScheduler(
            plan, 1, run_context, Recorder(tmp_path / "history"), ProgressView(Console(quiet=True), "x"), []
        )
        for _attempt in range(2):
            await run._run_occurrence(
                FaultOccurrence(0, 0, plan.faults[0]), began=asyncio.get_running_loop().time() - 60
            )
    (entry,) = run.log
    assert entry["began_late_s"] >= 60


@pytest.mark.usefixtures("broken")
@pytest.mark.parametrize(("duration", "warns"), [(5, True), (600, False)])
async def test_run_says_before_its_load_if_it_is_too_short_to_check_growth(tmp_path, duration, warns):
    plan = PLAN.model_copy(update={"also": ("growth",), "duration": duration})
    notes = io.StringIO()
    await engine.run(
        plan, Settings(tmp_path / "run", 1, "python", LocalCluster), ProgressView(Console(file=notes), "x")
    )
    assert ("growth" in notes.getvalue()) is warns
