"""Admits, appends and acknowledges records during one term of leading a partition.

    append ──admission──> entry in the log ──persisted, committed, held by all in sync──> ack
              │ refused: NOT_APPLIED                 │ leadership or time lost: UNKNOWN

Admission covers every check that may reject records, in an order that changes nothing until all have passed:
leadership, replicas in sync, the producer's sequence, settled messages, depth, memory. Records that pass get their
place in the log at once; from then on the outcome of their request is APPLIED or UNKNOWN, never NOT_APPLIED.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple, cast

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LeaseId, LogIndex, Offset, ProducerId, QueueId, Tick, WallMs
from raftmq.core.partition import commands
from raftmq.core.partition.message_deduplication import DeduplicationOverlay, Window
from raftmq.core.partition.named_batch import DeduplicationEntry
from raftmq.core.partition.producer_state import Duplicate, LogPosition, needs_marker, state_after_transaction_join
from raftmq.core.partition.queues.command_codec import append_settlements
from raftmq.core.partition.queues.commands import AckInTransaction, Settle
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft import errors as raft
from raftmq.core.raft.types import EntryKind, earlier_deadline
from raftmq.core.records.batch import (
    BATCH_VERSION,
    MIRRORED_VERSION,
    VERDICTS_VERSION,
    BatchPart,
    CheckedBatch,
    PlainRecords,
    merge_records,
    transaction_marker,
)
from raftmq.core.records.batch_parts import select_parts
from raftmq.core.records.deduplication_ids import select_records
from raftmq.core.records.delays import with_delivery_times
from raftmq.errors import (
    InvalidArgument,
    LeaseExpired,
    NoLeader,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    OutOfOrderSequence,
    OverflowDropped,
    Overloaded,
    QueueFull,
    RaftmqError,
    TopicReadOnly,
    Unavailable,
    UnexpectedOffset,
    UnknownProducer,
)
from raftmq.node.partition.leader.accumulator import LINGER_MAX, BatchAccumulator
from raftmq.node.partition.leader.append import (
    Ack,
    Acks,
    AppendRequest,
    Done,
    PendingAck,
    PendingAcks,
    PendingAppend,
    RecordPlacement,
)
from raftmq.node.partition.leader.depth_limits import DepthContext, DepthLimiter
from raftmq.node.partition.leader.mirror import MirrorLeader
from raftmq.node.partition.leader.transactions import Enlistment, Enlistments, TransactionEnd
from raftmq.node.replica.in_sync import InSyncSet, sorted_node_ids
from raftmq.node.replica.interfaces import LeadingReplica
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.local_replicas import OVERLOAD_RETRY_MS
from raftmq.node.replica.log import Proposal, Stamp

Effect = tuple[QueueId, LeaseId, int] | tuple[QueueId, bytes]
"""An effect that only one entry may have: settling a record under a lease, or marking a key as processed."""


class AlreadyProcessed(Exception):
    """The batch was not appended, because its idempotency `keys` were already marked as processed."""

    def __init__(self, keys: frozenset[bytes]) -> None:
        super().__init__(f"{len(keys)} keys were already processed")
        self.keys = keys


class _InFlightSettlement(NamedTuple):
    at: LogIndex
    effects: frozenset[Effect]


class SettledBatches:
    """Validates batches that are appended atomically with acknowledgements of queue messages, in one log entry
    (AckAndPublish), for one leader term.

    A batch gets its offsets when it is proposed, so whether its messages can be settled is decided here, and asserted
    when the entry is applied. The decision holds because it is made on the applied state while no entry is in flight
    that could change it. Other such batches may be in flight if they settle other records.
    """

    def __init__(self, replica: LeadingReplica, machine: PartitionMachine) -> None:
        self._replica = replica
        self._machine = machine
        self._in_flight: deque[_InFlightSettlement] = deque()
        """Entries that were proposed and may not be applied yet."""

    def build_proposal(self, batch: CheckedBatch, stamp: Stamp, settled: Sequence[Settle]) -> Proposal:
        """Return the Raft proposal that appends `batch` and atomically acknowledges the queue messages in `settled`.
        The caller must propose it before any other entry.

        Raises LeaseExpired if a message can no longer be settled, AlreadyProcessed if the work was done before, and
        Unavailable if neither is known yet.
        """
        if not settled:
            return Proposal(
                batch.version, batch.span or batch.count, batch.header_bytes, batch.payload, batch.crc, stamp
            )
        assert not batch.transaction, "in a transaction, messages are acknowledged by themselves"
        while self._in_flight and self._in_flight[0].at <= self._machine.applied_index:
            self._in_flight.popleft()
        effects = _settlement_conflict_keys(settled)
        if self._replica.commands or not all(effects.isdisjoint(other.effects) for other in self._in_flight):
            raise Unavailable(
                "earlier queue operations on this partition are still in flight: try again", retry_after_ms=1
            )
        objection = self._machine.queues.settlement_problem(settled, stamp.log_tick)
        if objection:
            raise LeaseExpired(objection)
        processed_keys = frozenset(
            key for op in settled for key in op.processed_keys if key and self._is_processed(op.group, key)
        )
        if processed_keys:
            raise AlreadyProcessed(processed_keys)
        header = append_settlements(batch.header_bytes, settled)
        return Proposal(VERDICTS_VERSION, batch.count, header, batch.payload, batch.crc, stamp)

    def note_proposed(self, index: LogIndex, settled: Sequence[Settle]) -> None:
        """Record that log entry `index` acknowledges the queue messages in `settled`, so that conflicting batches are
        rejected while it is in flight.
        """
        self._in_flight.append(_InFlightSettlement(index, _settlement_conflict_keys(settled)))

    def _is_processed(self, group: QueueId, key: bytes) -> bool:
        return key in self._machine.queues.groups[group].processed


def _settlement_conflict_keys(settled: Sequence[Settle]) -> frozenset[Effect]:
    records: list[Effect] = [(op.group, op.lease, offset) for op in settled for offset in op.offsets]
    keys: list[Effect] = [(op.group, key) for op in settled for key in op.processed_keys if key]
    return frozenset([*records, *keys])


def _assign_positions(
    ids: Sequence[str], originals: Sequence[DeduplicationEntry | None], offset: Offset, wall_ms: int
) -> list[RecordPlacement]:
    """Return the offset and append time for each record id in `ids`. New ids get consecutive offsets from `offset` on,
    and a duplicate gets the offset and time of its original.
    """
    new: dict[str, Offset] = {}
    places: list[RecordPlacement] = []
    for record_id, original in zip(ids, originals, strict=True):
        if original is not None:
            places.append(RecordPlacement(original.base_offset, True, original.wall_ms))
        else:
            is_repeated = record_id in new
            places.append(RecordPlacement(new.setdefault(record_id, Offset(offset + len(new))), is_repeated, wall_ms))
    return places


def _place_parts(
    parts: Sequence[BatchPart], originals: Sequence[DeduplicationEntry | None], offset: Offset, wall_ms: int
) -> list[RecordPlacement]:
    """Return the place of each part. New parts follow each other from `offset` on."""
    places: list[RecordPlacement] = []
    for part, known in zip(parts, originals, strict=True):
        if known is None:
            places.append(RecordPlacement(offset, False, wall_ms))
            offset = Offset(offset + part.count)
        else:
            places.append(RecordPlacement(known.base_offset, True, known.wall_ms, known.term, known.log_index))
    return places


_REPLICATED = Acks.ALL, Acks.QUORUM
TRIM_BYTES_MAX = 256  # an upper bound on the size of a trim entry
ADMISSION_TICKS = 16
"""How long an admission remains valid for further requests with the same acks and limits."""


def _as_api_error(error: raft.NotLeader | raft.TooMuchUncommitted) -> RaftmqError:
    if isinstance(error, raft.NotLeader):
        return NoLeader("leadership is being handed over: try again")
    return Overloaded(
        "too much uncommitted data is waiting for replication on this partition", retry_after_ms=OVERLOAD_RETRY_MS
    )


@frozen
class _CachedAdmission:
    """A request for plain records that passed admission, which vouches for others like it."""

    at: Tick
    acks: Acks
    min_in_sync: int


@dataclass(slots=True)
class _SharedEntry:
    """A log entry that holds the plain records of one or more requests."""

    index: LogIndex
    appended_at: Tick
    requests: int
    is_in_flight: bool


class PartitionLeader(Leadership):
    """Adds to a leadership the producers that are waiting for an acknowledgement, and their batches in flight."""

    def __init__(self, replica: LeadingReplica, machine: PartitionMachine, in_sync: InSyncSet, now: Tick) -> None:
        super().__init__(replica, in_sync)
        self.pending_acks = PendingAcks()
        self.accumulator = BatchAccumulator()
        self.enlistments = Enlistments()
        self.mirror = MirrorLeader(replica)
        self._machine = machine
        self._producer_state_overlay = DeduplicationOverlay(machine.producers, *machine.id_tables)
        self._last_persisted_index = LogIndex(0)
        self._depth_limiter = DepthLimiter(replica.id)
        self._settled_batches = SettledBatches(replica, machine)
        self._last_admission: _CachedAdmission | None = None
        self._last_shared_entry = _SharedEntry(LogIndex(0), appended_at=now, requests=0, is_in_flight=False)
        """The newest shared entry. While it is uncommitted, the next one is filled."""
        self._commit_latency_ticks = 0
        """The commit latency of the last shared entry that was committed."""

    # -- append ----------------------------------------------------------------------------------------------------

    def append(self, append: PendingAppend, now: Tick, wall_ms: int, room: DepthContext | None = None) -> bool:
        """Append the records of a request, or raise an error with outcome NOT_APPLIED. Unless it raises,
        ``append.done`` is called once.

        A batch is appended at once if it fits the depth limits in `room` (None for no limit). Plain records may wait to
        share an entry with others. Until that entry is appended, their outcome may still be NOT_APPLIED.

        Returns whether a round is needed soon. Otherwise the round that brings the next commit is early enough.
        """
        records = append.request.records
        if isinstance(records, PlainRecords):
            return self._accumulate(append, records, now, wall_ms)
        self._append_batch(append, records, now, wall_ms, room)
        return True

    def _append_batch(
        self, append: PendingAppend, batch: CheckedBatch, now: Tick, wall_ms: int, room: DepthContext | None
    ) -> None:
        """Append a batch. A duplicate is already in the log, so the expected offset and the backlog limits are not
        checked for it."""
        request = append.request
        self._admit(request.acks, request.limits.min_in_sync, now)
        if (batch.producer_id or batch.transaction) and request.acks not in _REPLICATED:
            raise InvalidArgument("an idempotent producer needs acks QUORUM or ALL", field="acks")
        if self.accumulator.deadline is not None:
            self.flush(now, wall_ms)  # records that came before this batch go before it
        stamp = self.group.stamp(now, wall_ms)
        if batch.record_ids or batch.parts:
            self._append_deduplicated(append, batch, now, stamp, room)
            return
        if batch.delays_ms:
            batch = self._resolve_delays(batch, stamp)
        try:
            decision = self._producer_state_overlay.decide(batch, stamp.log_tick)
        except (OutOfOrderSequence, UnknownProducer) as error:
            # The previous batch may be missing because the log accepts nothing right now. Kafka clients would treat a
            # gap as data loss, and resend stored records under other sequence numbers.
            self._expect_raft_log_room(self._settled_batches.build_proposal(batch, stamp, request.settled))
            # A client trusts this error only from a leader at least as new as the one that acknowledged its last batch.
            error.metadata["leader_epoch"] = str(self.term)
            raise
        if isinstance(decision, Duplicate):
            self._await_original(decision, append, now)
            return
        if batch.transaction:
            state = self._producer_state_overlay.producer(batch.transaction, stamp.log_tick)
            self.enlistments.expect(batch, state, request.enlistment)
        draft = self._settled_batches.build_proposal(batch, stamp, request.settled)
        offset = self.group.end_offset
        if request.expected_offset not in (None, offset):
            raise UnexpectedOffset(
                f"the partition's next offset is {offset}, but the request expected {request.expected_offset}",
                field="expected_offset",
                metadata={"log_end_offset": str(offset)},
            )  # fmt: skip
        index = self._propose_batch(batch, room, draft)
        if request.settled:
            self._settled_batches.note_proposed(index, request.settled)
        self._producer_state_overlay.note_proposed_batch(
            batch, LogPosition(offset, index, self.term, WallMs(stamp.wall_ms), stamp.log_tick)
        )
        self._await_ack(self._pending_ack(append, index, offset, now, stamp.wall_ms), now)

    def _resolve_delays(self, batch: CheckedBatch, stamp: Stamp) -> CheckedBatch:
        """Count a batch's delays from `stamp` or, if its message id is known, from the append of the original."""
        original = self._producer_state_overlay.original(batch.message_id, stamp.log_tick)
        if original is None:
            return with_delivery_times(batch, stamp.wall_ms)
        # The original has the client's own times if it was appended before the cluster version rose.
        return batch if original.crc == batch.crc else with_delivery_times(batch, original.wall_ms)

    def _find_originals(self, batch: CheckedBatch, log_tick: int) -> list[DeduplicationEntry | None]:
        """Return the original of each part or record id. Raises InvalidArgument if other records have a part's id."""
        overlay = self._producer_state_overlay
        if batch.parts:
            return [overlay.find(part, log_tick) for part in batch.parts]
        return overlay.find_original_records(batch.record_ids, log_tick, batch.former_ids)

    def _append_deduplicated(
        self, append: PendingAppend, batch: CheckedBatch, now: Tick, stamp: Stamp, room: DepthContext | None
    ) -> None:
        """Append a batch whose records or parts have deduplication ids, leaving out the duplicates.

        The originals of the duplicates may be uncommitted, but they come earlier in the log. So the request waits for
        one entry: its own or that of the newest original.
        """
        originals = self._find_originals(batch, stamp.log_tick)
        offset = self.group.end_offset
        if batch.parts:
            places = _place_parts(batch.parts, originals, offset, stamp.wall_ms)
        else:
            places = _assign_positions(batch.record_ids, originals, offset, stamp.wall_ms)
        if positions := [position for position, place in enumerate(places) if not place.is_duplicate]:
            new = select_parts(batch, positions) if batch.parts else select_records(batch, positions)
            index = self._propose_batch(new, room, self._settled_batches.build_proposal(new, stamp, ()))
            placement = LogPosition(offset, index, self.term, WallMs(stamp.wall_ms), stamp.log_tick)
            if batch.parts:
                self._producer_state_overlay.note_parts(new.parts, placement)
            else:
                self._producer_state_overlay.note_records(new.record_ids, placement)
            pending = self._pending_ack(append, index, offset, now, stamp.wall_ms)
            pending.count = new.count
        else:
            newest = max(filter(None, originals), key=lambda original: original.base_offset)
            pending = self._pending_ack(append, newest.log_index, newest.base_offset, now, newest.wall_ms)
            pending.term = newest.term
            pending.duplicate = True
            pending.queue_ms = pending.count = 0
        pending.places = places
        self._await_ack(pending, now)

    def _propose_batch(self, batch: CheckedBatch, room: DepthContext | None, draft: Proposal) -> LogIndex:
        if self.mirror.is_demoted and batch.version != MIRRORED_VERSION:
            self.mirror.expect_writable()
        if room is not None:
            if room.settled:  # acknowledgements are stored in the batch's header, so they count toward its size
                batch = replace(batch, header_bytes=draft.inline)
            self._make_room(batch, room, draft)
        index = self._propose(draft)
        if room is not None:
            self._depth_limiter.note_appended(index, batch)
        return index

    def _make_room(self, batch: CheckedBatch, room: DepthContext, draft: Proposal) -> None:
        """Enforce the backlog limits for `batch`: propose to remove old records until it fits, or raise the error that
        rejects it. `draft` is the batch's Raft proposal. No records are removed for a batch that could not be appended
        afterwards."""
        replica = self.group
        stamp = draft.stamp
        machine = self._machine
        assert stamp is not None
        self._expect_raft_log_room(draft)
        if len(machine.transactions):
            stable = machine.last_stable_offset  # an open transaction is not dropped: it may still commit
            room = replace(room, kept_from=stable if room.kept_from is None else min(room.kept_from, stable))
        first = max(machine.log_start_offset, self._depth_limiter.start)
        try:
            start = self._depth_limiter.admit(
                batch,
                room,
                replica.extents,
                machine.uncompacted_from,
                replica.end_offset,
                machine.applied_index,
                stamp.wall_ms,
            )
        except OverflowDropped as dropped:
            if batch.transaction:  # no part of a transaction is dropped silently
                raise QueueFull(dropped.message, metadata=dropped.metadata) from None
            raise
        if start is None:
            return
        # After a limit was lowered, one trim could take seconds to apply. The batch still follows the last step.
        steps = machine.trim_step_offsets(first, start)
        try:
            replica.node.expect_room(draft.size + (len(steps) + 1) * TRIM_BYTES_MAX)
        except raft.TooMuchUncommitted:
            steps = []
        for step in (*steps, start):
            body = commands.encode(commands.TrimCommand(step, makes_room=True))
            self._propose(Proposal(commands.VERSION, 0, body, stamp=stamp), EntryKind.COMMAND)

    def _expect_raft_log_room(self, draft: Proposal) -> None:
        """Raise an error unless the Raft log can now accept both the proposal `draft` and a preceding command that
        removes old records."""
        try:
            self._raft_node.expect_room(draft.size + TRIM_BYTES_MAX)
        except (raft.NotLeader, raft.TooMuchUncommitted) as error:
            raise _as_api_error(error) from None

    def _propose(self, draft: Proposal, kind: EntryKind = EntryKind.DATA) -> LogIndex:
        try:
            return self.group.propose(kind, draft)
        except (raft.NotLeader, raft.TooMuchUncommitted) as error:
            raise _as_api_error(error) from None

    def _admit(self, acks: Acks, min_in_sync: int, now: Tick) -> None:
        """Raise an error unless this leader can accept records now."""
        if not self.is_current:
            raise NotLeader("this node does not lead the partition")
        if not self.group.can_serve():
            raise NoLeader("the new leader has not committed its first entry yet: try again")
        if acks in _REPLICATED and not self._has_all_in_sync(min_in_sync, now):
            members = self.in_sync.members(now)
            if len(members) < min_in_sync:
                lacking = sorted({voter.node for voter in self.group.voters()} - set(sorted_node_ids(members)))
                raise NotEnoughReplicas(
                    f"{len(members)} of the replicas are in sync (nodes {list(sorted_node_ids(members))}, but not "
                    f"{lacking}), but min_in_sync_replicas requires {min_in_sync}",
                    metadata={"in_sync": str(len(members)), "min_in_sync_replicas": str(min_in_sync)},
                )

    def _has_all_in_sync(self, at_least: int, now: Tick) -> bool:
        """Return whether all voters are in sync and their number is at least `at_least`.

        The announced set is updated as soon as a node dies, restarts or runs out of disk space, so only the lag needs
        to be checked here.
        """
        return self.all_in_sync and len(self.announced or ()) >= at_least and self.in_sync.all_keep_up(now)

    def is_duplicate(self, batch: CheckedBatch, now: Tick, wall_ms: int) -> bool:
        """Return whether `batch` is a retry of a batch that was already appended."""
        if not (batch.producer_id or batch.message_id or batch.record_ids or batch.parts):
            return False
        stamp = self.group.stamp(now, wall_ms)
        try:
            if batch.record_ids or batch.parts:
                return all(self._find_originals(batch, stamp.log_tick))
            if batch.delays_ms:
                batch = self._resolve_delays(batch, stamp)
            return isinstance(self._producer_state_overlay.decide(batch, stamp.log_tick), Duplicate)
        except RaftmqError:
            return False

    def growing_state_bytes(self, request: AppendRequest, now: Tick, wall_ms: int) -> int:
        """Return the size of the partition's state if the request may add to it, and otherwise 0.

        Retries add nothing. Records without an id or a new producer add only to the state of queue groups, and not even
        that if they come with acknowledgements, which workers must be able to send.
        """
        machine = self._machine
        batch = request.records
        if isinstance(batch, PlainRecords):
            return machine.queues.memory_bytes
        if self.is_duplicate(batch, now, wall_ms):
            return 0
        producer_id = batch.producer_id or batch.transaction
        log_tick = self.group.stamp(now, wall_ms).log_tick
        is_new_producer = producer_id and self._producer_state_overlay.producer(producer_id, log_tick) is None
        if is_new_producer or batch.message_id or batch.record_ids or batch.parts:
            return machine.memory_bytes
        return 0 if request.settled else machine.queues.memory_bytes

    def end_transaction(self, end: TransactionEnd, now: Tick, wall_ms: int, deadline: Tick, done: Done) -> bool:
        """Append the marker that ends a producer's transaction. ``done`` is called when it commits or times out.

        Returns False if this leader knows of nothing to end. The caller must then confirm that it still leads
        (``LocalReplicas.barrier``). Raises the same admission errors as an append.
        """
        self._admit(Acks.QUORUM, 0, now)
        self.flush(now, wall_ms)
        self.enlistments.invalidate(end.producer_id)
        log_tick, stamped_ms = stamp = self.group.stamp(now, wall_ms)
        producer = self._producer_state_overlay.producer(end.producer_id, log_tick)
        is_demoted = self.mirror.is_demoted
        if not needs_marker(
            producer, end.epoch, is_new_epoch=end.is_new_epoch, number=end.number, is_demoted=is_demoted
        ):
            return False
        marker = transaction_marker(
            end.producer_id, end.epoch, end.coordinator, stamped_ms, commit=end.commit, number=end.number
        )
        offset = self.group.end_offset
        index = self._propose(
            Proposal(marker.version, marker.count, marker.header_bytes, marker.payload, marker.crc, stamp)
        )
        self._producer_state_overlay.note_transaction_end(end.producer_id, end.epoch, index, log_tick, end.number)
        self.pending_acks.add(PendingAck(index, self.term, offset, 1, Acks.QUORUM, deadline, done, now))
        return True

    def expect_transaction(self, op: AckInTransaction, enlistment: Enlistment | None, log_tick: int) -> None:
        """Check that the request `op` may acknowledge queue messages as part of a producer's transaction at time
        `log_tick` on the log's monotonic clock. Raises FencedProducer, or NotReady if the partition first has to
        register, or register again, with the transaction's coordinator.
        """
        self.mirror.expect_writable()
        state = self._producer_state_overlay.producer(op.producer_id, log_tick)
        state_after_transaction_join(state, op.producer_id, op.producer_epoch, log_tick)
        if not self.enlistments.is_enlisted(state, op.producer_epoch, enlistment):
            raise NotReady("the transaction is not open in this partition: try again", field="transaction")

    def note_transactional_ack(self, op: AckInTransaction, index: LogIndex, log_tick: int) -> None:
        """Record that the proposed log entry `index` acknowledges queue messages as part of a producer's
        transaction."""
        with suppress(RaftmqError):  # another op of the entry came before it: replicas reject this one as well
            self._producer_state_overlay.note_transaction_join(op.producer_id, op.producer_epoch, index, log_tick)

    def in_transaction(self, producer_id: ProducerId, epoch: int, now: Tick, wall_ms: int) -> bool:
        """Whether this transaction is open in this partition, as far as this leader knows."""
        state = self._producer_state_overlay.producer(producer_id, self.group.stamp(now, wall_ms).log_tick)
        return self.enlistments.is_enlisted(state, epoch, None)

    def _await_original(self, duplicate: Duplicate, append: PendingAppend, now: Tick) -> None:
        """Acknowledge a duplicate batch once its original has reached the acks level that the retry requests."""
        original = duplicate.original
        offset, wall_ms = (None, WallMs(0)) if duplicate.is_forgotten else (original.base_offset, original.wall_ms)
        pending = self._pending_ack(append, original.log_index, offset, now, wall_ms)
        pending.term = original.term
        pending.duplicate = True
        pending.queue_ms = 0
        self._await_ack(pending, now)

    def _pending_ack(
        self, append: PendingAppend, index: LogIndex, offset: Offset | None, now: Tick, wall_ms: int
    ) -> PendingAck:
        request = append.request
        return PendingAck(
            index, self.term, offset, request.records.count, request.acks, append.deadline, append.done, now,
            wall_ms=wall_ms, queue_ms=now - append.arrived,
        )  # fmt: skip

    def _await_ack(self, pending: PendingAck, now: Tick) -> None:
        if pending.acks is Acks.NONE:
            pending.end(self._build_ack(pending, now))
        else:
            self.pending_acks.add(pending)

    def is_dedup_window_current(self, window: Window) -> bool:
        """Return whether the deduplication window for message ids is up to date: this leader is serving and already
        uses `window`.
        """
        return self.is_current and self.group.can_serve() and self._producer_state_overlay.window == window

    def propose_dedup_window(self, window: Window, now: Tick, wall_ms: int) -> bool:
        """Propose `window` as the deduplication window for message ids, and return whether it was proposed. Nothing is
        proposed if it is already in use, or if the Raft core accepts no commands now; in that case, call again later.
        """
        if not self.is_current or not self.group.can_serve() or self._producer_state_overlay.window == window:
            return False
        stamp = self.group.stamp(now, wall_ms)
        command = commands.DeduplicationWindowCommand(window)
        draft = Proposal(commands.required_entry_version(command), 0, commands.encode(command), stamp=stamp)
        try:
            index = self.group.propose(EntryKind.COMMAND, draft)
        except raft.RaftError:
            return False
        self._producer_state_overlay.note_window(window, index, stamp.log_tick)
        return True

    # -- shared entries --------------------------------------------------------------------------------------------

    def _accumulate(self, append: PendingAppend, records: PlainRecords, now: Tick, wall_ms: int) -> bool:
        self._admit_cached(append, now, ADMISSION_TICKS)
        is_full = not self.accumulator.fits(records, append.request.limits.max_batch_bytes)
        if is_full:
            self.flush(now, wall_ms)
        return self.accumulator.add(append) or is_full or (self._may_flush() and not self.accumulator.is_lingering)

    def _may_flush(self) -> bool:
        """Return whether the accumulated produce requests may be appended now: the previous batch of them has
        committed, or one of them has acks LEADER or NONE.
        """
        return self.accumulator.is_urgent or self._raft_node.commit_index >= self._last_shared_entry.index

    def has_accumulated_requests(self) -> bool:
        return self.accumulator.deadline is not None

    def propose_due_requests(self, now: Tick, wall_ms: int) -> None:
        """Append the accumulated produce requests as one log entry, unless they should wait for the previous such entry
        to commit or for more requests.
        """
        if len(self.accumulator) and self._may_flush():
            last = self._last_shared_entry
            shared_by = last.requests if now - last.appended_at <= self._commit_latency_ticks + LINGER_MAX else 0
            if not self.accumulator.should_linger(now, self._commit_latency_ticks, shared_by):
                self.flush(now, wall_ms)

    def flush(self, now: Tick, wall_ms: int) -> None:
        """Append the accumulated produce requests as one log entry. Each is checked again first, because replicas may
        have left the in-sync set.
        """
        if not len(self.accumulator) or not self.is_current:
            return  # if leadership has ended, `end` fails the requests
        appends = [append for append in self.accumulator.drain() if self._still_admits(append, now)]
        if not appends:
            return
        batch = merge_records(cast("list[PlainRecords]", [append.request.records for append in appends]))
        stamp = self.group.stamp(now, wall_ms)
        offset = self.group.end_offset
        try:
            self.mirror.expect_writable()
            draft = Proposal(BATCH_VERSION, batch.count, batch.header_bytes, batch.payload, batch.crc, stamp)
            index = self._propose(draft)
            self._last_shared_entry = _SharedEntry(index, now, len(appends), is_in_flight=True)
        except (NoLeader, Overloaded, TopicReadOnly) as error:
            for append in appends:
                append.done(type(error)(error.message, retry_after_ms=error.retry_after_ms))
            return
        for append in appends:
            self._await_ack(self._pending_ack(append, index, offset, now, stamp.wall_ms), now)
            offset = Offset(offset + append.request.records.count)

    def _still_admits(self, append: PendingAppend, now: Tick) -> bool:
        try:
            self._admit_cached(append, now, 1)
        except RaftmqError as error:
            append.done(error)
            return False
        return True

    def _admit_cached(self, append: PendingAppend, now: Tick, ticks: int) -> None:
        """Raise an error unless this leader can accept the request. The check is skipped if a request with the same
        acks and minimum in-sync replicas passed it less than `ticks` milliseconds ago.
        """
        acks = append.request.acks
        min_in_sync = append.request.limits.min_in_sync
        last = self._last_admission
        if last is None or now - last.at >= ticks or last.acks != acks or last.min_in_sync != min_in_sync:
            self._admit(acks, min_in_sync, now)
            self._last_admission = _CachedAdmission(now, acks, min_in_sync)

    # -- progress --------------------------------------------------------------------------------------------------

    def _acknowledge(self, applied: LogIndex, now: Tick) -> None:
        """Complete the pending acknowledgements whose entries have reached the requested acks level."""
        pending_acks = self.pending_acks
        if not pending_acks.size:
            return
        persisted = self._raft_node.persisted_index
        if persisted > self._last_persisted_index:
            self._last_persisted_index = persisted
            pending_acks.on_persisted(persisted, now)
        if pending_acks.for_leader:
            self._complete_pending_acks(Acks.LEADER, persisted, now)
        if pending_acks.for_quorum:
            self._complete_pending_acks(Acks.QUORUM, applied, now)
        if pending_acks.for_all and (first := pending_acks.for_all[0][0]) <= applied:
            held = self.in_sync.index_on_all_replicas(now)
            if first <= held:
                self._complete_pending_acks(Acks.ALL, min(applied, held), now)

    def _note_applied(self, index: LogIndex, now: Tick) -> None:
        self._producer_state_overlay.on_applied(index)
        shared = self._last_shared_entry
        if shared.is_in_flight and index >= shared.index:
            shared.is_in_flight = False
            self._commit_latency_ticks = now - shared.appended_at

    def _complete_pending_acks(self, acks: Acks, index: LogIndex, now: Tick) -> None:
        ack: Ack | None = None
        for pending in self.pending_acks.pop_up_to(acks, index):
            shares = ack is not None and ack.index == pending.index and not pending.duplicate and not ack.duplicate
            ack = self._build_ack(pending, now, ack if shares else None)
            pending.end(ack)

    def _build_ack(self, pending: PendingAck, now: Tick, beside: Ack | None = None) -> Ack:
        """Build the acknowledgement of a produce request. If `beside` is given, reuse the replicas and timings of that
        acknowledgement, which is for another request in the same log entry.
        """
        if beside is None:
            matches = self._raft_node.voter_matches()
            replicas = tuple([voter.node for voter, match in matches.items() if match >= pending.index])
            persisted_at = max(pending.proposed_at, self.pending_acks.persisted_at(pending.index, now))
            sync_ms = persisted_at - pending.proposed_at
            replication_ms = now - persisted_at
        else:
            replicas = beside.replicas
            sync_ms = beside.sync_ms
            replication_ms = beside.replication_ms
        index = LogIndex(0) if pending.base_offset is None else pending.index
        return Ack(
            pending.base_offset, pending.count, pending.term, index, pending.wall_ms, replicas, pending.duplicate,
            pending.queue_ms, sync_ms, replication_ms, pending.places,
        )  # fmt: skip

    def tick(self, now: Tick) -> None:
        """Expire overdue requests, and stop waiting for lagging replicas that have left the in-sync set."""
        self.note_progress(now)
        self.pending_acks.expire(now, self._certain_commit_index())
        self.accumulator.expire(now)

    def deadline(self) -> Tick | None:
        """Return when a waiting produce request next times out or the accumulated requests are checked again, whichever
        is earlier.
        """
        due = self.pending_acks.deadline()
        accumulator = self.accumulator
        return (
            due
            if accumulator.deadline is None
            else earlier_deadline(due, earlier_deadline(accumulator.deadline, accumulator.look_at))
        )

    def is_settled(self) -> bool:
        return not self.pending_acks.size and not len(self.accumulator) and super().is_settled()

    def end(self) -> None:
        leader = self._raft_node.leader
        self.enlistments.invalidate_all()
        for append in self.accumulator.drain():
            append.done(NotLeader("leadership was lost before the records were appended"))
        self.pending_acks.lose_leadership(
            "new leader unknown" if leader is None else f"node {leader.node} leads now", self._certain_commit_index()
        )

    def _certain_commit_index(self) -> LogIndex:
        """Return the index up to which this term's entries are certainly committed. Once the term has ended, an index
        alone proves nothing, because another leader's entry may be there."""
        return self.group.machine.applied_index if self.is_current else LogIndex(0)
