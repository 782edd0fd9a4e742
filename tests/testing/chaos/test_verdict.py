"""PASS has to be earned."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.chaos.experiment import Experiment, StoragePlan, parse
from raftmq.testing.chaos.verdict import (
    Level,
    Verdict,
    judge,
    judge_folder,
)
from raftmq.testing.history.history import RESTORED, SOURCE, STANDBY
from raftmq.testing.history.jsonl_recorder import of
from tests.support.chaos.verdict import FIRED, TEXT, write_run_directory
from tests.testing.history.events import Events, final, good, history, send
from tests.testing.history.storage_lines import RETAINED, bulk, contents, storage_samples


def verdict(*parts: Events, text: str = "", **fault: Any) -> Verdict:
    return judge(parse(TEXT + text, source="x"), of(history(*parts)), [FIRED | fault])


def test_pass() -> None:
    found = verdict(*good())
    assert (found.level, found.reasons) == (Level.PASS, ())
    assert found.figures["acknowledged"] == 4


def test_a_violated_property_fails_it_with_the_first_evidence() -> None:
    found = verdict(*good(), send(9, 99, t=1, until=2, outcome="fail"), final(99, offset=7))
    assert found.level is Level.FAIL
    assert any(reason.startswith("no-phantom: records/0 offset 7: value 99") for reason in found.reasons)


def test_a_violation_counts_where_the_experiment_does_not_name_the_property() -> None:
    found = verdict(*good(), send(9, 98, 99, t=1, until=2, outcome="info"), final(98, offset=7))
    assert "batch-atomicity" not in parse(TEXT, source="x").checks
    assert any(reason.startswith("batch-atomicity") for reason in found.reasons)


def test_acknowledged_records_may_go_only_where_the_topic_has_a_limit() -> None:
    parts = [part for part in good() if part[0]["f"] not in ("final", "end")]
    parts += [final(13, offset=3, start=3, end=5), [{"t": 902, "f": "final", "partition": "records/0", "offset": 4,
                                                     "epoch": 2, "values": [15]}]]  # fmt: skip
    assert verdict(*parts, text="cluster: {retention_bytes: 100}").level is Level.PASS
    found = verdict(*parts)
    assert found.level is Level.FAIL
    assert [reason.partition(":")[0] for reason in found.reasons] == ["no-lost-write", "no-dirty-read", "log-start"]


def test_a_fault_that_did_not_fire_makes_it_invalid() -> None:
    found = verdict(*good(), fired=False)
    assert found.level is Level.INVALID
    assert found.reasons[0] == "kill node 1, at 0.1 s, did not fire: it had no measurable effect"


@pytest.mark.parametrize(
    ("fired", "repeat_of", "level"),
    [(3, 0, Level.PASS), (2, 0, Level.INVALID), (3, 1, Level.INVALID), (3, None, Level.INVALID)],
)
def test_a_repeating_fault_may_miss_if_enough_of_its_own_occurrences_fired(
    fired: int, repeat_of: int | None, level: Level
) -> None:
    plan = parse(TEXT, source="x")
    plan = plan.model_copy(update={"minimum": plan.minimum.model_copy(update={"repeats_fired": 0.75})})
    faults = [FIRED | {"repeat_of": 0}] * fired + [FIRED | {"repeat_of": repeat_of, "fired": False}]
    assert judge(plan, of(history(*good())), faults).level is level
    assert judge(parse(TEXT, source="x"), of(history(*good())), faults).level is Level.INVALID


def test_what_a_node_must_never_do_fails_it() -> None:
    assert verdict(*good(), violation="it served").reasons == ("kill node 1: it served",)


def test_what_no_operation_shows_fails_it() -> None:
    found = verdict(*good(), [{"t": 999, "f": "amiss", "message": "node 2 exited unexpectedly"}])
    assert (found.level, found.reasons) == (Level.FAIL, ("node 2 exited unexpectedly",))


def test_too_few_operations_make_it_invalid() -> None:
    found = judge(
        parse("name: x\nshows: y\nminimum: {acknowledged: 5, polled: 5, faults: 0}", source="x"),
        of(history(*good())),
        [],
    )
    assert found.level is Level.INVALID
    assert found.reasons == ("only 4 records acknowledged; a valid run needs at least 5",)


def test_a_property_without_anything_to_examine_makes_it_invalid() -> None:
    found = verdict(*good(), text="checks: [topics]")
    assert (found.level, found.reasons) == (Level.INVALID, ("there was nothing to examine for topics",))


def storage_verdict(*held: Events, **figures: Any) -> Verdict:
    plan = parse(TEXT, source="x").model_copy(update={"storage": StoragePlan()})
    done = {"t": 991, "f": "storage", "filled_bytes": 64 << 20, "tiered_bytes": [1, 1], "restore_points": 1} | figures
    held = held or tuple(map(contents, (SOURCE, RESTORED, STANDBY)))
    return judge(plan, of(history(*good(), bulk(), storage_samples(), *held, [done])), [FIRED])


def test_storage_features_that_all_worked_pass() -> None:
    found = storage_verdict()
    assert (found.level, found.reasons) == (Level.PASS, ())
    assert {"retention", "restore", "promotion"} <= {one.name for one in found.judged if one.examined}


@pytest.mark.parametrize(
    ("figures", "subject"),
    [
        ({"filled_bytes": (64 << 20) - 1}, "fill"),
        ({"tiered_bytes": [1, 0]}, "tiered"),
        ({"restore_points": 0}, "backup"),
    ],
)
def test_a_storage_feature_that_did_nothing_makes_it_invalid(figures: dict[str, Any], subject: str) -> None:
    found = storage_verdict(**figures)
    assert found.level is Level.INVALID
    assert [subject in reason for reason in found.reasons] == [True]


@pytest.mark.parametrize(
    ("held", "subject"),
    [
        ((contents(SOURCE), contents(STANDBY)), "restore"),
        ((contents(SOURCE), contents(RESTORED)), "promotion"),
        ((contents(SOURCE, retained={0: 100, 1: 101} | RETAINED), contents(RESTORED), contents(STANDBY)), "retention"),
    ],
)
def test_a_missing_copy_or_idle_retention_makes_it_invalid(held: tuple[Events, ...], subject: str) -> None:
    found = storage_verdict(*held)
    assert found.level is Level.INVALID
    assert [subject in reason for reason in found.reasons] == [True]


def test_a_violation_outweighs_what_is_missing() -> None:
    assert verdict(*good(), final(99, offset=7), fired=False).level is Level.FAIL


def test_a_folder_is_judged_again_as_it_was(tmp_path: Path) -> None:
    found, _ = judge_folder(write_run_directory(tmp_path, *good()))
    assert found == verdict(*good())


def test_a_verdict_can_be_written(tmp_path: Path) -> None:
    found, _ = judge_folder(write_run_directory(tmp_path, *good()))
    content = json.loads(json.dumps(found.as_json()))
    assert content["level"] == "PASS"
    assert {one["name"] for one in content["judged"]} == set(Experiment.model_fields["checks"].default)
