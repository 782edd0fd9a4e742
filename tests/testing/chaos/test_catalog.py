"""Tests how ``raftmq chaos list`` and chaos/README.md group the experiments."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftmq.cli.main import build
from raftmq.testing.chaos import catalog, experiment

pytestmark = pytest.mark.extended

README = Path(__file__).parents[3] / "chaos/README.md"


def test_chaos_readme_lists_every_shipped_experiment_under_its_category() -> None:
    rows = re.findall(r"(?m)^- \*\*(.+?):\*\*(.*(?:\n  .*)*)", README.read_text().partition("## The experiments")[2])
    shipped = catalog.group_by_kind(experiment.load(path) for path in sorted(README.parent.glob("*.yml")))
    expected = {kind: sorted(one.name for one in members) for kind, members in shipped.items()}
    assert {kind: sorted(re.findall(r"`(.+?)`", names)) for kind, names in rows} == expected


def test_chaos_readme_shows_run_commands_for_exactly_the_five_starter_experiments() -> None:
    assert re.findall(r"(?m)^raftmq chaos run ([\w-]+)", README.read_text()) == list(catalog.FIRST)
    assert set(catalog.FIRST) <= set(experiment.available_experiments())


def test_chaos_list_shows_five_starter_experiments_first_and_prints_markup_literally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "chaos").mkdir()
    (tmp_path / "chaos/mine.yml").write_text("name: mine\nshows: '[/x] holds'\nfaults: [{fault: clock-jump, at: 1}]")
    first, _, rest = CliRunner().invoke(build(), ["chaos", "list"]).output.partition("\n\n")
    assert re.findall(r"[a-z]+(?:-[a-z]+)+", first) == list(catalog.FIRST)
    (clocks,) = (block for block in rest.split("\n\n") if block.startswith("Clocks"))
    assert "[/x] holds" in clocks
