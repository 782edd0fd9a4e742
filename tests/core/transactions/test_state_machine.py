"""The transaction coordinator's state machine, with requests in any order and restarts at any point."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, Offset, ProducerId, Term
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_START, build_entry
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.core.transactions import commands
from raftmq.core.transactions.commands import Change
from raftmq.core.transactions.state_machine import Result, TransactionsMachine
from raftmq.core.transactions.transaction import EPOCH_MAX, State, Transaction
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed, RaftmqError, TransactionAborted
from tests.states import restarted
from tests.support.errors import field

PLACE = TopicPartition(7, 0)


class Log:
    """Entries for one machine."""

    def __init__(self) -> None:
        self.machine = TransactionsMachine()
        self.tick = 0

    def put(self, *changes: tuple[str, Change], elapsed: int = 1, version: int = 0) -> list[Result]:
        self.tick += elapsed
        return self.machine.apply(
            build_entry(
                previous_chain=CHAIN_START,
                index=LogIndex(self.machine.applied_index + 1),
                term=Term(1),
                kind=EntryKind.COMMAND,
                version=version or commands.format_version_of(commands.Changes(changes)),
                base_offset=Offset(0),
                count=0,
                log_tick=self.tick,
                wall_ms=self.tick,
                inline=commands.encode(commands.Changes(changes)),
            )
        )

    def one(self, change: Change, name: str = "billing") -> Transaction:
        """Apply one change and return the transaction, or raise the rejection."""
        (result,) = self.put((name, change))
        if isinstance(result, RaftmqError):
            raise result
        assert result is not None
        return result

    def begin(self, new_id: int = 5) -> Transaction:
        return self.one(commands.TakeOverId(60_000, ProducerId(new_id)))

    def enlist(self, known: Transaction) -> Transaction:
        return self.one(commands.Enlist(known.producer_id, known.epoch, (PLACE,)))

    def end(self, known: Transaction, *, commit: bool, keep: bool = False, numbered: bool = False) -> Transaction:
        return self.one(commands.End(known.producer_id, known.epoch, commit, ProducerId(99), keep, numbered))

    def finish(self, ended: Transaction) -> Transaction:
        assert ended.ended is not None
        return self.one(commands.MarkComplete(ended.ended.producer_id, ended.ended.epoch, ended.ended.number))


@pytest.mark.parametrize("commit", [True, False])
def test_end_txn_retry_is_fenced_after_another_producer_takes_over_the_transactional_id(commit: bool) -> None:
    """It would continue with the same producer id and epoch as its successor, and the two could not be told apart."""
    log = Log()
    former = log.enlist(log.begin())
    log.finish(log.end(former, commit=commit))
    log.begin()
    with pytest.raises(FencedProducer):
        log.end(former, commit=commit)


def test_retried_producer_epoch_bump_is_idempotent_until_another_producer_takes_over_the_id() -> None:
    log = Log()
    first = log.begin()
    go_on = commands.TakeOverId(60_000, ProducerId(0), first.producer_id, first.epoch)
    second = log.one(go_on)
    assert (second.epoch, log.one(go_on)) == (first.epoch + 1, second)
    log.begin()
    for former in (first, second):
        with pytest.raises(FencedProducer):
            log.one(commands.TakeOverId(60_000, ProducerId(0), former.producer_id, former.epoch))


@pytest.mark.parametrize("commit", [True, False])
def test_producer_that_missed_its_end_txn_response_can_bump_its_epoch_without_being_fenced(commit: bool) -> None:
    """No other producer has the transactional id, so it is not fenced however often it asks, and the outcome stays the
    same."""
    log = Log()
    first = log.enlist(log.begin())
    log.finish(log.end(first, commit=commit))
    go_on = commands.TakeOverId(60_000, ProducerId(0), first.producer_id, first.epoch)
    second = log.one(go_on)
    assert second.epoch > first.epoch + 1
    assert log.one(go_on) == second
    assert log.end(first, commit=commit) == second
    with pytest.raises(PreconditionFailed):
        log.end(first, commit=not commit)


def test_next_transaction_cannot_start_until_all_partitions_have_the_previous_ones_outcome() -> None:
    log = Log()
    first = log.enlist(log.begin())
    ended = log.end(first, commit=True)
    assert (ended.state, ended.partitions, ended.epoch) == (State.COMMITTING, {PLACE}, first.epoch + 1)
    with pytest.raises(NotReady):
        log.enlist(ended)
    after = log.finish(ended)
    assert (after.state, after.partitions) == (State.COMMITTED, frozenset())
    assert log.enlist(after).state is State.OPEN


def test_repeated_commit_is_idempotent_and_a_later_abort_is_rejected() -> None:
    log = Log()
    first = log.enlist(log.begin())
    ended = log.end(first, commit=True)
    assert log.end(first, commit=True) == ended
    with pytest.raises(PreconditionFailed, check=field("transaction")):
        log.end(first, commit=False)
    later = log.enlist(log.finish(ended))
    assert log.end(first, commit=True) == later, "the next transaction is open, and stays so"


@pytest.mark.parametrize("commit", [True, False])
def test_ending_an_empty_transaction_fails_with_not_ready_while_the_previous_one_commits(commit: bool) -> None:
    """Otherwise a restarted coordinator would not notify the participants that are still waiting."""
    log = Log()
    ended = log.end(log.enlist(log.begin()), commit=True)
    with pytest.raises(NotReady):
        log.end(ended, commit=commit)
    assert log.machine.transactions["billing"] == ended
    assert log.end(log.finish(ended), commit=commit).epoch == ended.epoch + 1


def test_taking_over_a_transactional_id_fences_the_previous_producer() -> None:
    log = Log()
    first = log.enlist(log.begin())
    with pytest.raises(NotReady):
        log.begin()
    log.finish(log.one(commands.Abort(ProducerId(0))))
    second = log.begin()
    for late in (lambda: log.enlist(first), lambda: log.end(second, commit=True) and log.enlist(second)):
        with pytest.raises(FencedProducer):
            late()
    with pytest.raises((TransactionAborted, FencedProducer)):
        log.end(first, commit=True)


def test_exhausted_epoch_rolls_over_to_a_new_producer_id() -> None:
    log = Log()
    known = log.begin()
    log.machine.transactions["billing"] = known = Transaction(known.producer_id, EPOCH_MAX - 1, 60_000)
    ended = log.end(log.enlist(known), commit=True)
    assert ended.ended is not None
    assert (ended.ended.epoch_after, ended.producer_id, ended.epoch) == (EPOCH_MAX, 99, 0)


def test_coordinator_numbers_the_transactions_of_an_epoch_consecutively_across_restarts() -> None:
    """This holds in each epoch, and for a coordinator that has restarted or does not know the cluster's version yet."""
    log = Log()
    numbers = []
    known = log.begin()
    for keep, numbered in ((True, False), (True, True), (True, False), (True, True), (False, False), (True, True)):
        known = log.finish(log.end(log.enlist(known), commit=True, keep=keep, numbered=numbered))
        assert known.ended is not None
        numbers.append(known.ended.number)
        rows = log.machine.all_rows()
        log.machine = TransactionsMachine()
        log.machine.restore(rows)
    assert numbers == [0, 1, 2, 3, 0, 1]


@pytest.mark.parametrize("keep", [True, False])
def test_delayed_duplicate_completion_of_a_transaction_does_not_complete_the_next_transaction(keep: bool) -> None:
    """An earlier coordinator may send it late. The next coordinator would then not notify the participants."""
    log = Log()
    first = log.end(log.enlist(log.begin()), commit=True, keep=True, numbered=True)
    second = log.end(log.enlist(log.finish(first)), commit=True, keep=keep, numbered=keep)
    assert log.finish(first).state is State.COMMITTING
    assert log.finish(second).state is State.COMMITTED


@pytest.mark.parametrize(
    ("change", "version"),
    [
        (commands.ExpireId(0), commands.NUMBERED_VERSION + 1),
        (commands.ExpireId(0), commands.NUMBERED_VERSION),
        (commands.MarkComplete(5, 0, number=1), commands.VERSION),
        (commands.End(5, 0, True, ProducerId(0), keep_epoch=True, numbered=True), commands.VERSION),
    ],
)
def test_applying_a_transaction_coordinator_command_with_a_wrong_version_raises_an_error(
    change: Change, version: int
) -> None:
    with pytest.raises(PoisonEntry):
        Log().put(("billing", change), version=version)


def test_transactional_id_expires_only_if_it_has_no_open_transaction_and_was_not_used_since() -> None:
    log = Log()
    log.enlist(log.begin())
    log.put(("billing", commands.ExpireId(log.tick)))
    assert "billing" in log.machine.transactions, "it is open"
    log.finish(log.one(commands.Abort(ProducerId(0))))
    log.put(("billing", commands.ExpireId(log.tick - 1)))
    assert "billing" in log.machine.transactions, "it was used since"
    log.put(("billing", commands.ExpireId(log.tick)))
    assert not log.machine.transactions


@pytest.mark.parametrize("seed", range(10))
def test_each_transaction_has_one_outcome_under_reordered_requests(seed: int) -> None:
    """Two producers share a transactional id and repeat their requests in any order, while replicas restart."""
    rng = Random(seed)
    log = Log()
    seen = [log.begin()]
    fates: dict[tuple[int, int], bool] = {}
    for number in range(400):
        known = rng.choice(seen[-4:])
        before = log.machine.transactions["billing"]
        last = before.ended or before
        change: Change = rng.choice(
            [
                commands.TakeOverId(60_000, ProducerId(100 + number)),
                commands.Enlist(known.producer_id, known.epoch, (PLACE,)),
                commands.Enlist(known.producer_id, known.epoch, (), ("group",)),
                commands.End(known.producer_id, known.epoch, rng.random() < 0.5, ProducerId(0), rng.random() < 0.1),
                commands.Abort(ProducerId(0)),
                commands.MarkComplete(known.producer_id, known.epoch),
                commands.MarkComplete(last.producer_id, last.epoch),
            ]
        )
        (result,) = log.put(("billing", change))
        after = log.machine.transactions["billing"]
        if isinstance(result, RaftmqError):
            assert after is before, "what is refused changes nothing"
            continue
        assert (after.producer_id, after.epoch) >= (before.producer_id, before.epoch)
        if after.ended is not None and after.ended != before.ended:
            last = after.ended
            if last.epoch_after > last.epoch:
                assert fates.setdefault((last.producer_id, last.epoch), last.commit) == last.commit
            assert before.is_of(last.producer_id, last.epoch), "only its user ends it, or who takes it over"
        if before.state.is_ending and after is not before:
            assert isinstance(change, commands.MarkComplete), "it is forgotten before all parts knew"
        seen.append(after)
        if rng.random() < 0.1:
            log.machine = restarted(log.machine)
    assert len(fates) > 10
