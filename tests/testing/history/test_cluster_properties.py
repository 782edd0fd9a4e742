"""Tests the checks of delivery, node metadata, resource usage and liveness."""

from __future__ import annotations

import re

import pytest

from raftmq.testing.history.properties.recovery_limits import Bounds
from tests.testing.history.events import fault, final, machine, metadata, observe, poll, resources, run, send


def test_delivery_check_flags_a_consumer_that_misses_the_log_tail() -> None:
    found = run("delivered", poll(0, 10, 11, t=5), final(10, 11, 12))
    assert found.violations == ["records/0: c never received 1 of the records at offsets 2 to 2; the log ends at 3"]


def test_delivery_check_accepts_records_read_across_a_consumer_restart() -> None:
    found = run("delivered", poll(0, 10, t=5), poll(1, 11, t=6, session=2), final(10, 11))
    assert (found.examined, found.violations) == (2, [])


def test_delivery_check_flags_a_record_skipped_across_a_consumer_restart() -> None:
    assert run("delivered", poll(0, 10, t=5), poll(2, 12, t=6, session=2), final(10, 11, 12)).count == 1


@pytest.mark.parametrize(("reported", "violations"), [("OFFSET_OUT_OF_RANGE", 0), ("records", 1), ("NOT_READY", 1)])
def test_history_check_flags_a_fetch_below_the_log_start_that_did_not_get_offset_out_of_range(
    reported: str, violations: int
) -> None:
    below = [{"t": 5, "f": "below", "partition": "records/0", "offset": 4, "start": 5, "told": reported}]
    found = run("log-start", below)
    assert (found.examined, found.count) == (1, violations)


def test_history_check_flags_a_node_whose_metadata_version_decreases_without_a_restart() -> None:
    found = run("metadata-versions", metadata(1, 5, version=7), metadata(1, 6, version=6))
    assert found.violations == ["node 1 served metadata version 6 at 0.000 s, after version 7"]


def test_metadata_check_allows_an_older_version_after_a_restart() -> None:
    assert run("metadata-versions", metadata(1, 5, version=7), metadata(1, 6, version=6, boot=2)).count == 0


def test_metadata_check_flags_different_contents_at_one_version() -> None:
    found = run("metadata-versions", metadata(1, 5), metadata(2, 6, replicas=(1, 3)))
    assert found.count == 1
    assert re.search(r"topic records is .* on the first and", found.violations[0])


def test_metadata_check_flags_different_final_versions() -> None:
    found = run("metadata-versions", metadata(1, 5, last=True), metadata(2, 6, version=6, last=True))
    assert found.violations == [
        "the nodes serve different metadata versions at the end of the run: node 1 has 5, node 2 has 6"
    ]


def test_assignment_check_flags_two_replicas_on_one_node() -> None:
    assert run("assignments", metadata(1, 5, replicas=(2, 2))).count == 1


def test_assignment_check_flags_a_replica_on_an_unknown_node() -> None:
    assert "[9]" in run("assignments", metadata(1, 5, replicas=(1, 9))).violations[0]


def test_assignment_check_flags_too_few_replicas() -> None:
    assert run("assignments", metadata(1, 5, replicas=(1,))).count == 1


def test_replica_assignment_check_flags_an_extra_replica_only_in_the_final_metadata() -> None:
    assert run("assignments", metadata(1, 5, replicas=(1, 2, 3))).count == 0
    assert run("assignments", metadata(1, 5, replicas=(1, 2, 3), last=True)).count == 1


def test_history_check_flags_two_processes_of_one_node_with_the_same_boot_count() -> None:
    found = run("incarnations", metadata(1, 5, pid=7), metadata(1, 6, pid=8))
    assert found.violations == ["processes 7 and 8 both served with boot count 1 as node 1, the latter at 0.000 s"]


def test_history_check_flags_a_node_whose_boot_count_decreases() -> None:
    assert run("incarnations", metadata(1, 5, boot=3), metadata(1, 6, boot=2)).count == 1


def test_resource_check_flags_a_thread_leak() -> None:
    assert run("resources", resources(1, 5), resources(1, 900, threads=53)).violations == []
    found = run("resources", resources(1, 5), resources(1, 900, threads=54))
    assert found.violations == ["node 1: threads grew from 20 before the faults to 54 after them"]


def test_resource_check_names_the_kinds_of_leaked_files() -> None:
    before = resources(1, 5, files=50)[0] | {"kinds": {"socket": 40, "pipe": 6, ".log": 4}}
    after = resources(1, 900, files=140)[0] | {"kinds": {"socket": 68, "pipe": 6, ".log": 2, ".seg": 64}}
    (violation,) = run("resources", [before, after]).violations
    assert violation.endswith(" (.seg +64, socket +28)")


def test_resource_leak_check_examines_nothing_if_a_process_has_only_one_sample() -> None:
    assert run("resources", resources(1, 5)).examined == 0


def test_liveness_check_accepts_a_leader_seen_after_the_deadline_only_if_elected_before_the_fault() -> None:
    parts = (
        observe(1, 5, term=3), fault(10, 20), observe(1, 60 * SECOND, term=3), send(1, 10, t=30, until=40, offset=0),
    )  # fmt: skip
    assert run("liveness", *parts).violations == []
    elected = (*parts[:2], observe(1, 60 * SECOND, term=4), parts[3])
    assert run("liveness", *elected).count == 1


SECOND = 1_000_000


def late(*stalls: int) -> tuple[int, int, int]:
    """Return the numbers of violations, inconclusive results and examined items for a leader that takes 12 s of an
    allowed 10 s."""
    healed = 1 * SECOND
    found = run(
        "liveness", fault(5, healed), send(1, 10, t=10, until=20, offset=0),
        *(machine(healed + (i + 1) * SECOND, lag=lag) for i, lag in enumerate(stalls)),
        send(2, 11, t=healed, until=healed + SECOND, offset=1), observe(1, healed + 12 * SECOND, term=1),
        bounds=Bounds(leader_s=10, acknowledged_s=10),
    )  # fmt: skip
    return found.count, len(found.unclear), found.examined


def test_liveness_check_flags_a_leader_elected_too_late_if_the_test_machine_did_not_stall() -> None:
    assert late() == (1, 0, 2)
    assert late(50_000, 20_000) == (1, 0, 2)


def test_liveness_check_is_inconclusive_if_the_machine_stalled() -> None:
    assert late(600_000) == (0, 1, 2)


def test_liveness_check_ignores_a_stall_before_the_fault_was_healed() -> None:
    found = run(
        "liveness", machine(5, lag=9 * SECOND), fault(5, SECOND), send(1, 10, t=10, until=20, offset=0)[:1],
        observe(1, 30 * SECOND, term=1), bounds=Bounds(leader_s=10),
    )  # fmt: skip
    assert found.count == 2


@pytest.mark.parametrize(
    ("took_ms", "until_s", "stall", "judged"),
    [
        (400, 22, 0, (1, 0, 0)),  # above twice what it was, and nobody minds
        (900, 22, 0, (1, 1, 0)),
        (900, 22, 900_000, (1, 0, 1)),
        (900, 15, 0, (0, 0, 1)),  # the load ended before the bound
    ],
)
def test_liveness_check_flags_latency_that_stays_high_after_a_fault(
    took_ms: int, until_s: int, stall: int, judged: tuple[int, int, int]
) -> None:
    """The last fault is healed at 8 s, and 8 s are allowed."""
    sends = [
        send(t, t, t=t * 50_000, until=t * 50_000 + (took_ms * 1000 if t >= 160 and t % 4 == 0 else 5000), offset=t)
        for t in range(20, until_s * 20)
    ]
    stalls = [machine(t * SECOND, lag=stall) for t in range(until_s)]
    leads = [observe(1, t * SECOND, term=1) for t in range(until_s)]
    found = run("liveness", fault(6 * SECOND, 8 * SECOND), *sends, *stalls, *leads)
    assert (found.examined - 2, found.count, len(found.unclear)) == judged
    assert all("p99 latency" in text for text in (*found.violations, *found.unclear))
