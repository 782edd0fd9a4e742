"""One queue loses no message while four protocols use it and nodes fail. See ``support.protocols.shared_queue``."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.protocols.shared_queue import run_seed

pytestmark = pytest.mark.extended

QUICK_SEEDS = range(6)
EXPECTED_EVENTS = {
    *(f"sent by {protocol}" for protocol in ("grpc", "kafka", "amqp", "sqs")),
    *(f"{outcome} by amqp" for outcome in ("ack", "requeue", "reject", "disconnect")),
    *(f"{outcome} by sqs" for outcome in ("ack", "requeue", "time out")),
    "retry by workers",
    "dead letter of amqp",
    "dead letter of sqs",
    "dead letter in the virtual host",
}


def events_of(seeds: range) -> set[str]:
    return set(sum((run_seed(seed).events for seed in seeds), Counter()))


def test_queue_shared_by_four_protocols_loses_no_acknowledged_message() -> None:
    assert events_of(QUICK_SEEDS) >= EXPECTED_EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 300, 20))
def test_queue_shared_by_four_protocols_loses_no_message_over_200_simulation_seeds(first: int) -> None:
    assert events_of(range(first, first + 20)) >= EXPECTED_EVENTS
