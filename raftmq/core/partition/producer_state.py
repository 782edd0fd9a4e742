"""Sequence checks and deduplication for idempotent producers.

A partition remembers the epoch and the last 64 batches of each producer. It accepts a batch whose sequence follows that
of the last one. A batch in the window is a duplicate, and the response gives the position of the original::

    sequence      0        10        25            40
    window        |  batch  |  batch  |    batch    |
                  ^ 0..9: duplicate of the first    ^ 40: append     41 or more: out of order

Everything here is a pure function of a producer's state, a batch and a log tick. The leader decides when it proposes
(with the tick that the entry will carry), and every replica asserts the same decision when it applies.

Kafka batches differ in two ways from cluster version 13 on (`SequenceCheckMode`): their sequences wrap around, and a
producer that was forgotten may resume where it left off. The leader chooses the rules for each batch, and replicas
assert the most permissive ones. These accept everything that the strict rules do, so older logs replay unchanged.

A producer may have an open transaction (see ``transactions``). Its epoch then identifies that transaction, so a late
batch cannot join a later one.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import heappop, heappush, merge
from itertools import chain, groupby, islice, takewhile
from typing import Protocol

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, ProducerId, Term, WallMs
from raftmq.core.records.batch import SequenceCheckMode
from raftmq.core.records.kafka_batch import SEQUENCES
from raftmq.errors import FencedProducer, InvalidArgument, NotReady, OutOfOrderSequence, UnknownProducer
from raftmq.internal.v1 import storage_pb2

WINDOW = 64
"""The number of batches remembered per producer. It covers all that a client may have in flight, so that every retry
finds its original.
"""

EXPIRY_MS = 24 * 60 * 60 * 1000
"""A producer is forgotten after this much log time without a batch. It must exceed every client's delivery timeout, so
that a batch that is still being retried finds its original.
"""

EXPIRED_MAX = 1_024
"""In a partition with paged state, an entry stops removing expired producers at this number, after those with the same
log tick. The rest counts as expired meanwhile. Never change it: all replicas must stop at the same producer.
"""
PACKED_AFTER_MS = 60_000
"""A producer is kept in its stored form after this much log time without a batch."""
_AT_ONCE = 256
"""The number of producers that one step packs or loads."""
_PRODUCER_BYTES = 300
_BATCH_BYTES = 350
_PACKED_BYTES = 130


class SentBatch(Protocol):
    """The fields of a batch that deduplication needs. ``CheckedBatch`` implements this protocol.

    A batch may be identified by a producer's sequence or by a message id, but never by both.
    """

    @property
    def producer_id(self) -> ProducerId: ...
    @property
    def producer_epoch(self) -> int: ...
    @property
    def first_sequence(self) -> int: ...
    @property
    def message_id(self) -> str: ...
    @property
    def count(self) -> int: ...
    @property
    def crc(self) -> int: ...
    @property
    def sequencing(self) -> SequenceCheckMode: ...
    @property
    def transaction(self) -> ProducerId:
        """The id of the producer whose transaction includes the batch, or 0 if the batch is not transactional. It can
        be set even if the batch has no sequence numbers.
        """


@frozen
class LogPosition:
    """The position and timestamps of a batch in the log."""

    base_offset: Offset
    index: LogIndex
    term: Term
    wall_ms: WallMs
    log_tick: int


@dataclass(slots=True, unsafe_hash=True)
class BatchMetadata:
    """What the partition remembers about a batch from an idempotent producer."""

    first_sequence: int
    count: int
    crc: int
    base_offset: Offset
    log_index: LogIndex
    wall_ms: WallMs
    term: Term
    encoded: bytes = field(default=b"", repr=False, compare=False)
    """The result of ``encode``, once it has been called. It is kept because a row holds 64 batches of which few are
    new, and concatenating protobuf parts is much cheaper than serialising them.
    """

    @classmethod
    def _from_proto(cls, message: storage_pb2.ProducerBatch) -> BatchMetadata:
        return cls(
            message.first_sequence,
            message.count,
            message.crc32c,
            Offset(message.base_offset),
            LogIndex(message.log_index),
            WallMs(message.wall_ms),
            Term(message.term),
        )

    def encode(self) -> bytes:
        """Encode this batch's metadata as a part of the producer's persisted state (the protobuf message
        ``ProducerRow``).
        """
        row = storage_pb2.ProducerRow()
        row.batches.add(
            first_sequence=self.first_sequence,
            count=self.count,
            crc32c=self.crc,
            base_offset=self.base_offset,
            log_index=self.log_index,
            wall_ms=self.wall_ms,
            term=self.term,
        )
        self.encoded = row.SerializeToString()
        return self.encoded

    @property
    def next_sequence(self) -> int:
        return self.first_sequence + self.count


@frozen
class OpenTransaction:
    """A transaction that has not ended in this partition."""

    first_offset: Offset | None
    """The offset of its first record, or None if it has only acknowledged queue messages."""


@frozen
class ProducerState:
    """The state of one producer in a partition.

    Invariant: `batches` is ordered oldest first, with consecutive sequences. It can be empty only if the producer has
    taken part in a transaction.
    """

    epoch: int
    log_tick: int
    """The log tick of the last batch."""
    batches: tuple[BatchMetadata, ...]
    transaction: OpenTransaction | None = None
    last_end: int = 0
    """The number of the last transaction marker in this epoch, or 0 if no marker had one."""

    def encode(self) -> bytes:
        head = storage_pb2.ProducerRow(epoch=self.epoch, log_tick=self.log_tick, last_end=self.last_end)
        if self.transaction is not None:
            head.in_transaction = True
            if self.transaction.first_offset is not None:
                head.transaction_first_offset = self.transaction.first_offset
        return head.SerializeToString() + b"".join([batch.encoded or batch.encode() for batch in self.batches])

    @classmethod
    def decode(cls, row: bytes) -> ProducerState:
        message = storage_pb2.ProducerRow.FromString(row)
        batches = tuple(BatchMetadata._from_proto(batch) for batch in message.batches)
        first = Offset(message.transaction_first_offset) if message.HasField("transaction_first_offset") else None
        transaction = OpenTransaction(first) if message.in_transaction else None
        return cls(message.epoch, message.log_tick, batches, transaction, message.last_end)

    @property
    def next_sequence(self) -> int:
        """The sequence number at which the producer's next batch must start in its current epoch."""
        return self.batches[-1].next_sequence if self.batches else 0


@frozen
class AppendDecision:
    """The deduplication decision that a batch is new and has the expected sequence number, so it is appended."""


class OriginalBatch(Protocol):
    """Where the first copy of a retried batch is in the log. ``BatchMetadata`` and ``DeduplicationEntry`` implement
    this."""

    @property
    def base_offset(self) -> Offset: ...
    @property
    def log_index(self) -> LogIndex: ...
    @property
    def term(self) -> Term: ...
    @property
    def wall_ms(self) -> WallMs: ...


@frozen
class Duplicate:
    """The deduplication decision that a batch is a retry of one that is already in the log.

    Either it is ``original``, or it is older than the window (``is_forgotten``) and precedes ``original``, the oldest
    batch in the window. In both cases, a replica that has the entry of ``original`` has the batch.
    """

    original: OriginalBatch
    is_forgotten: bool = False


Decision = AppendDecision | Duplicate
APPEND = AppendDecision()


def decide(state: ProducerState | None, batch: SentBatch) -> Decision:
    """Decide from its producer epoch and sequence numbers whether `batch` is new or a duplicate. `state` is None if its
    producer is unknown or has expired.

    Raises FencedProducer, OutOfOrderSequence, UnknownProducer, or InvalidArgument with the field. Raises NotReady while
    the marker of the producer's previous transaction has yet to arrive.
    """
    producer_id = batch.producer_id or batch.transaction
    if producer_id == 0:
        return APPEND
    if state is not None:
        _check_epoch_and_transaction(state, batch, producer_id)
    if batch.producer_id == 0:
        return APPEND
    if state is None:
        if batch.first_sequence != 0 and batch.sequencing is not SequenceCheckMode.RESUMING:
            raise UnknownProducer(
                f"this partition has no state for producer {batch.producer_id}, so it expected sequence 0 but got "
                f"{batch.first_sequence}"
            )
        return APPEND
    expected = state.next_sequence if batch.producer_epoch == state.epoch else 0
    if batch.first_sequence == expected:
        return APPEND
    if batch.sequencing is SequenceCheckMode.STRICT:
        is_repeated = batch.first_sequence < expected
    elif batch.first_sequence == expected % SEQUENCES:
        return APPEND
    else:
        # A lower sequence proves nothing here: it may precede the point at which the producer resumed.
        remembered, _ = _state_in_epoch(state, batch.producer_epoch)
        is_repeated = any(earlier.first_sequence == batch.first_sequence for earlier in remembered)
    if not is_repeated:
        raise OutOfOrderSequence(
            f"expected sequence {expected} from producer {batch.producer_id}, but got {batch.first_sequence}",
            metadata={"expected_sequence": str(expected)},
        )
    return _find_duplicate(state, batch)


def _check_epoch_and_transaction(state: ProducerState, batch: SentBatch, producer_id: ProducerId) -> None:
    """Reject a batch whose producer epoch is stale, or that does not belong to the producer's open transaction."""
    if batch.producer_epoch < state.epoch:
        raise FencedProducer(
            f"producer {producer_id} has moved on to epoch {state.epoch}, but this batch has the older epoch "
            f"{batch.producer_epoch}"
        )
    if state.transaction is None:
        return
    if not batch.transaction:
        raise InvalidArgument(
            f"producer {producer_id} has a transaction open in this partition, so its batches must be transactional",
            field="batch.header.flags",
        )
    if batch.producer_epoch > state.epoch:
        raise _transaction_open_error(producer_id)


def _transaction_open_error(producer_id: ProducerId) -> NotReady:
    return NotReady(
        f"the previous transaction of producer {producer_id} has not ended in this partition yet", retry_after_ms=5
    )


def advance(state: ProducerState | None, batch: SentBatch, placement: LogPosition) -> ProducerState:
    """Return the producer's state after an idempotent or transactional `batch` is appended."""
    before, last_end = _state_in_epoch(state, batch.producer_epoch)
    transaction = None if state is None else state.transaction
    if batch.transaction and (transaction is None or transaction.first_offset is None):
        transaction = OpenTransaction(placement.base_offset)
    if batch.producer_id:
        newest = BatchMetadata(
            batch.first_sequence, batch.count, batch.crc, placement.base_offset, placement.index, placement.wall_ms,
            placement.term,
        )  # fmt: skip
        before = (*before[1 - WINDOW :], newest)
    return ProducerState(batch.producer_epoch, placement.log_tick, before, transaction, last_end)


def _state_in_epoch(state: ProducerState | None, epoch: int) -> tuple[tuple[BatchMetadata, ...], int]:
    """Return the producer's recent batches and the number of its last transaction marker. Both are reset if the
    producer's epoch is not `epoch`.
    """
    return ((), 0) if state is None or state.epoch != epoch else (state.batches, state.last_end)


def state_after_transaction_join(
    state: ProducerState | None, producer_id: ProducerId, epoch: int, log_tick: int
) -> ProducerState:
    """Return the producer's state after it acknowledges queue messages in a transaction, which opens the transaction.

    Raises FencedProducer, or NotReady while the marker of the previous transaction has yet to arrive.
    """
    if state is not None and epoch < state.epoch:
        raise FencedProducer(
            f"producer {producer_id} has moved on to epoch {state.epoch}, so its transaction in an older epoch "
            "has ended"
        )
    if state is None or epoch > state.epoch:
        if state is not None and state.transaction is not None:
            raise _transaction_open_error(producer_id)
        return ProducerState(epoch, log_tick, (), OpenTransaction(None))
    return ProducerState(epoch, log_tick, state.batches, state.transaction or OpenTransaction(None), state.last_end)


def state_after_transaction_end(
    state: ProducerState | None, epoch: int, log_tick: int, number: int = 0
) -> ProducerState:
    """Return the producer's state after its transaction commits or aborts. `epoch` is its epoch from then on."""
    batches, last_end = _state_in_epoch(state, epoch)
    return ProducerState(epoch, log_tick, batches, None, number or last_end)


def has_applied_marker(state: ProducerState | None, epoch: int, *, is_new_epoch: bool = False, number: int = 0) -> bool:
    """Return whether the partition has already applied the transaction marker that moves the producer to `epoch`.

    If the producer is in that epoch and has no open transaction, there is nothing to end. If it is in an older epoch,
    its transaction is still open, or its batches may still arrive.

    `is_new_epoch` means that the transaction had an earlier epoch, so whatever is open in `epoch` began later. `number`
    identifies a marker that keeps the epoch. Such a marker is known once it is written, whatever is open: see
    ``transactions.transaction.End``.
    """
    if state is None or state.epoch != epoch:
        return state is not None and state.epoch > epoch
    if number:
        return number <= state.last_end
    return is_new_epoch or state.transaction is None


def needs_marker(state: ProducerState | None, epoch: int, *, is_new_epoch: bool, number: int, is_demoted: bool) -> bool:
    """Return whether the partition must append a transaction marker, which is described as for `has_applied_marker`.

    A demoted partition appends one only for an open transaction. It accepts no more batches of any other, and the
    marker would take an offset that belongs to the mirror's source.
    """
    if is_demoted and (state is None or state.transaction is None):
        return False
    return not has_applied_marker(state, epoch, is_new_epoch=is_new_epoch, number=number)


def _find_duplicate(state: ProducerState, batch: SentBatch) -> Duplicate:
    """Find the original of a batch whose sequence was used before. Raises InvalidArgument if the two differ."""
    where = "batch.header.first_sequence"
    for earlier in reversed(state.batches):
        if earlier.first_sequence == batch.first_sequence:
            if (earlier.count, earlier.crc) == (batch.count, batch.crc):
                return Duplicate(earlier)
            raise InvalidArgument(
                f"sequence {batch.first_sequence} of producer {batch.producer_id} was already used for a different "
                f"batch, which had {earlier.count} records with CRC-32C {earlier.crc:#010x}",
                field=where,
            )
    if batch.first_sequence + batch.count <= state.batches[0].first_sequence:
        return Duplicate(state.batches[0], is_forgotten=True)
    raise InvalidArgument(
        f"sequences {batch.first_sequence} to {batch.first_sequence + batch.count - 1} of producer "
        f"{batch.producer_id} overlap earlier batches with different boundaries: a retry must resend the same batch",
        field=where,
    )


_unpacked = lru_cache(maxsize=32)(ProducerState.decode)
"""A returning producer is looked up several times before its batch is applied."""


def _log_tick_of(row: bytes) -> int:
    return storage_pb2.ProducerRow.FromString(row).log_tick


class ProducerTable:
    """The applied state of a partition's idempotent producers. Each expires `expiry_ms` after its last batch, measured
    on the monotonic clock that log entries carry.

    The number of producers is not capped, because forgetting one early could store its retry twice. Instead, a leader
    at its memory limit rejects new producers.

    Most producers of a large table have ended long ago. So one that is idle and has no open transaction is *packed*: it
    is kept as its stored row, which is three to ten times smaller. That changes no decision and no row.
    """

    def __init__(self, expiry_ms: int = EXPIRY_MS, rows: Iterable[tuple[ProducerId, ProducerState]] = ()) -> None:
        assert expiry_ms > 0
        self.expiry_ms = expiry_ms
        self.due_tick = 0
        """Before this log tick, `expire` has nothing to do."""
        # Invariant: both are in order of last use, which is the order of expiry, since log ticks never fall. Only
        # producers with an open transaction can be older than a packed one.
        self._packed: dict[ProducerId, bytes] = {}
        self._states = dict(sorted(rows, key=lambda row: (row[1].log_tick, row[0])))
        self._packed_bytes = 0
        self._loading_heap: list[tuple[int, ProducerId, bytes | ProducerState]] = []
        """A heap of the producers that are being loaded, by log tick."""
        self._sorted_ids_for_listing: list[ProducerId] = []
        """The sorted ids, between the pages of a listing. They may include expired producers, and repetitions."""

    @property
    def memory_bytes(self) -> int:
        """An estimate, which takes the least recently used of the unpacked producers as typical of them."""
        oldest = next(iter(self._states.values()), None)
        state_bytes = 0 if oldest is None else _PRODUCER_BYTES + _BATCH_BYTES * len(oldest.batches)
        return len(self._states) * state_bytes + len(self._packed) * _PACKED_BYTES + self._packed_bytes

    @property
    def has_open_transaction(self) -> bool:
        return any(state.transaction is not None for state in self._states.values())

    def load(self, producer_id: ProducerId, row: bytes) -> ProducerState | None:
        """Restore a stored producer, and return its state if it has an open transaction. Exhaust `finish_loading` after
        the last. Raises DecodeError.
        """
        message = storage_pb2.ProducerRow.FromString(row)
        state = ProducerState.decode(row) if message.in_transaction else None
        heappush(self._loading_heap, (message.log_tick, producer_id, state or row))
        return state

    def finish_loading(self) -> Iterator[None]:
        """Put the loaded producers in order of expiry, yielding after each slice of work."""
        while self._loading_heap:
            for _ in range(min(len(self._loading_heap), _AT_ONCE)):
                _, producer_id, loaded = heappop(self._loading_heap)
                if isinstance(loaded, bytes):
                    self._put_packed(producer_id, loaded)
                else:
                    self._states[producer_id] = loaded
            yield

    def __len__(self) -> int:
        return len(self._packed) + len(self._states)

    def __iter__(self) -> Iterator[tuple[ProducerId, ProducerState]]:
        """Iterate over the producers and their states, least recently used first. This decodes every packed one."""
        packed = ((producer_id, ProducerState.decode(row)) for producer_id, row in self._packed.items())
        return merge(packed, self._states.items(), key=lambda item: item[1].log_tick)

    def producers_after(self, after: int, most: int) -> list[tuple[ProducerId, ProducerState]]:
        """Return up to `most` producers with an id above `after`, in order of id."""
        listed = self._sorted_ids_for_listing or sorted(chain(self._packed, self._states))
        later = groupby(map(listed.__getitem__, range(bisect_right(listed, after), len(listed))))
        ids = list(
            islice(
                (producer_id for producer_id, _ in later if producer_id in self._packed or producer_id in self._states),
                most,
            )
        )
        self._sorted_ids_for_listing = listed if len(ids) == most else []
        return [
            (producer_id, self._states.get(producer_id) or ProducerState.decode(self._packed[producer_id]))
            for producer_id in ids
        ]

    def is_expired(self, state: ProducerState, log_tick: int) -> bool:
        """Return whether the producer has expired. It never does during an open transaction, because the commit or
        abort marker needs its state.
        """
        return log_tick - state.log_tick >= self.expiry_ms and state.transaction is None

    def get(self, producer_id: ProducerId, log_tick: int) -> ProducerState | None:
        """Return the producer's state, or None if it is unknown or has expired by the time `log_tick`."""
        state = self._states.get(producer_id) or self.get_including_expired(producer_id)
        return None if state is None or self.is_expired(state, log_tick) else state

    def decide(self, batch: SentBatch, log_tick: int) -> Decision:
        """Decide whether `batch` is new or a duplicate, from its producer's epoch and sequence numbers. `log_tick` is
        the timestamp of the log entry that will carry the batch. Raises FencedProducer, OutOfOrderSequence,
        UnknownProducer, InvalidArgument or NotReady if it must be rejected.
        """
        return decide(self.get(batch.producer_id or batch.transaction, log_tick), batch)

    def put(self, producer_id: ProducerId, state: ProducerState) -> None:
        """Set a producer's state, and mark it as the most recently used."""
        if self._states.pop(producer_id, None) is None:
            if self._sorted_ids_for_listing and producer_id not in self._packed:
                insort(self._sorted_ids_for_listing, producer_id)
            self._remove(producer_id)
        self._states[producer_id] = state

    def get_including_expired(self, producer_id: ProducerId) -> ProducerState | None:
        """Return the producer's state, even if it has expired and awaits its removal."""
        row = self._packed.get(producer_id)
        return self._states.get(producer_id) if row is None else _unpacked(row)

    def has_expired(self, log_tick: int) -> bool:
        """Return whether `expire` would remove or pack a producer at the time `log_tick`."""
        return self._next_expiry_tick(log_tick) <= log_tick

    def expire(self, log_tick: int, is_limited: bool = False) -> list[ProducerId]:
        """Remove and return the producers that have expired by the time `log_tick`, or about `EXPIRED_MAX` of them.
        Also pack some of the idle ones.
        """
        expired: list[ProducerId] = []
        until = log_tick - self.expiry_ms
        for producer_id, used in chain(self._packed_ticks(), self._unpacked_ticks()):
            if used > until:
                break
            expired.append(producer_id)
            if is_limited and len(expired) == EXPIRED_MAX:
                until = used
        for producer_id in expired:
            self._remove(producer_id)
        if len(self._sorted_ids_for_listing) > 2 * len(self):  # The listing was abandoned.
            self._sorted_ids_for_listing = []
        idle = takewhile(lambda item: log_tick - item[1] >= PACKED_AFTER_MS, self._unpacked_ticks())
        for producer_id, _ in list(islice(idle, _AT_ONCE)):
            self._put_packed(producer_id, self._states.pop(producer_id).encode())
        self.due_tick = self._next_expiry_tick(log_tick)
        return expired

    def _next_expiry_tick(self, log_tick: int) -> int:
        """Return when `expire` next has work, at the earliest, given that no producer is put before `log_tick`."""
        packed, unpacked = (
            next((used for _, used in ticks), log_tick) for ticks in (self._packed_ticks(), self._unpacked_ticks())
        )
        return min(packed + self.expiry_ms, unpacked + min(self.expiry_ms, PACKED_AFTER_MS))

    def _packed_ticks(self) -> Iterator[tuple[ProducerId, int]]:
        return ((producer_id, _log_tick_of(row)) for producer_id, row in self._packed.items())

    def _unpacked_ticks(self) -> Iterator[tuple[ProducerId, int]]:
        """Yield the unpacked producers that may expire, each with the log tick of its last batch, oldest first."""
        return (
            (producer_id, state.log_tick) for producer_id, state in self._states.items() if state.transaction is None
        )

    def _put_packed(self, producer_id: ProducerId, row: bytes) -> None:
        self._packed[producer_id] = row
        self._packed_bytes += len(row)

    def _remove(self, producer_id: ProducerId) -> None:
        self._states.pop(producer_id, None)
        self._packed_bytes -= len(self._packed.pop(producer_id, b""))


class ProducerOverlay:
    """The leader's view of producer sequence numbers: the applied state in `table`, plus the batches that the leader
    has proposed but not applied yet.

    A leader decides on a batch before the earlier batches are committed. The overlay holds the producer states that
    those batches will produce, so that each decision is the same as if they had been applied. The caller must follow
    these rules:

    - Call ``decide`` only while leading, and only after all entries of earlier terms are applied to `table`.
    - Call ``note_proposed_batch`` for every proposed batch, in log order. Use the same log tick for the decision, the
      note and the entry, because a producer may expire between two ticks.
    - Call ``on_applied`` after an entry has been applied to the table.
    - Create a new overlay for each term as leader, because uncommitted entries may be overwritten when it ends.
    """

    def __init__(self, table: ProducerTable) -> None:
        self._table = table
        self._states: dict[ProducerId, tuple[LogIndex, ProducerState]] = {}
        """Each producer's state, with the index of the entry that produced it."""
        self._pending_proposals: deque[tuple[LogIndex, ProducerId]] = deque()

    def __len__(self) -> int:
        """Return the number of batches that are proposed but not yet applied."""
        return len(self._pending_proposals)

    def decide(self, batch: SentBatch, log_tick: int) -> Decision:
        """Decide from its producer's sequence numbers whether `batch` is new or a duplicate, taking into account the
        batches that are proposed but not yet applied.

        `log_tick` is that of the entry that will carry it.
        """
        return decide(self.get(batch.producer_id or batch.transaction, log_tick), batch)

    def note_proposed_batch(self, batch: SentBatch, placement: LogPosition) -> None:
        """Advance the producer's sequence for a batch that the leader has proposed at the log position `placement`."""
        producer_id = batch.producer_id or batch.transaction
        if producer_id:
            state = advance(self.get(producer_id, placement.log_tick), batch, placement)
            self._note_proposed_state(producer_id, state, placement.index)

    def note_transaction_join(self, producer_id: ProducerId, epoch: int, index: LogIndex, log_tick: int) -> None:
        """Record that the proposed entry `index` acknowledges queue messages in the producer's transaction.

        ``state_after_transaction_join`` must have allowed that.
        """
        state = state_after_transaction_join(self.get(producer_id, log_tick), producer_id, epoch, log_tick)
        self._note_proposed_state(producer_id, state, index, shared=True)

    def note_transaction_end(
        self, producer_id: ProducerId, epoch: int, index: LogIndex, log_tick: int, number: int = 0
    ) -> None:
        """Record that the producer's transaction marker was proposed as entry `index`."""
        self._note_proposed_state(
            producer_id, state_after_transaction_end(self.get(producer_id, log_tick), epoch, log_tick, number), index
        )

    def _note_proposed_state(
        self, producer_id: ProducerId, state: ProducerState, index: LogIndex, *, shared: bool = False
    ) -> None:
        """Record a producer's state after the proposed entry `index`. Set `shared` if that entry can also change the
        state of other producers.
        """
        assert not self._pending_proposals or self._pending_proposals[-1][0] < index + shared, (
            "entries are noted in log order"
        )
        self._states[producer_id] = index, state
        self._pending_proposals.append((index, producer_id))

    def on_applied(self, index: LogIndex) -> None:
        """Drop the pending proposals up to log index `index`, because the producer table now includes them."""
        while self._pending_proposals and self._pending_proposals[0][0] <= index:
            _, producer_id = self._pending_proposals.popleft()
            noted = self._states.get(producer_id)
            if noted is not None and noted[0] <= index:
                del self._states[producer_id]

    def get(self, producer_id: ProducerId, log_tick: int) -> ProducerState | None:
        """Return the producer's state at the time `log_tick`, as it will be once all proposed entries are applied."""
        noted = self._states.get(producer_id)
        if noted is None:
            return self._table.get(producer_id, log_tick)
        return None if self._table.is_expired(noted[1], log_tick) else noted[1]
