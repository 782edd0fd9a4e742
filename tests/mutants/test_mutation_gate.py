"""A quick sample of the mutation gate, and the checks of all mutants that need no simulation."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.core.raft import membership
from tests.mutants import gate, machines
from tests.mutants.gate import ROOT, Found, Results, Unfit, files_of, search, told
from tests.mutants.report import table
from tests.mutants.table import Mutant, all_mutants

pytestmark = pytest.mark.extended

SAMPLE = (
    "answer-before-sync", "leader-counts-itself-unsynced", "commit-earlier-terms-by-counting", "majority-is-half",
    "leader-rewrites-its-log", "acknowledge-on-append",
)  # fmt: skip
"""Each falls within a few seeds: the search ends soon, whatever plans become."""
SEEDS = 20


@pytest.mark.parametrize("name", SAMPLE)
def test_simulator_catches_each_sample_mutant(name: str) -> None:
    tried, check = search(name, 0, SEEDS)
    assert check, f"{name} was not caught in {tried} seeds"


def _half(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(membership, "majority", lambda voters: len(voters) // 2)  # takes a number by now


def test_outdated_mutant_raises_an_error_instead_of_counting_as_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "all_mutants", lambda: {"old": Mutant("old", "consensus", "Half decide.", _half)})
    with pytest.raises(Unfit, match="has no len"):
        search("old", 0, 1)


def test_there_are_at_least_40_mutants_with_distinct_descriptions() -> None:
    mutants = all_mutants()
    assert len(mutants) >= 40
    assert len({mutant.what for mutant in mutants.values()}) == len(mutants)


def test_every_mutation_testing_patch_applies_to_the_current_code() -> None:
    for mutant in all_mutants().values():
        with pytest.MonkeyPatch.context() as patch:
            mutant.apply(patch)  # raises AttributeError after a rename


def test_every_test_that_a_mutant_names_exists() -> None:
    for mutant in all_mutants().values():
        if mutant.test:
            file, _, name = mutant.test.partition("::")
            assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8"), mutant.test


def test_mutation_testing_report_has_one_table_row_per_mutant() -> None:
    text = table([(mutant, Found(key="source")) for mutant in all_mutants().values()])
    assert [line.split("`")[1] for line in text.splitlines() if "`" in line] == list(all_mutants())


def test_cached_mutant_results_are_reused_only_for_the_same_code(tmp_path: Path) -> None:
    mutant = all_mutants()["forget-the-vote"]
    results = Results(tmp_path / "results.json")
    results.of(mutant, "one").tried = 30
    results.save()
    assert Results(tmp_path / "results.json").of(mutant, "one").tried == 30
    assert Results(tmp_path / "results.json").of(mutant, "two").tried == 0


def test_mutation_test_cache_key_changes_only_for_the_mutants_that_use_an_edited_helper(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mutant = all_mutants()["skip-deduplication"]
    other = all_mutants()["deleted-replicas-stay"]
    before = mutant.digest, other.digest

    def _decide(patch: object, deciding: object) -> None:
        """Another one."""

    monkeypatch.setattr(machines, "_decide", _decide)
    monkeypatch.setattr(_decide, "__module__", machines.__name__)
    assert mutant.digest != before[0]
    assert other.digest == before[1]


def test_dependencies_of_a_test_file_include_its_helpers_and_conftest() -> None:
    files = {str(file.relative_to(ROOT)) for file in files_of(ROOT / "tests/testing/history/test_group_properties.py")}
    assert {
        "tests/testing/history/test_group_properties.py",
        "tests/testing/history/group_lines.py",
        "tests/testing/history/events.py",
    } <= files
    assert "tests/conftest.py" in files


def test_invariant_name_is_extracted_from_its_failure_message() -> None:
    for name in ("R1 election safety", "L13 log start", "C2 topics", "Q3 no vanish", "O2 committed offsets only grow"):
        assert told(f"{name}: what was found") == name
