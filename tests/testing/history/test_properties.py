"""Tests that each check accepts a valid history and flags the violation that it is meant to find."""

from __future__ import annotations

import pytest

from raftmq.testing.chaos.experiment import DEFAULT_CHECKS
from raftmq.testing.history import properties
from raftmq.testing.history.jsonl_recorder import history_from_events
from raftmq.testing.history.properties.check_result import KEPT_MAX
from raftmq.testing.history.properties.log_integrity import fingerprints
from raftmq.testing.history.properties.order import poll_order
from raftmq.testing.history.properties.recovery_limits import Bounds
from raftmq.testing.history.properties.topics import HEARD_WITHIN_US
from tests.testing.history.events import (
    Events,
    P,
    client,
    fault,
    final,
    good,
    history,
    latest,
    observe,
    poll,
    replica,
    run,
    send,
    topic,
)


@pytest.mark.parametrize("name", properties.NAMES)
def test_every_check_accepts_a_valid_history(name: str) -> None:
    assert run(name, *good()).violations == []


@pytest.mark.parametrize("name", [*DEFAULT_CHECKS, "batch-atomicity"])
def test_every_default_history_check_examines_at_least_one_operation_of_a_valid_sample_history(name: str) -> None:
    assert run(name, *good()).examined > 0


@pytest.mark.parametrize("name", properties.NAMES)
def test_every_history_check_reports_zero_examined_operations_for_an_empty_history(name: str) -> None:
    assert run(name).examined == 0


@pytest.mark.parametrize("name", properties.NAMES)
def test_every_history_check_has_a_description_of_the_property_it_verifies(name: str) -> None:
    (statement,) = (check.statement for check in properties.all_checks(Bounds()) if check.name == name)
    assert len(statement) > 30


def test_offset_check_flags_two_records_acked_at_one_offset() -> None:
    found = run("offset-agreement", send(1, 10, t=1, until=2, offset=0), send(2, 11, t=3, until=4, offset=0))
    assert found.violations == ["records/0 offset 0: value 11 was acknowledged at this offset, but it holds value 10"]


def test_offset_check_flags_a_read_that_differs_from_the_log() -> None:
    assert run("offset-agreement", poll(0, 11, t=5), final(10)).count == 1


def test_duplicate_check_flags_one_value_at_two_offsets() -> None:
    found = run("no-duplicate", send(1, 10, t=1, until=2, offset=0), final(10, 10))
    assert found.violations == ["value 10 is stored twice: at records/0 offset 0 and at records/0 offset 1"]


def test_lost_write_check_flags_a_missing_acked_record() -> None:
    found = run("no-lost-write", send(1, 10, t=1, until=2, offset=0), final())
    assert found.violations == [
        "records/0: value 10 was acknowledged at 0.000 s at offset 0, which now holds nothing",
    ]


def test_lost_write_check_flags_a_replaced_acked_record() -> None:
    assert run("no-lost-write", send(1, 10, t=1, until=2, offset=0), final(11)).count == 1


def test_lost_write_check_finds_a_record_acked_without_an_offset_by_value() -> None:
    acknowledged = send(1, 10, t=1, until=2, offset=-1)
    assert run("no-lost-write", acknowledged, final(10)).count == 0
    assert run("no-lost-write", acknowledged, final(11)).count == 1


@pytest.mark.parametrize("check", ["no-lost-write", "no-dirty-read", "log-start"])
def test_log_checks_allow_trimmed_records_only_with_retention(check: str) -> None:
    parts = (send(1, 10, t=1, until=2, offset=0), poll(0, 10, t=3), final(11, offset=1, start=1, end=2))
    assert run(check, *parts, bounds=Bounds(retention_bytes=1)).count == 0
    assert run(check, *parts).count == 1


def test_lost_write_check_allows_a_missing_record_acked_without_an_offset_only_with_retention() -> None:
    parts = (send(1, 10, t=1, until=2, offset=-1), final(11, offset=1, start=1, end=2))
    assert run("no-lost-write", *parts, bounds=Bounds(retention_bytes=1)).count == 0
    assert run("no-lost-write", *parts).count == 1


def test_phantom_record_check_flags_a_value_that_was_never_sent() -> None:
    assert run("no-phantom", final(10)).violations == ["records/0 offset 0: value 10 was never sent"]


def test_phantom_record_check_flags_bytes_that_no_workload_wrote() -> None:
    assert run("no-phantom", poll(0, -1, t=5)).count == 1


def test_phantom_record_check_flags_a_stored_record_whose_send_failed() -> None:
    found = run("no-phantom", send(1, 10, t=1, until=2, outcome="fail"), final(10))
    assert found.count == 1
    assert "got an error saying that it was not stored" in found.violations[0]


def test_phantom_record_check_flags_a_record_in_the_wrong_partition() -> None:
    assert run("no-phantom", send(1, 10, t=1, until=2, offset=0, partition="records/1"), final(10)).count == 1


def test_phantom_record_check_flags_a_record_read_before_it_was_sent() -> None:
    assert run("no-phantom", poll(0, 10, t=1), send(1, 10, t=5, until=6, offset=0)).count == 1


def test_phantom_record_check_allows_a_stored_record_whose_send_had_an_unknown_outcome() -> None:
    assert run("no-phantom", send(1, 10, t=1, until=2, outcome="info"), final(10)).count == 0


def test_real_time_order_check_flags_a_later_send_at_a_lower_offset() -> None:
    found = run("real-time-order", send(1, 10, t=1, until=2, offset=5), send(2, 11, t=3, until=4, offset=4, by="b"))
    assert found.count == 1


def test_real_time_order_check_allows_any_order_for_concurrent_sends() -> None:
    assert run("real-time-order", send(1, 10, t=1, until=4, offset=5), send(2, 11, t=2, until=3, offset=4)).count == 0


def test_producer_order_check_flags_decreasing_acked_offsets() -> None:
    parts = (client("a"), send(1, 10, t=1, until=9, offset=5), send(2, 11, t=2, until=8, offset=4))
    assert run("producer-order", *parts).count == 1


def test_producer_order_check_flags_a_reordered_unknown_outcome_record() -> None:
    parts = (send(1, 10, t=1, until=9, outcome="info"), send(2, 11, t=2, until=8, offset=0), final(11, 10))
    assert run("producer-order", client("a"), *parts).count == 1
    assert run("producer-order", client("a", idempotent=False), *parts).count == 0


def test_fencing_check_flags_an_acked_zombie_producer() -> None:
    parts = (
        client("old", producer="7", epoch=0),
        client("new", producer="7", epoch=1),
        send(1, 10, t=1, until=2, offset=0, by="new"),
        send(2, 11, t=3, until=4, offset=1, by="old"),
    )
    assert run("fencing", *parts).count == 1


def test_fencing_check_flags_an_old_producer_epochs_record_stored_after_a_newer_epochs() -> None:
    parts = (
        client("old", producer="7", epoch=0),
        client("new", producer="7", epoch=1),
        send(1, 11, t=1, until=9, outcome="info", by="old"),
        send(2, 10, t=2, until=3, offset=0, by="new"),
    )
    assert run("fencing", *parts, final(10, 11)).count == 1
    assert run("fencing", *parts, final(11, 10)).count == 0


@pytest.mark.parametrize("second", [0, 1])
def test_poll_order_check_flags_a_repeated_offset(second: int) -> None:
    assert run("poll-order", poll(0, 10, 11, t=1), poll(second, 12, t=2)).count == 1


def test_poll_order_check_flags_a_skipped_record() -> None:
    found = run("poll-order", poll(0, 10, t=1), poll(2, 12, t=2), final(10, 11, 12))
    assert found.count == 1
    assert found.violations[0].endswith("received offset 2 after offset 0, skipping offset 1")


@pytest.mark.parametrize(("given_up", "violations"), [({1, 2}, 0), ({1}, 1), ({2}, 1)])
def test_poll_order_check_allows_skipping_only_the_offsets_that_were_given_up(given_up, violations) -> None:
    recorded = history_from_events(history(poll(0, 10, t=1), poll(3, 13, t=2), final(10, 11, 12, 13)))
    recorded.given_up[P] = given_up
    assert poll_order(recorded).count == violations


def test_poll_order_check_allows_a_restarted_consumer_to_reread_earlier_offsets() -> None:
    assert run("poll-order", poll(0, 10, 11, t=1), poll(0, 10, t=2, session=2)).count == 0


def test_dirty_read_check_flags_a_consumed_record_that_disappears() -> None:
    found = run("no-dirty-read", poll(0, 10, 11, t=1_500_000), final(10))
    assert found.violations == [
        "records/0 offset 1: value 11 was delivered to a consumer at 1.500 s, but the offset now holds nothing",
    ]


def test_history_check_flags_a_reported_log_end_offset_below_an_acked_record() -> None:
    assert run("latest-offset", send(1, 10, t=1, until=2, offset=4), latest(2, 4, t=3, until=5)).count == 1


def test_history_check_flags_a_reported_log_end_offset_below_a_consumed_record() -> None:
    assert run("latest-offset", poll(4, 10, t=2), latest(2, 4, t=3, until=5)).count == 1


def test_latest_offset_check_flags_a_decreasing_end_offset() -> None:
    assert run("latest-offset", latest(1, 5, t=1, until=2), latest(2, 4, t=3, until=4)).count == 1


def test_history_check_allows_a_log_end_offset_query_to_miss_concurrent_writes() -> None:
    assert run("latest-offset", latest(2, 0, t=1, until=9), send(1, 10, t=2, until=3, offset=4)).count == 0


def test_epoch_check_flags_epochs_that_decrease_along_the_log() -> None:
    later = [{"t": 902, "f": "final", "partition": P, "offset": 1, "epoch": 1, "values": [11]}]
    assert run("epoch-order", final(10, epoch=2), later).count == 1


def test_history_check_flags_a_record_stored_with_a_different_leader_epoch_than_in_its_ack() -> None:
    assert run("epoch-order", send(1, 10, t=1, until=2, offset=0, epoch=3), final(10, epoch=4)).count == 1


def test_epoch_check_flags_two_leaders_in_one_epoch() -> None:
    assert run("epoch-order", observe(1, 5, term=7), observe(2, 6, term=7)).count == 1
    assert run("epoch-order", observe(1, 5, term=7), observe(2, 6, term=8)).count == 0


def test_history_check_allows_leader_epochs_to_start_over_in_a_recreated_topic() -> None:
    assert run("epoch-order", observe(1, 5, term=1, group=3), observe(2, 6, term=1, group=4)).count == 0


@pytest.mark.parametrize("stored", [(10, 11), (11, 12), (10, 13, 11, 12), (12, 11, 10)])
def test_batch_atomicity_check_flags_a_torn_batch(stored: tuple[int, ...]) -> None:
    parts = (send(1, 10, 11, 12, t=1, until=2, outcome="info"), send(2, 13, t=1, until=2, outcome="info"))
    assert run("batch-atomicity", *parts, final(*stored)).count == 1


def test_batch_atomicity_check_allows_a_batch_with_an_unknown_outcome_to_be_entirely_missing() -> None:
    assert run("batch-atomicity", send(1, 10, 11, t=1, until=2, outcome="info"), final()).count == 0


TRIMMED = Bounds(retention_bytes=1)


def test_log_start_check_flags_a_decreasing_start_offset() -> None:
    parts = (latest(1, 9, t=1, until=2, start=5), latest(2, 9, t=3, until=4, start=4))
    assert run("log-start", *parts, bounds=TRIMMED).count == 1


def test_log_start_check_flags_a_start_beyond_the_end() -> None:
    assert run("log-start", latest(1, 4, t=1, until=2, start=5), bounds=TRIMMED).count == 1


def test_log_start_check_flags_trimming_without_retention() -> None:
    found = run("log-start", latest(1, 9, t=1, until=2, start=5))
    assert found.violations == [
        "records/0: a request at 0.000 s returned the log start offset 5, although the topic has no retention limit"
    ]


@pytest.mark.parametrize("other", [(9, "cd", 1), (8, "ab", 1)])
def test_replica_check_flags_diverged_replicas(other: tuple[int, str, int]) -> None:
    assert run("replicas-equal", replica(1, 9, "ab", 1), replica(2, *other)).count == 1


def test_history_check_flags_a_final_log_read_that_ends_before_the_high_watermark() -> None:
    assert run("replicas-equal", final(10, end=2)).count == 1


def test_history_check_flags_a_replica_shorter_than_the_log_read_at_the_end_of_the_run() -> None:
    assert run("replicas-equal", final(10, 11), replica(1, 9, "ab", 1)).count == 1


def given(*values: int, offset: int = 0) -> Events:
    """Return the event of a replica that serves these values."""
    rows = [(at, value, 1) for at, value in enumerate(values, offset)]
    end = offset + len(values)
    return replica(2, 9, "ab", end, given={str(first): digest for first, digest in fingerprints(rows).items()})


def test_history_check_flags_a_replica_whose_records_differ_from_the_log_read_at_the_end() -> None:
    log = [*range(1, 251)]
    assert run("replicas-equal", final(*log), given(*log)).violations == []
    found = run("replicas-equal", final(*log), given(*log[:120], 999, *log[121:]))
    assert found.violations == [
        "records/0: node 2 serves records at offsets 100 to 199 that differ from the final read",
    ]
    assert run("replicas-equal", final(*log), given(*log[:200])).count == 2, "too short, and the last fifty are missing"


def test_replica_equality_check_tolerates_only_a_small_difference_in_where_trimmed_logs_start() -> None:
    log = [*range(1, 251)]
    kept = final(*log[50:], offset=50, start=50)
    assert run("replicas-equal", kept, given(*log[100:], offset=100)).violations == []
    assert run("replicas-equal", kept, given(*log[200:], offset=200)).count == 1


def test_topic_check_flags_two_successful_creates_of_one_name() -> None:
    found = run("topics", topic(1, "create", "x", t=1, until=5, x=1), topic(2, "create", "x", t=2, until=6, x=2))
    assert found.violations == ["topic x was created twice, at 0.000 s and 0.000 s"]


def test_topic_check_allows_two_creates_with_a_delete_between() -> None:
    parts = (topic(1, "create", "x", t=1, until=2, x=1), topic(3, "create", "x", t=5, until=6, x=2))
    for outcome, violations in (("ok", 0), ("info", 0), ("fail", 1)):
        assert run("topics", *parts, topic(2, "delete", "x", t=3, until=4, outcome=outcome)).count == violations


def test_history_check_allows_a_topic_delete_with_an_unknown_outcome_to_take_effect_later() -> None:
    parts = (topic(1, "create", "x", t=5, until=6, x=1), topic(3, "create", "x", t=9, until=10, x=2))
    assert run("topics", *parts, topic(2, "delete", "x", t=3, until=4, outcome="info")).count == 0


def test_topic_check_flags_each_listing_that_misses_a_repeatedly_recreated_topic() -> None:
    late = 2 * HEARD_WITHIN_US
    changes = [topic(n, ("create", "delete")[n % 2], "x", t=n * late, until=n * late + 1) for n in range(6)]
    missing = [topic(10 + n, "list", "", t=n * late + late - 5, until=n * late + late - 4) for n in range(6)]
    found = run("topics", *changes, *missing)
    assert [violation.partition(", was")[0] for violation in found.violations] == [
        f"topic x, created at {at}.000 s" for at in (0, 4, 8)
    ]


def test_topic_check_flags_a_created_topic_that_is_not_listed() -> None:
    made = topic(1, "create", "x", t=1, until=2, x=1)
    for before, violations in ((HEARD_WITHIN_US, 1), (HEARD_WITHIN_US - 1, 0)):
        listed = topic(2, "list", "", t=2 + before, until=3 + before)
        assert run("topics", made, listed).count == violations, "a change takes a moment to be heard of everywhere"


def test_topic_check_flags_a_reused_topic_id() -> None:
    assert (
        run("topics", topic(1, "create", "x", t=1, until=2, x=1), topic(2, "create", "y", t=1, until=2, y=1)).count >= 1
    )


def test_topic_check_flags_a_deleted_topic_that_reappears() -> None:
    parts = (topic(1, "create", "x", t=1, until=2, x=1), topic(2, "delete", "x", t=3, until=4))
    late = 4 + HEARD_WITHIN_US
    assert run("topics", *parts, topic(3, "list", "", t=late, until=late + 1, x=1)).count == 1


def test_history_check_allows_a_topic_create_with_an_unknown_outcome_to_take_effect_later() -> None:
    parts = (
        topic(1, "create", "x", t=1, until=2, outcome="info"),
        topic(2, "delete", "x", t=3, until=4),
        topic(3, "list", "", t=4 + HEARD_WITHIN_US, until=5 + HEARD_WITHIN_US, x=1),
    )
    assert run("topics", *parts).count == 0


def test_topic_check_allows_a_stale_listing_after_a_fault() -> None:
    late = 2 + HEARD_WITHIN_US
    made = topic(1, "create", "x", t=1, until=2, x=1)
    listed = topic(2, "list", "", t=late, until=late + 1)
    assert run("topics", made, listed).count == 1
    assert run("topics", made, listed, fault(10, 20)).count == 0


def test_liveness_check_flags_no_leader_after_the_last_fault() -> None:
    parts = (fault(10, 20), send(1, 10, t=30, until=40, offset=0))
    assert run("liveness", *parts).violations == ["records/0: no leader after the last fault was healed, at 0.000 s"]


def test_liveness_check_flags_no_ack_after_the_last_fault() -> None:
    assert run("liveness", fault(10, 20), send(1, 10, t=1, until=2, offset=0)[:1], observe(1, 30, term=1)).count == 1


def test_liveness_check_is_inconclusive_if_nothing_was_sent_after_the_last_fault() -> None:
    found = run("liveness", fault(10, 20), send(1, 10, t=1, until=2, offset=0), observe(1, 30, term=1))
    assert (found.count, len(found.unclear)) == (0, 1)


def test_liveness_check_flags_an_ack_later_than_its_bound() -> None:
    parts = (fault(10, 20), observe(1, 30, term=1), send(1, 10, t=30, until=2_000_020, offset=0))
    assert run("liveness", *parts, bounds=Bounds(acknowledged_s=3)).count == 0
    assert run("liveness", *parts, bounds=Bounds(acknowledged_s=1)).count == 1


def test_liveness_check_is_skipped_if_a_fault_was_never_healed() -> None:
    assert run("liveness", fault(10, 20)[:1], send(1, 10, t=30, until=40, offset=0)).examined == 0


def test_history_check_counts_all_violations_but_keeps_details_of_only_the_first_few() -> None:
    found = run("no-phantom", final(*range(1, 101)))
    assert found.count == 100
    assert len(found.violations) == KEPT_MAX
    assert found.violations[0].startswith("records/0 offset 0:")
