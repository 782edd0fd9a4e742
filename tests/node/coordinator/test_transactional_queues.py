"""Queues and transactions, on three simulated nodes.

Acknowledgements commit atomically with the records produced from them, and workers receive only committed messages.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.errors import FencedProducer, TransactionAborted
from tests.node.controller.nodes import formed
from tests.support.coordinator.transacted_queues import Queues, values
from tests.support.coordinator.transactions import SETTLES_S

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Queues]:
    with formed(Queues()) as cluster:
        cluster.begin()
        yield cluster


def test_transactional_acks_commit_atomically_with_produced_records(cluster: Queues) -> None:
    for value in ("one", "two", "three"):
        cluster.produce(value)
    messages = cluster.receive()
    transaction = cluster.take_over()
    assert cluster.ack(messages[:2], transaction) == []
    assert cluster.ack(messages[:1], transaction) == [], "once more"
    cluster.produce("made of both", transaction, partition=1)
    cluster.pass_time(40)  # longer than a lease
    again = cluster.receive()
    assert values(again) == ["three"]
    assert cluster.counts() == (0, 0, 3, 0), "people see them as leased"
    following = cluster.end(transaction, commit=True)
    cluster.pass_time(SETTLES_S)
    assert (cluster.read(1), cluster.counts()) == (["made of both"], (0, 0, 1, 2))
    with pytest.raises((FencedProducer, TransactionAborted)):
        cluster.ack(again, transaction)
    assert cluster.ack(again, following) == []
    cluster.end(following, commit=False)
    cluster.pass_time(SETTLES_S)
    (third,) = cluster.receive()
    assert (third.attempt, third.failures) == (3, 1), "of these one failed: its lease had run out"
    assert cluster.ack([third]) == []
    assert cluster.counts() == (0, 0, 0, 3)


def test_transactionally_acked_messages_stay_reserved_after_a_leader_change(cluster: Queues) -> None:
    cluster.produce("one")
    cluster.produce("two")
    messages = cluster.receive()
    transaction = cluster.take_over()
    cluster.ack(messages, transaction)
    group = cluster.image(cluster.leader()).topics["orders"].partitions[0].group
    cluster.node_core(cluster.leader(group)).replicas.transfer(group, None)
    cluster.pass_time(40)
    assert cluster.receive() == []
    cluster.end(transaction, commit=False)
    assert values(cluster.receive(5)) == ["one", "two"]


def test_workers_receive_only_committed_messages(cluster: Queues) -> None:
    transaction = cluster.take_over()
    cluster.produce("before")
    cluster.produce("aborted", transaction)
    cluster.produce("behind")
    first = cluster.receive()
    assert values(first) == ["before"]
    following = cluster.end(transaction, commit=False)
    second = cluster.receive(5)
    assert values(second) == ["behind"]
    cluster.produce("committed", following)
    assert cluster.receive() == []
    cluster.end(following, commit=True)
    third = cluster.receive(5)
    assert values(third) == ["committed"]
    assert cluster.ack(first + second + third) == []
    assert cluster.counts() == (0, 0, 0, 3), "what is no message is counted nowhere"
    assert cluster.metrics() == (3, 3)
    last = cluster.take_over()
    cluster.produce("unseen", last)
    cluster.end(last, commit=True)
    cluster.pass_time(SETTLES_S)
    assert cluster.counts() == (0, 1, 0, 3), "nor before a worker has come to it"
