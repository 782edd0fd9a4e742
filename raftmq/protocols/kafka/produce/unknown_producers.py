"""Decides when an idempotent producer may continue at a nonzero sequence in a partition that has no state for it.

A partition forgets a producer that was idle for a day, and a recreated topic knows none. Kafka accepts any sequence
from such a producer, and clients rely on that. But a new producer looks the same if its first batch was rejected while
its second was in flight. Accepting the second batch would reorder the records, and the first could never be stored.

So the first attempt is rejected with an error that clients retry. Clients retry in sequence order, beginning with their
oldest unacknowledged batch. If the lowest sequence seen so far arrives a second time, no earlier batch is outstanding,
and the producer may resume there.
"""

from __future__ import annotations

from typing import NamedTuple

PRODUCERS_MAX = 100_000
"""Maximum number of producers that wait to resume. Beyond it the oldest is dropped, which costs it another retry."""
ABANDONED_S = 30.0
"""A rejected batch that is not retried within this time no longer holds back the batches after it."""


class ProducerKey(NamedTuple):
    """Identifies one producer in one partition."""

    topic: str
    partition: int
    producer_id: int
    epoch: int


class _RejectedSequence(NamedTuple):
    sequence: int
    at_s: float


class UnknownProducers:
    """Remembers the lowest rejected sequence number of each idempotent producer that a partition has no state for. The
    caller passes the time in seconds.
    """

    def __init__(self) -> None:
        self._lowest_rejected_sequences: dict[ProducerKey, _RejectedSequence] = {}

    def may_resume(self, key: ProducerKey, sequence: int, now_s: float) -> bool:
        """Return whether a producer that the partition has no state for may resume at this sequence number.

        It may if it is retrying the lowest sequence that was rejected. Call this for every batch, in order of arrival.
        """
        lowest = self._lowest_rejected_sequences.get(key)
        if lowest is None or sequence > lowest.sequence:
            return False
        self._lowest_rejected_sequences[key] = _RejectedSequence(sequence, now_s)
        return sequence == lowest.sequence

    def note_rejected(self, key: ProducerKey, sequence: int, now_s: float) -> None:
        """Record that a batch was rejected because the partition does not know its producer."""
        lowest = self._lowest_rejected_sequences.get(key)
        if lowest is None and len(self._lowest_rejected_sequences) >= PRODUCERS_MAX:
            del self._lowest_rejected_sequences[next(iter(self._lowest_rejected_sequences))]
        if lowest is None or sequence <= lowest.sequence or now_s - lowest.at_s >= ABANDONED_S:
            self._lowest_rejected_sequences[key] = _RejectedSequence(sequence, now_s)

    def note_accepted(self, key: ProducerKey) -> None:
        """Forget the producer's rejected sequence, because the partition has accepted one of its batches."""
        self._lowest_rejected_sequences.pop(key, None)
