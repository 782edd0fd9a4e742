"""Tests the check that a transaction is stored wholly or not at all, as its outcome says."""

from __future__ import annotations

from typing import Any

import pytest

from tests.testing.history.events import run


def history(outcome: str, *readable: int) -> list[dict[str, Any]]:
    """Return one transaction with the stored values 1 and 2, and the value 3 in doubt. The final log holds
    `readable`."""
    lines: list[dict[str, Any]] = [{"f": "client", "client": "user", "idempotent": True}]
    for value in (1, 2, 3):
        lines += [
            {"f": "send", "type": "invoke", "op": value, "client": "user", "partition": "t/0", "values": [value]},
            {"f": "send", "type": outcome, "op": value},
        ]
    lines.append(
        {
            "f": "transaction",
            "type": outcome,
            "name": "user 1",
            "partitions": ["t/0"],
            "stored": [1, 2],
            "in_doubt": [3],
        }
    )
    lines += [
        {"f": "final", "partition": "t/0", "offset": 2 * value, "epoch": 1, "values": [value]} for value in readable
    ]
    lines.append({"f": "end", "partition": "t/0", "start": 0, "high_watermark": 9})
    return [{"t": at} | line for at, line in enumerate(lines)]


@pytest.mark.parametrize(
    ("outcome", "readable", "problem"),
    [
        ("ok", (1, 2), None),
        ("ok", (1,), "was committed, but"),
        ("fail", (), None),
        ("fail", (2,), "was not committed, but"),
        ("info", (1, 2, 3), None),
        ("info", (), None),
        ("info", (2, 3), "can be read, but"),
    ],
)
def test_transaction_check_requires_all_records_or_none(
    outcome: str, readable: tuple[int, ...], problem: str | None
) -> None:
    found = run("transaction-atomicity", history(outcome, *readable))
    assert found.examined == 1
    assert [problem in text for text in found.violations] == ([] if problem is None else [True])


def test_replica_check_does_not_treat_transaction_markers_as_missing() -> None:
    assert run("replicas-equal", history("ok", 1, 2)).violations == []
