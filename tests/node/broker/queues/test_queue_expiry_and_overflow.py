"""Expiry, overflow, delivery limits and purges of queue messages, and their dead-lettering, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.core.partition.queues import command_handlers
from raftmq.errors import QueueFull
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.queues import read_ahead
from raftmq.v1 import exchanges_pb2
from tests.node.broker.queue_nodes import ORDERS, Queues, running, values

pytestmark = pytest.mark.extended

ON_TIME_S = 0.1
EXACT = {"max_depth_records": 2, "overflow": "drop_oldest", "depth_counts_leased": False}


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        yield cluster


def bind(queues: Queues, **topics: str) -> None:
    """Declare the exchange "dead", and bind it to these topics by routing key."""
    kind = exchanges_pb2.EXCHANGE_KIND_DIRECT
    queues.call("Exchanges/DeclareExchange", exchanges_pb2.DeclareExchangeRequest(name="dead", kind=kind))
    for key, topic in topics.items():
        binding = exchanges_pb2.Binding(topic=topic, routing_key=key)
        queues.call("Exchanges/Bind", exchanges_pb2.BindRequest(exchange="dead", binding=binding))


def dead_letter_settings(key: str) -> dict[str, Any]:
    return {"dead_letter_exchange": "dead", "dead_letter_routing_key": key, "dead_letter_remove": True}


# -- expiry ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_own", [False, True])
def test_expired_message_is_dead_lettered_on_time_without_any_client_request(queues: Queues, is_own: bool) -> None:
    queues.declare(at_expiry="park", message_ttl_ms=0 if is_own else 300)
    for value in range(2):
        queues.send(value, expires_at_ms=queues.wall_ms + (300 if is_own else 60_000))
        queues.pass_time(0.25)
        assert len(queues.parked()) == value
        queues.pass_time(0.05 + ON_TIME_S)
        assert queues.parked() == dict.fromkeys(range(value + 1), "EXPIRED")
    index = queues.machine.applied_index
    queues.pass_time(3)
    assert queues.machine.applied_index == index, "nothing is written while nothing is due"
    assert not is_own or queues.node_core(queues.lead).queues.driver(ORDERS)._timer is None, "nor looked at"


def test_short_ttl_expires_without_a_rest_in_a_queue_that_was_idle(queues: Queues) -> None:
    queues.declare(at_expiry="park", message_ttl_ms=1)
    for value in range(3):
        queues.pass_time(1)
        queues.send(value)
        queues.pass_time(0.03)
        assert len(queues.parked()) == value + 1


def test_stream_of_expiring_messages_shares_its_sweeps(queues: Queues) -> None:
    queues.declare(at_expiry="park", message_ttl_ms=1)
    index = queues.machine.applied_index
    for value in range(200):
        queues.send(value)
    queues.pass_time(ON_TIME_S)
    assert len(queues.parked()) == 200
    assert queues.machine.applied_index - index <= 200 + 60, "an entry for each message, and few for their expiry"


def test_new_leader_dead_letters_an_expired_message_on_time_after_a_failover(queues: Queues) -> None:
    queues.declare(at_expiry="park", message_ttl_ms=3_000)
    queues.send(0)
    ends = queues.wall_ms + 3_000
    queues.stop(queues.lead)
    queues.until(lambda: bool(queues.parked()))
    assert 0 <= queues.wall_ms - ends <= 1000 * ON_TIME_S


@pytest.mark.quick
def test_message_ttl_does_not_expire_a_leased_message_or_a_redriven_dead_letter(queues: Queues) -> None:
    queues.declare(at_expiry="park", message_ttl_ms=200)
    queues.send(0, 1, 2)
    released, done = queues.take(2)
    queues.take(1, lease=duration_from_ms(700))
    queues.pass_time(0.5)
    assert queues.parked() == {}
    queues.settle_all("Ack", [done])
    queues.settle_all("Release", [released])
    assert queues.parked() == {0: "EXPIRED"}
    queues.pass_time(0.2 + ON_TIME_S)
    assert queues.parked() == {0: "EXPIRED", 2: "EXPIRED"}
    queues.ask("Redrive")
    queues.pass_time(1)
    assert values(queues.take()) == [0, 2]


def test_expired_messages_are_neither_received_nor_counted(queues: Queues) -> None:
    queues.declare(message_ttl_ms=500)
    for ask in (lambda: len(queues.take()), lambda: (counts := queues.counts()).ready + counts.unseen):
        queues.send(0, 1)
        queues.pass_time(0.3)
        queues.send(2)
        queues.send(3, expires_at_ms=queues.wall_ms + 100)
        queues.pass_time(0.2 - 0.004)
        assert ask() == 1


def test_messages_past_their_own_expiry_are_not_counted_as_ready(queues: Queues) -> None:
    queues.declare()
    queues.send(0, 1, expires_at_ms=queues.wall_ms + 100)
    queues.send(2)
    assert queues.counts().ready == 3
    queues.pass_time(0.1)
    counts = queues.counts()
    assert (counts.ready, counts.unseen, counts.expired) == (1, 0, 2)


def test_expiring_a_large_queue_backlog_writes_only_a_few_raft_entries(queues: Queues) -> None:
    queues.declare()
    for _ in range(3):
        queues.send(*range(5_000))
    queues.pass_time(1)
    queues.send(7)
    index = queues.machine.applied_index
    queues.declare(message_ttl_ms=900)
    queues.pass_time(ON_TIME_S)
    assert queues.machine.applied_index == index + 3, "the settings, one enqueue and the sweep"
    assert (queues.counts().expired, values(queues.take())) == (15_000, [7])


def test_waiting_worker_receives_a_message_with_a_1_ms_ttl(queues: Queues) -> None:
    queues.declare(message_ttl_ms=1, at_expiry="park")
    waiting = queues.wait()
    queues.send(0)
    queues.until(waiting.done)
    assert values(waiting.result().messages) == [0]


@pytest.mark.quick
def test_message_awaiting_a_retry_expires_by_its_ttl_even_after_the_log_was_trimmed_past_it(queues: Queues) -> None:
    """The start of the log says nothing about a message that the log no longer contains."""
    queues.declare(message_ttl_ms=12_000, at_expiry="park", retention="delete_on_ack")
    for value in range(2):
        queues.send(value)
        queues.settle_all("Retry", queues.take(), delay=duration_from_ms(60_000))
        queues.pass_time(1)
    queues.until(lambda: queues.machine.log_start_offset == 2, seconds=9)
    queues.until(lambda: bool(queues.parked()))
    queues.pass_time(0.5)
    assert queues.parked() == {0: "EXPIRED"}


# -- overflow ----------------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_drop_oldest_keeps_the_newest_ready_messages(queues: Queues) -> None:
    queues.declare(**EXACT)
    for first in (0, 3, 6):  # the later ones while the leader rests
        queues.send(first)
        queues.send(first + 1, first + 2)
        assert values(queues.take()) == [first + 1, first + 2]
    queues.send(9, 10, 11)
    counts = queues.counts()
    assert (counts.ready, counts.unseen, counts.leased, counts.overflowed) == (2, 0, 6, 4)


def test_messages_over_the_depth_limit_are_dead_lettered_after_a_produce_or_a_release(queues: Queues) -> None:
    queues.declare(at_overflow="park", **EXACT)
    queues.send(0, 1)
    held = queues.take(1)
    queues.send(2, 3)
    queues.pass_time(ON_TIME_S)
    assert queues.parked() == {1: "OVERFLOWED"}
    queues.settle_all("Release", held)
    queues.pass_time(ON_TIME_S)
    assert queues.parked() == {0: "OVERFLOWED", 1: "OVERFLOWED"}


def test_waiting_worker_gets_the_first_messages_of_a_burst_before_drop_oldest_trims_the_queue(queues: Queues) -> None:
    queues.declare(**EXACT)
    waiting = queues.wait(4)
    queues.send(*range(7))
    queues.until(waiting.done)
    assert (values(waiting.result().messages), values(queues.take())) == ([0, 1, 2, 3], [5, 6])


def test_new_drop_oldest_limit_drops_the_whole_excess_backlog_before_the_next_delivery(
    queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command_handlers, "SWEPT_MAX", 3)
    queues.declare()
    queues.send(*range(20))
    assert queues.counts().ready == 20
    queues.declare(**EXACT)
    assert values(queues.take()) == [18, 19]


def test_drop_oldest_enforces_a_queue_depth_limit_larger_than_the_read_ahead_buffer(
    queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_ahead, "AHEAD_MAX", 1_000)
    queues.declare(**EXACT | {"max_depth_records": 9_000})
    for first in range(0, 10_000, 1_000):
        queues.send(*range(first, first + 1_000))
    assert values(queues.take(1)) == [1_000]


def test_queue_over_its_byte_limit_drops_its_oldest_messages_before_the_next_delivery(queues: Queues) -> None:
    queues.declare(**EXACT | {"max_depth_records": 0, "max_depth_bytes": 25_000})
    for value in range(5):
        queues.send(value, key=bytes(10_000))
    assert values(queues.take()) == [3, 4]


def test_queue_whose_length_limit_excludes_in_flight_messages_accepts_more_after_a_receive(queues: Queues) -> None:
    queues.declare(**EXACT | {"overflow": "reject"})
    queues.pass_time(ON_TIME_S)
    queues.send(0, 1)
    with pytest.raises(QueueFull):
        queues.send(2)
    queues.take()
    queues.send(2, 3)


def test_full_queue_can_dead_letter_its_lowest_priority_message_instead_of_dropping_it(queues: Queues) -> None:
    queues.declare(max_depth_records=2, overflow="drop_lowest_priority", at_overflow="park")
    for priority in (5, 0, 5):
        queues.send(priority, priority=priority)
    queues.until(lambda: queues.parked() == {1: "OVERFLOWED"})


# -- deliveries --------------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_released_message_counts_toward_the_delivery_limit_unless_flagged_as_undelivered(queues: Queues) -> None:
    queues.declare(deliveries_max=2)
    queues.send(0, 1)
    seen = []
    for undelivered in (True, False, True, False):
        (message,) = queues.take(1)
        answer = queues.settle_all("Release", [message], undelivered=undelivered)
        seen.append((message.offset, message.attempt, list(answer.at_end)))
    assert seen == [(0, 1, []), (0, 1, []), (0, 2, []), (0, 2, [0])]
    assert list(queues.settle_all("Release", [message]).at_end) == [0], "asked again, the answer is the same"
    assert queues.parked() == {0: "TOO_MANY_DELIVERIES"}


@pytest.mark.quick
def test_messages_left_out_of_a_receive_by_max_bytes_do_not_use_up_a_delivery_attempt(queues: Queues) -> None:
    queues.declare(deliveries_max=1)
    queues.send(0, key=bytes(10_000))
    queues.send(*range(1, 100))
    assert values(queues.take(max_bytes=5_000)) == [0]
    queues.pass_time(ON_TIME_S)
    assert [message.attempt for message in queues.take()] == [1] * 99


# -- purge -------------------------------------------------------------------------------------------------------------


def test_queue_purge_keeps_in_flight_messages_and_dead_letters(queues: Queues, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_handlers, "SWEPT_MAX", 2)
    queues.declare(ordered_by_key=True)
    queues.send(0, 1, 2)
    leased, parked, retried = queues.take()
    queues.settle_all("Park", [parked])
    queues.settle_all("Retry", [retried], delay=duration_from_ms(60_000))
    queues.send(3, 4, key=b"ann")
    queues.send(5, deliver_at_ms=queues.wall_ms + 60_000)
    queues.send(6, expires_at_ms=queues.wall_ms)
    assert queues.ask("Purge").purged == 4
    counts = queues.counts()
    assert (counts.leased, counts.parked, counts.done, counts.purged) == (1, 1, 5, 4)
    queues.settle_all("Release", [leased])
    queues.send(7, key=b"ann")
    assert values(queues.take()) == [0, 7]


# -- dead letters ------------------------------------------------------------------------------------------------------


def test_ttl_queue_and_dead_letter_exchange_implement_delayed_retry(queues: Queues) -> None:
    queues.declare(**dead_letter_settings("later"))
    queues.declare("waiting", message_ttl_ms=500, at_expiry="park", **dead_letter_settings("now"))
    bind(queues, later="waiting", now="orders")
    queues.send(*range(50))
    for _ in range(3):
        messages = queues.take()
        assert values(messages) == list(range(50))
        queues.settle_all("Park", messages, reason="rejected")
        queues.pass_time(0.45)
        assert queues.take() == []
        queues.pass_time(0.1 + ON_TIME_S)
    assert (queues.parked(), queues.counts("waiting").done) == ({}, 150)


@pytest.mark.quick
def test_dead_letters_stay_in_the_source_queue_until_their_exchange_exists_then_are_routed(queues: Queues) -> None:
    queues.declare(at_overflow="park", **EXACT, **dead_letter_settings("key"))
    queues.declare("letters")
    queues.send(*range(2_502))
    queues.pass_time(3)
    assert queues.counts().unrouted == 2_500
    bind(queues, key="letters")
    queues.until(lambda: not queues.parked(), seconds=5)
    assert values(queues.take(10_000, "letters")) == list(range(2_500))


def test_new_leader_routes_the_remaining_dead_letters(queues: Queues) -> None:
    queues.declare(**dead_letter_settings("key"))
    queues.declare("letters")
    queues.send(0)
    queues.settle_all("Park", queues.take())
    queues.stop(queues.lead)
    bind(queues, key="letters")
    queues.until(lambda: not queues.parked())
    assert values(queues.take(topic="letters")) == [0]


def test_dead_letter_cycle_of_expiring_queues_stops(queues: Queues) -> None:
    queues.declare(message_ttl_ms=1, at_expiry="park", **dead_letter_settings("there"))
    queues.declare("other", message_ttl_ms=1, at_expiry="park", **dead_letter_settings("back"))
    bind(queues, there="other", back="orders")
    queues.send(0)
    queues.pass_time(3)
    assert (queues.machine.next_offset, queues.counts("other").unrouted) == (1, 1)
