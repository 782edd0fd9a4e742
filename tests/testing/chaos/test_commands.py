"""Tests the exit codes and output of ``raftmq chaos``."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from typer.testing import CliRunner

from raftmq.cli.main import build
from raftmq.testing.chaos.experiment import find_experiment_file, load, parse
from raftmq.testing.chaos.verdict import REPORT_FILE, VERDICT_FILE
from tests.support.chaos.verdict import write_run_directory
from tests.testing.history.events import final, good

pytestmark = pytest.mark.extended

runner = CliRunner()


def test_chaos_check_writes_the_verdict_and_report_of_a_recorded_run(tmp_path: Path) -> None:
    done = runner.invoke(build(), ["chaos", "check", str(write_run_directory(tmp_path, *good()))])
    assert done.exit_code == 0, done.output
    assert "x: PASS" in done.output
    assert json.loads((tmp_path / VERDICT_FILE).read_text())["level"] == "PASS"
    assert "PASS" in (tmp_path / REPORT_FILE).read_text()


def test_chaos_check_exits_with_1_and_evidence_on_a_violation(tmp_path: Path) -> None:
    done = runner.invoke(
        build(), ["chaos", "check", str(write_run_directory(tmp_path, *good(), final(99, offset=7))), "--json"]
    )
    assert done.exit_code == 1
    report = json.loads(done.stdout)
    assert report["level"] == "FAIL"
    assert "no-phantom: records/0 offset 7: value 99 was never sent" in report["reasons"]


def test_chaos_check_exits_with_5_if_a_fault_did_not_fire(tmp_path: Path) -> None:
    done = runner.invoke(build(), ["chaos", "check", str(write_run_directory(tmp_path, *good(), fired=False))])
    assert done.exit_code == 5
    assert ", did not fire: " in done.output


@pytest.mark.parametrize(
    "arguments",
    [
        ["check", "{folder}"],
        ["run", "no-such-experiment"],
        ["run", "{folder}/none.yml"],
        ["run", "kill-leader", "--duration", "2"],
        ["run", "kill-leader", "--rate", "fast"],
        ["run", "examples/chaos/orders-naive.yml", "--rate", "max"],
        ["run", "mixed", "--previous-release", "{folder}/raftmq"],
        ["run", "kill-leader", "--previous-release", "/bin/sh"],
    ],
)
def test_chaos_command_exits_with_2_on_a_usage_error(tmp_path: Path, arguments: list[str]) -> None:
    done = runner.invoke(build(), ["chaos", *(argument.format(folder=tmp_path) for argument in arguments)])
    assert done.exit_code == 2, done.output


@pytest.mark.parametrize("name", ["ring", "moving-replicas", "drained-node"])
def test_chaos_run_rejects_a_config_with_too_few_nodes(tmp_path: Path, name: str) -> None:
    done = runner.invoke(build(), ["chaos", "run", name, "--config", "cluster.yml", "--directory", str(tmp_path / "r")])
    assert done.exit_code == 2, done.output
    assert "to have an effect; this cluster has 3" in " ".join(done.output.split())
    assert not (tmp_path / "r").exists()


def test_chaos_run_rejects_an_existing_output_directory(tmp_path: Path) -> None:
    done = runner.invoke(build(), ["chaos", "run", "kill-leader", "--directory", str(tmp_path)])
    assert done.exit_code == 2
    assert "already exists" in done.output


def test_chaos_list_includes_the_shipped_experiments() -> None:
    done = runner.invoke(build(), ["chaos", "list", "--json"])
    assert done.exit_code == 0
    names = [listed["name"] for listed in json.loads(done.stdout)]
    assert {"kill-leader", "isolate-leader", "power-cut"} <= set(names)


def test_makefile_chaos_target_lists_only_experiments_that_exist() -> None:
    text = Path("Makefile").read_text().partition("CHAOS ?= ")[2].partition("\n\n")[0]
    names = text.replace("\\\n", " ").split()
    assert len(names) >= 19
    assert [name for name in names if not find_experiment_file(name).exists()] == []


@pytest.mark.parametrize("command", [["run"], ["check"], []])
def test_chaos_help_mentions_the_invalid_and_unavailable_verdicts(command: list[str]) -> None:
    done = runner.invoke(build(), ["chaos", *command, "--help"])
    assert "UNAVAILABLE" in done.output
    assert "INVALID" in done.output


@pytest.mark.parametrize("options", [[], ["--application"]])
def test_chaos_new_writes_a_valid_experiment_and_its_schema(tmp_path: Path, options: list[str]) -> None:
    file = tmp_path / "chaos" / "2024.yml"
    done = runner.invoke(build(), ["chaos", "new", str(file), *options])
    assert done.exit_code == 0, done.output
    assert (load(file).name, load(file).application is not None) == ("2024", bool(options))
    with_examples = re.sub(r"(?m)^( +)# (- \{|(?:setup|env|groups): )", r"\1\2", file.read_text())
    assert len(parse(with_examples, source="x").faults) == len(load(file).faults) + 2

    schema = json.loads(file.with_name(file.read_text().partition("$schema=")[2].split()[0]).read_text())
    assert schema == json.loads(runner.invoke(build(), ["chaos", "schema"]).stdout)
    number, text = schema["properties"]["duration"]["anyOf"]
    assert number["type"] == "number"
    assert re.search(text["pattern"], "1.5m")

    again = runner.invoke(build(), ["chaos", "new", str(file)])
    assert again.exit_code == 2
    assert (load(file).application is not None) == bool(options)


@pytest.mark.parametrize(
    ("more", "fault", "results"),
    [
        ([], {}, {}),
        ([final(99, offset=7)], {}, {"verdict": "failure", "no-phantom": "failure"}),
        ([], {"fired": False, "error": "\x1b[31m<no>"}, {"verdict": "error", "fault 1: kill node 1": "error"}),
    ],
)
def test_chaos_check_writes_failures_and_errors_as_junit_xml(
    tmp_path: Path, more: list[Any], fault: dict[str, Any], results: dict[str, str]
) -> None:
    file = tmp_path / "out" / "junit.xml"
    runner.invoke(
        build(), ["chaos", "check", str(write_run_directory(tmp_path, *good(), *more, **fault)), "--junit", str(file)]
    )
    (suite,) = ElementTree.parse(file).getroot()
    found = {case.attrib["name"]: result.tag for case in suite for result in case}
    assert results.items() <= found.items()
    assert bool(found) == bool(results)
    assert int(suite.attrib["failures"]) + int(suite.attrib["errors"]) == len(found)


def test_chaos_run_rejects_a_toxiproxy_path_that_does_not_exist(tmp_path: Path) -> None:
    arguments = ["chaos", "run", "isolate-leader", "--directory", str(tmp_path / "run")]
    result = CliRunner().invoke(build(), arguments, env={"TOXIPROXY_BIN": "/nowhere/server"})
    assert result.exit_code == 2
    assert "/nowhere/server" in result.output
    assert not (tmp_path / "run").exists()
