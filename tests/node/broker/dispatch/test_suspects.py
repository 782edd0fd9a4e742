"""The messages of a crashed worker are delivered one at a time before any of them becomes a dead letter."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.node.broker.queue_nodes import Queues, running, values


@pytest.fixture
def cluster() -> Iterator[Queues]:
    with running() as queues:
        queues.declare(attempts_max=2, lease_ms=5_000, backoff_first_ms=10)
        queues.send(0, 1, 2)
        yield queues


def test_only_the_message_that_crashes_its_workers_becomes_a_dead_letter(cluster: Queues) -> None:
    assert values(cluster.take(worker="first")) == [0, 1, 2]
    cluster.pass_time(6)
    response = cluster.ask("Receive", max_messages=100, worker="second")
    assert (values(response.messages), response.is_suspect) == ([0], True)
    assert not cluster.take(worker="second")
    waiting = cluster.wait(worker="second")
    cluster.settle_all("Ack", response.messages)
    cluster.pass_time(1)
    assert values(waiting.result().messages) == [1]
    cluster.pass_time(6)
    last = cluster.take(worker="second")
    assert [(message.offset, message.attempt) for message in last] == [(2, 2)]
    cluster.settle_all("Ack", last)
    assert list(cluster.parked()) == [1]


def test_suspect_does_not_share_a_lease_with_earlier_messages(cluster: Queues) -> None:
    healthy = cluster.take(1, worker="slow")
    cluster.take(worker="first", lease={"seconds": 1})
    cluster.settle_all("Release", healthy)
    cluster.pass_time(2)
    assert [values(cluster.take(worker=worker)) for worker in "abc"] == [[0], [1], [2]]


def test_messages_that_their_handler_failed_are_not_suspects(cluster: Queues) -> None:
    cluster.settle_all("Retry", cluster.take(worker="first"))
    cluster.pass_time(1)
    response = cluster.ask("Receive", max_messages=100, worker="first")
    assert (values(response.messages), response.is_suspect) == ([0, 1, 2], False)
