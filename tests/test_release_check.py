"""``make release-check`` runs everything once for the same code, and reports what failed or was skipped."""

from __future__ import annotations

import json
import subprocess
from functools import partial
from pathlib import Path

import pytest

from raftmq.cli.commands.testing.chaos import ChaosExitCode
from raftmq.testing.sim.seed_runner import Summary
from tools import release_check
from tools.release_check import ROOT, Result, find_units, hash_tree, run_slow_tests, run_units, summarize

pytestmark = pytest.mark.extended

SLOW_TESTS = """
import pytest
pytestmark = pytest.mark.slow
def test_good(): ...
def test_bad(): raise ValueError("a lost record")
def test_absent(): pytest.skip("no Java")
@pytest.mark.xfail
def test_known(): raise ValueError
"""


def test_all_parts_together_have_every_experiment_and_slow_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release_check, "find_slow_files", lambda: ["tests/cli/test_a.py"])
    experiments = {f"chaos/{path.stem}" for path in ROOT.glob("chaos/*.yml")}
    commands = {"chaos/failover", "chaos/restore", "chaos/tiering"}
    assert set(find_units([])) == {"mutants", "seeds", "slow/cli/test_a.py", *experiments, *commands}
    assert find_units(["mutants", "seeds", "slow", "chaos"]).keys() == find_units([]).keys()
    assert list(find_units(["chaos/kill-all", "slow/cli"])) == ["slow/cli/test_a.py", "chaos/kill-all"]
    with pytest.raises(SystemExit, match="chaos/typo"):
        find_units(["seeds", "chaos/typo"])


def test_resumed_check_runs_only_the_units_that_have_not_passed(tmp_path: Path) -> None:
    outcomes = {"good": Result(), "bad": Result(failed=["a lost record"]), "absent": Result(skipped=["no Java"])}
    runs: list[str] = []

    def run(name: str, directory: Path) -> Result:
        runs.append(name)
        return outcomes[name]

    units = {name: partial(run, name) for name in outcomes}
    assert run_units(units, tmp_path, lambda: True) == outcomes
    assert run_units(units, tmp_path, lambda: True) == outcomes
    assert runs == ["good", "bad", "absent", "bad", "absent"]
    assert summarize(outcomes).splitlines()[:2] == ["SKIPPED absent: no Java", "FAILED bad: a lost record"]


def test_result_is_discarded_if_the_code_changed_meanwhile(tmp_path: Path) -> None:
    with pytest.raises(SystemExit):
        run_units({"unit": lambda _: Result()}, tmp_path, lambda: False)
    failure = Result(failed=["it ran again"])
    assert run_units({"unit": lambda _: failure}, tmp_path, lambda: True) == {"unit": failure}


def test_digest_covers_uncommitted_files_but_not_ignored_ones(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("log\n")
    digests = [hash_tree(tmp_path)]
    for name, text in (("code.py", "1"), ("code.py", "2"), ("log", "3")):
        (tmp_path / name).write_text(text)
        digests.append(hash_tree(tmp_path))
    assert len(set(digests)) == 3
    assert digests[-1] == digests[-2]


def test_slow_unit_names_each_failed_and_skipped_test_with_its_reason(tmp_path: Path) -> None:
    file = tmp_path / "test_sample.py"
    file.write_text(SLOW_TESTS)
    expected = Result(failed=["test_bad: ValueError: a lost record"], skipped=["test_absent: no Java"])
    assert run_slow_tests(str(file), tmp_path) == expected
    assert run_slow_tests(str(tmp_path / "test_missing.py"), tmp_path).failed


@pytest.mark.parametrize(
    ("verdicts", "expected"),
    [
        (["INVALID", "PASS"], Result()),
        (["INVALID"] * 3, Result(failed=["INVALID in 3 attempts"])),
        (["FAIL"], Result(failed=["exit code 1"])),
        (["UNAVAILABLE"], Result(skipped=["UNAVAILABLE: no proxy"])),
    ],
)
def test_experiment_must_pass_and_only_an_invalid_one_is_retried(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, verdicts: list[str], expected: Result
) -> None:
    runs = iter((int(ChaosExitCode[verdict]), f"starting\n{verdict}: no proxy\n") for verdict in verdicts)
    monkeypatch.setattr(release_check, "run_module", lambda *_: next(runs))
    assert release_check.run_experiment(["run", "kill-all"], tmp_path) == expected
    assert list(runs) == []


def test_failed_seeds_and_missed_mutants_are_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(release_check, "run_module", lambda *_: (1, "caught  one: seed 3\nMISSED  two: not in 5\n"))
    assert release_check.run_mutants(tmp_path).failed == ["MISSED  two: not in 5"]
    assert release_check.run_seeds(tmp_path).failed == ["exit code 1"]
    (tmp_path / "sim.json").write_text(json.dumps(Summary("source", failures={7: "a lost record"}).as_json()))
    assert release_check.run_seeds(tmp_path).failed == ["seed 7: a lost record"]
