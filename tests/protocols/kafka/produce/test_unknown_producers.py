"""A producer that a partition does not know resumes only at its oldest outstanding batch."""

from __future__ import annotations

import pytest

from raftmq.protocols.kafka.produce import unknown_producers
from raftmq.protocols.kafka.produce.unknown_producers import ABANDONED_S, ProducerKey, UnknownProducers

KEY = ProducerKey("orders", 0, 7, 0)


def attempt(producers: UnknownProducers, *sequences: int, now_s: float = 0.0, key: ProducerKey = KEY) -> list[bool]:
    """Send pipelined batches, reject all of them, and return which were allowed to resume."""
    allowed = [producers.may_resume(key, sequence, now_s) for sequence in sequences]
    for sequence in sequences:
        producers.note_rejected(key, sequence, now_s)
    return allowed


def test_kafka_producer_unknown_to_the_broker_may_resume_mid_sequence_only_at_its_oldest_batch() -> None:
    producers = UnknownProducers()
    assert attempt(producers, 10, 11, 12) == [False, False, False]
    assert attempt(producers, 10, 11, 12) == [True, False, False]
    producers.note_accepted(KEY)
    assert attempt(producers, 10) == [False]


def test_kafka_producer_unknown_to_the_broker_cannot_resume_at_a_batch_that_arrived_out_of_order() -> None:
    producers = UnknownProducers()
    assert attempt(producers, 11) == [False], "batch 10 went to the previous leader"
    assert attempt(producers, 10, 11) == [False, False]
    assert attempt(producers, 10, 11) == [True, False]


def test_kafka_producer_unknown_to_the_broker_resumes_at_a_later_batch_if_it_abandons_its_oldest() -> None:
    producers = UnknownProducers()
    attempt(producers, 10)
    assert attempt(producers, 11, 11, now_s=ABANDONED_S - 1) == [False, False]
    assert attempt(producers, 11, now_s=ABANDONED_S) == [False]
    assert attempt(producers, 11, now_s=10 * ABANDONED_S) == [True]


def test_tracker_of_unknown_kafka_producer_ids_evicts_the_oldest_entry_when_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(unknown_producers, "PRODUCERS_MAX", 1)
    producers = UnknownProducers()
    attempt(producers, 10)
    attempt(producers, 10, key=KEY._replace(partition=1))
    assert attempt(producers, 10) == [False]
