"""The order in which messages are delivered, and the choice of worker, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.queues.read_ahead import AHEAD
from raftmq.node.queues.single_active_worker import GONE_AFTER_MS
from raftmq.v1 import queue_pb2
from tests.node.broker.queue_nodes import Queues, running, values

pytestmark = pytest.mark.extended


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        yield cluster


def test_new_high_priority_message_is_delivered_next(queues: Queues) -> None:
    queues.declare()
    queues.send(*range(100, 110))
    assert values(queues.take(1)) == [100]
    for priority in (3, 9, 5):
        queues.send(priority, priority=priority)
        assert values(queues.take(1)) == [priority]


@pytest.mark.quick
def test_high_priority_message_overtakes_a_long_backlog(queues: Queues) -> None:
    queues.declare()
    for _ in range(4):
        queues.send(*[0] * AHEAD)
    queues.send(1, priority=1)
    answer = queues.ask("Receive", max_messages=2)
    assert (values(answer.messages), answer.ready) == ([1, 0], 4 * AHEAD - 1)


def test_receive_that_also_acks_the_previous_messages_writes_only_one_raft_entry(queues: Queues) -> None:
    """No second entry is needed to load further records into the group."""
    queues.declare()
    for _ in range(100):
        queues.send(*[0] * 100)
    messages = queues.take()
    index = queues.machine.applied_index
    for _ in range(10):
        messages = queues.take(acks=[message.token for message in messages])
    assert queues.machine.applied_index == index + 10


def test_priority_queue_can_give_every_third_delivery_to_a_low_priority_message(queues: Queues) -> None:
    queues.declare(priority_turns=3)
    queues.send(0, 1)
    queues.send(*range(10, 16), priority=9)
    assert values([*queues.take(1), *queues.take(3), *queues.take()]) == [10, 11, 0, 12, 13, 1, 14, 15]


def test_non_blocking_receive_finds_a_message_behind_many_delayed_ones(queues: Queues) -> None:
    queues.declare()
    for _ in range(3):
        queues.send(*[0] * AHEAD, deliver_at_ms=queues.wall_ms + 60_000)
    queues.send(1)
    assert values(queues.take()) == [1]


@pytest.mark.parametrize("method", ["Receive", "DescribeGroup"])
def test_isolated_leader_does_not_report_an_empty_queue(queues: Queues, method: str) -> None:
    queues.declare()
    assert queues.take() == []
    lead = queues.lead
    queues.cut_off(lead)
    request = getattr(queue_pb2, f"{method}Request")(topic="orders", group="workers")
    with pytest.raises(RaftmqError):
        queues.do(lead, queues.calling(f"Queue/{method}", request, lead), seconds=100)


# -- one active worker -------------------------------------------------------------------------------------------------


def test_single_active_consumer_gets_all_messages_and_standbys_take_over_in_arrival_order(queues: Queues) -> None:
    queues.declare(single_active_worker=True)
    first, second, third = (queues.wait(1, worker=name) for name in "abc")
    queues.send(0, 1, 2)
    queues.pass_time(0.1)
    assert (values(first.result().messages), second.done(), third.done()) == ([0], False, False)
    assert (queues.take(worker="d"), values(queues.take(1, worker="a"))) == ([], [1])
    assert queues.take(worker="a", leave=True) == []
    queues.pass_time(0.1)
    assert (values(second.result().messages), third.done()) == ([2], False)
    queues.take(worker="c", leave=True)
    queues.take(worker="b", leave=True)
    queues.send(3)
    assert (list(third.result().messages), queues.take(worker="a"), values(queues.take(worker="d"))) == ([], [], [3])


def test_silent_single_active_consumer_is_replaced_only_after_its_lease_plus_a_grace_period(queues: Queues) -> None:
    queues.declare(single_active_worker=True)
    queues.send(0, 1)
    queues.take(1, worker="a", lease=duration_from_ms(20_000))
    other = queues.wait(worker="b")
    index = queues.machine.applied_index
    queues.pass_time(20 + GONE_AFTER_MS / 1000 - 0.2)
    assert not other.done()
    assert queues.machine.applied_index <= index + 1, "who waits for its turn costs nothing"
    queues.pass_time(0.4)
    assert values(other.result().messages) == [0, 1]


@pytest.mark.quick
def test_single_active_worker_stays_active_after_a_leader_change(queues: Queues) -> None:
    queues.declare(single_active_worker=True)
    queues.send(0, 1)
    queues.take(1, worker="a")
    queues.stop(queues.lead)
    assert (queues.take(worker="b"), values(queues.take(worker="a"))) == ([], [1])


def test_worker_leaving_a_queue_ends_its_long_poll_empty_and_does_not_create_the_queue_group(queues: Queues) -> None:
    assert queues.take(worker="a", leave=True) == []
    assert not queues.image(queues.leader()).queue_groups
    queues.declare()
    queues.send(0)
    assert queues.counts().ready == 1
    lead = queues.lead
    queues.cut_off(lead)
    waiting = queues.wait(worker="a")
    queues.take(worker="a", leave=True)
    queues.network.heal_all()
    queues.pass_time(2)
    assert list(waiting.result().messages) == []
    assert [message.attempt for message in queues.take(worker="b")] == [1]


def test_workers_share_messages_in_proportion_to_their_weights(queues: Queues) -> None:
    queues.declare()
    weights = {"one": 1, "four": 4}
    calls = {name: queues.wait(100, worker=name, worker_weight=weight) for name, weight in weights.items()}
    served = []
    for number in range(10):
        queues.send(number)
        queues.pass_time(0.1)
        (name,) = [name for name, call in calls.items() if call.done()]
        served.append(name)
        calls[name] = queues.wait(100, worker=name, worker_weight=weights[name])
    assert served == ["one", "four", "four", "four", "four"] * 2
    queues.send(*range(50))
    queues.pass_time(0.1)
    assert [len(call.result().messages) for call in calls.values()] == [10, 40]


def test_a_waiting_worker_with_a_higher_priority_is_served_first(queues: Queues) -> None:
    queues.declare()
    low = queues.wait(5, worker="a")
    high = queues.wait(3, worker="b", worker_priority=1)
    queues.send(0, 1, 2, 3)
    queues.pass_time(0.1)
    assert (values(high.result().messages), values(low.result().messages)) == ([0, 1, 2], [3])


def test_higher_priority_consumer_becomes_the_single_active_one_once_the_current_one_acks(queues: Queues) -> None:
    queues.declare(single_active_worker=True)
    queues.send(0, 1, 2)
    (held,) = queues.take(1, worker="a")
    high = queues.wait(1, worker="b", worker_priority=1)
    assert (queues.take(worker="a"), high.done()) == ([], False)
    queues.ask("Ack", tokens=[held.token])
    queues.pass_time(0.1)
    assert (values(high.result().messages), queues.take(worker="a")) == ([1], [])
