"""Transactions in one partition: what readers see, which batches are rejected, and restarts."""

from __future__ import annotations

import dataclasses
from random import Random

import pytest

from raftmq.common.ids import LogIndex, Offset, ProducerId, Term, WallMs
from raftmq.core.partition import commands
from raftmq.core.partition.message_deduplication import DeduplicationOverlay
from raftmq.core.partition.producer_state import EXPIRY_MS, Duplicate, LogPosition, has_applied_marker
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import FencedProducer, InvalidArgument, NotReady, RaftmqError
from raftmq.v1 import types_pb2
from tests.states import restarted
from tests.support.partition.transactions import SHOP, TILL, Partition, numbered, record_of


def test_readers_stop_at_open_transactions_and_skip_aborted_ones() -> None:
    log = Partition()
    log.plain()
    log.put(record_of(SHOP, 0))
    log.plain()
    log.put(record_of(TILL, 0))
    assert (log.machine.last_stable_offset, log.seen()) == (1, [0])
    log.end(SHOP, 1, commit=True)
    assert (log.machine.last_stable_offset, log.seen()) == (3, [0, 1, 2])
    log.plain()
    log.end(TILL, 1, commit=False)
    assert (log.machine.last_stable_offset, log.seen()) == (7, [0, 1, 2, 5])
    log.put(record_of(TILL, 1))
    log.end(TILL, 2, commit=True)
    assert log.seen() == [0, 1, 2, 5, 7], "what was aborted before hides nothing of a later transaction"


def test_batch_arriving_after_its_transaction_ended_is_fenced() -> None:
    log = Partition()
    log.put(numbered(SHOP, 0, 0))
    log.put(numbered(SHOP, 0, 1))
    log.end(SHOP, 1, commit=False)
    for late in (numbered(SHOP, 0, 2), record_of(SHOP, 0)):
        with pytest.raises(FencedProducer):
            log.machine.producers.decide(late, log.tick)
    assert log.machine.producers.decide(numbered(SHOP, 1, 0), log.tick)


def test_producer_sequence_numbers_continue_after_a_transaction_commit_without_an_epoch_bump() -> None:
    log = Partition()
    log.put(numbered(SHOP, 0, 0))
    log.end(SHOP, 0, commit=True)
    assert isinstance(log.machine.producers.decide(numbered(SHOP, 0, 0), log.tick), Duplicate)
    log.put(numbered(SHOP, 0, 1))
    assert log.machine.last_stable_offset == 2


def test_open_transaction_rejects_its_producers_non_transactional_or_next_epoch_batches() -> None:
    log = Partition()
    log.put(numbered(SHOP, 0, 0))
    outside = check_batch(
        make_batch([types_pb2.Record()], producer_id=SHOP, first_sequence=1), max_batch_bytes=2**20
    )  # fmt: skip
    with pytest.raises(InvalidArgument):
        log.machine.producers.decide(outside, log.tick)
    with pytest.raises(NotReady):
        log.machine.producers.decide(numbered(SHOP, 1, 0), log.tick)


def test_applying_a_duplicate_transaction_marker_raises_an_error() -> None:
    log = Partition()
    log.put(record_of(SHOP, 0))
    log.end(SHOP, 1, commit=True)
    assert has_applied_marker(log.machine.producers.get(SHOP, log.tick), 1)
    with pytest.raises(PoisonEntry):
        log.end(SHOP, 1, commit=True)


def test_message_id_of_an_aborted_transaction_can_be_reused() -> None:
    log = Partition()
    log.put(record_of(SHOP, 0, "4711"))
    overlay = DeduplicationOverlay(log.machine.producers, *log.machine.id_tables)
    assert isinstance(overlay.decide(record_of(SHOP, 0, "4711"), log.tick), Duplicate)
    log.end(SHOP, 1, commit=False)
    assert not isinstance(overlay.decide(record_of(SHOP, 1, "4711"), log.tick), Duplicate)


def test_open_transaction_does_not_expire_with_its_producer() -> None:
    log = Partition()
    log.put(record_of(SHOP, 0))
    log.machine.apply(log.entry(EntryKind.NOOP, elapsed=2 * EXPIRY_MS))
    assert log.machine.last_stable_offset == 0
    assert log.machine.producers.get(SHOP, log.tick) is not None
    log.end(SHOP, 1, commit=True)
    assert log.seen() == [0]


def test_log_trim_stops_at_an_open_transaction_and_removes_aborted_ones_from_the_abort_index() -> None:
    log = Partition()
    log.put(record_of(SHOP, 0))
    log.end(SHOP, 1, commit=False)
    log.put(record_of(TILL, 0))
    trim = commands.TrimCommand(Offset(3), LogIndex(log.index))
    log.machine.apply(log.command(trim))
    assert (log.machine.log_start_offset, log.machine.raft_start) == (2, 1)
    assert not list(log.machine.transactions)
    log.end(TILL, 1, commit=True)
    log.machine.apply(log.command(trim))
    assert log.machine.log_start_offset == 3


def test_transaction_marker_not_yet_committed_by_raft_already_fences_late_batches() -> None:
    log = Partition()
    overlay = DeduplicationOverlay(log.machine.producers, *log.machine.id_tables)
    batch = record_of(SHOP, 0)
    overlay.note_proposed_batch(batch, LogPosition(Offset(0), LogIndex(1), Term(1), WallMs(0), 0))
    state = overlay.producer(SHOP, 0)
    assert state is not None
    assert state.transaction is not None
    overlay.note_transaction_end(SHOP, 1, LogIndex(2), 0)
    assert has_applied_marker(overlay.producer(SHOP, 0), 1)
    with pytest.raises(FencedProducer):
        overlay.decide(batch, 0)
    log.put(batch)
    log.end(SHOP, 1, commit=False)
    overlay.on_applied(LogIndex(2))
    assert overlay.producer(SHOP, 0) == log.machine.producers.get(SHOP, 0)


@pytest.mark.parametrize("seed", range(20))
def test_readers_see_only_committed_records_in_order_under_random_transactions_and_restarts(seed: int) -> None:
    """Three producers write transactions between plain records. A machine that is restored from its rows at any point
    behaves like one that never stopped, and readers see the committed records in order."""
    rng = Random(seed)
    log = Partition()
    epochs = dict.fromkeys((SHOP, TILL, ProducerId(9)), 0)
    opened = dict[ProducerId, list[int]]()
    committed: list[int] = []
    stable = Offset(0)
    for _ in range(120):
        producer = rng.choice(list(epochs))
        what = rng.random()
        if what < 0.3:
            committed.append(log.offset)
            log.plain()
        elif what < 0.7:
            opened.setdefault(producer, []).append(log.offset)
            log.put(record_of(producer, epochs[producer]))
        elif producer in opened:
            epochs[producer] += 1
            commit = rng.random() < 0.6
            ended = opened.pop(producer)
            committed += ended if commit else []
            log.end(producer, epochs[producer], commit=commit)
        if rng.random() < 0.1:
            log.machine = restarted(log.machine)
        assert log.machine.last_stable_offset >= stable, "it never falls"
        stable = log.machine.last_stable_offset
        assert log.seen() == sorted(offset for offset in committed if offset < stable)
    assert stable == min([log.offset, *(offsets[0] for offsets in opened.values())])


def test_batch_is_rejected_if_its_transactional_flag_or_producer_id_mismatches_the_request() -> None:
    batch = make_batch([types_pb2.Record()], producer_id=SHOP)
    batch.header.flags = 1
    other = types_pb2.Transaction(producer_id=TILL)
    for transaction in (None, other):
        with pytest.raises(RaftmqError):
            check_batch(batch, max_batch_bytes=2**20, transaction=transaction)
    plain = make_batch([types_pb2.Record()], producer_id=TILL)
    with pytest.raises(RaftmqError):
        check_batch(plain, max_batch_bytes=2**20, transaction=other)


def test_stored_producer_state_with_an_open_transaction_round_trips() -> None:
    log = Partition()
    log.put(record_of(SHOP, 0))
    state = log.machine.producers.get(SHOP, 0)
    assert state is not None
    assert type(state).decode(state.encode()) == state
    only_acknowledges = dataclasses.replace(
        state, transaction=dataclasses.replace(state.transaction, first_offset=None)
    )
    assert type(state).decode(only_acknowledges.encode()) == only_acknowledges
