"""The state machine of a partition, which derives its state by applying the committed log in order.

    committed entries ──apply──> producers, message ids, log start, clocks ──take_rows──> derived rows
                                               ^
                                               └──restore── derived rows of an earlier run

Every replica that has applied the same entries has the same state. The state machine reads no clock: the leader stamps
each entry with a log tick and a wall-clock time. It never reads records either, which stay in the log.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, ProducerId, WallMs
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.partition import commands, producer_state
from raftmq.core.partition.commands import CompactCommand, checked_compact_command
from raftmq.core.partition.compaction import effective_command
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW, GENERATED_FROM, MessageIdTable, Window
from raftmq.core.partition.message_id_pages import PAGE_IDS
from raftmq.core.partition.mirror import NO_MIRROR, MirrorState
from raftmq.core.partition.named_batch import DeduplicationEntry
from raftmq.core.partition.producer_state import (
    APPEND,
    EXPIRY_MS,
    LogPosition,
    ProducerTable,
    advance,
    has_applied_marker,
    state_after_transaction_end,
    state_after_transaction_join,
)
from raftmq.core.partition.queues.command_codec import read_settlements
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    ChangeLeaseDeadline,
    QueueAnswer,
    QueueCommand,
    Seek,
    SeekResult,
    Settle,
)
from raftmq.core.partition.queues.delivery_state import Now
from raftmq.core.partition.queues.held_records import held_key
from raftmq.core.partition.queues.restore_gap import RestoreGap
from raftmq.core.partition.queues.state_machine import LogBounds, Queues
from raftmq.core.partition.transactions import AbortedTransaction, Transactions
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import (
    BATCH_VERSION,
    FLAG_COMMIT,
    FLAG_CONTROL,
    FLAG_TRANSACTIONAL,
    FLAG_UNNUMBERED,
    MIRRORED_VERSION,
    PARTS_VERSION,
    RECORD_IDS_VERSION,
    TRANSACTION_VERSION,
    VERDICTS_VERSION,
    SequenceCheckMode,
    message_id_of,
)
from raftmq.core.records.batch_parts import read_parts
from raftmq.core.records.deduplication_ids import read_record_ids
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.manifest import Manifest, RemoteSegment
from raftmq.core.records.mirrored_batch import header_matches_entry
from raftmq.core.records.state_machine import KeyRange, PoisonEntry, StateKind, StateMachine, poison_entry_error
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import storage_pb2
from raftmq.v1 import types_pb2

APPLIED_KEY = b""
_PRODUCER_KEY = struct.Struct(">Q")
_MESSAGE_ID_KEY = struct.Struct(">Q")
_OFFSET_KEY = struct.Struct(">Q")
_UNREADABLE_HEADER = "holds a batch whose header cannot be read"

ID_PAGES_MAX = 8
"""The number of pages of message ids that one ``PageCommand`` fills. Never change it: all replicas must stop at the
same id.
"""

_NO_PRODUCER = ProducerId(0)
_NOT_NUMBERED = FLAG_UNNUMBERED | FLAG_CONTROL
RETIMED_MANY = 256
"""Each retimed record can change a row of its own. This many are written at once, so that they do not pile up."""
TRIMMED_MAX = 2_048
"""The number of aborted transactions, and of each group's records with a key, lane or priority, that a leader lets one
trim remove.
"""

StateRow = tuple[StateKind, bytes, bytes | None]
"""A row of derived state. The value None deletes the row."""


@frozen
class _DeduplicationFields:
    """The header fields of a batch in the log that are needed to deduplicate by producer sequence or message id."""

    producer_id: ProducerId
    producer_epoch: int
    first_sequence: int
    count: int
    crc: int
    message_id: str
    transaction: ProducerId
    flags: int
    sequencing: SequenceCheckMode


class PartitionMachine(StateMachine):
    """The state machine of one partition replica, which tracks offsets, producers, transactions and work queues (queue
    groups).

    The caller applies committed entries in order, each exactly once. It may persist derived rows (`take_changed_rows`)
    as rarely as it likes, because whatever is missing on disk is replayed from the log. So rows need no fsync, but they
    must never be written ahead of the entries that they derive from.

    If `apply` raises PoisonEntry, the state is unchanged and the partition must stop on this node.
    """

    def __init__(self, producer_expiry_ms: int = EXPIRY_MS) -> None:
        super().__init__()
        self.producers = ProducerTable(producer_expiry_ms)
        self.message_ids = MessageIdTable()
        self.generated_ids = MessageIdTable(total=GENERATED_FROM)
        self._has_had_ids = False
        self.transactions = Transactions()
        self.queues = Queues()
        self.queues.keys_kept_ms = DEFAULT_WINDOW.age_ms
        self.manifest = Manifest()
        self.is_paged = False
        """Whether a ``PageCommand`` was applied."""
        self.mirror = NO_MIRROR
        self.comparison = self._taken_comparison = b""
        """The value of the last ``ComparisonCommand``. It has its own row, because it is large and rarely changes."""
        self.compaction_target: CompactCommand | None = None
        """The compaction target (``partition.compaction``), or None if none was ever set."""
        self._dirty: set[ProducerId] = set()
        self._dirty_ids: dict[int, DeduplicationEntry | None] = {}
        """Changed message ids by number. None marks an id that was forgotten."""
        self._dirty_aborted: dict[Offset, AbortedTransaction | None] = {}
        """Changed aborted transactions by marker offset. None marks one that was forgotten."""
        self._taken_index = LogIndex(0)

    @property
    def held_before_log(self) -> int:
        """The number of records that have left the log, but that queue groups still hold."""
        held = self.queues.held.offsets
        return len(held) - held.count_from(self.log_start_offset) if held else 0

    @property
    def last_stable_offset(self) -> Offset:
        return self.transactions.last_stable(self.next_offset)

    @property
    def is_needed_only_on_leader(self) -> bool:
        return bool(self.queues.groups) and self.queues.deletes_on_ack()

    @property
    def uncompacted_from(self) -> Offset:
        """The offset from which the log is not compacted."""
        return (
            self.log_start_offset
            if self.compaction_target is None
            else max(self.log_start_offset, self.compaction_target.before)
        )

    @property
    def offloaded_manifest(self) -> Manifest | None:
        return self.manifest if self.manifest.next_index else None

    @property
    def id_tables(self) -> tuple[MessageIdTable, MessageIdTable]:
        """The tables of message ids, in the order of their numbers."""
        return self.message_ids, self.generated_ids

    def _id_table_of(self, number: int) -> MessageIdTable:
        return self.id_tables[number >= GENERATED_FROM]

    def _update_queues_log_start(self) -> None:
        self.queues.log_start, self.queues.whole_from = self.log_start_offset, self.uncompacted_from

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the state takes."""
        parts = self.producers, *self.id_tables, self.queues, self.transactions.aborted_history, self.manifest
        return sum(part.memory_bytes for part in parts)

    def needs_paging(self, at_least: int = PAGE_IDS) -> bool:
        """Return whether the leader should propose a ``PageCommand``. The first one is due when the partition has
        `at_least` message ids, or as many dead letters and held records.
        """
        has_ids = any(ids.can_fill_page if self.is_paged else len(ids) >= at_least for ids in self.id_tables)
        return has_ids or self.queues.needs_paging(at_least)

    def has_expired_state(self, log_tick: int, wall_ms: int) -> bool:
        """Return whether a tick at this time would free the memory of message ids, producers or processed keys."""
        parts = *self.id_tables, self.producers
        return any(part.has_expired(log_tick) for part in parts) or self.queues.has_old_keys(wall_ms)

    def log_begins(self, offset: Offset) -> None:
        """Record that compaction has moved the start of this replica's log to `offset`.

        Aborted transactions that ended before it are forgotten. The others are kept for as long as they can be read.
        """
        self._forget_aborted(offset)

    def postpone_expiry(self, gap: RestoreGap, *, until_first_leader: bool) -> bool:
        """Let a restore postpone the expiry of enqueued messages, and return whether rows have to be stored again."""
        if not self.queues.postpone_expiry(gap):
            return False
        self.queues.expiry_paused_ms = gap.restored_ms if until_first_leader else 0
        self._taken_index = LogIndex(0)
        return True

    def first_key_to_load(self, kind: StateKind) -> bytes:
        return held_key(self.queues.paged_below) if kind is StateKind.QUEUE_HELD else b""

    def _load(self, rows: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        for kind, key, value in rows:
            assert self.applied_index > 0 or kind is StateKind.APPLIED, "rows without an applied row"
            if kind >= StateKind.QUEUE_GROUP:
                self.queues.load(kind, key, value)
            elif kind is StateKind.MESSAGE_ID:
                (number,) = _MESSAGE_ID_KEY.unpack(key)
                self._id_table_of(number).load(DeduplicationEntry.decode(number, value))
            elif kind is StateKind.MESSAGE_ID_PAGE:
                self._id_table_of(_MESSAGE_ID_KEY.unpack(key)[0] * PAGE_IDS).pages.load(key, value)
            elif kind is StateKind.PRODUCER:
                producer_id = ProducerId(*_PRODUCER_KEY.unpack(key))
                if (state := self.producers.load(producer_id, value)) is not None:
                    self.transactions.load_producer(producer_id, state)
            elif kind is StateKind.REMOTE_SEGMENT:
                self.manifest.load(key, value)
            elif kind is StateKind.MIRROR_COMPARISON:
                self.comparison = self._taken_comparison = value
            elif kind is StateKind.ABORTED:
                self.transactions.load_aborted(AbortedTransaction.decode(_OFFSET_KEY.unpack(key)[0], value))
            else:
                assert (kind, key) == (StateKind.APPLIED, APPLIED_KEY), f"no row of a partition: {kind!r} {key!r}"
                self._restore_applied(storage_pb2.AppliedRow.FromString(value))

    def _finish_loading(self) -> Iterator[None]:
        yield from self.producers.finish_loading()
        self.transactions.finish_loading()
        yield from self.queues.finish_loading(Now(self.log_tick, self.wall_ms))

    def apply(self, entry: LogEntry) -> tuple[QueueAnswer, ...]:
        """Apply a committed log entry, and return one result for each queue operation in it. Only the entry's header is
        read, so its records need not be loaded.

        If this raises PoisonEntry, nothing has changed.
        """
        self._check_next_entry(entry)
        self._check_entry_invariants(entry)
        while self.is_busy:
            self.run_deferred_work()
        answers: tuple[QueueAnswer, ...] = ()
        match entry.kind:
            case EntryKind.DATA:
                answers = self._apply_batch(entry)
            case EntryKind.COMMAND:
                answers = self._apply_command(entry)
            case EntryKind.NOOP | EntryKind.MEMBERSHIP:
                self.queues.advance_time(Now(entry.log_tick, entry.wall_ms))
        # Nothing below can fail.
        if entry.log_tick >= self.producers.due_tick:
            self._dirty.update(self.producers.expire(entry.log_tick, self.is_paged))
        if self._has_had_ids:
            self._forget_expired_message_ids(entry.log_tick)
        self.applied_index = entry.index
        self.next_offset = entry.next_offset
        self.log_tick = entry.log_tick
        self.wall_ms = WallMs(entry.wall_ms)
        return answers

    def run_deferred_work(self) -> None:
        self.is_busy = self.queues.reindex_slice()

    def take_deleted_ranges(self) -> list[KeyRange]:
        return self.message_ids.pages.take_ranges() + self.generated_ids.pages.take_ranges() + self.queues.take_ranges()

    def take_changed_rows(self) -> list[StateRow]:
        """Return the key-value pairs of persisted state that changed since the last call, sorted by (kind, key). They
        must be written to disk atomically.
        """
        if self._taken_index == self.applied_index:
            return []
        self._taken_index = self.applied_index
        rows: list[StateRow] = [self._applied_row()]
        for producer_id in sorted(self._dirty):
            state = self.producers.get_including_expired(producer_id)
            key = _PRODUCER_KEY.pack(producer_id)
            rows.append((StateKind.PRODUCER, key, None if state is None else state.encode()))
        self._dirty.clear()
        for number, batch in sorted(self._dirty_ids.items(), key=lambda item: item[0]):
            key = _MESSAGE_ID_KEY.pack(number)
            rows.append((StateKind.MESSAGE_ID, key, None if batch is None else batch.encode()))
        self._dirty_ids.clear()
        for marker, transaction in sorted(self._dirty_aborted.items(), key=lambda item: item[0]):
            rows.append(
                (StateKind.ABORTED, _OFFSET_KEY.pack(marker), None if transaction is None else transaction.encode())
            )
        self._dirty_aborted.clear()
        if self._has_had_ids:
            rows += self.message_ids.pages.take_rows() + self.generated_ids.pages.take_rows()
        if self.manifest.changed:
            rows += [(StateKind.REMOTE_SEGMENT, key, row) for key, row in self.manifest.take_changed_rows()]
        if self.comparison != self._taken_comparison:
            self._taken_comparison = self.comparison
            rows.append((StateKind.MIRROR_COMPARISON, b"", self.comparison or None))
        return rows + self.queues.take_rows()

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the whole state as key-value pairs for storage, sorted by (kind, key). ``restore`` rebuilds exactly
        this state from them. Held records that are kept only on disk are left out.
        """
        states = sorted(self.producers, key=lambda item: item[0])
        return [
            self._applied_row(),
            *((StateKind.PRODUCER, _PRODUCER_KEY.pack(number), state.encode()) for number, state in states),
            *(
                (StateKind.MESSAGE_ID, _MESSAGE_ID_KEY.pack(named.number), named.encode())
                for named in chain(*self.id_tables)
            ),
            *(
                (StateKind.ABORTED, _OFFSET_KEY.pack(transaction.marker), transaction.encode())
                for transaction in self.transactions
            ),
            *self.message_ids.pages.rows(),
            *self.generated_ids.pages.rows(),
            *((StateKind.REMOTE_SEGMENT, key, row) for key, row in self.manifest.rows()),
            *([(StateKind.MIRROR_COMPARISON, b"", self.comparison)] if self.comparison else []),
            *self.queues.all_rows(),
        ]

    def _applied_row(self) -> tuple[StateKind, bytes, bytes]:
        ids = self.message_ids
        applied = storage_pb2.AppliedRow(
            applied_index=self.applied_index,
            next_offset=self.next_offset,
            log_tick=self.log_tick,
            wall_ms=self.wall_ms,
            log_start_offset=self.log_start_offset,
            raft_start=self.raft_start,
            message_ids=ids.total,
            generated_ids=self.generated_ids.total - GENERATED_FROM,
            ids_purged_below=ids.purged_below,
            expiry_paused_ms=self.queues.expiry_paused_ms,
            transactions_from=0 if self.transactions.began is None else self.transactions.began + 1,
        )
        if ids.window != DEFAULT_WINDOW:
            window = applied.window
            window.count, window.age_ms = ids.window.count, ids.window.age_ms
            window.counts_only_generated = ids.window.counts_only_generated
        if self.compaction_target is not None:
            applied.fold.CopyFrom(storage_pb2.FoldCommand(**to_fields(self.compaction_target)))
        if self.is_paged:
            paging = applied.paging
            queues = self.queues
            paging.queues_below, paging.ids_from, paging.has_orphans = queues.paged_below, ids.floor, queues.has_orphans
            paging.generated_ids_from = self.generated_ids.floor
        if self.mirror is not NO_MIRROR:
            applied.mirror.CopyFrom(storage_pb2.MirrorState(**to_fields(self.mirror)))
        if self.manifest.next_index:
            applied.manifest.CopyFrom(self.manifest.header())
        return StateKind.APPLIED, APPLIED_KEY, applied.SerializeToString()

    def _restore_applied(self, row: storage_pb2.AppliedRow) -> None:
        self.applied_index = self._taken_index = LogIndex(row.applied_index)
        self.next_offset = Offset(row.next_offset)
        self.log_start_offset = Offset(row.log_start_offset)
        self.raft_start = LogIndex(max(1, row.raft_start))
        self.log_tick = row.log_tick
        self.wall_ms = WallMs(row.wall_ms)
        window = from_message(Window, row.window) if row.HasField("window") else DEFAULT_WINDOW
        self.message_ids = MessageIdTable(window, row.message_ids, row.ids_purged_below, row.paging.ids_from)
        self.generated_ids = MessageIdTable(
            window.for_generated_ids(), GENERATED_FROM + row.generated_ids, floor=row.paging.generated_ids_from
        )
        self._has_had_ids = bool(row.message_ids or row.generated_ids)
        self.queues.keys_kept_ms, self.queues.expiry_paused_ms = window.age_ms, row.expiry_paused_ms
        self.transactions.began = Offset(row.transactions_from - 1) if row.transactions_from else None
        self.manifest.load_header(row.manifest)
        self.is_paged = row.HasField("paging")
        self.queues.held.paged_below, self.queues.has_orphans = row.paging.queues_below, row.paging.has_orphans
        self.mirror = from_message(MirrorState, row.mirror) if row.HasField("mirror") else NO_MIRROR
        self.compaction_target = (
            checked_compact_command(from_message(CompactCommand, row.fold)) if row.HasField("fold") else None
        )
        self._update_queues_log_start()

    def _check_entry_invariants(self, entry: LogEntry) -> None:
        """Check the invariants that hold for every entry from a correct leader."""
        if entry.base_offset != self.next_offset:
            raise poison_entry_error(
                entry, f"begins at offset {entry.base_offset}, but the partition's next offset is {self.next_offset}"
            )
        if (entry.count > 0) != (entry.kind is EntryKind.DATA):
            raise poison_entry_error(
                entry,
                f"is a {entry.kind.name} entry with {entry.count} records, but DATA entries must have records and "
                "others must not",
            )

    def _apply_batch(self, entry: LogEntry) -> tuple[QueueAnswer, ...]:
        """Apply a record batch: verify that the leader was right to accept it, and record it for deduplication.

        A batch that the leader should have rejected cannot be rejected now, because its offsets are assigned and the
        partition would have a gap. Such a batch means that this replica's state differs from the leader's, so the
        partition stops.
        """
        if entry.version == MIRRORED_VERSION:
            self._apply_mirrored(entry)
            return ()
        batch = _read_batch(entry)
        now = Now(entry.log_tick, entry.wall_ms)
        if batch.flags & FLAG_CONTROL:
            self._end_transaction(batch, entry)
            self.queues.advance_time(now)
            self.queues.end_transaction(batch.transaction, now, commit=bool(batch.flags & FLAG_COMMIT))
            return ()
        settles = self._check_settlements(entry) if entry.version == VERDICTS_VERSION else ()
        if entry.version == RECORD_IDS_VERSION:
            self._remember_record_ids(batch, entry)
        elif entry.version == PARTS_VERSION:
            self._remember_parts(batch, entry)
        elif batch.producer_id or batch.message_id or batch.transaction:
            self._record_for_deduplication(batch, entry)
        if settles:
            return self.queues.apply(QueueCommand(settles), now, LogBounds(self.uncompacted_from, self.next_offset))
        self.queues.advance_time(now)
        return ()

    def _apply_mirrored(self, entry: LogEntry) -> None:
        """Apply a batch that was copied from another cluster, after verifying that the partition accepts such
        batches.
        """
        try:
            header = types_pb2.BatchHeader.FromString(entry.inline)
        except DecodeError:
            raise poison_entry_error(entry, _UNREADABLE_HEADER) from None
        if header.crc32c != entry.payload_crc or not header_matches_entry(header, entry.version, entry.count):
            raise poison_entry_error(
                entry, f"covers {entry.count} offsets, which does not match the header of its mirrored batch"
            )
        if not self.mirror.may_append_at(entry.base_offset):
            raise poison_entry_error(
                entry, f"holds a mirrored batch that the leader should have rejected: {self.mirror}"
            )
        self.mirror = replace(
            self.mirror,
            end_offset=entry.next_offset,
            source_end_offset=Offset(header.source_end_offset),
            wall_ms=entry.wall_ms,
        )
        if header.flags & FLAG_CONTROL:
            self.transactions.skip_from(entry.base_offset)
        self.queues.advance_time(Now(entry.log_tick, entry.wall_ms))

    def _check_settlements(self, entry: LogEntry) -> tuple[Settle, ...]:
        """Decode and validate the queue acknowledgements and rejections that are stored with a record batch. Raises
        PoisonEntry if they are invalid, since the leader has already validated them.
        """
        try:
            settles = read_settlements(entry.inline)
        except ValueError as error:
            raise poison_entry_error(entry, f"holds {error}") from None
        objection = self.queues.settlement_problem(settles, entry.log_tick)
        if objection:
            raise poison_entry_error(
                entry, f"holds an invalid acknowledgement or rejection of queue messages: {objection}"
            )
        return settles

    def _record_for_deduplication(self, batch: _DeduplicationFields, entry: LogEntry) -> None:
        """Record a batch's producer sequence or message id for deduplication, after verifying that it is valid and
        new.
        """
        producer_id = batch.producer_id or batch.transaction
        state = self.producers.get(producer_id, entry.log_tick)
        try:
            original = self._find_original(batch, entry.log_tick) if batch.message_id else None
            decision = producer_state.decide(state, batch)
        except RaftmqError as error:
            raise poison_entry_error(
                entry, f"holds a batch that the leader should have rejected: {error.reason}: {error.message}"
            ) from error
        if decision is not APPEND or original is not None:
            raise poison_entry_error(
                entry, f"holds a duplicate batch that the leader should not have appended: {batch}"
            )
        placement = _log_position_of(entry)
        if batch.message_id:
            self._forget_expired_message_ids(entry.log_tick)
            ids = self.generated_ids if self.message_ids.window.keeps_apart(batch.message_id) else self.message_ids
            self._store_new_ids(ids, [ids.remember(batch, placement)])
        if producer_id:
            self.producers.put(producer_id, advance(state, batch, placement))
            self._dirty.add(producer_id)
        if batch.transaction:
            self.transactions.note_batch(batch.transaction, entry.base_offset)

    def _find_original(self, batch: _DeduplicationFields, log_tick: int) -> DeduplicationEntry | None:
        """A generated id is in the first table if it came before the window began to keep such ids apart."""
        return self.message_ids.find(batch, log_tick) or self.generated_ids.find(batch, log_tick)

    def _remember_record_ids(self, batch: _DeduplicationFields, entry: LogEntry) -> None:
        """Record the per-record ids of a batch for deduplication, after verifying that the leader left out
        duplicates.
        """
        try:
            ids = read_record_ids(entry.inline, entry.count)
        except ValueError as error:
            raise poison_entry_error(entry, f"holds {error}") from None
        if batch.producer_id or batch.message_id:
            raise poison_entry_error(
                entry,
                f"has per-record deduplication ids, so it must not also have a producer id or message id: {batch}",
            )
        for record_id in ids:
            if self.message_ids.original(record_id, entry.log_tick) is not None:
                raise poison_entry_error(
                    entry, f"holds a duplicate record with id {record_id!r}, which the leader should have left out"
                )
        self._forget_expired_message_ids(entry.log_tick)
        self._store_new_ids(self.message_ids, self.message_ids.remember_records(ids, _log_position_of(entry)))

    def _remember_parts(self, batch: _DeduplicationFields, entry: LogEntry) -> None:
        """Record the message ids of a batch's parts, after verifying that the leader left out duplicates."""
        try:
            parts = read_parts(entry.inline, entry.count)
        except ValueError as error:
            raise poison_entry_error(entry, f"holds {error}") from None
        if batch.producer_id or batch.message_id:
            raise poison_entry_error(entry, f"has parts, so it must not also have a producer id or message id: {batch}")
        for table in self.id_tables:
            for part in parts:
                if table.original(part.message_id, entry.log_tick) is not None:
                    raise poison_entry_error(
                        entry, f"holds a duplicate part {part.message_id!r}, which the leader should have left out"
                    )
        self._forget_expired_message_ids(entry.log_tick)
        placement = _log_position_of(entry)
        placed = self.message_ids.window.place_parts(parts, entry.base_offset)
        for table, new in zip(self.id_tables, placed, strict=True):
            self._store_new_ids(table, table.remember_parts(new, placement))

    def _store_new_ids(self, ids: MessageIdTable, new: Sequence[DeduplicationEntry]) -> None:
        """Give the newest ids of a table rows, and fill the pages that they complete. Older ids are left to
        ``PageCommand``.
        """
        self._has_had_ids = True
        for remembered in new:
            self._dirty_ids[remembered.number] = remembered
        if (completed := ids.total // PAGE_IDS - (ids.total - len(new)) // PAGE_IDS) and self.is_paged:
            self._move_message_ids_to_pages(ids, completed)

    def _move_message_ids_to_pages(self, ids: MessageIdTable, pages: int) -> None:
        for moved in ids.fill_pages(pages):
            if self._dirty_ids.pop(moved.number, None) is None:  # otherwise its row was never written
                self._dirty_ids[moved.number] = None

    def _end_transaction(self, marker: _DeduplicationFields, entry: LogEntry) -> None:
        """Apply a transaction marker. A leader never appends one twice, so a repeat raises and changes nothing."""
        producer_id = marker.transaction
        epoch = marker.producer_epoch
        number = marker.first_sequence
        state = self.producers.get(producer_id, entry.log_tick)
        if has_applied_marker(state, epoch, number=number):
            raise poison_entry_error(
                entry,
                f"ends a transaction of producer {producer_id} that has already ended (the marker has epoch {epoch})",
            )
        self.producers.put(producer_id, state_after_transaction_end(state, epoch, entry.log_tick, number))
        self._dirty.add(producer_id)
        aborted = self.transactions.end(producer_id, entry.base_offset, commit=bool(marker.flags & FLAG_COMMIT))
        if aborted is not None:
            self._dirty_aborted[aborted.marker] = aborted

    def _join_transaction(self, log_tick: int, op: AckInTransaction) -> bool:
        """Open the producer's transaction in this partition, so that queue messages can be acknowledged in it.

        Return False if the transaction has ended, or if the previous one has not.
        """
        state = self.producers.get(op.producer_id, log_tick)
        try:
            state = state_after_transaction_join(state, op.producer_id, op.producer_epoch, log_tick)
        except RaftmqError:
            return False
        self.producers.put(op.producer_id, state)
        self._dirty.add(op.producer_id)
        return True

    def _forget_expired_message_ids(self, log_tick: int) -> None:
        for gone in self.message_ids.forget(log_tick) + self.generated_ids.forget(log_tick):
            self._dirty_ids[gone.number] = None

    def _apply_command(self, entry: LogEntry) -> tuple[QueueAnswer, ...]:
        """Apply a command. Its outcome is decided here, identically on every replica."""
        try:
            command = commands.decode(entry.inline, entry.version)
        except PoisonEntry as error:
            raise poison_entry_error(entry, f"holds {error}") from None
        now = Now(entry.log_tick, entry.wall_ms)
        if isinstance(command, QueueCommand):
            bounds = LogBounds(self.uncompacted_from, self.next_offset)
            answers = self.queues.apply(command, now, bounds, partial(self._join_transaction, entry.log_tick))
            self.run_deferred_work()
            for op, answer in zip(command.ops, answers, strict=True):
                if isinstance(op, Seek) and op.forgets_ids and isinstance(answer, SeekResult):
                    self.message_ids.purged_below = max(self.message_ids.purged_below, answer.offset)
                elif isinstance(op, ChangeLeaseDeadline) and len(op.offsets) >= RETIMED_MANY:
                    self.is_busy = True
            return answers
        self.queues.advance_time(now)
        match command:
            case commands.TickCommand():
                self.queues.forget_old_keys(now)
            case commands.TrimCommand(offset, index, makes_room):
                self._trim(offset, LogIndex(min(index, entry.index)), now, makes_room=makes_room)
            case commands.DeduplicationWindowCommand(window):
                # Ids that have left the old window stay forgotten under a wider one.
                self._forget_expired_message_ids(entry.log_tick)
                self.message_ids.set_window(window, entry.log_tick)
                self.generated_ids.set_window(window.for_generated_ids(), entry.log_tick)
                self.queues.keys_kept_ms = window.age_ms
            case commands.PageStateCommand():
                self.is_paged = self.is_busy = True
                for ids in self.id_tables:
                    self._move_message_ids_to_pages(ids, ID_PAGES_MAX)
                self.queues.page_out()
            case commands.FenceMirrorCommand(epoch):
                self.mirror = self.mirror.as_fenced(epoch)
            case commands.DemoteCommand(epoch):
                self.mirror = self.mirror.as_demoted(epoch, self.next_offset)
                self.comparison = b""
            case commands.MirrorDivergenceCommand(comparison):
                self.comparison = comparison
            case CompactCommand() if not self.manifest.next_index:
                self.compaction_target = effective_command(
                    self.compaction_target, command, self.compactable_before(), entry.index
                )
                self._update_queues_log_start()
            case commands.OffloadCommand(segment, cluster_id) if self.may_offload(segment):
                self.manifest.add(segment, cluster_id)
            case commands.ExpireSegmentsCommand(delay_ms) if self.manifest.next_index:
                self.manifest.expire(self.log_start_offset, entry.wall_ms, delay_ms)
            case commands.ResetManifestCommand(index):
                self.manifest.reset()
                self.raft_start = min(self.raft_start, index)
            case commands.EvictCommand(index):
                self.raft_start = max(self.raft_start, min(index, self.manifest.next_index))
        return ()

    def may_offload(self, segment: RemoteSegment) -> bool:
        """Return whether the manifest would list `segment`. It lists only decided records of an uncompacted log."""
        return (
            self.compaction_target is None
            and segment.last_index <= self.applied_index
            and segment.next_offset <= self.last_stable_offset
            and self.manifest.can_append(segment, self.log_start_offset, self.raft_start)
        )

    def compactable_before(self) -> Offset:
        """Return the highest offset up to which the log may be compacted."""
        stable = self.last_stable_offset
        return self.queues.deletable_below(min(stable, self.queues.finished_below_offset())) if self.queues else stable

    def next_trim_offset(self, wanted: Offset) -> Offset:
        """Return how far one trim should go towards the offset `wanted`, so that applying it takes little time."""
        return min(
            self.queues.next_trim_offset(wanted, TRIMMED_MAX),
            self.transactions.aborted_history.next_trim_offset(wanted, TRIMMED_MAX),
        )

    def trim_step_offsets(self, first: Offset, wanted: Offset) -> list[Offset]:
        """Return where to stop on the way from `first` to `wanted`, for trims that are all proposed at once."""
        if wanted - first <= TRIMMED_MAX:
            return []
        steps = self.queues.trim_step_offsets(first, wanted, TRIMMED_MAX)
        return sorted(
            map(Offset, steps.union(self.transactions.aborted_history.trim_step_offsets(first, wanted, TRIMMED_MAX)))
        )

    def _trim(self, offset: Offset, index: LogIndex, now: Now, *, makes_room: bool) -> None:
        """Remove old records by advancing the log start towards `offset`. It never passes the end of the committed log,
        or a record that a work queue or an open transaction still needs.
        """
        asked = min(offset, self.next_offset)
        stable = self.last_stable_offset
        wanted = max(self.log_start_offset, min(asked, stable))
        start = self.queues.trim(wanted, now, makes_room=makes_room) if self.queues else wanted
        is_small = makes_room and start - self.log_start_offset < TRIMMED_MAX // 2
        self.log_start_offset = max(self.log_start_offset, start)
        self._update_queues_log_start()
        if start >= wanted and asked <= stable:  # otherwise earlier entries still hold readable records
            self.raft_start = max(self.raft_start, index)
        self._forget_aborted(self.log_start_offset)
        # This may be one of many steps (`next_trim_offset`, `trim_step_offsets`), whose rows must not pile up.
        self.is_busy = not is_small and (bool(self._dirty_aborted) or not self.queues.can_skip_in_bulk)

    def _forget_aborted(self, below: Offset) -> None:
        for gone in self.transactions.forget(below):
            self._dirty_aborted[gone.marker] = None


def _log_position_of(entry: LogEntry) -> LogPosition:
    return LogPosition(entry.base_offset, entry.index, entry.term, WallMs(entry.wall_ms), entry.log_tick)


def _read_batch(entry: LogEntry) -> _DeduplicationFields:
    if not BATCH_VERSION <= entry.version <= PARTS_VERSION:
        raise poison_entry_error(
            entry, f"holds a batch of version {entry.version}, but this node supports only up to {PARTS_VERSION}"
        )
    try:
        header = types_pb2.BatchHeader.FromString(entry.inline)
    except DecodeError:
        raise poison_entry_error(entry, _UNREADABLE_HEADER) from None
    count = header.count
    crc32c = header.crc32c
    flags = header.flags
    producer_id = ProducerId(header.producer_id)
    if count != entry.count or crc32c != entry.payload_crc:
        raise poison_entry_error(
            entry,
            f"has {entry.count} records with CRC-32C {entry.payload_crc:#010x}, but its batch header says "
            f"{count} with {crc32c:#010x}",
        )
    if (flags != 0) != (entry.version == TRANSACTION_VERSION):
        raise poison_entry_error(
            entry, f"holds a batch of version {entry.version}, for which flags {flags:#x} are invalid"
        )
    return _DeduplicationFields(
        _NO_PRODUCER if flags & _NOT_NUMBERED else producer_id,
        header.producer_epoch,
        header.first_sequence,
        count,
        crc32c,
        header.message_id and message_id_of(header),
        producer_id if flags & FLAG_TRANSACTIONAL else _NO_PRODUCER,
        flags,
        SequenceCheckMode.RESUMING if header.codec == types_pb2.CODEC_KAFKA else SequenceCheckMode.STRICT,
    )
