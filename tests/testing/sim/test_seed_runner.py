"""Tests that the results of seed batches survive an interruption, accumulate, and never count a seed twice."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftmq.cli.commands.testing import sim as command
from raftmq.cli.main import build
from raftmq.testing.sim import seed_runner
from raftmq.testing.sim.seed_runner import Results, run_batch
from raftmq.testing.sim.simulation import Result

pytestmark = pytest.mark.extended


def _result(seed: int, error: str = "") -> Result:
    return Result(seed, f"{seed:016x}", 1_000, 2_500, error, faults=Counter(kill=2), states=Counter(elections=3))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "deep" / "sim.json"


def test_simulation_results_file_merges_seed_batches_and_counts_a_repeated_seed_once(file: Path) -> None:
    first = Results(file, "one")
    second = Results(file, "one")
    for seed in (0, 1, 2, 7):
        first.add(_result(seed), 0.25)
    first.write()
    for seed in (2, 3):
        second.add(_result(seed), 0.25)
    second.write()
    recorded = first.write()
    assert recorded.clean == {0, 1, 2, 3, 7}
    assert recorded.as_json() == Results(file, "one").read().as_json()
    assert (recorded.seeds, recorded.events, recorded.cpu_s) == (5, 5_000, 1.25)
    assert recorded.virtual_ms == 12_500
    assert (recorded.faults, recorded.states) == (Counter(kill=10), Counter(elections=15))
    assert json.loads(file.read_text())["clean_seeds"] == [[0, 3], [7, 7]]
    assert recorded.next_seeds(4) == [4, 5, 6, 8]


def test_simulator_code_fingerprint_covers_every_module_that_a_simulation_imports() -> None:
    program = (
        "import sys; from raftmq.testing.sim.seed_runner import run_seed; run_seed(1);"
        "print(*(one.__file__ for name, one in sys.modules.items() if name.partition('.')[0] == 'raftmq'), sep='\\n')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    files = {Path(line) for line in done.stdout.splitlines()}
    assert len(files) > 100
    assert files - set(seed_runner.simulated_source_files()) == set()


def test_saved_simulation_results_are_discarded_when_the_code_changes(file: Path) -> None:
    old = Results(file, "one")
    old.add(_result(0), 0.25)
    old.write()
    new = Results(file, "another")
    assert new.read().clean == set()
    new.add(_result(5), 0.25)
    assert new.write().clean == {5}


def test_simulation_seed_stays_recorded_as_failed_after_a_passing_rerun(file: Path) -> None:
    batch_file = Results(file, "one")
    batch_file.add(_result(3, "R1 does not hold"), 0.25)
    batch_file.write()
    batch_file.add(_result(3), 0.25)
    recorded = batch_file.write()
    assert recorded.failures == {3: "R1 does not hold"}
    assert recorded.clean == set()
    assert recorded.next_seeds(4) == [0, 1, 2, 4]


def test_seed_results_are_saved_periodically_during_a_batch(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seed_runner, "WRITE_EVERY_S", 0.0)
    Results(file, "one").add(_result(4), 0.25)
    assert Results(file, "one").read().clean == {4}


def _fail_to_write(path: Path, target: Path) -> Path:
    raise OSError("the power is gone")


def test_failed_write_leaves_the_seed_results_file_intact(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mine = Results(file, "one")
    mine.add(_result(0), 0.25)
    mine.write()
    mine.add(_result(1), 0.25)
    with monkeypatch.context() as patched:
        patched.setattr(Path, "replace", _fail_to_write)
        with pytest.raises(OSError, match="power"):
            mine.write()
    assert Results(file, "one").read().clean == {0}
    assert mine.write().clean == {0, 1}, "nothing was forgotten"


class Seeds:
    """A fake batch runner that records its seeds. The seed ``fails`` fails, and Ctrl-C is pressed at the
    seed ``at``."""

    def __init__(self, fails: int | None = None, at: int | None = None) -> None:
        self.ran: list[int] = []
        self._fails = fails
        self._at = at

    def __call__(self, seeds: Sequence[int], jobs: int) -> Iterator[tuple[Result, float]]:
        for seed in seeds:
            self.ran.append(seed)
            if seed == self._at:
                signal.raise_signal(signal.SIGINT)
            yield _result(seed, "R1 does not hold" if seed == self._fails else ""), 0.25


def _sim(monkeypatch: pytest.MonkeyPatch, seeds: Seeds, *arguments: str) -> tuple[int, dict[str, object]]:
    monkeypatch.setattr(command, "run_batch", seeds)
    done = CliRunner().invoke(build(["sim"]), ["sim", "--json", *arguments], catch_exceptions=False)
    return done.exit_code, json.loads(done.stdout)


def test_interrupted_simulator_resumes_with_the_remaining_seeds(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = signal.getsignal(signal.SIGINT)
    first = Seeds(at=3)
    second = Seeds()
    third = Seeds()
    arguments = "--seeds", "10", "--resume", "--results", str(file)
    code, report = _sim(monkeypatch, first, *arguments)
    assert (code, report["clean"], report["seeds"]) == (130, 4, 4)
    assert signal.getsignal(signal.SIGINT) is before
    code, report = _sim(monkeypatch, second, *arguments)
    assert (code, report["clean"], report["seeds"], report["faults"]) == (0, 10, 10, {"kill": 20})
    assert first.ran + second.ran == list(range(10))
    code, report = _sim(monkeypatch, third, *arguments)
    assert (code, report["clean"], third.ran) == (0, 10, [])


def test_simulator_without_a_start_seed_picks_seeds_that_have_not_run_yet(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _sim(monkeypatch, Seeds(), "--seeds", "3", "--start", "2", "--results", str(file))
    following = Seeds()
    again = Seeds()
    code, report = _sim(monkeypatch, following, "--seeds", "4", "--results", str(file))
    assert following.ran == [0, 1, 5, 6]
    assert (code, report["clean"], report["seeds"]) == (0, 7, 4)
    code, report = _sim(monkeypatch, again, "--seeds", "2", "--start", "5", "--results", str(file))
    assert (again.ran, report["clean"]) == ([5, 6], 7)


def test_resumed_seed_batch_reports_earlier_failures(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = "--seeds", "4", "--resume", "--results", str(file)
    code, report = _sim(monkeypatch, Seeds(fails=1), *arguments)
    assert (code, report["clean"]) == (1, 3)
    code, report = _sim(monkeypatch, Seeds(), *arguments)
    assert (code, report["failed"]) == (1, [{"seed": 1, "error": "R1 does not hold"}])


def test_simulation_seeds_give_the_same_trace_hashes_when_run_in_parallel_or_serially(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(seed_runner, "SEEDS_A_PROCESS", 1)
    alone = {result.seed: result.digest for result, _ in run_batch(range(3), 1)}
    many = {result.seed: result.digest for result, _ in run_batch(range(3), 2)}
    assert alone == many
