"""Tests the properties of retention, of a restored cluster and of a promoted standby."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.testing.history.history import FOREIGN, RESTORED, SOURCE, STANDBY
from raftmq.testing.history.jsonl_recorder import history_from_events
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.stored_copies import promotion, restore, retention
from tests.testing.history.events import final, history
from tests.testing.history.storage_lines import RECORDS, RETAINED, STATE, bulk, contents, without

CHECKS = {SOURCE: retention, RESTORED: restore, STANDBY: promotion}


def check(cluster: str, **changes: Any) -> dict[str, Findings]:
    """Return the findings for each cluster, of which one has `changes`."""
    held = [contents(name, **(changes if name == cluster else {})) for name in CHECKS]
    events = history_from_events(history(bulk(), final(*RECORDS.values()), *held))
    return {name: run(events) for name, run in CHECKS.items()}


def only_violation(cluster: str, **changes: Any) -> str:
    found = check(cluster, **changes)
    assert [name for name in found if found[name].count] == [cluster]
    (violation,) = found[cluster].violations
    return violation


def test_retention_backup_restore_and_failover_checks_pass_when_all_clusters_hold_the_same_data() -> None:
    found = [(one.examined, one.violations, one.unclear) for one in check(SOURCE).values()]
    in_a_copy = len(RECORDS) + len(RETAINED) + len(STATE)
    assert found == [(len(RETAINED), [], []), (in_a_copy, [], []), (in_a_copy, [], [])]


@pytest.mark.parametrize("cluster", CHECKS)
@pytest.mark.parametrize(
    "retained",
    [without(RETAINED, 3), RETAINED | {3: 99}, RETAINED | {6: 105}, RETAINED | {6: FOREIGN}, without(RETAINED, 2, 3)],
    ids=["lost", "replaced", "duplicated", "damaged", "trimmed-too-far"],
)
def test_retention_restore_and_promotion_checks_flag_lost_changed_or_duplicated_records(
    cluster: str, retained: dict[int, int]
) -> None:
    assert only_violation(cluster, retained=retained).startswith("bulk/0 ")


@pytest.mark.parametrize("cluster", CHECKS)
@pytest.mark.parametrize("more", [{1: 101}, {6: 106}], ids=["not-yet-trimmed", "not-acknowledged"])
def test_retention_backup_restore_and_failover_checks_allow_extra_untrimmed_or_unacked_records(
    cluster: str, more: dict[int, int]
) -> None:
    assert check(cluster, retained=RETAINED | more)[cluster].violations == []


def test_retention_check_is_inconclusive_if_nothing_was_removed() -> None:
    found = check(SOURCE, retained={0: 100, 1: 101} | RETAINED)[SOURCE]
    assert (found.count, len(found.unclear)) == (0, 1)


@pytest.mark.parametrize("cluster", [RESTORED, STANDBY])
@pytest.mark.parametrize(
    ("records", "offset"),
    [(without(RECORDS, 0), 0), (without(RECORDS, 4), 4), (RECORDS | {2: 99}, 2), (RECORDS | {5: 99}, 5)],
    ids=["first-lost", "last-lost", "replaced", "added"],
)
def test_backup_restore_and_standby_promotion_checks_flag_lost_changed_or_added_records(
    cluster: str, records: dict[int, int], offset: int
) -> None:
    assert only_violation(cluster, records=records).startswith(f"records/0 offset {offset} ")


@pytest.mark.parametrize("cluster", [RESTORED, STANDBY])
@pytest.mark.parametrize("state", [STATE | {"the backlog": 1}, {"the offset": 5}], ids=["different", "missing"])
def test_backup_restore_and_standby_promotion_checks_flag_a_wrong_or_missing_backlog(
    cluster: str, state: dict[str, int]
) -> None:
    assert only_violation(cluster, state=state).startswith("the backlog ")
