"""Bugs of the client library."""

from __future__ import annotations

from typing import Any

from raftmq.client.completion.open_objects import CommitBarrier
from raftmq.client.consuming.fetcher import PartitionFetcher
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.transaction_offsets import TransactionOffsets
from raftmq.client.producing import sender
from raftmq.client.producing.accumulator import ProducerBatch
from raftmq.client.producing.sender import PartitionSender
from raftmq.client.queues.message import QueueMessage
from raftmq.client.types import RecordReceipt
from raftmq.errors import Outcome, with_outcome
from tests.mutants.table import Patch, instead, mutant

AREA = "client"


@mutant(AREA)
def new_number_for_a_retry(patch: Patch) -> None:
    """A batch that is sent again gets the next sequence number."""

    def number(self: PartitionSender, batch: ProducerBatch) -> None:
        if self._settings.idempotent:
            assert self._identity is not None
            batch.sequence = None
            batch.assign_sequence(self._identity, self._next_sequence)
            self._next_sequence += batch.count

    patch.setattr(PartitionSender, "_assign_sequence", number)


@mutant(
    AREA,
    "tests/client/producing/test_producer.py",
    "test_pipelined_non_idempotent_producer_raises_instead_of_resending_after_a_lost_response",
)
def repeat_what_is_unknown(patch: Patch) -> None:
    """A producer without idempotence sends again what may have been stored."""
    patch.setattr(ProducerBatch, "note_send_outcome", lambda self, outcome: None)


@mutant(AREA)
def failure_told_for_certain(patch: Patch) -> None:
    """A failed batch is reported as not stored, even if its outcome is unknown."""
    patch.setattr(sender, "with_outcome", lambda error, outcome: with_outcome(error, Outcome.NOT_APPLIED))


@mutant(AREA)
def window_taken_back_in_reverse(patch: Patch) -> None:
    """Batches that must be sent again are queued the wrong way round."""

    def take_back(self: PartitionSender) -> None:
        window = self._in_flight_batches
        self._in_flight_batches = []
        for batch in window:
            self._sealed_batches.appendleft(batch)

    patch.setattr(PartitionSender, "_requeue_in_flight", take_back)


@mutant(
    AREA,
    "tests/client/producing/test_producer.py",
    "test_produce_batches_in_flight_behind_a_timed_out_batch_fail_with_an_unknown_outcome",
)
def doubtful_batch_renumbered(patch: Patch) -> None:
    """After a failure a batch that may have been stored goes on under another epoch."""

    def unnumber(self: ProducerBatch) -> None:
        self.sequence = None

    give_up = PartitionSender._fail_oldest_batch

    def giving_up(self: PartitionSender, batch: ProducerBatch, error: Any) -> None:
        for other in self._sealed_batches:
            if other is not batch:
                other.outcome = Outcome.NOT_APPLIED
        give_up(self, batch, error)

    patch.setattr(ProducerBatch, "clear_sequence", unnumber)
    patch.setattr(PartitionSender, "_fail_oldest_batch", giving_up)


@mutant(AREA)
def receipts_one_off(patch: Patch) -> None:
    """The second record of a batch is given the first one's offset."""
    offset = RecordReceipt.offset.fget  # type: ignore[attr-defined]

    def wrong(self: RecordReceipt) -> Any:
        found = offset(self)
        return found if found is None else self.batch.base_offset

    patch.setattr(RecordReceipt, "offset", property(wrong))


@mutant(AREA, "tests/client/consuming/test_consumer.py", "test_consumer_starts_at_earliest_latest_or_a_given_offset")
def batch_read_from_its_start(patch: Patch) -> None:
    """A consumer that starts within a batch is given all of it."""

    @instead(patch, PartitionFetcher, "_add_piece")
    def adding(add_piece: Any, self: PartitionFetcher, stored: Any, *arguments: Any) -> None:
        wanted = self._fetch_offset
        self._fetch_offset = min(wanted, stored.base_offset)
        try:
            add_piece(self, stored, *arguments)
        finally:
            self._fetch_offset = max(wanted, self._fetch_offset)


PROGRAMS = "tests/client/test_drawn_programs.py"


@mutant(AREA, PROGRAMS, "test_member_commits_only_finished_orders_whose_bills_are_stored")
def end_of_block_commits(patch: Patch) -> None:
    """Leaving a member's block counts its current record as processed."""

    async def leaving(self: GroupConsumer, kind: object, *_: object) -> None:
        if kind is None:
            self._mark_processed()
        await self.close()

    patch.setattr(GroupConsumer, "__aexit__", leaving)


@mutant(AREA, PROGRAMS, "test_member_commits_only_finished_orders_whose_bills_are_stored")
def commit_ignores_failed_records(patch: Patch) -> None:
    """A member commits although a record that it has enqueued has failed."""
    patch.setattr(CommitBarrier, "check", lambda self: None)


@mutant(
    AREA,
    "tests/client/transactions/test_consume_transform_produce.py",
    "test_first_transaction_takes_back_the_automatic_commits_of_the_records_that_it_covers",
)
def early_commits_kept(patch: Patch) -> None:
    """What a member has committed before its first transaction stays committed if that is aborted."""

    async def keeping(self: TransactionOffsets) -> None: ...

    patch.setattr(TransactionOffsets, "take_back_commits", keeping)


@mutant(AREA, PROGRAMS, "test_worker_acknowledges_only_finished_orders_whose_bills_are_stored")
def acknowledgement_overtakes_records(patch: Patch) -> None:
    """A message is acknowledged without waiting for the records of its handler."""
    patch.setattr(QueueMessage, "_handler_records", lambda self: ())
