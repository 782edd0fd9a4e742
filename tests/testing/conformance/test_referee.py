from __future__ import annotations

from collections.abc import Sequence

import pytest

from raftmq.core.records.batch import partition_for_key
from raftmq.testing.conformance.referee import (
    ADDED_PARTITIONS,
    GROWN_PARTITIONS,
    PARTITIONS,
    SLOW,
    StoredValue,
    violations,
)

PARTITION = partition_for_key(b"key-0", PARTITIONS)
LOG = [StoredValue("0", PARTITION, 0), StoredValue("16", PARTITION, 1), StoredValue(SLOW, PARTITION, 2)]
RECEIPTS = [f"stored 0 {PARTITION} 0", f"stored 16 {PARTITION} 1"]
HANDLED = ["handled 0", "handled 16", "handled slow"]


def found(log: Sequence[StoredValue] = LOG, experiment: str = "", **changed: list[str]) -> list[str]:
    """Judge a correct run, in which the outputs of some roles are replaced."""
    lines = {"produce": [*RECEIPTS, "done 1"], "work": [*HANDLED, "done"], "consume": [*HANDLED, "done"]} | changed
    outputs = {f"{role}.1": [line.split() for line in output] for role, output in lines.items()}
    return list(violations(log, outputs, experiment))


def test_client_conformance_check_accepts_redeliveries_and_unrelated_output_lines() -> None:
    assert found(work=["", "handled 16", *HANDLED, "done"], consume=[*HANDLED[:2], "rejoining", *HANDLED, "done"]) == []


@pytest.mark.parametrize(
    ("role", "output", "named"),
    [
        ("produce", [*RECEIPTS, "done 2"], "1"),
        ("produce", [RECEIPTS[0], "done 1"], "16"),
        ("produce", [RECEIPTS[0], f"stored 16 {PARTITION} 7", "done 1"], "16"),
        ("produce", [RECEIPTS[0], "failed 16 UNAVAILABLE UNKNOWN", "done 1"], "16"),
        ("produce", RECEIPTS, "produce.1"),
        ("work", [*HANDLED[1:], "done"], "0"),
        ("work", [*HANDLED, "handled slow", "done"], "slow"),
        ("consume", [HANDLED[1], HANDLED[0], HANDLED[2], "done"], "consume.1"),
    ],
    ids=["lost", "no-receipt", "wrong-receipt", "gave-up", "no-shutdown", "skipped", "lease-lost", "out-of-order"],
)
def test_client_conformance_check_reports_one_violation_per_wrong_client_output(
    role: str, output: list[str], named: str
) -> None:
    [violation] = found(**{role: output})
    assert named in violation.replace("'", " ").split()


@pytest.mark.parametrize(
    "places",
    [
        [("0", PARTITION, 0), ("0", PARTITION, 1)],
        [("16", PARTITION, 0), ("0", PARTITION, 1)],
        [("0", (PARTITION + 1) % PARTITIONS, 0)],
    ],
    ids=["duplicate", "reordered", "wrong-partition"],
)
def test_client_conformance_check_flags_a_duplicate_reordered_or_misrouted_record(
    places: list[tuple[str, int, int]],
) -> None:
    receipts = [f"stored {value} {partition} {offset}" for value, partition, offset in places]
    handled = [*(f"handled {value}" for value, _, _ in places), "done"]
    log = [StoredValue(*place) for place in places]
    assert len(found(log, produce=[*receipts, "done 1"], work=handled, consume=handled)) == 1


@pytest.mark.parametrize(("last_count", "expected"), [(GROWN_PARTITIONS, 0), (PARTITIONS, 1)])
def test_last_record_of_a_key_must_follow_added_partitions(last_count: int, expected: int) -> None:
    log = [StoredValue("0", PARTITION, 0), StoredValue("16", partition_for_key(b"key-0", last_count), 1)]
    produced = [*(f"stored {value} {partition} {offset}" for value, partition, offset in log), "done 1"]
    assert len(found(log, ADDED_PARTITIONS, produce=produced)) == expected
