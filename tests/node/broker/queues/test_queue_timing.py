"""Delays, depth limits on value bytes, priorities and retries of queue groups from cluster version 13, on simulated
nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.errors import QueueFull
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.queues import maintenance
from raftmq.v1 import queue_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values

pytestmark = pytest.mark.extended

PADDING = [types_pb2.Header(name="trace", value=bytes(200))]
VALUES_ONLY = {"max_depth_bytes": 10, "depth_values_only": True, "depth_counts_leased": False}


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        yield cluster


@pytest.mark.quick
@pytest.mark.parametrize("at_expiry", ["drop", "park"])
def test_the_ttl_of_a_delayed_message_runs_from_its_due_time(queues: Queues, at_expiry: str) -> None:
    queues.declare(message_ttl_ms=1_000, at_expiry=at_expiry)
    due_ms = queues.wall_ms + 6_000
    queues.send(0, 1, deliver_at_ms=due_ms)
    queues.send(2)
    queues.pass_time(1.2)
    queues.stop(queues.lead)
    queues.until(lambda: queues.wall_ms >= due_ms + 700)
    assert queues.counts().expired == 1
    queues.settle_all("Retry", queues.take(1), delay=duration_from_ms(1))
    queues.pass_time(0.1)
    assert queues.counts().ready == 2, "a retry does not make it older"
    queues.pass_time(0.4)
    (group,) = queues.machine.queues.groups.values()
    assert group.ready == 0, "nor younger, and it expires without a call"
    assert queues.counts().expired == 3


def test_raising_a_queues_ttl_also_extends_the_life_of_already_delayed_messages(queues: Queues) -> None:
    queues.declare(message_ttl_ms=200)
    queues.send(0, deliver_at_ms=queues.wall_ms + 1_000)
    queues.pass_time(0.5)
    queues.declare(message_ttl_ms=2_000)
    queues.pass_time(2)
    assert queues.counts().ready == 1
    queues.pass_time(1)
    assert queues.take() == []


@pytest.mark.quick
def test_queue_delivery_delay_applies_unless_a_message_has_its_own_delivery_time(queues: Queues) -> None:
    queues.declare()
    queues.send(0)
    queues.declare(delay_ms=1_000)
    queues.send(1)
    queues.send(2, deliver_at_ms=queues.wall_ms)
    queues.send(3, deliver_at_ms=queues.wall_ms + 2_000)
    queues.send(4)
    queues.declare()
    queues.send(5)
    assert queues.ask("CancelScheduled", partition=0, offset=4).cancelled
    for expected in ([0, 2, 5], [1], [3]):
        assert values(queues.take()) == expected
        queues.pass_time(1)


def test_scheduled_message_can_be_cancelled_after_the_log_was_trimmed_past_it(queues: Queues) -> None:
    queues.declare(retention="delete_on_ack")
    queues.send(0, deliver_at_ms=queues.wall_ms + 60_000)
    assert queues.take() == []
    queues.until(lambda: queues.machine.log_start_offset == 1)
    queues.call("Queue/SetGroup", queue_pb2.SetGroupRequest(topic="orders", group="younger"))
    found = queues.call(
        "Queue/CancelScheduled", queue_pb2.CancelScheduledRequest(topic="orders", partition=0, offset=0)
    )
    assert (found.cancelled, found.too_late) == (["workers"], ["younger"])
    assert not queues.machine.queues.held.offsets
    queues.pass_time(61)
    assert queues.take() == []


@pytest.mark.parametrize(("waiting", "log_start"), [(2, 43), (9, 1)])
def test_log_is_trimmed_past_acked_messages_if_only_a_few_older_ones_are_unacked(
    queues: Queues, monkeypatch: pytest.MonkeyPatch, waiting: int, log_start: int
) -> None:
    monkeypatch.setattr(maintenance, "SPARSE_BYTES_MIN", 1)
    queues.declare(retention="delete_on_ack", ordered_by_key=True, lease_ms=600_000)
    for value in range(1 + waiting):
        queues.send(value, key=b"slow")
    slow = queues.take()
    queues.send(*range(100, 140))
    queues.settle_all("Ack", queues.take())
    queues.pass_time(20)
    assert queues.machine.log_start_offset == log_start
    queues.stop(queues.lead)
    for value in range(1, 1 + waiting):
        queues.settle_all("Ack", slow)
        slow = queues.take()
        assert values(slow) == [value]


def test_queue_limit_on_message_body_bytes_ignores_headers_and_drops_only_the_excess_messages(queues: Queues) -> None:
    queues.declare(**VALUES_ONLY, overflow="drop_oldest")
    queues.send(1_000_000, 1, 2, 3, headers=PADDING)
    assert queues.counts().ready == 4
    queues.send(4, 5, 6, 7, 8, 9, headers=PADDING)
    assert values(queues.take(1)) == [1]
    queues.stop(queues.lead)
    queues.send(12_345, headers=PADDING)
    assert values(queues.take()) == [5, 6, 7, 8, 9, 12_345]


def test_queue_limit_on_message_body_bytes_ignores_headers_and_rejects_only_the_excess_messages(queues: Queues) -> None:
    queues.declare(**VALUES_ONLY)
    queues.pass_time(0.1)
    for value in (1_000_000, 1, 2):
        queues.send(value, headers=PADDING)
    with pytest.raises(QueueFull, match="11 bytes"):
        queues.send(10)
    queues.send(3, headers=PADDING)
    queues.take(1)
    queues.send(7_654_321, headers=PADDING)
    with pytest.raises(QueueFull, match="11 bytes"):
        queues.send(4)


def test_queue_distinguishes_priorities_from_0_to_255(queues: Queues) -> None:
    queues.declare()
    for priority in (9, 254, 0, 10, 255):
        queues.send(priority, priority=priority)
    assert values(queues.take()) == [255, 254, 10, 9, 0]


@pytest.mark.parametrize("is_early", [False, True])
def test_key_ordered_queue_redelivers_while_a_later_same_key_message_is_in_flight_only_if_enabled(
    queues: Queues, is_early: bool
) -> None:
    queues.declare(ordered_by_key=True, early_key_retries=is_early)
    queues.send(0, 1, 2, 3, key=b"k")
    first, _, third = queues.take(3, key_run_max=3)
    queues.settle_all("Extend", [first, third], lease=duration_from_ms(0), alone=True)
    assert values(queues.take(key_run_max=10)) == [0] * is_early, "nothing overtakes the one that is still leased"


def test_ack_after_lease_expiry_succeeds_until_the_next_receive_dead_letters_the_message(queues: Queues) -> None:
    queues.declare(deliveries_max=1, dead_letter_on_receive=True, late_acks=True, lease_ms=100)
    queues.send(0, 1, 2)
    late, _ = queues.take(2)
    queues.pass_time(1.5)
    assert (queues.counts().ready, queues.parked()) == (3, {})
    queues.settle_all("Ack", [late])
    assert values(queues.take(1)) == [2]
    assert queues.parked() == {1: "TOO_MANY_DELIVERIES"}
