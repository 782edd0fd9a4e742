"""Bugs of queue groups."""

from __future__ import annotations

import asyncio
from copy import copy
from dataclasses import replace
from itertools import count
from typing import Any

from raftmq.client.queues import acknowledgements
from raftmq.client.queues.key_ordering import SameKeySequence
from raftmq.client.queues.message import Lease as Holding
from raftmq.client.queues.message import QueueMessage
from raftmq.client.retry import OutcomeTracker
from raftmq.common import grpc_status as status
from raftmq.common.ids import LeaseId, Offset
from raftmq.core.partition.message_deduplication import MessageIdOverlay, MessageIdTable
from raftmq.core.partition.queues import command_handlers, state_codec
from raftmq.core.partition.queues.commands import DONE, CancelScheduled, Redrive, Status
from raftmq.core.partition.queues.dead_letters import DeadLetterStore
from raftmq.core.partition.queues.delivery_state import Now, QueueCounter, QueueGroup
from raftmq.core.partition.queues.leases import Lease, Leases
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.state_machine import Queues
from raftmq.errors import LeaseExpired, Outcome, OverflowDropped, QueueFull
from raftmq.node.broker.queues import dead_letters, worker_stream
from raftmq.node.broker.queues.admin import QueueAdminMethods
from raftmq.node.broker.queues.dead_letters import DeadLetterCopier
from raftmq.node.partition.leader.depth_limits import Depth, Overflows
from raftmq.node.partition.leader.partition_leader import PartitionLeader, SettledBatches
from raftmq.node.queues import group_calls, peek
from raftmq.node.queues.driver import QueueDriver
from raftmq.node.queues.expiry_sweeper import Sweeper
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.node.queues.held_reader import HeldReader
from raftmq.node.queues.lease_secrets import LeaseScope
from raftmq.node.queues.peek import PeekedRecord, PeekRequest
from raftmq.node.queues.read_ahead import Lookahead
from raftmq.node.queues.record_cache import Records
from raftmq.node.queues.request_types import PublishRequest
from raftmq.node.queues.single_active_worker import WorkerLine
from tests.mutants.table import Patch, instead, mutant, rewrite

AREA = "queues"
SETTLING = "tests/client/queues/test_acknowledgements.py"
LEASES = "tests/core/partition/queues/test_leases.py"
ORDER = "tests/core/partition/queues/test_ordering_and_scheduling.py"
LETTERS = "tests/node/broker/queues/test_dead_letter_copies.py"
KEEPING = "tests/core/partition/queues/test_dead_letters_and_trimming.py"
ON_TIME = "tests/node/broker/queues/test_queue_expiry_and_overflow.py"
TIMING = "tests/node/broker/queues/test_queue_timing.py"
TURNS = "tests/node/broker/queues/test_queue_delivery_order.py"
OWN = "tests/node/broker/queues/test_message_leases.py"
RUNS = "tests/testing/sim/test_key_runs.py"
IDS = "tests/node/broker/test_record_ids.py"
TOGETHER = "tests/node/queues/test_ack_and_publish_entry.py"
ONE_COMMIT = "tests/node/queues/test_one_commit_delivery.py"
STALE = "tests/node/broker/test_stale_tokens_and_offsets.py"


@mutant(AREA, LEASES, "test_ack_after_lease_expiry_fails_without_affecting_other_leases")
def ack_of_expired_lease_accepted(patch: Patch) -> None:
    """Time does not pass before what an entry asks for: a lease that is over still counts."""
    patch.setattr(Queues, "_fire_timers", lambda self, now: None)


@mutant(AREA, LEASES, "test_leased_record_is_not_redelivered_and_can_be_acked_until_the_lease_deadline")
def lease_expires_early(patch: Patch) -> None:
    """A lease ends a millisecond before its deadline."""
    expire = Leases.expire
    patch.setattr(Leases, "expire", lambda self, log_tick, most: expire(self, log_tick + 1, most))

    @instead(patch, Leases, "next_deadline")
    def next_deadline(due: Any, self: Leases) -> int | None:
        deadline = due(self)
        return None if deadline is None else deadline - 1


@mutant(AREA, LEASES, "test_queue_ack_with_a_wrong_lease_secret_lease_id_or_offset_is_rejected")
def secret_not_compared(patch: Patch) -> None:
    """Whoever guesses the number of a lease may settle it."""

    @instead(patch, command_handlers, "settle")
    def settling(settle: Any, group: QueueGroup, op: Any, now: Now) -> Any:
        lease = group.leases.get(op.lease)
        if lease is not None:
            lease.secret = op.secret
        return settle(group, op, now)


@mutant(AREA, LEASES, "test_leases_retries_and_dead_letters_survive_a_restart")
def acked_redelivered_after_restore(patch: Patch) -> None:
    """What was acknowledged of a page of records is not written down."""

    @instead(patch, state_codec, "_encode_unfinished_bitmap")
    def encoding(encode: Any, group: QueueGroup, page: int) -> bytes | None:
        everything = OffsetSet()
        everything.add_range(group.start, group.frontier)
        kept, group.open = group.open, everything  # type: ignore[assignment]
        try:
            return encode(group, page)
        finally:
            group.open = kept


@mutant(AREA, ORDER, "test_key_ordering_blocks_only_later_records_of_the_same_key")
def key_order_ignored(patch: Patch) -> None:
    """A key's next record is delivered while the previous one is in flight."""
    patch.setattr(QueueGroup, "_ordering_key_hash", lambda self, offset: 0)


@mutant(AREA, ORDER, "test_retries_back_off_and_end_in_a_dead_letter")
def retry_not_counted(patch: Patch) -> None:
    """A record that fails counts as one that was given back."""

    def failing(group: QueueGroup, offset: int, *_: Any) -> Any:
        group.requeue(offset, _[-1])
        return Status.OK

    patch.setattr(command_handlers, "_handle_failed_delivery", failing)


@mutant(AREA, KEEPING, "test_dead_letters_survive_a_restart")
def parked_lost_at_restart(patch: Patch) -> None:
    """Why a record is parked is not written down."""
    patch.setattr(DeadLetterStore, "encode", lambda self, offset: None)


@mutant(AREA, KEEPING, "test_retention_deletes_in_flight_delayed_or_dead_lettered_records_only_after_saving_a_copy")
def trim_takes_leased_records(patch: Patch) -> None:
    """A trim takes records that a worker has, or that were kept aside."""
    patch.setattr(Queues, "deletable_below", lambda self, wanted: wanted)


@mutant(AREA, KEEPING, "test_retention_keeps_delayed_messages_and_records_that_the_queue_has_not_loaded_from_the_log")
def trim_takes_what_nobody_asked_for(patch: Patch) -> None:
    """A trim takes what a group has not been told of, whenever that is to be delivered."""
    patch.setattr(Queues, "enqueued_below_offset", lambda self: Offset(1 << 62))


@mutant(AREA, KEEPING, "test_expired_dead_letter_is_delivered_again_when_redriven")
def redriven_too_late(patch: Patch) -> None:
    """A dead letter that is redriven after its time is gone."""

    @instead(patch, command_handlers, "redrive")
    def redriving(redrive: Any, group: QueueGroup, op: Redrive, now: Now) -> Any:
        expires = {offset: group.records.expires[offset] for offset in op.offsets}
        answer = redrive(group, op, now)
        for offset in answer.offsets:
            if 0 < expires[offset] <= now.wall_ms:
                group.discard_idle(offset, QueueCounter.EXPIRED, now)
        return answer


@mutant(AREA, ORDER, "test_record_waiting_for_a_retry_cannot_be_cancelled")
def retries_cancelled(patch: Patch) -> None:
    """What has failed, and waits for its back-off, can be cancelled as if it had never been delivered."""

    @instead(patch, command_handlers, "cancel")
    def cancelling(cancel: Any, group: QueueGroup, op: CancelScheduled, now: Now) -> Any:
        if op.offset < group.frontier and op.offset in group.delayed:
            group.discard_idle(op.offset, QueueCounter.CANCELLED, now)
            return DONE
        return cancel(group, op, now)


@mutant(AREA, LEASES, "test_repeated_ack_or_nack_is_a_duplicate_and_a_conflicting_one_is_rejected")
def another_verdict_is_a_duplicate(patch: Patch) -> None:
    """A second settlement that contradicts the first one is reported as successful."""
    patch.setattr(Lease, "is_settled", lambda self, position, kind: True)


@mutant(AREA, TOGETHER, "test_ack_and_publish_with_an_already_used_idempotency_key_does_not_publish_again")
def known_work_published_again(patch: Patch) -> None:
    """A batch with verdicts does not ask whether its work was done before."""
    patch.setattr(SettledBatches, "_is_processed", lambda self, group, key: False)


@mutant(AREA, TOGETHER, "test_ack_and_publish_calls_for_different_messages_are_pipelined")
def verdicts_under_way_forgotten(patch: Patch) -> None:
    """A leader decides on a batch with verdicts as if those it has proposed already had never been."""
    patch.setattr(SettledBatches, "note_proposed", lambda self, index, settles: None)


# -- caught by workers in the simulation -------------------------------------------------------------------------------


@mutant(AREA)
def verdicts_told_taken(patch: Patch) -> None:
    """A leader tells workers that their verdicts count, whatever became of them."""

    @instead(patch, GroupCalls, "settle")
    async def settling(settle: Any, self: GroupCalls, *request: Any) -> list[Status]:
        return [Status.OK for _ in await settle(self, *request)]


@mutant(AREA, SETTLING, "test_queue_worker_subtracts_the_response_latency_from_a_messages_remaining_lease_time")
def lease_counted_from_the_answer(patch: Patch) -> None:
    """A worker believes in its lease from when it heard of it, not from when it asked."""

    @instead(patch, QueueMessage, "__init__")
    def beginning(init: Any, self: QueueMessage, worker: Any, wire: Any, lease: Holding) -> None:
        init(self, worker, wire, Holding(lease.length_ms, asyncio.get_running_loop().time()))


@mutant(AREA, SETTLING, "test_ack_rejected_after_a_lost_response_has_an_unknown_outcome")
def doubtful_verdict_told_refused(patch: Patch) -> None:
    """A client says that a verdict was surely not taken, of which an attempt before may have counted."""
    patch.setattr(acknowledgements, "_to_settle_error", lambda error, doubtful: status.from_message(error))


@mutant(AREA)
def leases_never_run_out(patch: Patch) -> None:
    """Messages that are leased to a dead worker are never redelivered."""
    patch.setattr(Leases, "expire", lambda self, log_tick, most: [])
    patch.setattr(Leases, "next_deadline", lambda self: None)


@mutant(AREA)
def delivered_at_another_offset(patch: Patch) -> None:
    """A message of a batch that was handed out before comes with the record of its neighbour."""

    @instead(patch, group_calls, "read_deliveries")
    async def delivering(deliver: Any, *lease: Any) -> Any:
        found = await deliver(*lease)
        again = {one.offset: one for one in found if one.attempt > 1}
        return [one._replace(record=again.get(Offset(one.offset + 1), one).record) for one in found]


# -- acknowledged and published in one step ----------------------------------------------------------------------------


@mutant(AREA)
def published_without_its_verdicts(patch: Patch) -> None:
    """A result is published, and the verdicts of its entry are left out."""

    @instead(patch, SettledBatches, "build_proposal")
    def drafting(draft: Any, self: SettledBatches, batch: Any, stamp: Any, settles: Any) -> Any:
        draft(self, batch, stamp, settles)
        return draft(self, batch, stamp, ())


@mutant(
    AREA,
    "tests/node/queues/test_ack_and_publish_entry.py",
    "test_ack_and_publish_with_an_invalid_lease_appends_nothing",
)
def published_on_a_lease_that_is_over(patch: Patch) -> None:
    """Nobody asks whether the verdicts that go with a batch will count."""
    patch.setattr(Queues, "settlement_problem", lambda self, settles, log_tick: "")


@mutant(AREA)
def acknowledged_in_an_entry_of_its_own(patch: Patch) -> None:
    """A leader acknowledges first, and publishes then."""

    async def publishing(self: GroupCalls, request: PublishRequest) -> Any:
        statuses = await self.settle(request.acks)
        if Status.LEASE_EXPIRED in statuses:
            raise LeaseExpired("the lease is over", outcome=Outcome.UNKNOWN)
        found = [at for at, status in enumerate(statuses) if status is Status.ALREADY_PROCESSED]
        if found:
            return found
        return await self.driver.partitions.append(self.driver.id, request.append, request.acks.timeout_ms)

    patch.setattr(GroupCalls, "publish", publishing)


@mutant(AREA, OWN, "test_ack_and_publish_acknowledges_the_messages_of_every_lease_that_it_names")
def only_one_lease_of_several(patch: Patch) -> None:
    """Of messages that are handed over together, and came under different leases, those of the first one count."""

    @instead(patch, GroupCalls, "publish")
    async def publishing(publish: Any, self: GroupCalls, request: PublishRequest) -> Any:
        first = request.acks.tokens[0].lease
        kept = [at for at, token in enumerate(request.acks.tokens) if token.lease == first]
        tokens = [request.acks.tokens[at] for at in kept]
        keys = request.acks.processed_keys
        acks = replace(request.acks, tokens=tokens, processed_keys=[keys[at] for at in kept] if keys else ())
        return await publish(self, replace(request, acks=acks))


@mutant(AREA)
def work_done_before_not_acknowledged(patch: Patch) -> None:
    """A worker learns that its work was already done, but the message is not acknowledged."""

    @instead(patch, GroupCalls, "publish")
    async def publishing(publish: Any, self: GroupCalls, request: PublishRequest) -> Any:
        assert self.state is not None
        tokens = request.acks.tokens
        processed = self.state.processed
        found = [(at, processed.get(key)) for at, key in enumerate(request.acks.processed_keys)]
        known = [at for at, entry in found if entry is not None and entry.offset != tokens[at].offset]
        return known or await publish(self, request)


@mutant(AREA, SETTLING, "test_ack_that_times_out_after_a_lost_response_has_an_unknown_outcome")
def doubtful_call_told_refused(patch: Patch) -> None:
    """A client tells of its last attempt only, whatever may have become of those before."""
    patch.setattr(acknowledgements, "with_outcome", lambda error, outcome: error)
    patch.setattr(OutcomeTracker, "of", lambda self, error: error)


# -- dead letters ------------------------------------------------------------------------------------------------------


@mutant(AREA, LETTERS, "test_dead_letters_refused_by_the_target_topic_are_retried_and_block_no_later_ones")
def letters_taken_for_sent(patch: Patch) -> None:
    """A dead letter counts as copied whatever became of its copy."""

    @instead(patch, DeadLetterCopier, "_send")
    async def sending(send: Any, self: DeadLetterCopier, *letter: Any) -> None:
        await send(self, *letter)


@mutant(AREA, LETTERS, "test_forwarded_dead_letter_keeps_its_dedup_id_on_retry_and_gets_a_new_one_if_it_fails_again")
def letters_sent_under_new_ids(patch: Patch) -> None:
    """A dead letter that is copied again is another message each time."""
    attempts = count()

    @instead(patch, dead_letters, "_to_dead_letter")
    def making(make: Any, *parked: Any) -> Any:
        letter = make(*parked)
        return replace(letter, message_id=f"{letter.message_id}-{next(attempts)}")


@mutant(AREA, ON_TIME, "test_dead_letters_stay_in_the_source_queue_until_their_exchange_exists_then_are_routed")
def letters_tried_once(patch: Patch) -> None:
    """A leader copies each dead letter once, and never looks back."""
    tried: dict[tuple[DeadLetterCopier, int, int], OffsetSet] = {}

    @instead(patch, DeadLetterCopier, "copy")
    async def copying(copy: Any, self: DeadLetterCopier, partition: int, queue: int, _stuck: OffsetSet) -> Any:
        return await copy(self, partition, queue, tried.setdefault((self, partition, queue), OffsetSet()))


@mutant(
    AREA,
    "tests/node/queues/test_queue_peek.py",
    "test_listing_dead_letters_that_await_forwarding_returns_their_offsets_and_records",
)
def letter_of_another(patch: Patch) -> None:
    """Of several dead letters each is copied with the record of the first."""

    @instead(patch, peek, "peek")
    async def mixing(original: Any, self: GroupCalls, request: PeekRequest) -> tuple[list[PeekedRecord], Any]:
        found, following = await original(self, request)
        if request.unrouted:
            found = [replace(one, record=found[0].record) for one in found]
        return found, following


# -- what ends without a worker, and whose turn it is ------------------------------------------------------------------


@mutant(AREA, ON_TIME, "test_message_ttl_does_not_expire_a_leased_message_or_a_redriven_dead_letter")
def expired_not_parked(patch: Patch) -> None:
    """What expires is gone, though its group parks it."""
    patch.setattr(QueueGroup, "discard_undelivered", QueueGroup.close)


@mutant(AREA, ON_TIME, "test_message_awaiting_a_retry_expires_by_its_ttl_even_after_the_log_was_trimmed_past_it")
def expired_too_young(patch: Patch) -> None:
    """When the oldest message of a group expires, the others do, too."""

    async def all_of_them(self: HeldReader, _first: int, _end: int, _wall_ms: int) -> int:
        return self._replica.machine.last_stable_offset

    patch.setattr(HeldReader, "first_offset_since", all_of_them)


@mutant(AREA, TIMING, "test_the_ttl_of_a_delayed_message_runs_from_its_due_time")
def ttl_runs_during_the_delay(patch: Patch) -> None:
    """A delayed message ages from its append."""
    patch.setattr(QueueGroup, "scheduled_ms", lambda self, offset: 0)


@mutant(AREA, TIMING, "test_queue_delivery_delay_applies_unless_a_message_has_its_own_delivery_time")
def group_delay_ignored(patch: Patch) -> None:
    """A message is ready at once, although its group has a delay."""
    patch.setattr(Lookahead, "delay_at", lambda self, offset: 0)


@mutant(AREA, ON_TIME, "test_drop_oldest_keeps_the_newest_ready_messages")
def granted_beyond_the_limit(patch: Patch) -> None:
    """A grant does not wait until what is too much has gone."""
    patch.setattr(Sweeper, "drop_excess_before_grant", lambda self, state, call: None)


@mutant(AREA, ON_TIME, "test_released_message_counts_toward_the_delivery_limit_unless_flagged_as_undelivered")
def releases_without_limit(patch: Patch) -> None:
    """A message comes back however often it was delivered."""

    def coming_back(group: QueueGroup, offset: int, _error: str, now: Now) -> Status:
        group.requeue(offset, now)
        return Status.OK

    patch.setattr(command_handlers, "_requeue_or_dead_letter", coming_back)


@mutant(AREA, ON_TIME, "test_messages_left_out_of_a_receive_by_max_bytes_do_not_use_up_a_delivery_attempt")
def unseen_delivery_counted(patch: Patch) -> None:
    """A message that nobody has seen counts as delivered."""

    @instead(patch, command_handlers, "settle")
    def settling(settle: Any, group: QueueGroup, op: Any, now: Now) -> Any:
        return settle(group, replace(op, undelivered=False), now)


@mutant(AREA, TURNS, "test_high_priority_message_overtakes_a_long_backlog")
def granted_before_priorities_are_read(patch: Patch) -> None:
    """What is ready is granted, whatever has come since."""
    patch.setattr(Sweeper, "must_read_until", lambda self, state: 0)


@mutant(AREA, TURNS, "test_single_active_worker_stays_active_after_a_leader_change")
def active_worker_forgotten(patch: Patch) -> None:
    """Under a new leader the first worker to ask is active, whoever has messages."""

    @instead(patch, WorkerLine, "__init__")
    def beginning(init: Any, self: WorkerLine, _leases: Leases) -> None:
        init(self, Leases())


@mutant(AREA, OWN, "test_lease_of_a_single_message_can_be_extended_or_shortened")
def own_lease_not_found(patch: Patch) -> None:
    """A message that has got a deadline of its own is looked for in the lease that granted it."""
    patch.setattr(
        Leases,
        "find_lease_of_record",
        lambda self, number, secret, _, tick: (number, self.find_live(number, secret, tick)),
    )


@mutant(AREA, OWN, "test_lease_of_a_single_message_can_be_extended_or_shortened")
def own_lease_only_grows(patch: Patch) -> None:
    """The lease of a single message is made longer, but never shorter."""

    @instead(patch, command_handlers, "change_lease_deadline")
    def retiming(retime: Any, group: QueueGroup, op: Any, now: Now) -> Any:
        lease = group.leases.find_lease_of_record(op.lease, op.secret, op.offsets[0], now.log_tick)[1]
        return retime(group, replace(op, lease_ms=max(op.lease_ms, lease.deadline - now.log_tick if lease else 0)), now)


@mutant(AREA, OWN, "test_lease_of_a_single_message_can_be_extended_or_shortened")
def own_lease_ends_with_the_others(patch: Patch) -> None:
    """A message that leaves its lease keeps the deadline of that, if it is the earlier one."""

    @instead(patch, Lease, "split_off")
    def parting(part: Any, self: Lease, deadline: int, *rest: Any) -> Any:
        return part(self, min(deadline, self.deadline), *rest)


@mutant(AREA, OWN, "test_ack_after_lease_expiry_succeeds_only_if_enabled_and_the_message_was_not_redelivered")
def late_ack_of_what_another_has(patch: Patch) -> None:
    """A late acknowledgement takes its message from the worker that has it now."""

    @instead(patch, command_handlers, "_ack_late")
    def acknowledging(ack_late: Any, group: QueueGroup, op: Any, offset: int, key: bytes, now: Now) -> Any:
        for number, lease in group.leases:
            if offset in lease.in_flight_offsets() and not lease.producer_id:
                return command_handlers._settle_one(group, lease, replace(op, lease=number), offset, key, now)
        return ack_late(group, op, offset, key, now)


@mutant(AREA, OWN, "test_ack_after_lease_expiry_fails_while_an_earlier_message_of_its_key_is_leased_again")
def late_ack_overtakes(patch: Patch) -> None:
    """A late acknowledgement counts though an earlier message of its key is to come again."""
    patch.setattr(command_handlers, "_would_break_key_order", lambda *_: False)


@mutant(AREA, OWN, "test_first_delivery_time_survives_redelivery_and_failover")
def first_delivery_forgotten(patch: Patch) -> None:
    """The delivery before is taken for the first."""

    @instead(patch, QueueGroup, "count_unacked_delivery")
    def counting(count_delivery: Any, self: QueueGroup, offset: int, lease: Lease) -> None:
        count_delivery(self, offset, lease)
        self.records.set(self.records.first_delivered, offset, lease.granted_ms)


@mutant(AREA, RUNS, "test_redelivered_message_is_not_overtaken_within_its_key")
def key_run_goes_on_after_failure(patch: Patch) -> None:
    """A worker hands on the next message of a key, whatever became of the one before."""

    def leaving(self: QueueMessage) -> None:
        run = self._key_run
        self._key_run = None
        if run is not None:
            run.deliver_next()

    patch.setattr(QueueMessage, "_requeue_key_followers", leaving)


@mutant(AREA, RUNS, "test_failed_ack_redelivers_the_message_and_the_later_ones_of_its_same_key_batch")
def key_run_acknowledged_side_by_side(patch: Patch) -> None:
    """A worker acknowledges a message of a key before it knows that the one before is done."""

    @instead(patch, SameKeySequence, "acknowledge")
    def acknowledging(acknowledge: Any, self: SameKeySequence, message: QueueMessage, answer: Any) -> None:
        message._key_run = None
        self._worker.settler(message.partition).ack_together([(message.token, answer)])
        self.deliver_next()


@mutant(AREA, IDS, "test_record_with_a_repeated_deduplication_id_gets_the_offset_of_the_first_record")
def record_ids_forgotten(patch: Patch) -> None:
    """Replicas do not remember the ids of records."""
    patch.setattr(MessageIdTable, "remember_records", lambda *_: [])


@mutant(AREA, IDS, "test_records_with_equal_deduplication_ids_are_deduplicated_across_concurrent_produces")
def record_ids_in_flight_unknown(patch: Patch) -> None:
    """A leader knows the id of a record only once it is committed."""
    patch.setattr(MessageIdOverlay, "note_records", lambda *_: None)


# -- one commit for a record and its lease -----------------------------------------------------------------------------


@mutant(AREA, ONE_COMMIT, "test_record_of_an_open_transaction_is_not_leased")
def open_transaction_leased_early(patch: Patch) -> None:
    """A record is leased with its append although its transaction may still abort."""
    patch.setattr("raftmq.node.queues.driver._MAY_BE_HIDDEN", ())


@mutant(AREA, ONE_COMMIT, "test_deposed_leader_fails_a_waiting_receive_and_never_delivers_the_uncommitted_record")
def uncommitted_records_stay_cached(patch: Patch) -> None:
    """A deposed leader keeps the records that it decoded before they were committed."""
    patch.setattr(Records, "clear", lambda self: None)


@mutant(AREA, ONE_COMMIT, "test_ack_piggybacked_on_a_long_poll_commits_together_with_the_next_record_and_its_lease")
def lease_waits_for_the_commit(patch: Patch) -> None:
    """The lease of a new record is proposed only after the record's commit."""
    patch.setattr(QueueDriver, "_on_appended", lambda self: None)


@mutant(
    AREA, ONE_COMMIT, "test_ack_sent_with_a_long_poll_commits_at_once_if_its_lease_is_short_or_it_may_unblock_others"
)
def every_acknowledgement_lingers(patch: Patch) -> None:
    """An acknowledgement waits for another entry although its lease is about to end, or a message waits for it."""
    patch.setattr(GroupLeader, "linger_until", lambda self, call, acks: self.partition.tick() + 100)


# -- depth -------------------------------------------------------------------------------------------------------------


@mutant(AREA, "tests/node/partition/test_depth_limits.py", "test_uncommitted_records_count_toward_the_depth_limit")
def partition_half_as_deep(patch: Patch) -> None:
    """A leader takes a partition for half as deep as it is."""
    beyond = Depth.exceeded_limit
    patch.setattr(Depth, "exceeded_limit", lambda self, limit, part=1, whole=1: beyond(self, limit, 2 * part, whole))


@mutant(AREA)
def refused_and_stored(patch: Patch) -> None:
    """A batch that there is no room for is refused, and stored all the same."""

    @instead(patch, PartitionLeader, "_make_room")
    def making(make_room: Any, self: PartitionLeader, batch: Any, room: Any, draft: Any) -> None:
        try:
            make_room(self, batch, room, draft)
        except QueueFull, OverflowDropped:
            self._propose(draft)
            raise


@mutant(AREA)
def refused_records_not_counted(patch: Patch) -> None:
    """Nobody counts what there was no room for."""
    patch.setattr(Overflows, "refuse", lambda *_: None)


@mutant(
    AREA,
    "tests/node/partition/test_depth_limits.py",
    "test_drop_oldest_trims_slightly_more_than_needed_and_counts_each_dropped_record_once",
)
def dropped_records_not_counted(patch: Patch) -> None:
    """Nobody counts what gave way."""
    patch.setattr(Overflows, "drop", lambda *_: None)


@mutant(AREA, LEASES, "test_record_with_an_extended_visibility_timeout_can_be_acked_after_a_restart")
def lease_origin_not_stored(patch: Patch) -> None:
    """The row of a single message's lease lacks the lease that its token names."""

    @instead(patch, Lease, "encode")
    def encoding(encode: Any, self: Lease) -> Any:
        stored = copy(self)
        stored.origin = LeaseId(0)
        return encode(stored)


@mutant(AREA, LEASES, "test_queue_that_allows_late_acks_accepts_them_after_lease_expiry_only_for_delivered_records")
def late_ack_of_undelivered_record(patch: Patch) -> None:
    """A late acknowledgement removes a message that was never delivered."""

    @instead(patch, command_handlers, "_ack_late")
    def acknowledging(ack_late: Any, group: QueueGroup, op: Any, offset: int, *rest: Any) -> Any:
        if offset in group.open and not group.records.deliveries[offset]:
            group.records.set(group.records.deliveries, offset, 1)
        return ack_late(group, op, offset, *rest)


@mutant(AREA, STALE, "test_lease_token_is_valid_only_for_its_own_queue_group")
def late_ack_of_another_group(patch: Patch) -> None:
    """A token of a deleted topic, or of another group, counts as a late acknowledgement."""
    patch.setattr(LeaseScope, "invalidate_foreign_leases", lambda self, leases, state: leases)


@mutant(AREA, STALE, "test_queue_requests_with_a_deleted_topics_id_change_nothing")
def offset_of_a_deleted_topic(patch: Patch) -> None:
    """An offset of a deleted topic cancels or drops a message of the topic that has its name now."""
    patch.setattr(QueueAdminMethods, "_topic", lambda self, request: self._view.topic(request.topic))


@mutant(
    AREA,
    "tests/testing/sim/world/test_work_stream.py",
    "test_simulated_queue_workers_on_push_streams_ack_release_and_retry_without_violations",
)
def push_stream_hides_rejections(patch: Patch) -> None:
    """A Work stream in push mode reports success for a settlement whose lease has expired."""
    rewrite(patch, worker_stream._Worker, "_settle", 'getattr(answer, "failures", ())', "()")
