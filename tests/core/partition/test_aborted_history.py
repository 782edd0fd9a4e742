"""Reading past aborted transactions gives the result of a plain scan, at a cost that does not grow with the history."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.core.partition.transactions import AbortedHistory, AbortedTransaction, BatchFilter
from raftmq.core.records.batch import FLAG_TRANSACTIONAL
from raftmq.v1 import types_pb2
from tests.support.steps import longest_step


def history_of(transactions) -> AbortedHistory:
    history = AbortedHistory()
    for one in transactions:
        history.append(one)
    return history


def batch_of(producer: int) -> types_pb2.BatchHeader:
    return types_pb2.BatchHeader(flags=FLAG_TRANSACTIONAL, producer_id=producer)


@pytest.mark.parametrize("seed", range(20))
def test_aborted_transaction_index_lookup_matches_a_linear_scan(seed: int) -> None:
    rng = Random(seed)
    began = {}
    aborted = []
    writers = {}
    for offset in range(300):
        [producer] = rng.choices([1, 2, 3, 4], [20, 10, 3, 1])
        if producer not in began or rng.random() < 0.5:
            began.setdefault(producer, offset)
            writers[offset] = producer
        elif (first := began.pop(producer)) is not None and rng.random() < 0.7:
            aborted.append(AbortedTransaction(producer, first, offset))
    whole = history_of(aborted)
    start = rng.randrange(100)
    forgotten, history = whole.split(start)
    assert [*forgotten, *history] == list(whole) == aborted
    assert all(one.marker < start for one in forgotten)
    for first in range(start, 300, 3):
        end = first + rng.randint(1, 30)
        found = history.between(first, end)
        scanned = [one for one in aborted if one.marker >= first and one.first_offset < end]
        assert found == sorted(scanned, key=lambda one: one.first_offset)
        for offset in writers.keys() & range(first, end):
            hiding = [one for one in aborted if one.first_offset <= offset < one.marker]
            is_aborted = writers[offset] in {one.producer_id for one in hiding}
            assert BatchFilter(found).is_visible(batch_of(writers[offset]), offset) is not is_aborted


def test_aborted_transaction_lookup_does_not_scan_later_transactions() -> None:
    def lines(count: int) -> tuple[int, int]:
        history = history_of(AbortedTransaction(1, 2 * number, 2 * number + 1) for number in range(count))
        with longest_step() as finding:
            assert len(history.between(0, 20)) == 10
        batches = BatchFilter(history)
        with longest_step() as filtering:
            assert batches.is_visible(batch_of(1), 2 * count)
        return finding.lines, filtering.lines

    assert lines(10_000) == lines(100) > (0, 0)
