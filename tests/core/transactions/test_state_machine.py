"""The state machine of transactions against a plain record of what was answered: whatever order requests come in, and
wherever a replica starts again."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex, Offset, ProducerId, Term
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_START, seal
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.core.transactions import commands
from raftmq.core.transactions.commands import Change
from raftmq.core.transactions.state_machine import Result, TransactionsMachine
from raftmq.core.transactions.transaction import EPOCH_MAX, State, Transaction
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed, RaftmqError, TransactionAborted
from tests.states import restarted
from tests.support.messages import field

PLACE = TopicPartition(7, 0)


class Log:
    """Entries for one machine."""

    def __init__(self) -> None:
        self.machine = TransactionsMachine()
        self.tick = 0

    def put(self, *changes: tuple[str, Change], elapsed: int = 1, version: int = 0) -> list[Result]:
        self.tick += elapsed
        return self.machine.apply(
            seal(
                previous_chain=CHAIN_START,
                index=LogIndex(self.machine.applied_index + 1),
                term=Term(1),
                kind=EntryKind.COMMAND,
                version=version or commands.version_of(commands.Changes(changes)),
                base_offset=Offset(0),
                count=0,
                log_tick=self.tick,
                wall_ms=self.tick,
                inline=commands.encode(commands.Changes(changes)),
            )
        )

    def one(self, change: Change, name: str = "billing") -> Transaction:
        """What became of a change that is not refused."""
        (result,) = self.put((name, change))
        if isinstance(result, RaftmqError):
            raise result
        assert result is not None
        return result

    def begin(self, new_id: int = 5) -> Transaction:
        return self.one(commands.TakeOver(60_000, ProducerId(new_id)))

    def enlist(self, known: Transaction) -> Transaction:
        return self.one(commands.Enlist(known.producer_id, known.epoch, (PLACE,)))

    def end(self, known: Transaction, *, commit: bool, keep: bool = False, numbered: bool = False) -> Transaction:
        return self.one(commands.End(known.producer_id, known.epoch, commit, ProducerId(99), keep, numbered))

    def finish(self, ended: Transaction) -> Transaction:
        assert ended.ended is not None
        return self.one(commands.Finish(ended.ended.producer_id, ended.ended.epoch, ended.ended.number))


@pytest.mark.parametrize("commit", [True, False])
def test_a_former_user_that_ends_once_more_is_not_told_who_the_new_one_is(commit: bool) -> None:
    """It would go on under the same producer and epoch, and nobody could tell the two apart."""
    log = Log()
    former = log.enlist(log.begin())
    log.finish(log.end(former, commit=commit))
    log.begin()
    with pytest.raises(FencedProducer):
        log.end(former, commit=commit)


def test_who_goes_on_may_repeat_that_and_who_was_taken_over_may_not() -> None:
    log = Log()
    first = log.begin()
    go_on = commands.TakeOver(60_000, ProducerId(0), first.producer_id, first.epoch)
    second = log.one(go_on)
    assert (second.epoch, log.one(go_on)) == (first.epoch + 1, second)
    log.begin()
    for former in (first, second):
        with pytest.raises(FencedProducer):
            log.one(commands.TakeOver(60_000, ProducerId(0), former.producer_id, former.epoch))


@pytest.mark.parametrize("commit", [True, False])
def test_who_was_not_told_how_its_transaction_ended_goes_on(commit: bool) -> None:
    """Nobody else has the id, so it is not fenced, however often it asks; and what was decided stays so."""
    log = Log()
    first = log.enlist(log.begin())
    log.finish(log.end(first, commit=commit))
    go_on = commands.TakeOver(60_000, ProducerId(0), first.producer_id, first.epoch)
    second = log.one(go_on)
    assert second.epoch > first.epoch + 1
    assert log.one(go_on) == second
    assert log.end(first, commit=commit) == second
    with pytest.raises(PreconditionFailed):
        log.end(first, commit=not commit)


def test_one_entry_decides_and_everybody_hears_of_it_before_the_next_begins() -> None:
    log = Log()
    first = log.enlist(log.begin())
    ended = log.end(first, commit=True)
    assert (ended.state, ended.partitions, ended.epoch) == (State.COMMITTING, {PLACE}, first.epoch + 1)
    with pytest.raises(NotReady):
        log.enlist(ended)
    after = log.finish(ended)
    assert (after.state, after.partitions) == (State.COMMITTED, frozenset())
    assert log.enlist(after).state is State.OPEN


def test_a_repeated_end_gets_the_same_answer_and_the_other_one_is_refused() -> None:
    log = Log()
    first = log.enlist(log.begin())
    ended = log.end(first, commit=True)
    assert log.end(first, commit=True) == ended
    with pytest.raises(PreconditionFailed, check=field("transaction")):
        log.end(first, commit=False)
    later = log.enlist(log.finish(ended))
    assert log.end(first, commit=True) == later, "the next transaction is open, and stays so"


@pytest.mark.parametrize("commit", [True, False])
def test_an_empty_transaction_ends_once_all_parts_know_of_the_end_before(commit: bool) -> None:
    """Otherwise a restarted coordinator would not notify the participants that are still waiting."""
    log = Log()
    ended = log.end(log.enlist(log.begin()), commit=True)
    with pytest.raises(NotReady):
        log.end(ended, commit=commit)
    assert log.machine.transactions["billing"] == ended
    assert log.end(log.finish(ended), commit=commit).epoch == ended.epoch + 1


def test_who_takes_over_fences_the_user_before() -> None:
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


def test_epochs_run_out_into_another_producer_id() -> None:
    log = Log()
    known = log.begin()
    log.machine.transactions["billing"] = known = Transaction(known.producer_id, EPOCH_MAX - 1, 60_000)
    ended = log.end(log.enlist(known), commit=True)
    assert ended.ended is not None
    assert (ended.ended.epoch_after, ended.producer_id, ended.epoch) == (EPOCH_MAX, 99, 0)


def test_ends_that_keep_their_epoch_are_counted_from_the_first_that_may_be() -> None:
    """This holds in each epoch, and for a coordinator that has restarted or does not know the cluster's version yet."""
    log, numbers = Log(), []
    known = log.begin()
    for keep, numbered in ((True, False), (True, True), (True, False), (True, True), (False, False), (True, True)):
        known = log.finish(log.end(log.enlist(known), commit=True, keep=keep, numbered=numbered))
        assert known.ended is not None
        numbers.append(known.ended.number)
        rows, log.machine = log.machine.all_rows(), TransactionsMachine()
        log.machine.restore(rows)
    assert numbers == [0, 1, 2, 3, 0, 1]


@pytest.mark.parametrize("keep", [True, False])
def test_that_all_parts_know_of_an_end_says_nothing_of_the_next_one(keep: bool) -> None:
    """A coordinator that has led before may say so late. The parts would not be told by the next one."""
    log = Log()
    first = log.end(log.enlist(log.begin()), commit=True, keep=True, numbered=True)
    second = log.end(log.enlist(log.finish(first)), commit=True, keep=keep, numbered=keep)
    assert log.finish(first).state is State.COMMITTING
    assert log.finish(second).state is State.COMMITTED


@pytest.mark.parametrize(
    ("change", "version"),
    [
        (commands.Forget(0), commands.NUMBERED_VERSION + 1),
        (commands.Forget(0), commands.NUMBERED_VERSION),
        (commands.Finish(5, 0, number=1), commands.VERSION),
        (commands.End(5, 0, True, ProducerId(0), keep_epoch=True, numbered=True), commands.VERSION),
    ],
)
def test_a_command_of_another_version_than_it_says_stops_the_group(change: Change, version: int) -> None:
    with pytest.raises(PoisonEntry):
        Log().put(("billing", change), version=version)


def test_forgotten_is_what_nobody_uses() -> None:
    log = Log()
    log.enlist(log.begin())
    log.put(("billing", commands.Forget(log.tick)))
    assert "billing" in log.machine.transactions, "it is open"
    log.finish(log.one(commands.Abort(ProducerId(0))))
    log.put(("billing", commands.Forget(log.tick - 1)))
    assert "billing" in log.machine.transactions, "it was used since"
    log.put(("billing", commands.Forget(log.tick)))
    assert not log.machine.transactions


@pytest.mark.parametrize("seed", range(10))
def test_each_transaction_has_one_fate_whatever_comes_in_whatever_order(seed: int) -> None:
    """Two users of one id, who repeat and mix up everything that they ever said, and replicas that start again."""
    rng, log = Random(seed), Log()
    seen = [log.begin()]
    fates: dict[tuple[int, int], bool] = {}
    for number in range(400):
        known, before = rng.choice(seen[-4:]), log.machine.transactions["billing"]
        last = before.ended or before
        change: Change = rng.choice(
            [
                commands.TakeOver(60_000, ProducerId(100 + number)),
                commands.Enlist(known.producer_id, known.epoch, (PLACE,)),
                commands.Enlist(known.producer_id, known.epoch, (), ("group",)),
                commands.End(known.producer_id, known.epoch, rng.random() < 0.5, ProducerId(0), rng.random() < 0.1),
                commands.Abort(ProducerId(0)),
                commands.Finish(known.producer_id, known.epoch),
                commands.Finish(last.producer_id, last.epoch),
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
            assert isinstance(change, commands.Finish), "it is forgotten before all parts knew"
        seen.append(after)
        if rng.random() < 0.1:
            log.machine = restarted(log.machine)
    assert len(fates) > 10
