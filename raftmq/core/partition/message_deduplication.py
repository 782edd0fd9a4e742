"""Deduplication by message id, for clients that have no producer id.

A stateless client, such as a shell command or a serverless function, gives its batch an id of its choice. While the id
is in the window, a resent batch is a duplicate, and the response gives the position of the original. The window is
bounded by count and by age::

    ids        | a | b | c | d | e | f | g |        the newest at the right, numbered in this order
    by count           `--- newest `count` ---'
    by age         `-- of the last `age_ms` --'     both must hold: here c to g are remembered

From cluster version 17 on, the count limits only the ids that libraries generate for their own retries
(``batch.GENERATED_ID_PREFIX``). Those then have a table of their own, and all other ids last for the whole age.

Age is measured in *log ticks*, the milliseconds during which the partition had a leader, so a time without a leader
cannot make a retry too late. The window itself is set through the log (``commands.DeduplicationWindowCommand``), so all
replicas agree on it at every entry.

As with producer sequences, the leader decides when it proposes a batch, using the applied table and its own uncommitted
batches. Every replica asserts the same decision when it applies the batch.

A batch may instead have an id for each record (``records.deduplication_ids``). Each of these is remembered in the same
window, as a batch of one record. Their content is not compared: the first record with an id wins, and later ones are
left out.

A batch may also consist of parts (``records.batch_parts``). Each is remembered and compared as a batch of its own.

A purge can make the partition forget the ids of the records before an offset, so that they may be sent again. Only that
offset is stored, and the entries leave the window as usual. The ids of whole batches are not affected. The offset only
grows, and the leader uses its applied value, so an id that is new to the leader is also new to every replica that
applies the batch. A batch that arrives while the purge is in flight is decided as if it had come first.

In a partition with paged state, only the newest ids are objects with a row each. The others are in compact pages
(``message_id_pages``). That changes no decision.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain, takewhile

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, Offset, ProducerId
from raftmq.core.partition.message_id_pages import PAGE_IDS, IdPages
from raftmq.core.partition.named_batch import DeduplicationEntry, PlacedPart
from raftmq.core.partition.producer_state import (
    APPEND,
    Decision,
    Duplicate,
    LogPosition,
    ProducerOverlay,
    ProducerState,
    ProducerTable,
    SentBatch,
)
from raftmq.core.records.batch import GENERATED_ID_PREFIX, BatchPart
from raftmq.errors import InvalidArgument


@frozen
class Window:
    """The deduplication window, which limits how many message ids are remembered and for how long."""

    count: int
    """Only this many of the newest ids are remembered."""
    age_ms: int
    """An id is remembered for at most this many milliseconds of log ticks."""
    counts_only_generated: bool = False
    """Whether generated ids are kept apart, and `count` applies to them alone."""

    def for_generated_ids(self) -> Window:
        return Window(self.count, self.age_ms)

    def first_number(self, total: int) -> int:
        """Return the number of the oldest id that the count allows, in a table that has had `total` ids."""
        return 0 if self.counts_only_generated else total - self.count

    def keeps_apart(self, message_id: str) -> bool:
        """Return whether a new batch with this id belongs in the table of generated ids."""
        return self.counts_only_generated and message_id.startswith(GENERATED_ID_PREFIX)

    def place_parts(self, parts: Sequence[BatchPart], offset: Offset) -> tuple[list[PlacedPart], list[PlacedPart]]:
        """Give offsets to the parts of a batch that begins at `offset`. Return those for the main table, and those for
        the table of generated ids.
        """
        tables: tuple[list[PlacedPart], list[PlacedPart]] = [], []
        for part in parts:
            tables[self.keeps_apart(part.message_id)].append((part, offset))
            offset = Offset(offset + part.count)
        return tables


GENERATED_FROM = 1 << 47
"""The number of the first id in the table of generated ids, so that the rows of the two tables have different keys."""

DEFAULT_WINDOW = Window(10_000, 10 * 60 * 1000)
"""The window until the log sets another. Never change it: replicas of different versions must decide alike."""


class _MessageIds(ABC):
    """The ids in a deduplication window, as a replica or as the leader sees them."""

    @abstractmethod
    def original(self, message_id: str, log_tick: int) -> DeduplicationEntry | None:
        """Return the first batch with this message id, or None if the window has none at the time `log_tick`."""

    def find(self, batch: SentBatch | BatchPart, log_tick: int) -> DeduplicationEntry | None:
        """Return the earlier batch that `batch` is a retry of, or None if its message id is new. `log_tick` is that of
        the entry that carries the batch.

        Raises InvalidArgument if the id belongs to a different batch, because reporting a duplicate would lose records.
        """
        earlier = self.original(batch.message_id, log_tick)
        if earlier is not None and (earlier.count, earlier.crc) != (batch.count, batch.crc):
            raise InvalidArgument(
                f"message id {batch.message_id!r} was already used for a different batch: that one had {earlier.count} "
                f"records with CRC-32C {earlier.crc:#010x}, and this one has {batch.count} with {batch.crc:#010x}",
                field="message_id",
            )
        return earlier


_UNPAGED_ID_BYTES = 450


class MessageIdTable(_MessageIds):
    """The message ids that a partition remembers for deduplication, as of the last applied entry.

    Ids leave the window in order of number. A page is dropped only when all its ids have left, so finding an id does
    not mean that it counts.
    """

    def __init__(self, window: Window = DEFAULT_WINDOW, total: int = 0, purged_below: int = 0, floor: int = 0) -> None:
        self.window = window
        self.purged_below = purged_below
        """The ids of single records before this offset no longer count."""
        self.total = total
        """The number of ids ever remembered, which is also the number that the next one gets."""
        self.floor = floor
        """The ids in pages before this number have left an earlier window, and stay forgotten."""
        self.pages = IdPages()
        self._unpaged_batches: deque[DeduplicationEntry] = deque()
        """The batches that follow the pages, in order of number, and so of log tick. A dict would be slow here, because
        it finds its first item only after skipping all deleted ones.
        """
        self._batches: dict[str, DeduplicationEntry] = {}

    def __len__(self) -> int:
        """Return the number of ids in memory, which may include up to a page of forgotten ones."""
        return len(self._batches) + len(self.pages)

    def __iter__(self) -> Iterator[DeduplicationEntry]:
        """Iterate over the remembered batches that are not in a page, oldest first."""
        return iter(self._unpaged_batches)

    @property
    def memory_bytes(self) -> int:
        return self.pages.memory_bytes + len(self._unpaged_batches) * _UNPAGED_ID_BYTES

    @property
    def can_fill_page(self) -> bool:
        return bool(self._unpaged_batches) and self._unpaged_batches[0].number // PAGE_IDS < self.total // PAGE_IDS

    def get(self, message_id: str) -> DeduplicationEntry | None:
        """Return the newest deduplication entry for this message id. The caller must check whether it is still in the
        deduplication window.
        """
        cached_batch = self._batches.get(message_id)
        if (
            cached_batch is None
            and (page_entry := self.pages.find(message_id)) is not None
            and page_entry[0] >= self.floor
        ):
            return DeduplicationEntry(page_entry[0], message_id, *page_entry[1])
        return cached_batch

    def original(self, message_id: str, log_tick: int) -> DeduplicationEntry | None:
        batch = self.get(message_id)
        return (
            batch if batch is not None and self._is_in_window(batch, log_tick) and not self.is_purged(batch) else None
        )

    def is_purged(self, batch: DeduplicationEntry) -> bool:
        """Return whether this deduplication entry is for a single message that a queue purge removed, so that its
        message id may be used again.
        """
        return batch.base_offset < self.purged_below and (batch.count, batch.crc) == (1, 0)

    def remember(self, batch: SentBatch, placement: LogPosition) -> DeduplicationEntry:
        """Remember the id of a new batch that was appended."""
        return self._add(DeduplicationEntry.of(self.total, batch, placement))

    def remember_records(self, ids: Sequence[str], placement: LogPosition) -> list[DeduplicationEntry]:
        """Remember the ids of new records that were appended."""
        return [self._add(named) for named in DeduplicationEntry.of_records(self.total, ids, placement)]

    def remember_parts(self, parts: Sequence[PlacedPart], placement: LogPosition) -> list[DeduplicationEntry]:
        """Remember the ids of new parts that were appended."""
        return [self._add(named) for named in DeduplicationEntry.of_parts(self.total, parts, placement)]

    def _add(self, named: DeduplicationEntry) -> DeduplicationEntry:
        replaced = self._batches.get(named.message_id)
        assert replaced is None or self.is_purged(replaced), "what no longer counts is forgotten first"
        self._batches[named.message_id] = named
        self._unpaged_batches.append(named)
        self.total += 1
        return named

    def load(self, named: DeduplicationEntry) -> None:
        """Add the next stored id that is not in a page."""
        self._batches[named.message_id] = named
        self._unpaged_batches.append(named)

    def forget(self, log_tick: int) -> list[DeduplicationEntry]:
        """Remove the entries that have left the deduplication window by the time `log_tick`, and return those that were
        not in a page.
        """
        if self.pages.end:
            self.pages.forget(max(self.floor, self.window.first_number(self.total)), log_tick - self.window.age_ms)
        gone: list[DeduplicationEntry] = []
        while self._unpaged_batches and not self._is_in_window(self._unpaged_batches[0], log_tick):
            gone.append(self._pop_oldest())
        return gone

    def has_expired(self, log_tick: int) -> bool:
        """Return whether `forget` would free memory at the time `log_tick`."""
        if self.pages:
            return (
                self.pages.first_number_after_tick(log_tick - self.window.age_ms) // PAGE_IDS
                > self.pages.first // PAGE_IDS
            )
        return bool(self._unpaged_batches) and not self._is_in_window(self._unpaged_batches[0], log_tick)

    def set_window(self, window: Window, log_tick: int) -> None:
        """Change the window, after a call of `forget` with the same time."""
        if self.pages:
            self.floor = max(
                self.floor,
                self.window.first_number(self.total),
                self.pages.first_number_after_tick(log_tick - self.window.age_ms),
            )
        self.window = window

    def fill_pages(self, most: int) -> list[DeduplicationEntry]:
        """Move the oldest ids into at most `most` new pages, and return them."""
        moved: list[DeduplicationEntry] = []
        for _ in range(most):
            if not self.can_fill_page:
                break
            first = self._unpaged_batches[0].number
            page = [self._pop_oldest() for _ in range(PAGE_IDS - first % PAGE_IDS)]
            self.pages.append(page)
            moved += page
        return moved

    def _pop_oldest(self) -> DeduplicationEntry:
        batch = self._unpaged_batches.popleft()
        if self._batches[batch.message_id] is batch:  # otherwise the id was purged, and is in use again
            del self._batches[batch.message_id]
        return batch

    def _is_in_window(self, batch: DeduplicationEntry, log_tick: int) -> bool:
        window = self.window
        return batch.number >= window.first_number(self.total) and log_tick - batch.log_tick < window.age_ms


class MessageIdOverlay(_MessageIds):
    """The leader's view of the message ids to deduplicate: the applied `table`, plus the ids and window changes that
    the leader has proposed in its term but not applied yet.

    Decisions come out as if everything had been applied. The caller's contract is that of
    ``producer_state.ProducerOverlay``.
    """

    def __init__(self, table: MessageIdTable) -> None:
        self._table = table
        self._batches: dict[str, DeduplicationEntry] = {}
        self._pending_proposals: deque[tuple[LogIndex, DeduplicationEntry | Window]] = deque()
        self._proposed_window: Window | None = None
        """The most recently proposed window."""
        self._next_number = 0
        """The number that follows the most recently proposed id."""
        self._expired_below_number = 0
        """Ids with a lower number expired under an earlier window, and stay forgotten."""

    def __len__(self) -> int:
        """Return the number of batches and deduplication window changes that are proposed but not yet applied."""
        return len(self._pending_proposals)

    @property
    def window(self) -> Window:
        """The deduplication window that will be in force once all proposed entries are applied."""
        return self._table.window if self._proposed_window is None else self._proposed_window

    def original(self, message_id: str, log_tick: int) -> DeduplicationEntry | None:
        batch = self._batches.get(message_id) or self._table.get(message_id)
        is_known = batch is not None and self._is_in_window(batch, log_tick) and not self._table.is_purged(batch)
        return batch if is_known else None

    def note_proposed_batch(self, batch: SentBatch, placement: LogPosition) -> None:
        """Remember the message id of a newly proposed batch and its log position, so that a retry is recognized."""
        self._note_proposed_ids([DeduplicationEntry.of(self._total, batch, placement)], placement.index)

    def note_records(self, ids: Sequence[str], placement: LogPosition) -> None:
        """Remember the per-record ids of a newly proposed batch and its log position, so that a retry is recognized."""
        self._note_proposed_ids(DeduplicationEntry.of_records(self._total, ids, placement), placement.index)

    def note_parts(self, parts: Sequence[PlacedPart], placement: LogPosition) -> None:
        """Remember the ids of newly proposed parts and their log position, so that a retry is recognized."""
        if parts:
            self._note_proposed_ids(DeduplicationEntry.of_parts(self._total, parts, placement), placement.index)

    def _note_proposed_ids(self, named: Sequence[DeduplicationEntry], index: LogIndex) -> None:
        self._add_pending_proposals(index, *named)
        self._batches.update((batch.message_id, batch) for batch in named)
        self._next_number = named[-1].number + 1

    def note_window(self, window: Window, index: LogIndex, log_tick: int) -> None:
        """Record a proposed deduplication window. Widening the window does not bring back ids that have expired."""
        table = self._table
        before = self.window
        self._expired_below_number = max(
            self._expired_below_number,
            before.first_number(self._total),
            table.pages.first_number_after_tick(log_tick - before.age_ms),
        )
        unpaged = takewhile(lambda batch: not self._is_in_window(batch, log_tick), table)
        for batch in chain(unpaged, self._batches.values()):
            if not self._is_in_window(batch, log_tick):
                self._expired_below_number = max(self._expired_below_number, batch.number + 1)
        self._proposed_window = window
        self._add_pending_proposals(index, window)

    def on_applied(self, index: LogIndex) -> None:
        """Drop the pending proposals up to log index `index`, because the message id table now includes them."""
        while self._pending_proposals and self._pending_proposals[0][0] <= index:
            _, noted = self._pending_proposals.popleft()
            if isinstance(noted, DeduplicationEntry) and self._batches.get(noted.message_id) is noted:
                del self._batches[noted.message_id]

    @property
    def _total(self) -> int:
        return max(self._table.total, self._next_number)

    def _add_pending_proposals(self, index: LogIndex, *noted: DeduplicationEntry | Window) -> None:
        assert not self._pending_proposals or self._pending_proposals[-1][0] < index, "entries are noted in log order"
        self._pending_proposals.extend((index, batch) for batch in noted)

    def _is_in_window(self, batch: DeduplicationEntry, log_tick: int) -> bool:
        window = self.window
        first = max(self._expired_below_number, window.first_number(self._total))
        return batch.number >= first and log_tick - batch.log_tick < window.age_ms


class DeduplicationOverlay:
    """A leader's deduplication state for producers and message ids, including entries that are not applied yet.

    It has the same contract as ``ProducerOverlay``.
    """

    def __init__(self, producers: ProducerTable, message_ids: MessageIdTable, generated_ids: MessageIdTable) -> None:
        self._producers = ProducerOverlay(producers)
        self._message_ids = MessageIdOverlay(message_ids)
        self._generated_ids = MessageIdOverlay(generated_ids)

    @property
    def window(self) -> Window:
        """How long message ids will be remembered once everything proposed is applied."""
        return self._message_ids.window

    def decide(self, batch: SentBatch, log_tick: int) -> Decision:
        """Decide whether `batch` is new or a duplicate, by its message id or producer sequence. Raises FencedProducer,
        OutOfOrderSequence, UnknownProducer, InvalidArgument or NotReady if it must be rejected.
        """
        if batch.message_id:
            if (original := self.find(batch, log_tick)) is not None:
                return Duplicate(original)
            if not batch.transaction:
                return APPEND
        return self._producers.decide(batch, log_tick)

    def find(self, batch: SentBatch | BatchPart, log_tick: int) -> DeduplicationEntry | None:
        """Return the original of a batch or part. Raises InvalidArgument if other records have its message id."""
        return self._message_ids.find(batch, log_tick) or self._generated_ids.find(batch, log_tick)

    def original(self, message_id: str, log_tick: int) -> DeduplicationEntry | None:
        """Return the batch or part that has this message id, whatever its records."""
        return self._message_ids.original(message_id, log_tick) or self._generated_ids.original(message_id, log_tick)

    def note_parts(self, parts: Sequence[BatchPart], placement: LogPosition) -> None:
        chosen, generated = self.window.place_parts(parts, placement.base_offset)
        self._message_ids.note_parts(chosen, placement)
        self._generated_ids.note_parts(generated, placement)

    def note_proposed_batch(self, batch: SentBatch, placement: LogPosition) -> None:
        if batch.message_id:
            ids = self._generated_ids if self.window.keeps_apart(batch.message_id) else self._message_ids
            ids.note_proposed_batch(batch, placement)
        self._producers.note_proposed_batch(batch, placement)

    def find_original_records(
        self, ids: Sequence[str], log_tick: int, former_ids: Sequence[str] = ()
    ) -> list[DeduplicationEntry | None]:
        """Return, for each record's deduplication id, the earlier record with that id in the deduplication window at
        the time `log_tick`, or None if the id is new.

        If an id is not found, the record's former id is looked up.
        """
        original = self._message_ids.original
        return [
            original(record_id, log_tick) or (original(former_ids[position], log_tick) if former_ids else None)
            for position, record_id in enumerate(ids)
        ]

    def note_records(self, ids: Sequence[str], placement: LogPosition) -> None:
        self._message_ids.note_records(ids, placement)

    def producer(self, producer_id: ProducerId, log_tick: int) -> ProducerState | None:
        """Return a producer's state as it will be once all proposed entries are applied, or None if it is unknown."""
        return self._producers.get(producer_id, log_tick)

    def note_transaction_join(self, producer_id: ProducerId, epoch: int, index: LogIndex, log_tick: int) -> None:
        """Record that the proposed entry `index` opens a producer's transaction by acknowledging queue
        messages in it.
        """
        self._producers.note_transaction_join(producer_id, epoch, index, log_tick)

    def note_transaction_end(
        self, producer_id: ProducerId, epoch: int, index: LogIndex, log_tick: int, number: int = 0
    ) -> None:
        self._producers.note_transaction_end(producer_id, epoch, index, log_tick, number)

    def note_window(self, window: Window, index: LogIndex, log_tick: int) -> None:
        self._message_ids.note_window(window, index, log_tick)
        self._generated_ids.note_window(window.for_generated_ids(), index, log_tick)

    def on_applied(self, index: LogIndex) -> None:
        self._producers.on_applied(index)
        self._message_ids.on_applied(index)
        self._generated_ids.on_applied(index)
