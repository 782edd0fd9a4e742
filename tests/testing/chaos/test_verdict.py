"""Tests when a run's verdict is PASS, FAIL or INVALID."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.chaos.experiment import Experiment, StoragePlan, parse
from raftmq.testing.chaos.verdict import (
    RunOutcome,
    Verdict,
    judge,
    judge_folder,
)
from raftmq.testing.history.history import RESTORED, SOURCE, STANDBY
from raftmq.testing.history.jsonl_recorder import history_from_events
from tests.support.chaos.verdict import FIRED, TEXT, write_run_directory
from tests.testing.history.events import Events, final, good, history, send
from tests.testing.history.storage_lines import RETAINED, bulk, contents, storage_samples


def verdict(*parts: Events, text: str = "", **fault: Any) -> Verdict:
    return judge(parse(TEXT + text, source="x"), history_from_events(history(*parts)), [FIRED | fault])


def test_chaos_run_without_violations_gets_a_pass_verdict_and_counts_its_acks() -> None:
    found = verdict(*good())
    assert (found.level, found.reasons) == (RunOutcome.PASS, ())
    assert found.figures["acknowledged"] == 4


def test_violated_property_fails_the_run_with_its_evidence() -> None:
    found = verdict(*good(), send(9, 99, t=1, until=2, outcome="fail"), final(99, offset=7))
    assert found.level is RunOutcome.FAIL
    assert any(reason.startswith("no-phantom: records/0 offset 7: value 99") for reason in found.reasons)


def test_chaos_run_fails_on_a_violation_even_if_the_experiment_does_not_list_that_check() -> None:
    found = verdict(*good(), send(9, 98, 99, t=1, until=2, outcome="info"), final(98, offset=7))
    assert "batch-atomicity" not in parse(TEXT, source="x").checks
    assert any(reason.startswith("batch-atomicity") for reason in found.reasons)


def test_chaos_run_fails_on_trimmed_records_unless_retention_is_configured() -> None:
    parts = [part for part in good() if part[0]["f"] not in ("final", "end")]
    parts += [final(13, offset=3, start=3, end=5), [{"t": 902, "f": "final", "partition": "records/0", "offset": 4,
                                                     "epoch": 2, "values": [15]}]]  # fmt: skip
    assert verdict(*parts, text="cluster: {retention_bytes: 100}").level is RunOutcome.PASS
    found = verdict(*parts)
    assert found.level is RunOutcome.FAIL
    assert [reason.partition(":")[0] for reason in found.reasons] == ["no-lost-write", "no-dirty-read", "log-start"]


def test_chaos_run_is_invalid_if_a_fault_had_no_measurable_effect() -> None:
    found = verdict(*good(), fired=False)
    assert found.level is RunOutcome.INVALID
    assert found.reasons[0] == "kill node 1, at 0.1 s, did not fire: it had no measurable effect"


@pytest.mark.parametrize(
    ("fired", "repeat_of", "level"),
    [(3, 0, RunOutcome.PASS), (2, 0, RunOutcome.INVALID), (3, 1, RunOutcome.INVALID), (3, None, RunOutcome.INVALID)],
)
def test_chaos_run_stays_valid_if_enough_repetitions_of_a_fault_took_effect(
    fired: int, repeat_of: int | None, level: RunOutcome
) -> None:
    plan = parse(TEXT, source="x")
    plan = plan.model_copy(update={"minimum": plan.minimum.model_copy(update={"repeats_fired": 0.75})})
    faults = [FIRED | {"repeat_of": 0}] * fired + [FIRED | {"repeat_of": repeat_of, "fired": False}]
    assert judge(plan, history_from_events(history(*good())), faults).level is level
    assert judge(parse(TEXT, source="x"), history_from_events(history(*good())), faults).level is RunOutcome.INVALID


def test_chaos_run_fails_if_a_fault_observes_a_violation_while_it_is_injected() -> None:
    assert verdict(*good(), violation="it served").reasons == ("kill node 1: it served",)


def test_unexpected_node_exit_fails_the_run() -> None:
    found = verdict(*good(), [{"t": 999, "f": "amiss", "message": "node 2 exited unexpectedly"}])
    assert (found.level, found.reasons) == (RunOutcome.FAIL, ("node 2 exited unexpectedly",))


def test_chaos_run_is_invalid_if_fewer_records_were_acked_than_the_required_minimum() -> None:
    found = judge(
        parse("name: x\nshows: y\nminimum: {acknowledged: 5, polled: 5, faults: 0}", source="x"),
        history_from_events(history(*good())),
        [],
    )
    assert found.level is RunOutcome.INVALID
    assert found.reasons == ("only 4 records acknowledged; a valid run needs at least 5",)


def test_chaos_run_is_invalid_if_a_requested_check_has_no_operations_to_examine() -> None:
    found = verdict(*good(), text="checks: [topics]")
    assert (found.level, found.reasons) == (RunOutcome.INVALID, ("there was nothing to examine for topics",))


def storage_verdict(*held: Events, **figures: Any) -> Verdict:
    plan = parse(TEXT, source="x").model_copy(update={"storage": StoragePlan()})
    done = {"t": 991, "f": "storage", "filled_bytes": 64 << 20, "tiered_bytes": [1, 1], "restore_points": 1} | figures
    held = held or tuple(map(contents, (SOURCE, RESTORED, STANDBY)))
    return judge(plan, history_from_events(history(*good(), bulk(), storage_samples(), *held, [done])), [FIRED])


def test_chaos_run_passes_when_retention_backup_restore_and_standby_promotion_are_correct() -> None:
    found = storage_verdict()
    assert (found.level, found.reasons) == (RunOutcome.PASS, ())
    assert {"retention", "restore", "promotion"} <= {one.name for one in found.judged if one.examined}


@pytest.mark.parametrize(
    ("figures", "subject"),
    [
        ({"filled_bytes": (64 << 20) - 1}, "fill"),
        ({"tiered_bytes": [1, 0]}, "tiered"),
        ({"restore_points": 0}, "backup"),
    ],
)
def test_chaos_run_is_invalid_if_it_wrote_too_little_data_tiered_nothing_or_took_no_backup(
    figures: dict[str, Any], subject: str
) -> None:
    found = storage_verdict(**figures)
    assert found.level is RunOutcome.INVALID
    assert [subject in reason for reason in found.reasons] == [True]


@pytest.mark.parametrize(
    ("held", "subject"),
    [
        ((contents(SOURCE), contents(STANDBY)), "restore"),
        ((contents(SOURCE), contents(RESTORED)), "promotion"),
        ((contents(SOURCE, retained={0: 100, 1: 101} | RETAINED), contents(RESTORED), contents(STANDBY)), "retention"),
    ],
)
def test_chaos_run_is_invalid_if_its_planned_restore_promotion_or_retention_never_happened(
    held: tuple[Events, ...], subject: str
) -> None:
    found = storage_verdict(*held)
    assert found.level is RunOutcome.INVALID
    assert [subject in reason for reason in found.reasons] == [True]


def test_fail_verdict_takes_precedence_over_invalid() -> None:
    assert verdict(*good(), final(99, offset=7), fired=False).level is RunOutcome.FAIL


def test_saved_run_gets_the_same_verdict_when_checked_again(tmp_path: Path) -> None:
    found, _ = judge_folder(write_run_directory(tmp_path, *good()))
    assert found == verdict(*good())


def test_verdict_serializes_to_json(tmp_path: Path) -> None:
    found, _ = judge_folder(write_run_directory(tmp_path, *good()))
    content = json.loads(json.dumps(found.as_json()))
    assert content["level"] == "PASS"
    assert {one["name"] for one in content["judged"]} == set(Experiment.model_fields["checks"].default)
