"""Tests that each queue check accepts a valid history and flags the violation that it is meant to find."""

from __future__ import annotations

import pytest

from raftmq.testing.history import properties
from tests.testing.history.events import Events, final, observe, run, send, with_transactions
from tests.testing.history.queue_lines import counts, deliver, good_queue, left, queue, say, scheduled

QUEUE_CHECKS = [name for name in properties.NAMES if name.startswith("queue-")]
STORED = send(1, 10, t=1, until=2, offset=0)


def violations(check: str, *parts: Events) -> int:
    return run(check, *parts).count


def test_history_checker_has_exactly_nine_queue_checks() -> None:
    assert len(QUEUE_CHECKS) == 9


@pytest.mark.parametrize("name", QUEUE_CHECKS)
def test_queue_checks_accept_a_valid_queue_history(name: str) -> None:
    found = run(name, *good_queue())
    assert (found.violations, found.unclear) == ([], [])
    assert found.examined > 0


@pytest.mark.parametrize("name", [name for name in properties.NAMES if not name.startswith("queue-")])
def test_non_queue_checks_accept_a_valid_queue_history(name: str) -> None:
    assert run(name, *good_queue(), observe(1, 6, term=1)).violations == []


def test_queue_history_check_flags_one_lease_token_given_to_two_workers() -> None:
    assert violations("queue-tokens", queue(), deliver(0, 1, t=10), deliver(0, 1, t=11, by="w2")) == 1


def test_queue_history_check_flags_an_ack_accepted_after_a_release_of_the_same_lease() -> None:
    found = run(
        "queue-tokens", queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12),
        say(3, "ack", 0, 1, t=13, until=14),
    )  # fmt: skip
    assert found.violations == [
        "workers, records/0 offset 0: under lease 1, ack was accepted at 0.000 s although release had already been "
        "accepted"
    ]


def test_queue_history_check_flags_an_ack_accepted_on_an_old_lease_after_redelivery() -> None:
    late = deliver(0, 1, t=10), deliver(0, 2, t=120, attempt=2, failures=1, by="w2")
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=130, until=140)) == 1
    assert violations("queue-tokens", queue(), *late, say(2, "extend", 0, 1, t=130, until=140)) == 1
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=130, until=140, outcome="fail")) == 0
    # Said before: it may have been accepted before the other one had it.
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=119, until=140)) == 0


def test_queue_history_check_allows_a_release_to_be_retried_after_an_unknown_outcome() -> None:
    parts = (
        queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12, outcome="info"),
        deliver(0, 2, t=20, attempt=2, by="w2"), say(3, "release", 0, 1, t=30, until=31),
    )  # fmt: skip
    assert violations("queue-tokens", *parts) == 0


@pytest.mark.parametrize("verdict", ["ack", "park"])
def test_redelivery_check_flags_a_message_delivered_after_its_ack_or_dead_lettering(verdict: str) -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, verdict, 0, 1, t=11, until=12)
    assert violations("queue-no-redelivery", *parts, deliver(0, 2, t=13, attempt=2)) == 1
    assert violations("queue-no-redelivery", *parts) == 0


def test_queue_history_check_allows_redelivery_after_an_ack_with_an_unknown_outcome() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    assert violations("queue-no-redelivery", *parts, deliver(0, 2, t=13, attempt=2)) == 0


def test_queue_loss_check_flags_a_message_that_vanished() -> None:
    found = run("queue-no-vanish", STORED, queue(), final(10), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: value 10 is lost: it was stored, is not parked, and no worker acknowledged it"
    ]


def test_queue_history_check_flags_a_message_as_lost_if_it_is_gone_although_its_ack_failed() -> None:
    events = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="fail", error="LEASE_EXPIRED")
    assert violations("queue-no-vanish", STORED, queue(), *events, final(10), counts(done=1, acked=1)) == 1


def test_queue_loss_check_accepts_an_ack_with_an_unknown_outcome() -> None:
    events = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    assert violations("queue-no-vanish", STORED, queue(), *events, final(10), counts(done=1, acked=1)) == 0


def test_queue_loss_check_is_inconclusive_with_pending_messages() -> None:
    found = run("queue-no-vanish", STORED, queue(), final(10), left(0, state="ready"), counts(done=0, acked=0, ready=1))
    assert (found.count, len(found.unclear)) == (0, 1)
    assert len(run("queue-no-vanish", STORED, queue(), final(10), counts(done=0, acked=0, unseen=1)).unclear) == 1


def test_queue_history_check_flags_two_deliveries_with_the_same_attempt_number() -> None:
    again = deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12), deliver(0, 2, t=13)
    assert violations("queue-attempts", queue(), *again) == 1


def test_history_check_allows_a_repeated_delivery_count_only_for_unsettled_share_group_messages() -> None:
    shared = [queue(attempts_max=0)[0] | {"attempts_repeat": True, "expiry_fails": False}]
    first = deliver(0, 1, t=10, attempt=2)
    again = deliver(0, 2, t=13, attempt=2)
    assert violations("queue-attempts", shared, first, again) == 0
    assert violations("queue-attempts", [shared[0] | {"attempts_repeat": False}], first, again) == 1
    assert violations("queue-attempts", shared, first, say(2, "release", 0, 1, t=11, until=12), again) == 1
    assert violations("queue-attempts", shared, first, deliver(0, 2, t=13, attempt=1)) == 1


def test_queue_history_check_flags_a_retried_message_whose_failure_count_did_not_increase() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "retry", 0, 1, t=11, until=12)
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=0)) == 1
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=1)) == 0


def test_queue_history_check_flags_a_released_message_whose_failure_count_increased() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12)
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=1)) == 1
    # A grant between them whose answer nobody got may have failed.
    assert violations("queue-attempts", *parts, deliver(0, 3, t=13, attempt=3, failures=1)) == 0


def test_queue_history_check_flags_a_delivery_beyond_the_maximum_number_of_attempts() -> None:
    assert violations("queue-attempts", queue(), deliver(0, 9, t=10, attempt=4, failures=3)) == 1


def test_queue_history_check_flags_a_message_not_dead_lettered_after_its_last_attempt_failed() -> None:
    last = queue(), deliver(0, 3, t=10, attempt=3, failures=2), say(2, "retry", 0, 3, t=11, until=12, at_end=True)
    assert violations("queue-attempts", *last, counts(done=1, acked=0, retried=1)) == 1
    assert violations("queue-attempts", *last, left(0), counts(done=0, acked=0, retried=1, parked=1)) == 0


def test_queue_history_check_flags_a_message_dead_lettered_before_its_attempts_ran_out() -> None:
    assert violations("queue-attempts", queue(), left(0, failures=2), counts(done=0, acked=0, parked=1)) == 1
    parked = left(0, failures=2, reason="planned")
    assert violations("queue-attempts", queue(), parked, counts(done=0, acked=0, parked=1)) == 0


def test_queue_history_check_flags_a_broker_that_reports_attempts_exhausted_too_early() -> None:
    events = deliver(0, 1, t=10), say(2, "retry", 0, 1, t=11, until=12, at_end=True)
    assert violations("queue-attempts", queue(), *events, counts(done=0, acked=0, retried=1)) == 1


def test_lease_check_flags_overlapping_leases() -> None:
    both = deliver(0, 1, t=10), deliver(0, 2, t=109, attempt=2, failures=1, by="w2")
    found = run("queue-leases", queue(), *both)
    assert found.count == 1
    assert "w1 held the message under lease 1 from" in found.violations[0]


def test_queue_history_check_allows_redelivery_as_soon_as_a_worker_has_sent_its_release() -> None:
    parts = deliver(0, 1, t=10), say(2, "release", 0, 1, t=20, until=90), deliver(0, 2, t=30, attempt=2, by="w2")
    assert violations("queue-leases", queue(), *parts) == 0


def test_queue_history_check_flags_redelivery_during_a_lease_extension_only_if_it_was_accepted() -> None:
    parts = deliver(0, 1, t=10), say(2, "extend", 0, 1, t=90, until=95, left=95), deliver(0, 2, t=150, attempt=2)
    assert violations("queue-leases", queue(), *parts) == 1
    refused = say(2, "extend", 0, 1, t=90, until=95, outcome="fail")
    assert violations("queue-leases", queue(), parts[0], refused, parts[2]) == 0


def test_queue_history_check_ignores_a_lease_extension_whose_reply_arrived_after_it_expired() -> None:
    """The worker was paused while the response arrived."""
    parts = deliver(0, 1, t=10), say(2, "extend", 0, 1, t=90, until=300, left=0), deliver(0, 2, t=250, attempt=2)
    assert violations("queue-leases", queue(), *parts) == 0


def test_queue_history_check_flags_message_state_counts_that_sum_to_less_than_the_stored_records() -> None:
    found = run("queue-counts", queue(), final(10, 11), counts(done=1, acked=0))
    assert found.violations[0].startswith(
        "workers, records/0: 2 records are stored, but the counts add up to 1: 1 done, 0 ready"
    )


def test_queue_counts_check_ignores_transaction_markers() -> None:
    log = queue(), final(10, 11, end=3), with_transactions()
    assert violations("queue-counts", *log, counts(done=2, acked=0)) == 0
    assert violations("queue-counts", *log, counts(done=1, acked=0)) == 1


def test_queue_counts_check_flags_more_acks_than_were_sent() -> None:
    assert violations("queue-counts", queue(), final(10), counts(done=1, acked=1)) == 1


def test_queue_counts_check_flags_fewer_retries_than_were_accepted() -> None:
    settlement = say(2, "retry", 0, 1, t=11, until=12)
    assert violations("queue-counts", queue(), settlement, final(10), counts(done=1, acked=0, retried=0)) == 1


def test_queue_history_check_lets_the_ack_counter_include_or_omit_an_ack_with_an_unknown_outcome() -> None:
    settlement = say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    for acked in (0, 1):
        assert violations("queue-counts", queue(), settlement, final(10), counts(done=1, acked=acked)) == 0


def test_queue_history_check_flags_dead_letters_that_are_counted_but_not_listed() -> None:
    assert violations("queue-counts", queue(), final(10), counts(done=0, acked=0, parked=1)) == 1


def test_key_order_check_flags_out_of_order_delivery() -> None:
    order = deliver(1, 1, t=10), say(2, "ack", 1, 1, t=11, until=12), deliver(0, 2, t=13)
    assert violations("queue-key-order", queue(ordered=True), *order) == 1
    assert violations("queue-key-order", queue(ordered=False), *order) == 0


def test_key_order_check_flags_a_delivery_while_the_keys_previous_message_is_still_leased() -> None:
    both = deliver(0, 1, t=10), deliver(1, 2, t=20)
    assert violations("queue-key-order", queue(ordered=True), *both) == 1
    assert violations("queue-key-order", queue(ordered=True), *both, say(2, "ack", 0, 1, t=11, until=30)) == 0
    assert violations("queue-key-order", queue(ordered=True), *both, say(2, "ack", 0, 1, t=21, until=30)) == 1


def test_key_order_check_flags_two_messages_of_a_key_in_one_lease() -> None:
    assert violations("queue-key-order", queue(ordered=True), deliver(0, 1, t=10), deliver(1, 1, t=10)) == 1


def test_key_order_check_allows_other_keys_to_overtake() -> None:
    assert violations("queue-key-order", queue(ordered=True), deliver(0, 1, t=10), deliver(1, 2, t=11, key="l")) == 0


def test_key_order_check_lets_a_dead_letter_unblock_its_key() -> None:
    both = deliver(0, 1, t=10), deliver(1, 2, t=200)
    assert violations("queue-key-order", queue(ordered=True), *both, left(0, reason="LEASE_EXPIRED")) == 0


@pytest.mark.parametrize(("failures", "retried_at", "expected"), [(2, 11, 0), (2, 21, 1), (1, 11, 1)])
def test_key_order_check_allows_a_keys_next_message_only_after_the_previous_failed_its_last_attempt(
    failures, retried_at, expected
) -> None:
    failed = deliver(0, 1, t=10, failures=failures), say(2, "retry", 0, 1, t=retried_at, until=25)
    parts = *failed, deliver(1, 2, t=20), say(3, "ack", 0, 1, t=30, until=31)
    assert violations("queue-key-order", queue(ordered=True, late_acks=True, attempts_max=3), *parts) == expected


def test_key_order_check_allows_redelivering_a_message_unless_a_later_one_of_its_key_was_acked() -> None:
    runs = queue(ordered=True, key_runs=True)
    again = deliver(0, 2, t=120, attempt=2)
    both = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=30, outcome="info"), deliver(1, 1, t=12)
    assert violations("queue-key-order", runs, *both, again) == 0
    assert violations("queue-key-order", runs, *both, say(3, "ack", 1, 1, t=13, until=14), again) == 1
    assert violations("queue-key-order", runs, deliver(0, 1, t=10), deliver(1, 1, t=12)) == 1


@pytest.mark.parametrize(("acked_at", "expected"), [(110, 1), (130, 1), (230, 0)])
def test_queue_history_check_allows_an_ack_after_lease_expiry_only_if_no_worker_holds_the_message(
    acked_at: int, expected: int
) -> None:
    twice = deliver(0, 1, t=10), deliver(0, 2, t=120, attempt=2, failures=1, by="w2")
    parts = queue(late_acks=True), *twice, say(2, "ack", 0, 1, t=acked_at, until=acked_at + 5)
    assert violations("queue-leases", *parts) == expected
    assert [violations(f"queue-{name}", *parts) for name in ("tokens", "no-redelivery", "attempts")] == [0, 0, 0]


@pytest.mark.parametrize(("alone", "next_at", "expected"), [(20, 35, 0), (20, 25, 1), (500, 300, 1)])
def test_queue_history_check_uses_a_messages_own_lease_duration_to_detect_overlapping_leases(
    alone: int, next_at: int, expected: int
) -> None:
    asked, answered = say(2, "extend", 0, 1, t=11, until=12, left=alone - 1)
    parts = queue(), deliver(0, 1, t=10), [{**asked, "alone": alone}, answered], deliver(0, 2, t=next_at, attempt=2)
    assert violations("queue-leases", *parts) == expected


ONCE = "queue-effectively-once"
HANDED = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, results=(20,))
LOST = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info", results=(20,))
AGAIN = deliver(0, 2, t=120, attempt=2, failures=1, by="w2"), say(3, "ack", 0, 2, t=121, until=122, results=(21,))


def test_atomic_ack_and_publish_check_flags_an_output_record_published_twice() -> None:
    found = run(ONCE, queue(), *LOST, *AGAIN, final(10, 20, 21), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: its output record, value 20 at offset 1 under lease 1, is in the log, and so is "
        "another one, value 21 at offset 2 under lease 2"
    ]


def test_atomic_ack_and_publish_check_flags_an_output_record_stored_although_the_ack_failed() -> None:
    refused = say(3, "ack", 0, 1, t=13, until=14, outcome="fail", error="LEASE_EXPIRED", results=(21,))
    assert violations(ONCE, queue(), *HANDED, refused, final(10, 20, 21), counts(done=1, acked=1)) == 1
    assert violations(ONCE, queue(), *HANDED, refused, final(10, 20), counts(done=1, acked=1)) == 0


@pytest.mark.parametrize("there", [20, 21])
def test_atomic_ack_and_publish_check_accepts_one_output_record_from_two_attempts(there: int) -> None:
    again = AGAIN if there == 21 else ()
    found = run(ONCE, queue(), *LOST, *again, final(10, there), counts(done=1, acked=1))
    assert (found.violations, found.examined) == ([], 2)


@pytest.mark.parametrize("outcome", ["ok", "info"])
def test_atomic_ack_and_publish_check_flags_an_acked_message_without_its_output_record(outcome: str) -> None:
    events = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome=outcome, results=(20,))
    found = run(ONCE, queue(), *events, final(10), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: the message is done, but its output record is not in the log: value 20, "
        f"published under lease 1 at 0.000 s, with outcome {outcome.upper()}"
    ]


def test_atomic_ack_and_publish_check_needs_no_output_for_a_dead_lettered_or_plainly_acked_message() -> None:
    parked = left(0), counts(done=0, acked=0, parked=1)
    assert violations(ONCE, queue(), *LOST, final(10), *parked) == 0
    plainly = say(3, "ack", 0, 1, t=13, until=14)
    assert violations(ONCE, queue(), *LOST, plainly, final(10), counts(done=1, acked=1)) == 0


def test_atomic_ack_and_publish_check_ignores_output_records_removed_by_retention() -> None:
    assert violations(ONCE, queue(), *HANDED, final(30, offset=5, start=5), counts(done=1, acked=1)) == 0


def test_atomic_ack_and_publish_check_flags_an_output_record_of_an_unacked_message() -> None:
    found = run(ONCE, queue(), *LOST, final(10, 20), left(0), counts(done=0, acked=0, parked=1))
    assert found.violations[0].endswith("is in the log, but the message is parked instead of done")


def test_atomic_ack_and_publish_check_flags_a_redelivery_after_the_output_record_was_stored() -> None:
    found = run(ONCE, queue(), *LOST, AGAIN[0], final(10, 20), counts(done=1, acked=1))
    assert found.violations[0].endswith("is in the log, but the message was delivered again under lease 2 at 0.000 s")


def test_queue_history_check_flags_a_delayed_message_delivered_before_its_due_time() -> None:
    record = scheduled(1, 10, t=1, until=2, offset=0, due=5_000_000)
    found = run("queue-schedule", record, queue(), deliver(0, 1, t=4_990_000))
    assert found.violations == [
        "workers, records/0 offset 0: the message was due at 5.000 s, but w1 received it at 4.990 s, under lease 1"
    ]
    assert violations("queue-schedule", record, queue(), deliver(0, 1, t=5_000_000)) == 0


def test_delayed_delivery_check_counts_a_message_as_examined_only_if_a_later_one_overtook_it() -> None:
    record = scheduled(1, 10, t=1, until=2, offset=0, due=50)
    in_time = deliver(0, 2, t=60)
    for behind, examined in ((deliver(1, 1, t=40), 1), (deliver(1, 3, t=70), 0)):
        assert run("queue-schedule", record, queue(), in_time, behind).examined == examined


def by_value(*more: Events) -> tuple[Events, ...]:
    """Workers that do not see offsets receive the record with value 10, which is at offset 0, and acknowledge it."""
    queue_events = [queue(attempts_max=0)[0] | {"by_value": True, "expiry_fails": False}]
    stored = send(1, 10, 11, t=1, until=2, offset=0), final(10, 11)
    return queue_events, *stored, deliver(10, 1, t=10, value=10), say(2, "ack", 10, 1, t=12, until=14), *more


def test_queue_history_checks_detect_loss_and_redelivery_by_payload_if_clients_report_no_offsets() -> None:
    second = deliver(11, 1, t=20, value=11), deliver(11, 2, t=200, attempt=2, value=11)
    good = by_value(*second, say(3, "ack", 11, 2, t=210, until=220), counts(done=2, acked=2))
    assert [violations(name, *good) for name in QUEUE_CHECKS] == [0] * len(QUEUE_CHECKS)
    [lost] = run("queue-no-vanish", *by_value(counts(done=2, acked=2))).violations
    assert "offset 1: value 11" in lost
    [again] = run("queue-no-redelivery", *by_value(deliver(10, 2, t=200, attempt=2, value=10))).violations
    assert "offset 0: ack under lease 1" in again


@pytest.mark.parametrize("at_least_once", [True, False])
def test_history_checks_allow_duplicate_messages_only_from_at_least_once_producers(at_least_once: bool) -> None:
    client = [{"t": 0, "f": "client", "client": "a", "at_least_once": at_least_once}]
    queue_events = [queue(attempts_max=0)[0] | {"by_value": True, "expiry_fails": False}]
    first = deliver(10, 1, t=10, value=10), say(2, "ack", 10, 1, t=12, until=14)
    second = deliver(10, 1, t=20, value=10), say(3, "ack", 10, 1, t=22, until=24)
    parts = client, queue_events, send(1, 10, t=1, until=2), final(10, 10), *first, *second, counts(done=2, acked=2)
    assert violations("no-duplicate", *parts) == (0 if at_least_once else 1)
    assert any(violations(name, *parts) for name in QUEUE_CHECKS) is not at_least_once
