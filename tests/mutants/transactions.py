"""Bugs of transactions: of their coordinators, of the partitions that they have records in, and of readers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from raftmq.common.ids import Offset
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.pending_offsets import ProducerEpoch
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.core.partition.transactions import AbortedTransaction, BatchFilter, Transactions
from raftmq.core.transactions import commands, transaction
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import State, Transaction
from raftmq.node.coordinator.transaction_markers import TransactionMarkers
from raftmq.node.coordinator.transactions import TransactionCoordinator
from raftmq.node.partition import partition_reader
from raftmq.node.partition.leader.transactions import Enlistments
from tests.mutants.table import Patch, instead, mutant, rewrite

AREA = "transactions"
COORDINATING = "tests/node/coordinator/test_transactions.py"
LATE = "tests/node/coordinator/test_late_transaction_markers.py"
DECIDING = "tests/core/transactions/test_state_machine.py"


@mutant(AREA, COORDINATING, "test_new_coordinator_completes_a_decided_transaction")
def end_not_taken_up(patch: Patch) -> None:
    """The next coordinator does not go on with ends that some partitions have yet to hear of"""

    @instead(patch, TransactionCoordinator, "_due_tasks")
    def looking(due: Any, self: TransactionCoordinator, at: Any, machine: TransactionsMachine) -> Any:
        known = machine.unsettled
        machine.unsettled = {name: None for name in known if not machine.transactions[name].state.is_ending}
        try:
            return due(self, at, machine)
        finally:
            machine.unsettled = known


@mutant(AREA, DECIDING, "test_ending_an_empty_transaction_fails_with_not_ready_while_the_previous_one_commits")
def empty_end_replaces_another(patch: Patch) -> None:
    """A transaction without records ends at once, and what was to be told of the one before it is forgotten"""

    async def at_once(
        self: TransactionCoordinator, at: Any, name: str, producer: tuple[int, int], timeout_ms: int,
        *, commit: bool, keep_epoch: bool,
    ) -> Any:  # fmt: skip
        spare = await self._allocate_spare_id(await self._require_transaction(at, name, timeout_ms))
        return await self._replicate_change(at, name, commands.End(*producer, commit, spare, keep_epoch), timeout_ms)

    patch.setattr(TransactionCoordinator, "end", at_once)

    @instead(patch, transaction, "end")
    def ending(end: Any, known: Transaction, asked: Any, *rest: Any, keep_epoch: bool = False) -> Transaction:
        last = known.ended
        is_next = known.is_of(asked.producer_id, asked.epoch) and last is not None
        if known.state.is_ending and is_next and not last.belongs_to(asked.producer_id, asked.epoch):
            return transaction._with_decision(known, asked.commit, *rest, keep_epoch=keep_epoch)
        decided: Transaction = end(known, asked, *rest, keep_epoch=keep_epoch)
        return decided


@mutant(AREA)
def end_decided_twice(patch: Patch) -> None:
    """Who asks for the other end gets it, until all partitions have heard of the first one"""

    @instead(patch, transaction, "end")
    def ending(end: Any, known: Transaction, asked: Any, *rest: Any, keep_epoch: bool = False) -> Transaction:
        last = known.ended
        if known.state.is_ending and last is not None and last.belongs_to(asked.producer_id, asked.epoch):
            state = State.COMMITTING if asked.commit else State.ABORTING
            return replace(known, state=state, ended=replace(last, commit=asked.commit))
        decided: Transaction = end(known, asked, *rest, keep_epoch=keep_epoch)
        return decided


@mutant(AREA, DECIDING, "test_end_txn_retry_is_fenced_after_another_producer_takes_over_the_transactional_id")
def former_user_told_the_new_one(patch: Patch) -> None:
    """A fenced producer that repeats its last commit or abort receives its successor's producer id and epoch"""

    @instead(patch, transaction, "take_over")
    def taking(take_over: Any, known: Transaction | None, *rest: Any) -> Transaction:
        after: Transaction = take_over(known, *rest)
        return after if known is None else replace(after, ended=known.ended)


@mutant(AREA, COORDINATING, "test_deposed_transaction_coordinator_fences_no_producer")
def fenced_by_hearsay(patch: Patch) -> None:
    """A coordinator that was deposed without knowing it fences users that it has not heard of"""

    async def believed(self: TransactionCoordinator, at: Any, timeout_ms: int) -> TransactionsMachine:
        return self.machine(at)

    patch.setattr(TransactionCoordinator, "linearizable_state", believed)


@mutant(AREA)
def never_overdue(patch: Patch) -> None:
    """A transaction whose user has died stays open"""
    patch.setattr(Transaction, "is_overdue", lambda self, log_tick: False)


@mutant(AREA)
def coordinator_not_asked(patch: Patch) -> None:
    """A partition takes the first batch of a transaction without telling the coordinator"""
    patch.setattr(Enlistments, "expect", lambda self, batch, state, enlistment: None)


@mutant(AREA, LATE, "test_batch_overtaken_by_its_transactions_end_marker_is_rejected")
def enlistment_not_voided(patch: Patch) -> None:
    """A batch that waited for the coordinator is appended although its transaction has ended meanwhile"""
    patch.setattr(Enlistments, "invalidate", lambda self, producer_id: None)


@mutant(AREA)
def marker_of_the_same_epoch(patch: Patch) -> None:
    """The end of a transaction leaves its producer in the epoch that it was in"""

    @instead(patch, TransactionMarkers, "send_markers")
    async def telling(tell: Any, self: TransactionMarkers, end: Any, *rest: Any) -> None:
        await tell(self, replace(end, epoch_after=end.epoch), *rest)


@mutant(AREA, LATE, "test_duplicate_abort_marker_does_not_abort_the_next_transaction")
def ends_not_numbered(patch: Patch) -> None:
    """Where transactions keep their epoch, an end that comes again, late, ends the next one"""
    rewrite(patch, TransactionCoordinator, "end", "keep_epoch, keep_epoch)", "keep_epoch, False)")


@mutant(AREA, LATE, "test_duplicate_commit_marker_does_not_commit_the_next_transaction")
def late_end_of_offsets(patch: Patch) -> None:
    """A consumer group takes an end that comes again, late, for that of the offsets which are in doubt by then"""

    @instead(patch, ProducerEpoch, "has_applied_marker")
    def knowing(knows_end: Any, *given: Any, **more: Any) -> Any:
        return knows_end(*given, **{**more, "number": 0})


@mutant(AREA, DECIDING, "test_delayed_duplicate_completion_of_a_transaction_does_not_complete_the_next_transaction")
def late_finish_counts(patch: Patch) -> None:
    """That all parts know of an end is taken to be said of the next one of the epoch"""

    @instead(patch, TransactionsMachine, "decide")
    def deciding(decide: Any, self: TransactionsMachine, name: str, change: Any, now: Any) -> Any:
        known = self.transactions.get(name)
        if isinstance(change, commands.MarkComplete) and known is not None and known.ended is not None:
            change = replace(change, number=known.ended.number)
        return decide(self, name, change, now)


@mutant(
    AREA,
    "tests/core/partition/queues/test_transactional_acks.py",
    "test_aborted_transactional_acks_requeue_without_counting_a_failure",
)
def aborted_acknowledgements_count(patch: Patch) -> None:
    """Messages that a transaction has acknowledged are done, though it is aborted"""

    @instead(patch, Queues, "end_transaction")
    def ending(end: Any, *given: Any, commit: bool) -> Any:
        return end(*given, commit=True)


@mutant(AREA)
def committed_offsets_dropped(patch: Patch) -> None:
    """Offsets that a transaction has committed are forgotten at its end, whichever that is"""

    @instead(patch, ConsumerGroup, "end_transaction")
    def ending(end: Any, *given: Any, commit: bool) -> Any:
        return end(*given, commit=False)


@mutant(AREA)
def open_records_read(patch: Patch) -> None:
    """Readers are given records of transactions that are still open"""
    patch.setattr(Transactions, "last_stable", lambda self, next_offset: next_offset)


@mutant(AREA)
def aborted_for_good(patch: Patch) -> None:
    """With an aborted transaction, readers leave out what its producer commits next"""

    def unending(aborted: Sequence[AbortedTransaction]) -> BatchFilter:
        return BatchFilter(replace(one, marker=Offset(1 << 60)) for one in aborted)

    patch.setattr(partition_reader, "BatchFilter", unending)


@mutant(
    AREA,
    "tests/core/partition/test_transactions.py",
    "test_readers_see_only_committed_records_in_order_under_random_transactions_and_restarts",
)
def open_means_aborted_after_a_restart(patch: Patch) -> None:
    """A replica that starts again takes what it finds open for aborted, whatever it hears later"""

    @instead(patch, Transactions, "finish_loading")
    def restoring(restore: Any, self: Transactions, *rest: Any) -> None:
        restore(self, *rest)
        self.aborted_in_the_dark = [
            AbortedTransaction(one, first, Offset(1 << 60)) for one, first in self._open.items()
        ]  # type: ignore[attr-defined]

    @instead(patch, Transactions, "aborted_in")
    def found(aborted_in: Any, self: Transactions, *rest: Any) -> list[AbortedTransaction]:
        return [*aborted_in(self, *rest), *getattr(self, "aborted_in_the_dark", ())]


@mutant(AREA, COORDINATING, "test_aborted_records_stay_hidden_when_the_log_is_trimmed_during_a_read")
def aborted_and_forgotten(patch: Patch) -> None:
    """What was aborted is given to a reader if it is removed from the log under the read"""
    patch.setattr(Transactions, "aborted_history", property(Present))


class Present:
    """What is known when it is asked for."""

    def __init__(self, transactions: Transactions) -> None:
        self._transactions = transactions

    def between(self, first: Offset, end: Offset) -> list[AbortedTransaction]:
        return self._transactions.aborted_in(first, end)
