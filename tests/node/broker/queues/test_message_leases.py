"""Per-message leases, late acknowledgements, and receives of several messages per key or from several partitions, on
simulated nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

from raftmq.errors import LeaseExpired
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.queues.receive import pack_token, unpack_token
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values

pytestmark = pytest.mark.extended


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        yield cluster


@pytest.mark.quick
def test_lease_of_a_single_message_can_be_extended_or_shortened(queues: Queues) -> None:
    queues.declare(lease_ms=4_000)
    queues.send(0, 1, 2, 3)
    longer, shorter, at_once, _ = queues.take()
    for message, lease_ms in ((longer, 20_000), (shorter, 1_000), (shorter, 2_000), (at_once, 0)):
        answer = queues.settle_all("Extend", [message], lease=duration_from_ms(lease_ms), alone=True)
        assert max(0, lease_ms - 100) <= answer.lease.ToMilliseconds() <= lease_ms
    for expected in ([2], [1], [3], []):
        again = queues.take(lease=duration_from_ms(60_000))
        assert [(message.offset, message.attempt) for message in again] == [(offset, 2) for offset in expected]
        queues.pass_time(2)
    queues.stop(queues.lead)
    assert queues.ask("Extend", tokens=[longer.token]).failures, "that is about the lease that it has left"
    for _ in range(2):
        queues.settle_all("Ack", [longer])
    assert queues.ask("Ack", tokens=[shorter.token]).failures
    assert queues.counts().done == 1


def test_extending_the_lease_of_a_single_message_does_not_create_a_second_valid_ack_token(queues: Queues) -> None:
    """With two, batches that acknowledge it could be in flight side by side, and the second would halt the replicas."""
    queues.declare()
    queues.send(0, 1)
    message, _ = queues.take()
    queues.settle_all("Extend", [message], alone=True)
    lease, offset, secret = unpack_token(message.token)
    records = [types_pb2.Record(value=b"2")]
    with pytest.raises(LeaseExpired):
        queues.ask("AckAndPublish", tokens=[pack_token(0, lease + 1, offset, secret)], records=records)
    assert queues.ask("AckAndPublish", tokens=[message.token], records=records).receipt.base_offset == 2


@pytest.mark.quick
@pytest.mark.parametrize("late_acks", [False, True])
def test_ack_after_lease_expiry_succeeds_only_if_enabled_and_the_message_was_not_redelivered(
    queues: Queues, late_acks: bool
) -> None:
    queues.declare(late_acks=late_acks, lease_ms=1_000)
    queues.send(0, 1)
    tokens = [message.token for message in queues.take()]
    queues.pass_time(1)
    assert values(queues.take(1, lease=duration_from_ms(60_000))) == [0]
    for _ in range(2):
        refused = [failure.position for failure in queues.ask("Ack", tokens=tokens).failures]
        assert refused == ([0] if late_acks else [0, 1])
    assert values(queues.take()) == ([] if late_acks else [1])


def test_key_ordered_queue_holds_back_a_keys_messages_while_one_with_that_key_is_in_flight(queues: Queues) -> None:
    queues.declare(ordered_by_key=True)
    queues.send(0, 1, key=b"ann")
    queues.send(10, key=b"bob")
    queues.send(2, 3, 4, key=b"ann")
    run = queues.take(key_run_max=3)
    assert values(run) == [0, 1, 2, 10]
    queues.settle_all("Ack", run[:1])
    queues.settle_all("Release", run[1:2])
    assert queues.take(key_run_max=3) == []
    queues.settle_all("Release", run[2:3])
    assert values(queues.take(key_run_max=10)) == [1, 2, 3, 4]


def test_queue_receive_can_fill_its_batch_from_all_partitions_that_the_node_leads(queues: Queues) -> None:
    topic = queues.create_topic("wide", partitions=9)
    queues.declare("wide")
    here = [one.partition for one in topic.partitions if queues.leader(one.group) == queues.lead]
    assert len(here) == 3
    for partition in here * 3:
        request = broker_pb2.ProduceRequest(topic="wide", partition=partition, records=[types_pb2.Record()])
        queues.call("Broker/Produce", request)
    first = queues.take(2, "wide", fill=True)
    filled = queues.take(6, "wide", fill=True)
    assert (len(first), len(filled), len({message.partition for message in filled})) == (2, 6, 3)
    queues.settle_all("Release", filled, "wide")
    assert len(Counter(message.partition for message in queues.take(10, "wide"))) == 1, "only where it is asked for"


@pytest.mark.quick
def test_first_delivery_time_survives_redelivery_and_failover(queues: Queues) -> None:
    queues.declare(lease_ms=1_000)
    queues.send(0, 1, 2, 3)
    queues.pass_time(2)
    before, (released, alone, unseen, _) = queues.wall_ms, queues.take()
    first = released.first_delivery_time_ms
    assert before <= first <= queues.wall_ms
    queues.settle_all("Release", [released])
    queues.settle_all("Extend", [alone], lease=duration_from_ms(200), alone=True)
    queues.settle_all("Release", [unseen], undelivered=True)
    queues.stop(queues.lead)
    for _ in range(2):
        queues.pass_time(5)
        messages = queues.take()
        times = {message.offset: message.first_delivery_time_ms for message in messages}
        assert (times[0], times[1], times[3]) == (first, first, first)
        assert times[2] > first
        queues.settle_all("Release", messages[:1])  # The others expire together, which takes another path.


def test_ack_and_publish_acknowledges_the_messages_of_every_lease_that_it_names(queues: Queues) -> None:
    queues.declare()
    queues.send(0, 1)
    tokens = [queues.take(1)[0].token for _ in range(2)]
    queues.ask("AckAndPublish", "orders", tokens=tokens, records=[types_pb2.Record(value=b"2")])
    assert queues.counts().leased == 0
    assert values(queues.take()) == [2]


def test_delayed_messages_are_counted_before_the_first_receive(queues: Queues) -> None:
    queues.declare()
    queues.send(0, 1, deliver_at_ms=queues.wall_ms + 5_000)
    queues.send(2)
    counts = queues.counts()
    assert (counts.ready, counts.delayed, counts.unseen) == (1, 2, 0)
    queues.pass_time(6)
    assert (queues.counts().ready, queues.counts().delayed) == (3, 0)


@pytest.mark.quick
def test_ack_after_lease_expiry_fails_while_an_earlier_message_of_its_key_is_leased_again(queues: Queues) -> None:
    """Otherwise another worker would process the first message after the second, and the second would not follow it
    again."""
    queues.declare(ordered_by_key=True, late_acks=True, lease_ms=1_000)
    queues.send(0, 1, key=b"ann")
    tokens = [message.token for message in queues.take(key_run_max=2)]
    queues.pass_time(2)
    again = queues.take(lease=duration_from_ms(60_000))
    assert len(queues.ask("Ack", tokens=tokens).failures) == 2
    queues.settle_all("Release", again)
    assert not queues.ask("Ack", tokens=tokens).failures
    assert queues.counts().done == 2


def test_retried_receive_omits_acked_and_redelivered_messages(queues: Queues) -> None:
    queues.declare()
    queues.send(0, 1, 2)
    done, given_up, kept = queues.take(partition=0, attempt_id="first")
    queues.settle_all("Ack", [done])
    queues.settle_all("Extend", [given_up], lease=duration_from_ms(0), alone=True)
    assert values(queues.take()) == [1]
    assert [message.token for message in queues.take(partition=0, attempt_id="first")] == [kept.token]


@pytest.mark.parametrize("later_entries", [0, 200], ids=["from the log", "from its summary"])
def test_priority_overtakes_a_long_backlog_after_all_nodes_have_restarted(queues: Queues, later_entries: int) -> None:
    for first in range(0, 20_000, 5_000):
        queues.send(*range(first, first + 5_000))
    queues.send(-1, priority=9)
    for number in range(later_entries):
        queues.send(number)
    queues.pass_time(15)
    for node in (1, 2, 3):
        queues.restart(node)
    queues.settle()
    queues.declare()
    assert values(queues.take(1)) == [-1]
