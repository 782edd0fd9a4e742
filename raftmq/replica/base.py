"""The base of one replica: how records move into it from the log, and how they are read.

What it holds is a pure function B(F, T, L) of the log and of three offsets, which only grow (``records.base.BaseRow``):

- F (`before`): of the records before F, the newest of each key, and those without a key;
- T (`deletions_before`, at most F): but no deletion before T;
- L (`log_start`): and nothing before L.

Records of aborted transactions are no records here, and neither are the ends of transactions.

**Why the steps do not matter.** Each step raises one of the three, and B after it follows from B before it and from the
log's entries between the old F and the new one, which are still there. For a key k:

- *F rises.* If k was written in between, the newest of those writes is the newest of all, and replaces whatever B had.
  Else nothing changes. It does not matter that B may lack older records of k (deletions before T, anything before L):
  they would lack in the new B as well, since T and L have not fallen, or be replaced.
- *T rises.* The deletions between the old T and the new one go. Such a deletion was the newest record of its key, so
  there is nothing older that would come back.
- *L rises.* The same, for all records between the old L and the new one.

So any order of steps, cut into slices anywhere, also within a batch, leads to the same records. Slices are one write
each: the changes, the row, and the removal of the entries that have moved as a whole. A process that dies leaves a base
that is right for its row, and goes on from there.

Everything here runs beside the event loop, on a thread that reads: nothing is written. The slice that comes out of it
is written by the replica's next round, if nothing has changed under it (``replica.folding``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol

from google.protobuf.message import DecodeError

from raftmq.errors import RaftmqError
from raftmq.frozen import frozen
from raftmq.ids import Generation, LogIndex, Offset, ProducerId, Term
from raftmq.partition.transactions import Aborted
from raftmq.ports import BatchRow, StorageError, Store
from raftmq.records.base import (
    DELETION,
    KEY,
    RECORD,
    ROW,
    BaseRow,
    CorruptBase,
    Indexed,
    WholeBatch,
    decode_kept,
    deletion_key,
    encode_indexed,
    encode_record,
    encode_whole,
    hash_of_key,
    hash_of_record,
    key_offset,
    record_key,
    sparse_batches,
)
from raftmq.records.batch import FLAG_CONTROL, FLAG_TRANSACTIONAL, open_record_set
from raftmq.records.columns import decode_keys
from raftmq.records.entry import CorruptEntry, LogEntry
from raftmq.v1 import types_pb2

SLICE_BYTES = 512 * 1024
"""Of entries that are read at once."""
CHANGES_MAX = 1_000
"""Records that one slice puts into a base, or takes out of it beside those that it replaces: a few milliseconds for the
thread that writes, which others wait for."""
BREATHE_EVERY = 32
"""Records between two moments at which others get the interpreter."""

Rows = list[tuple[bytes, bytes | None]]
Breathe = Callable[[], None]


@frozen
class FoldOrder:
    """One step for the base of a replica, as it was when this was made: exactly one of the three is to rise."""

    generation: Generation
    base: BaseRow
    first: LogIndex
    """First entry of the log."""
    end: LogIndex = LogIndex(0)
    """F: entries before this one are to move. 0: T or L rises."""
    before: Offset = Offset(0)
    """F: no record from here on may move."""
    aborted: tuple[Aborted, ...] = ()
    """F: those that have records in these entries."""
    deletions_before: Offset = Offset(0)
    log_start: Offset = Offset(0)


@frozen
class Slice:
    """What comes of an order: a part of it at least, or all."""

    order: FoldOrder
    base: BaseRow
    rows: tuple[tuple[bytes, bytes | None], ...]
    """Changes of the base, its own row among them."""
    last: LogEntry | None = None
    """The last entry whose records have all moved: it and those before it leave the log."""


def read_base(store: Store, generation: Generation) -> BaseRow | None:
    """The base of a generation. None: it has none. Raises StorageError."""
    (row,) = store.held_values(generation, [ROW])
    try:
        return None if row is None else BaseRow.decode(row)
    except CorruptBase as error:
        raise StorageError(f"generation {generation}: {error}") from error


def make_slice(store: Store, order: FoldOrder, breathe: Breathe = lambda: None) -> Slice:
    """Compute the next slice of `order`. `breathe` is called every now and then. Raises StorageError."""
    try:
        if order.log_start > order.base.log_start:
            return _Slicing(store, order, breathe).without_start()
        if order.deletions_before > order.base.deletions_before:
            return _Slicing(store, order, breathe).without_deletions()
        return _Slicing(store, order, breathe).with_entries()
    except CorruptBase as error:
        raise StorageError(f"generation {order.generation}: {error}") from error


class _Slicing:
    """One slice in the making."""

    def __init__(self, store: Store, order: FoldOrder, breathe: Breathe) -> None:
        self._store = store
        self._order = order
        self._breathe = breathe
        self._rows: Rows = []
        self._records = self._bytes = self._digest = 0
        """What the base gains."""
        self._steps = 0

    # -- F -----------------------------------------------------------------------------------------------------------

    def with_entries(self) -> Slice:
        """Move what the next entries hold. First they are reduced to the newest record of each key, so that a key which
        is written again and again costs the base one change a slice."""
        order = self._order
        moving = _Moving(order)
        last: LogEntry | None = None
        entries = self._store.read_entries(order.generation, order.first, LogIndex(order.end - 1), SLICE_BYTES)
        for entry in entries:
            if entry.next_offset > order.before:
                raise StorageError(f"entry {entry.index} is to be compacted, which ends after offset {order.before}")
            if not moving.add(entry):
                break
            last = entry
            self._step()
        self._put(moving)
        return self._done(replace(order.base, before=moving.before), last)

    def _put(self, moving: _Moving) -> None:
        """The one part that is done for each record that stays: it calls as little as it can."""
        found = list(moving.newest.items())
        keys = [hash_of_key(key) for key, _ in found]
        olds = self._store.held_values(self._order.generation, [KEY + key for key in keys])
        put, log_start, size, digests = self._rows.append, self._order.base.log_start, 0, 0
        for number, (key, (_, place), old) in enumerate(zip(keys, found, olds, strict=True)):
            if place.offset < log_start:
                continue  # what it has replaced was older, and is gone
            if old is not None:
                self._drop(Indexed.decode(old))
            record = place.records[place.position]
            value, digest = encode_record(record, place.offset, place.wall_ms)
            is_deletion = not record.HasField("value")
            put((record_key(place.offset), value))
            put((KEY + key, encode_indexed(place.offset, len(value), is_deletion, digest)))
            if is_deletion:
                put((deletion_key(place.offset), key))
            self._records += 1
            size += len(value)
            digests += int.from_bytes(digest, "big")
            if number % BREATHE_EVERY == 0:
                self._breathe()
        self._bytes += size
        self._digest += digests
        for place in moving.without_key:
            self._add(place.offset, *encode_record(place.records[place.position], place.offset, place.wall_ms))
        for entry in moving.unreadable:
            offset = Offset(entry.next_offset - 1)
            value = encode_whole(entry.count, entry.inline, entry.payload, entry.wall_ms)
            self._add(offset, value, hash_of_record(offset, value), entry.count)

    def _add(self, offset: Offset, value: bytes, digest: bytes, count: int = 1) -> None:
        """Of a record without a key, or of a batch."""
        if offset >= self._order.base.log_start:
            self._rows.append((record_key(offset), value))
            self._count(count, len(value), digest)
            self._step()

    def _drop(self, old: Indexed) -> None:
        """The record, but not the row of its key."""
        self._count(-1, -old.size, old.hash)
        self._rows.append((record_key(old.offset), None))
        if old.is_deletion:
            self._rows.append((deletion_key(old.offset), None))

    # -- T and L -----------------------------------------------------------------------------------------------------

    def without_deletions(self) -> Slice:
        """Take out the next deletions that have been there long enough."""
        order = self._order
        found = self._range(DELETION, order.base.deletions_before, order.deletions_before)
        keys = [KEY + key for _, key in found]
        rows = self._store.held_values(order.generation, keys)
        for (offset, _), key, row in zip(found, keys, rows, strict=True):
            indexed = None if row is None else Indexed.decode(row)
            if indexed is None or indexed.offset != offset:
                raise CorruptBase(f"the deletion at offset {offset} is not the newest record of its key")
            self._drop(indexed)
            self._rows.append((key, None))
            self._step()
        reached = order.deletions_before if len(found) < CHANGES_MAX else Offset(found[-1][0] + 1)
        return self._done(replace(order.base, deletions_before=reached))

    def without_start(self) -> Slice:
        """Take out the next records that lie before the start of the log."""
        order = self._order
        found = self._range(RECORD, order.base.log_start, order.log_start)
        for offset, value in found:
            kept = decode_kept(value)
            self._count(-kept.count, -len(value), hash_of_record(offset, value))
            self._rows.append((record_key(offset), None))
            if not isinstance(kept.content, WholeBatch):
                record = _record(kept.content)
                if record.HasField("key"):
                    self._rows.append((KEY + hash_of_key(record.key), None))
                    if not record.HasField("value"):
                        self._rows.append((deletion_key(offset), None))
            self._step()
        reached = order.log_start if len(found) < CHANGES_MAX else Offset(found[-1][0] + 1)
        return self._done(replace(order.base, log_start=reached))

    def _range(self, kind: bytes, begin: Offset, end: Offset) -> list[tuple[Offset, bytes]]:
        """The first rows of a kind from `begin` to `end`."""
        found: list[tuple[Offset, bytes]] = []
        row_key = record_key if kind == RECORD else deletion_key
        for key, value in self._store.held(self._order.generation, row_key(begin), row_key(end)):
            found.append((key_offset(key), value))
            if len(found) == CHANGES_MAX:
                break
        return found

    # -- all ---------------------------------------------------------------------------------------------------------

    def _count(self, records: int, size: int, digest: bytes) -> None:
        self._records += records
        self._bytes += size
        number = int.from_bytes(digest, "big")
        self._digest += number if size > 0 else -number

    def _step(self) -> None:
        self._steps += 1
        if self._steps % BREATHE_EVERY == 0:
            self._breathe()

    def _done(self, reached: BaseRow, last: LogEntry | None = None) -> Slice:
        base = reached.changed(self._records, self._bytes, self._digest)
        return Slice(self._order, base, (*self._rows, (ROW, base.encode())), last)


class _Place(NamedTuple):
    """Where a record is that may have to move: most are replaced before anybody has to look at them."""

    offset: Offset
    wall_ms: int
    records: Sequence[types_pb2.Record]
    position: int


class _Moving:
    """What entries, taken one after the other, give to a base: at most ``CHANGES_MAX`` records."""

    def __init__(self, order: FoldOrder) -> None:
        self.before = order.base.before
        """F, as it is after what was taken. It may lie within an entry."""
        self.newest: dict[bytes, _Place] = {}
        """By key."""
        self.without_key: list[_Place] = []
        self.unreadable: list[LogEntry] = []
        self._aborted: dict[ProducerId, list[Aborted]] = {}
        for one in order.aborted:
            self._aborted.setdefault(one.producer_id, []).append(one)

    def add(self, entry: LogEntry) -> bool:
        """Take as many of the entry's records as there is room for. Returns whether that is all of them."""
        if entry.next_offset <= self.before:
            return True
        header = types_pb2.BatchHeader.FromString(entry.inline)
        if self._counts(header, entry.base_offset):
            try:
                record_set, raw = open_record_set(header, entry.payload)
            except RaftmqError:  # as its producer has sent it
                self.unreadable.append(entry)
            else:
                return self._take(entry, record_set.records, decode_keys(record_set, raw))
        self.before = entry.next_offset
        return True

    def _counts(self, header: types_pb2.BatchHeader, offset: Offset) -> bool:
        """Whether it has records, and they are committed. All transactions of the log up to here are decided."""
        if header.flags & FLAG_CONTROL:
            return False
        return not header.flags & FLAG_TRANSACTIONAL or not any(
            one.first_offset <= offset < one.marker for one in self._aborted.get(ProducerId(header.producer_id), ())
        )

    def _take(self, entry: LogEntry, records: Sequence[types_pb2.Record], keys: Sequence[bytes | None]) -> bool:
        first, offset, wall_ms = self.before - entry.base_offset, entry.base_offset, entry.wall_ms
        while first < len(keys):
            room = CHANGES_MAX - len(self.newest) - len(self.without_key)
            if room <= 0:
                return False
            following = min(first + room, len(keys))
            newest = dict(zip(keys[first:following], range(first, following), strict=True))
            if None in newest:
                del newest[None]
                self.without_key += [
                    _Place(Offset(offset + at), wall_ms, records, at)
                    for at in range(first, following)
                    if keys[at] is None
                ]
            for key, at in newest.items():
                assert key is not None
                self.newest[key] = _Place(Offset(offset + at), wall_ms, records, at)
            first = following
            self.before = Offset(offset + first)
        return True


# -- reading ---------------------------------------------------------------------------------------------------------


@frozen
class Found:
    """What a reader gets."""

    batches: list[BatchRow]
    next_offset: Offset
    """Where it goes on: where the last batch ends, or, if there is none, behind what was replaced."""


def read_records(
    store: Store,
    generation: Generation,
    offset: Offset,
    end: Offset,
    max_bytes: int,
    term: Term,
    *,
    exact_times: bool = False,
) -> Found:
    """Batches from `offset` on, of the base, or, where that ends before, of the log up to `end`; one at least, if there
    is any, then until there are `max_bytes`. `term`: batches of the base have that of the log's first entry.
    `exact_times`: see ``sparse_batches``.

    While this looks into the log, what it looks for may move into the base: then it is there. Raises StorageError.
    """
    from_base = partial(read_base_records, store, generation, offset, max_bytes, term, exact_times=exact_times)
    found = from_base()
    if found is not None:
        return found
    try:
        batches = store.read_batches(generation, offset, end, max_bytes)
    except StorageError:
        found = from_base()
        if found is None:
            raise
        return found
    if batches:
        return Found(batches, batches[-1].next_offset)
    return from_base() or Found([], offset)


def read_base_records(
    store: Store, generation: Generation, offset: Offset, max_bytes: int, term: Term, *, exact_times: bool = False
) -> Found | None:
    """The same, of the base alone. None: it does not reach so far.

    The base may change while it is read. Its row is read first, and no record behind it is given out. Whatever was
    replaced since, was replaced by a record behind it, which the reader has yet to come to.
    """
    base = read_base(store, generation)
    if base is None or offset >= base.before:
        return None
    batches: list[BatchRow] = []
    size = 0
    try:
        rows = store.held(generation, record_key(offset), record_key(base.before))
        for made in sparse_batches(rows, offset, exact_times=exact_times):
            size += len(made.header) + len(made.payload)
            if batches and size > max_bytes:
                break
            span = made.end - made.first if made.is_sparse else 0
            batches.append(
                BatchRow(made.first, made.count, LogIndex(0), term, made.wall_ms, made.header, made.payload, span)
            )
            if size >= max_bytes:
                break
    except CorruptBase as error:
        raise StorageError(f"generation {generation}: {error}") from error
    return Found(batches, batches[-1].next_offset if batches else base.before)


def first_since(store: Store, generation: Generation, wall_ms: int) -> Offset | None:
    """The first record, of the base or the log, that was appended at `wall_ms` or later; None: there is none on disk.
    Raises StorageError."""
    found = _in_base(store, generation, wall_ms)
    return store.offset_at(generation, wall_ms) if found is None else found


def _in_base(store: Store, generation: Generation, wall_ms: int) -> Offset | None:
    """Times never fall from one record to the next, so it is found by halving."""
    base = read_base(store, generation)
    if base is None:
        return None
    low, high, found = base.log_start, base.before, None
    while low < high:
        middle = Offset((low + high) // 2)
        first = next(store.held(generation, record_key(middle), record_key(high)), None)
        if first is None:
            high = middle
            continue
        offset = key_offset(first[0])
        try:
            is_late = decode_kept(first[1]).wall_ms >= wall_ms
        except CorruptBase as error:
            raise StorageError(f"generation {generation}: {error}") from error
        if is_late:
            high, found = middle, offset
        else:
            low = Offset(offset + 1)
    return found


def oldest_record(store: Store, generation: Generation, begin: Offset) -> Offset:
    """Return the offset of the first record from `begin` on, or `begin` if there is none. Raises StorageError."""
    first = next(store.held(generation, record_key(begin), KEY), None)
    try:
        return begin if first is None else key_offset(first[0])
    except CorruptBase as error:
        raise StorageError(f"generation {generation}: {error}") from error


def expired_before(store: Store, generation: Generation, until_ms: int, spare: int, begin: Offset) -> Offset:
    """Where the log may begin so that no record of the base is left that was appended at `until_ms` or earlier, and
    up to `spare` bytes are freed in all. 0: all of them may stay. No record lies before `begin`. Raises
    StorageError."""
    start = Offset(0)
    for count, (key, value) in enumerate(store.held(generation, record_key(begin), KEY)):
        try:
            is_old = decode_kept(value).wall_ms <= until_ms
        except CorruptBase as error:
            raise StorageError(f"generation {generation}: {error}") from error
        if not (is_old or spare >= len(value)) or count == EXPIRED_MAX:
            break
        spare -= len(value)
        start = Offset(key_offset(key) + 1)
    return start


EXPIRED_MAX = 100_000
"""Records that one trim removes from a base. The others follow."""


# -- on its way to another replica -----------------------------------------------------------------------------------


class HeldRows(Protocol):
    """The part of a store in which bases lie."""

    def held(self, generation: Generation, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]: ...


def read_part(
    store: HeldRows, generation: Generation, offset: Offset, max_bytes: int
) -> tuple[tuple[Offset, bytes], ...]:
    """Records of the base from `offset` on, as they lie there: one at least, if there is any, then until there are
    `max_bytes`. Raises StorageError."""
    found: list[tuple[Offset, bytes]] = []
    size = 0
    for key, value in store.held(generation, record_key(offset), KEY):
        size += len(value)
        if found and size > max_bytes:
            break
        found.append((key_offset(key), value))
    return tuple(found)


class IncomingBase:
    """A base that comes from another replica, or from a backup, record by record."""

    def __init__(self, row: bytes) -> None:
        """`row`: as the source has it. Raises CorruptEntry."""
        with _as_entries():
            self.row = BaseRow.decode(row)
        self._so_far = replace(self.row, records=0, size=0, digest=0)
        self._next = self.row.log_start

    @property
    def is_empty(self) -> bool:
        """Whether none of its records have come."""
        return not self._so_far.records

    def take(self, records: Sequence[tuple[Offset, bytes]]) -> tuple[tuple[bytes, bytes | None], ...]:
        """The rows to write for the next records. Raises CorruptEntry where they cannot be records of this base."""
        rows: Rows = []
        with _as_entries():
            for offset, value in records:
                if not self._next <= offset < self.row.before:
                    raise CorruptBase(f"offset {offset} came where {self._next} to {self.row.before} should be")
                self._next = Offset(offset + 1)
                kept, digest = decode_kept(value), hash_of_record(offset, value)
                self._so_far = self._so_far.changed(kept.count, len(value), int.from_bytes(digest, "big"))
                rows.append((record_key(offset), value))
                if not isinstance(kept.content, WholeBatch):
                    record = _record(kept.content)
                    if record.HasField("key"):
                        key, is_deletion = hash_of_key(record.key), not record.HasField("value")
                        rows.append((KEY + key, encode_indexed(offset, len(value), is_deletion, digest)))
                        if is_deletion:
                            rows.append((deletion_key(offset), key))
        return tuple(rows)

    def finish(self) -> tuple[bytes, bytes]:
        """No more records will come: the row of the base. Raises CorruptEntry where they are not all, or others."""
        if self._so_far != self.row:
            raise CorruptEntry(f"the records of a base are {self._so_far}, not {self.row}")
        return ROW, self.row.encode()


def _record(content: bytes) -> types_pb2.Record:
    """Raises CorruptBase."""
    try:
        return types_pb2.Record.FromString(content)
    except DecodeError:
        raise CorruptBase("a record of a base cannot be read") from None


@contextmanager
def _as_entries() -> Iterator[None]:
    """What is wrong with a base that was sent is told as what is wrong with entries."""
    try:
        yield
    except CorruptBase as error:
        raise CorruptEntry(str(error)) from error
