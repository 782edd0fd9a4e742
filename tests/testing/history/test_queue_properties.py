"""The checks of queues: each accepts a good history, and refuses one with the one fault that it is there for."""

from __future__ import annotations

import pytest

from raftmq.testing.history import properties
from tests.support.messages import says
from tests.testing.history.events import Events, final, observe, run, send, with_transactions
from tests.testing.history.queue_lines import counts, deliver, good_queue, left, queue, say, scheduled

QUEUE_CHECKS = [name for name in properties.NAMES if name.startswith("queue-")]
STORED = send(1, 10, t=1, until=2, offset=0)


def violations(check: str, *parts: Events) -> int:
    return run(check, *parts).count


def test_there_are_nine() -> None:
    assert len(QUEUE_CHECKS) == 9


@pytest.mark.parametrize("name", QUEUE_CHECKS)
def test_a_good_history_is_accepted(name: str) -> None:
    found = run(name, *good_queue())
    assert (found.violations, found.unclear) == ([], [])
    assert found.examined > 0


@pytest.mark.parametrize("name", [name for name in properties.NAMES if not name.startswith("queue-")])
def test_the_other_checks_have_nothing_against_it(name: str) -> None:
    assert run(name, *good_queue(), observe(1, 6, term=1)).violations == []


def test_q1_one_token_for_two_workers() -> None:
    assert violations("queue-tokens", queue(), deliver(0, 1, t=10), deliver(0, 1, t=11, by="w2")) == 1


def test_q1_two_verdicts_on_one_token() -> None:
    found = run(
        "queue-tokens", queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12),
        say(3, "ack", 0, 1, t=13, until=14),
    )  # fmt: skip
    assert found.violations == [
        "workers, records/0 offset 0: under lease 1, ack was accepted at 0.000 s although release had already been "
        "accepted"
    ]


def test_q1_a_verdict_when_somebody_else_has_it() -> None:
    late = deliver(0, 1, t=10), deliver(0, 2, t=120, attempt=2, failures=1, by="w2")
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=130, until=140)) == 1
    assert violations("queue-tokens", queue(), *late, say(2, "extend", 0, 1, t=130, until=140)) == 1
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=130, until=140, outcome="fail")) == 0
    # Said before: it may have been accepted before the other one had it.
    assert violations("queue-tokens", queue(), *late, say(2, "ack", 0, 1, t=119, until=140)) == 0


def test_q1_what_was_said_before_may_be_said_again() -> None:
    parts = (
        queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12, outcome="info"),
        deliver(0, 2, t=20, attempt=2, by="w2"), say(3, "release", 0, 1, t=30, until=31),
    )  # fmt: skip
    assert violations("queue-tokens", *parts) == 0


@pytest.mark.parametrize("verdict", ["ack", "park"])
def test_q2_what_is_done_comes_again(verdict: str) -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, verdict, 0, 1, t=11, until=12)
    assert violations("queue-no-redelivery", *parts, deliver(0, 2, t=13, attempt=2)) == 1
    assert violations("queue-no-redelivery", *parts) == 0


def test_q2_what_nobody_knows_may_come_again() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    assert violations("queue-no-redelivery", *parts, deliver(0, 2, t=13, attempt=2)) == 0


def test_q3_a_message_is_gone() -> None:
    found = run("queue-no-vanish", STORED, queue(), final(10), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: value 10 is lost: it was stored, is not parked, and no worker acknowledged it"
    ]


def test_q3_an_acknowledgement_that_surely_failed_is_none() -> None:
    told = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="fail", error="LEASE_EXPIRED")
    assert violations("queue-no-vanish", STORED, queue(), *told, final(10), counts(done=1, acked=1)) == 1


def test_q3_one_of_unknown_outcome_may_have_counted() -> None:
    told = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    assert violations("queue-no-vanish", STORED, queue(), *told, final(10), counts(done=1, acked=1)) == 0


def test_q3_operations_still_in_flight_prove_nothing() -> None:
    found = run("queue-no-vanish", STORED, queue(), final(10), left(0, state="ready"), counts(done=0, acked=0, ready=1))
    assert (found.count, len(found.unclear)) == (0, 1)
    assert len(run("queue-no-vanish", STORED, queue(), final(10), counts(done=0, acked=0, unseen=1)).unclear) == 1


def test_q4_a_number_comes_twice() -> None:
    again = deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12), deliver(0, 2, t=13)
    assert violations("queue-attempts", queue(), *again) == 1


def test_q4_a_share_group_repeats_only_the_number_of_a_delivery_that_was_not_settled() -> None:
    shared = [queue(attempts_max=0)[0] | {"attempts_repeat": True, "expiry_fails": False}]
    first, again = deliver(0, 1, t=10, attempt=2), deliver(0, 2, t=13, attempt=2)
    assert violations("queue-attempts", shared, first, again) == 0
    assert violations("queue-attempts", [shared[0] | {"attempts_repeat": False}], first, again) == 1
    assert violations("queue-attempts", shared, first, say(2, "release", 0, 1, t=11, until=12), again) == 1
    assert violations("queue-attempts", shared, first, deliver(0, 2, t=13, attempt=1)) == 1


def test_q4_a_failure_is_not_counted() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "retry", 0, 1, t=11, until=12)
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=0)) == 1
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=1)) == 0


def test_q4_a_release_counts_as_a_failure() -> None:
    parts = queue(), deliver(0, 1, t=10), say(2, "release", 0, 1, t=11, until=12)
    assert violations("queue-attempts", *parts, deliver(0, 2, t=13, attempt=2, failures=1)) == 1
    # A grant between them whose answer nobody got may have failed.
    assert violations("queue-attempts", *parts, deliver(0, 3, t=13, attempt=3, failures=1)) == 0


def test_q4_it_is_handed_out_after_its_last_failure() -> None:
    assert violations("queue-attempts", queue(), deliver(0, 9, t=10, attempt=4, failures=3)) == 1


def test_q4_the_last_failure_does_not_park() -> None:
    last = queue(), deliver(0, 3, t=10, attempt=3, failures=2), say(2, "retry", 0, 3, t=11, until=12, at_end=True)
    assert violations("queue-attempts", *last, counts(done=1, acked=0, retried=1)) == 1
    assert violations("queue-attempts", *last, left(0), counts(done=0, acked=0, retried=1, parked=1)) == 0


def test_q4_it_is_parked_too_early() -> None:
    assert violations("queue-attempts", queue(), left(0, failures=2), counts(done=0, acked=0, parked=1)) == 1
    parked = left(0, failures=2, reason="planned")
    assert violations("queue-attempts", queue(), parked, counts(done=0, acked=0, parked=1)) == 0


def test_q4_a_first_failure_is_told_to_be_the_last() -> None:
    told = deliver(0, 1, t=10), say(2, "retry", 0, 1, t=11, until=12, at_end=True)
    assert violations("queue-attempts", queue(), *told, counts(done=0, acked=0, retried=1)) == 1


def test_q5_two_have_it() -> None:
    both = deliver(0, 1, t=10), deliver(0, 2, t=109, attempt=2, failures=1, by="w2")
    found = run("queue-leases", queue(), *both)
    assert found.count == 1
    assert says(found.violations[0], "held-message-under-lease", client="w1", lease=1)


def test_q5_whoever_has_spoken_does_not_have_it() -> None:
    parts = deliver(0, 1, t=10), say(2, "release", 0, 1, t=20, until=90), deliver(0, 2, t=30, attempt=2, by="w2")
    assert violations("queue-leases", queue(), *parts) == 0


def test_q5_an_extension_counts() -> None:
    parts = deliver(0, 1, t=10), say(2, "extend", 0, 1, t=90, until=95, left=95), deliver(0, 2, t=150, attempt=2)
    assert violations("queue-leases", queue(), *parts) == 1
    refused = say(2, "extend", 0, 1, t=90, until=95, outcome="fail")
    assert violations("queue-leases", queue(), parts[0], refused, parts[2]) == 0


def test_q5_an_extension_that_is_told_when_it_may_be_over_says_nothing() -> None:
    """The worker was stopped while the answer came."""
    parts = deliver(0, 1, t=10), say(2, "extend", 0, 1, t=90, until=300, left=0), deliver(0, 2, t=250, attempt=2)
    assert violations("queue-leases", queue(), *parts) == 0


def test_q6_a_record_is_in_no_state() -> None:
    found = run("queue-counts", queue(), final(10, 11), counts(done=1, acked=0))
    assert found.violations[0].startswith(
        "workers, records/0: 2 records are stored, but the counts add up to 1: 1 done, 0 ready"
    )


def test_q6_transaction_markers_are_not_messages() -> None:
    log = queue(), final(10, 11, end=3), with_transactions()
    assert violations("queue-counts", *log, counts(done=2, acked=0)) == 0
    assert violations("queue-counts", *log, counts(done=1, acked=0)) == 1


def test_q6_more_is_told_than_was_said() -> None:
    assert violations("queue-counts", queue(), final(10), counts(done=1, acked=1)) == 1


def test_q6_less_is_told_than_was_accepted() -> None:
    told = say(2, "retry", 0, 1, t=11, until=12)
    assert violations("queue-counts", queue(), told, final(10), counts(done=1, acked=0, retried=0)) == 1


def test_q6_what_nobody_knows_may_count_or_not() -> None:
    told = say(2, "ack", 0, 1, t=11, until=12, outcome="info")
    for acked in (0, 1):
        assert violations("queue-counts", queue(), told, final(10), counts(done=1, acked=acked)) == 0


def test_q6_parked_messages_are_not_shown() -> None:
    assert violations("queue-counts", queue(), final(10), counts(done=0, acked=0, parked=1)) == 1


def test_q7_a_key_goes_backwards() -> None:
    order = deliver(1, 1, t=10), say(2, "ack", 1, 1, t=11, until=12), deliver(0, 2, t=13)
    assert violations("queue-key-order", queue(ordered=True), *order) == 1
    assert violations("queue-key-order", queue(ordered=False), *order) == 0


def test_q7_the_next_one_comes_while_somebody_has_the_one_before() -> None:
    both = deliver(0, 1, t=10), deliver(1, 2, t=20)
    assert violations("queue-key-order", queue(ordered=True), *both) == 1
    assert violations("queue-key-order", queue(ordered=True), *both, say(2, "ack", 0, 1, t=11, until=30)) == 0
    assert violations("queue-key-order", queue(ordered=True), *both, say(2, "ack", 0, 1, t=21, until=30)) == 1


def test_q7_two_of_a_key_come_together() -> None:
    assert violations("queue-key-order", queue(ordered=True), deliver(0, 1, t=10), deliver(1, 1, t=10)) == 1


def test_q7_another_key_flows_past() -> None:
    assert violations("queue-key-order", queue(ordered=True), deliver(0, 1, t=10), deliver(1, 2, t=11, key="l")) == 0


def test_q7_what_is_parked_lets_the_next_one_pass() -> None:
    both = deliver(0, 1, t=10), deliver(1, 2, t=200)
    assert violations("queue-key-order", queue(ordered=True), *both, left(0, reason="LEASE_EXPIRED")) == 0


@pytest.mark.parametrize(("failures", "retried_at", "expected"), [(2, 11, 0), (2, 21, 1), (1, 11, 1)])
def test_q7_a_dead_letter_that_is_acknowledged_late_had_let_the_next_one_pass(failures, retried_at, expected) -> None:
    failed = deliver(0, 1, t=10, failures=failures), say(2, "retry", 0, 1, t=retried_at, until=25)
    parts = *failed, deliver(1, 2, t=20), say(3, "ack", 0, 1, t=30, until=31)
    assert violations("queue-key-order", queue(ordered=True, late_acks=True, attempts_max=3), *parts) == expected


def test_q7_a_run_may_go_back_but_not_behind_what_is_done() -> None:
    runs, again = queue(ordered=True, key_runs=True), deliver(0, 2, t=120, attempt=2)
    both = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=30, outcome="info"), deliver(1, 1, t=12)
    assert violations("queue-key-order", runs, *both, again) == 0
    assert violations("queue-key-order", runs, *both, say(3, "ack", 1, 1, t=13, until=14), again) == 1
    assert violations("queue-key-order", runs, deliver(0, 1, t=10), deliver(1, 1, t=12)) == 1


@pytest.mark.parametrize(("acked_at", "expected"), [(110, 1), (130, 1), (230, 0)])
def test_q5_a_late_acknowledgement_counts_only_where_nobody_has_the_message(acked_at: int, expected: int) -> None:
    twice = deliver(0, 1, t=10), deliver(0, 2, t=120, attempt=2, failures=1, by="w2")
    parts = queue(late_acks=True), *twice, say(2, "ack", 0, 1, t=acked_at, until=acked_at + 5)
    assert violations("queue-leases", *parts) == expected
    assert [violations(f"queue-{name}", *parts) for name in ("tokens", "no-redelivery", "attempts")] == [0, 0, 0]


@pytest.mark.parametrize(("alone", "next_at", "expected"), [(20, 35, 0), (20, 25, 1), (500, 300, 1)])
def test_q5_a_lease_of_its_own_is_shorter_or_longer(alone: int, next_at: int, expected: int) -> None:
    asked, answered = say(2, "extend", 0, 1, t=11, until=12, left=alone - 1)
    parts = queue(), deliver(0, 1, t=10), [{**asked, "alone": alone}, answered], deliver(0, 2, t=next_at, attempt=2)
    assert violations("queue-leases", *parts) == expected


ONCE = "queue-effectively-once"
HANDED = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, results=(20,))
LOST = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome="info", results=(20,))
AGAIN = deliver(0, 2, t=120, attempt=2, failures=1, by="w2"), say(3, "ack", 0, 2, t=121, until=122, results=(21,))


def test_q8_a_result_is_published_twice() -> None:
    found = run(ONCE, queue(), *LOST, *AGAIN, final(10, 20, 21), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: its output record, value 20 at offset 1 under lease 1, is in the log, and so is "
        "another one, value 21 at offset 2 under lease 2"
    ]


def test_q8_a_second_result_counts_whatever_its_worker_was_told() -> None:
    refused = say(3, "ack", 0, 1, t=13, until=14, outcome="fail", error="LEASE_EXPIRED", results=(21,))
    assert violations(ONCE, queue(), *HANDED, refused, final(10, 20, 21), counts(done=1, acked=1)) == 1
    assert violations(ONCE, queue(), *HANDED, refused, final(10, 20), counts(done=1, acked=1)) == 0


@pytest.mark.parametrize("there", [20, 21])
def test_q8_one_of_two_attempts_is_published(there: int) -> None:
    again = AGAIN if there == 21 else ()
    found = run(ONCE, queue(), *LOST, *again, final(10, there), counts(done=1, acked=1))
    assert (found.violations, found.examined) == ([], 2)


@pytest.mark.parametrize("outcome", ["ok", "info"])
def test_q8_a_message_is_done_and_its_result_is_lost(outcome: str) -> None:
    told = deliver(0, 1, t=10), say(2, "ack", 0, 1, t=11, until=12, outcome=outcome, results=(20,))
    found = run(ONCE, queue(), *told, final(10), counts(done=1, acked=1))
    assert found.violations == [
        "workers, records/0 offset 0: the message is done, but its output record is not in the log: value 20, "
        f"published under lease 1 at 0.000 s, with outcome {outcome.upper()}"
    ]


def test_q8_what_is_not_done_needs_no_result() -> None:
    parked = left(0), counts(done=0, acked=0, parked=1)
    assert violations(ONCE, queue(), *LOST, final(10), *parked) == 0
    plainly = say(3, "ack", 0, 1, t=13, until=14)
    assert violations(ONCE, queue(), *LOST, plainly, final(10), counts(done=1, acked=1)) == 0


def test_q8_what_was_removed_is_not_lost() -> None:
    assert violations(ONCE, queue(), *HANDED, final(30, offset=5, start=5), counts(done=1, acked=1)) == 0


def test_q8_a_result_is_published_and_its_message_is_not_done() -> None:
    found = run(ONCE, queue(), *LOST, final(10, 20), left(0), counts(done=0, acked=0, parked=1))
    assert found.violations[0].endswith("is in the log, but the message is parked instead of done")


def test_q8_a_result_is_published_and_its_message_is_handed_out_again() -> None:
    found = run(ONCE, queue(), *LOST, AGAIN[0], final(10, 20), counts(done=1, acked=1))
    assert found.violations[0].endswith("is in the log, but the message was delivered again under lease 2 at 0.000 s")


def test_q10_a_record_is_handed_out_before_its_time() -> None:
    record = scheduled(1, 10, t=1, until=2, offset=0, due=5_000_000)
    found = run("queue-schedule", record, queue(), deliver(0, 1, t=4_990_000))
    assert found.violations == [
        "workers, records/0 offset 0: the message was due at 5.000 s, but w1 received it at 4.990 s, under lease 1"
    ]
    assert violations("queue-schedule", record, queue(), deliver(0, 1, t=5_000_000)) == 0


def test_q10_what_nobody_overtook_shows_nothing() -> None:
    record, in_time = scheduled(1, 10, t=1, until=2, offset=0, due=50), deliver(0, 2, t=60)
    for behind, examined in ((deliver(1, 1, t=40), 1), (deliver(1, 3, t=70), 0)):
        assert run("queue-schedule", record, queue(), in_time, behind).examined == examined


def by_value(*more: Events) -> tuple[Events, ...]:
    """Workers that do not see offsets receive the record with value 10, which is at offset 0, and acknowledge it."""
    told = [queue(attempts_max=0)[0] | {"by_value": True, "expiry_fails": False}]
    stored = send(1, 10, 11, t=1, until=2, offset=0), final(10, 11)
    return told, *stored, deliver(10, 1, t=10, value=10), say(2, "ack", 10, 1, t=12, until=14), *more


def test_messages_that_are_known_by_value_are_judged_as_others() -> None:
    second = deliver(11, 1, t=20, value=11), deliver(11, 2, t=200, attempt=2, value=11)
    good = by_value(*second, say(3, "ack", 11, 2, t=210, until=220), counts(done=2, acked=2))
    assert [violations(name, *good) for name in QUEUE_CHECKS] == [0] * len(QUEUE_CHECKS)
    [lost] = run("queue-no-vanish", *by_value(counts(done=2, acked=2))).violations
    assert "offset 1: value 11" in lost
    [again] = run("queue-no-redelivery", *by_value(deliver(10, 2, t=200, attempt=2, value=10))).violations
    assert "offset 0: ack under lease 1" in again


@pytest.mark.parametrize("at_least_once", [True, False])
def test_a_record_may_be_stored_twice_only_if_its_sender_is_promised_at_least_once(at_least_once: bool) -> None:
    client = [{"t": 0, "f": "client", "client": "a", "at_least_once": at_least_once}]
    told = [queue(attempts_max=0)[0] | {"by_value": True, "expiry_fails": False}]
    first = deliver(10, 1, t=10, value=10), say(2, "ack", 10, 1, t=12, until=14)
    second = deliver(10, 1, t=20, value=10), say(3, "ack", 10, 1, t=22, until=24)
    parts = client, told, send(1, 10, t=1, until=2), final(10, 10), *first, *second, counts(done=2, acked=2)
    assert violations("no-duplicate", *parts) == (0 if at_least_once else 1)
    assert any(violations(name, *parts) for name in QUEUE_CHECKS) is not at_least_once
