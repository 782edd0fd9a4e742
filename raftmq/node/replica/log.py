"""The in-memory side of a replica's log: assigning offsets, timestamps and running checksums to new entries, the entry
cache, and size summaries of ranges of entries.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple, Protocol

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, LogIndex, Offset, Tick
from raftmq.core.raft.types import Entry, EntryKind
from raftmq.core.records.log_entry import CHAIN_START, CorruptEntry, LogEntry, build_entry, is_chain_hash_valid
from raftmq.core.records.manifest import Manifest
from raftmq.core.records.raft_membership_codec import encode_membership
from raftmq.node.io_interfaces import LogAnchor
from raftmq.node.replica.undeliverable_offsets import HiddenOffsets
from raftmq.v1 import types_pb2

MAX_DRIFT_MS = 60_000


class Stamp(NamedTuple):
    """The two times of a log entry. ``LogClock`` explains them."""

    log_tick: int
    wall_ms: int


_new_stamp: Callable[[tuple[int, int]], Stamp] = partial(tuple.__new__, Stamp)
"""Builds a stamp without running Python code, which the constructor would. Each message takes about ten."""


class LogClock:
    """The monotonic clock (``log_tick``) and the wall clock that a leader writes into its log entries. State machines
    use no other time.

    *Log tick*: the milliseconds for which the group has had a leader. It stops while there is none, so whatever is
    measured in it (producer expiry, leases) can only last longer than requested, never shorter. A new leader continues
    it from the last entry, plus the time that it saw the previous leader lead after that (``LogEnd.start_term``).

    *Wall stamp*: Unix time in milliseconds, which never decreases within a log. A term begins with the time that most
    nodes agree on (``NodeHeartbeats.plausible_wall_ms``), and advances with the elapsed time. If the leader's own clock
    differs from that by more than ``MAX_DRIFT_MS``, the clock is ignored and the event is counted. So one bad clock
    cannot shift retention or schedules by hours, either when it is changed or when its node is elected.

    One instance stamps the entries of one term, continuing from the last entry before it. `wall_ms` is the time at the
    start of the term, and is trusted.
    """

    def __init__(self, now: Tick, wall_ms: int, last_log_tick: int, last_wall_ms: int) -> None:
        self._began = now
        self._start_log_tick = last_log_tick
        self._start_wall_ms = wall_ms
        self._last_wall_ms = last_wall_ms
        self.jumps = 0
        """How often the wall clock was too far off to be trusted."""

    def stamp(self, now: Tick, wall_ms: int) -> Stamp:
        """Return the monotonic and wall-clock timestamps for an entry created now."""
        elapsed = max(0, now - self._began)
        expected = self._start_wall_ms + elapsed
        if abs(wall_ms - expected) > MAX_DRIFT_MS:
            self.jumps += 1
            wall_ms = expected
        if wall_ms > self._last_wall_ms:
            self._last_wall_ms = wall_ms
        return _new_stamp((self._start_log_tick + elapsed, self._last_wall_ms))


NOOP_VERSION = 1
MEMBERSHIP_VERSION = 1


@frozen
class Proposal:
    """A log entry that this node proposes. Its position in the log is not known yet, so it has no offset or running
    checksum."""

    version: int
    count: int
    inline: bytes
    payload: bytes = b""
    payload_crc: int | None = None
    stamp: Stamp | None = None
    """The times of the entry, if the proposer had to know them. With None, those of the previous entry are used."""

    @property
    def size(self) -> int:
        return len(self.inline) + len(self.payload) + 80


class LogEnd:
    """Assigns offsets, timestamps and running checksums to the entries appended to one replica's log, and keeps the
    leader's clock for new entries."""

    offset: Offset
    """The offset of the next record."""
    chain: bytes
    """The running checksum of all entries so far."""
    _log_tick: int
    _wall_ms: int
    """The timestamps of the last entry."""

    def __init__(self, anchor: LogAnchor, last: LogEntry | None) -> None:
        self._anchor = anchor
        self.truncate(last)
        self._clock: LogClock | None = None
        self._earlier_clock_jumps = 0
        self._now = Tick(0)
        self._newest_tick_seen_at: Tick | None = None
        """When this process first saw the log's newest log tick. The leader had assigned it by then."""
        self._term_start_log_tick = 0
        """The log tick at which the last term that this replica led began."""
        self.checkpoints_from: int | None = None
        """Equal to `_term_start_log_tick` if this process may have missed time before that term
        (``clock_checkpoints``). It is None if the process has led before, or is the log's first leader."""

    @property
    def clock_jumps(self) -> int:
        """How often the wall clock was not trusted, in all terms that this replica led."""
        return self._earlier_clock_jumps + (0 if self._clock is None else self._clock.jumps)

    def set_clock(self, now: Tick) -> None:
        """Set the local monotonic time at which the next entries are added to the log."""
        self._now = now
        if self._newest_tick_seen_at is None:
            self._newest_tick_seen_at = now

    def start_term(self, now: Tick, wall_ms: int, led_until: Tick | None = None) -> None:
        """Start the clock that timestamps entries in a new term led by this node. The clock is kept after the term
        ends, because entries proposed in the term may still have to be stored.

        An idle leader writes no entries, but its log tick runs. It stamped the last entry before this process had that
        entry, and was still leading at `led_until`. So its log tick advanced by at least the time between the two, and
        the new term begins that much later. Both ends are read from this node's monotonic clock, so no timer fires
        early, whatever the wall clocks say. The term's first entry carries the result to the other replicas.
        `led_until` is None if nothing is known of a previous leader.
        """
        self._earlier_clock_jumps = self.clock_jumps
        idle_ms = (
            0
            if self._newest_tick_seen_at is None or led_until is None
            else max(0, led_until - self._newest_tick_seen_at)
        )
        self._term_start_log_tick = self._log_tick + idle_ms
        self.checkpoints_from = self._term_start_log_tick if self._clock is None and self.chain != CHAIN_START else None
        self._clock = LogClock(now, wall_ms, self._term_start_log_tick, self._wall_ms)

    def stamp(self, now: Tick, wall_ms: int) -> Stamp:
        """Return the monotonic and wall-clock timestamps for a proposal made now. Only a leader may call this, and it
        must propose in the order of the timestamps."""
        assert self._clock is not None, "only a leader stamps entries"
        return self._clock.stamp(now, wall_ms)

    def seal(self, entry: Entry) -> LogEntry:
        """Return the entry in its stored form. Raises CorruptEntry if a leader's entry does not continue this log."""
        payload = entry.payload
        if isinstance(payload, LogEntry):
            if payload.base_offset != self.offset or not is_chain_hash_valid(self.chain, payload):
                raise CorruptEntry(
                    f"the leader's entry {entry.index} of term {entry.term} does not continue this replica's log: "
                    "one of the two is damaged (the running checksum of the log or the offset differs)"
                )
            sealed = payload
        else:
            sealed = self._seal_own_entry(entry)
        if sealed.log_tick != self._log_tick or sealed.kind is EntryKind.NOOP:
            self._newest_tick_seen_at = self._now
        self._continue_from(sealed)
        return sealed

    def _continue_from(self, entry: LogEntry) -> None:
        self.chain = entry.chain
        self.offset = entry.next_offset
        self._log_tick = entry.log_tick
        self._wall_ms = entry.wall_ms

    def _seal_own_entry(self, entry: Entry) -> LogEntry:
        """Convert an entry that this node created to its stored form, with an offset, timestamps and a running
        checksum.

        This must work without a leader's clock. A replica that won an election and learned of a newer term in the same
        pass never started one, yet left its term's first entry, which has no timestamps.
        """
        draft = _proposal_of(entry)
        # Do not use the clock's newest timestamp. Entries with earlier timestamps may still follow, and timestamps must
        # never decrease.
        log_tick, wall_ms = draft.stamp or (self._log_tick, self._wall_ms)
        if entry.kind is EntryKind.NOOP:
            log_tick = max(log_tick, self._term_start_log_tick)
        return build_entry(
            previous_chain=self.chain,
            index=entry.index,
            term=entry.term,
            kind=entry.kind,
            version=draft.version,
            base_offset=self.offset,
            count=draft.count,
            log_tick=log_tick,
            wall_ms=wall_ms,
            inline=draft.inline,
            payload=draft.payload,
            payload_crc=draft.payload_crc,
        )

    def note_trimmed(self, anchor: LogAnchor) -> None:
        """Record that old entries were deleted. `anchor` describes the position just before the log's new first
        entry."""
        self._anchor = anchor

    def truncate(self, last: LogEntry | None) -> None:
        """Record that the log now ends with `last`, or is empty if `last` is None."""
        if last is not None:
            self._continue_from(last)
        else:
            anchor = self._anchor
            self.chain, self.offset = anchor.chain, anchor.offset
            self._log_tick, self._wall_ms = anchor.log_tick, anchor.wall_ms


def _proposal_of(entry: Entry) -> Proposal:
    if isinstance(entry.payload, Proposal):
        return entry.payload
    if entry.kind is EntryKind.MEMBERSHIP:
        assert entry.membership is not None
        return Proposal(MEMBERSHIP_VERSION, 0, encode_membership(entry.membership))
    assert entry.kind is EntryKind.NOOP, f"the core made an entry of kind {entry.kind!r}"
    return Proposal(NOOP_VERSION, 0, b"")


ENTRY_OVERHEAD_BYTES = 400
"""The memory that an entry's Python objects take beyond its encoded size. For small entries, this is most of it."""


class EntryCache:
    """A contiguous run of entries in memory. A replica's cache ends at the end of its log, and serves the frequent
    reads of followers and tailing consumers.

    An entry must stay here until it can be read from the store, so ``evict`` takes the limit up to which that holds.
    """

    def __init__(self, next_index: LogIndex) -> None:
        self._entries: list[LogEntry] = []
        self.first_index = next_index
        """The index of the oldest cached entry, or one past the end of the log if the cache is empty."""
        self.bytes = 0
        """The memory that the cached entries take."""

    @property
    def next_index(self) -> LogIndex:
        """The index after the newest cached entry."""
        return LogIndex(self.first_index + len(self._entries))

    def append(self, entries: Sequence[LogEntry]) -> int:
        """Add entries, and return the memory that they take."""
        assert entries[0].index == self.first_index + len(self._entries), "the tail must stay contiguous"
        self._entries += entries
        added = 0
        for entry in entries:
            added += entry.size + ENTRY_OVERHEAD_BYTES
        self.bytes += added
        return added

    def truncate_from(self, index: LogIndex) -> None:
        """Forget every entry at or after `index`."""
        if index <= self.first_index:
            self._entries.clear()
            self.first_index = index
            self.bytes = 0
            return
        gone = self._entries[index - self.first_index :]
        del self._entries[index - self.first_index :]
        self.bytes -= sum(entry.size + ENTRY_OVERHEAD_BYTES for entry in gone)

    def evict(self, budget: int, limit: LogIndex) -> None:
        """Evict the oldest entries, up to index `limit`, until the cache holds at most `budget` bytes."""
        count = 0
        held = self.bytes
        for entry in self._entries:
            if held <= budget or entry.index > limit:
                break
            held -= entry.size + ENTRY_OVERHEAD_BYTES
            count += 1
        if count:
            del self._entries[:count]
            self.first_index = LogIndex(self.first_index + count)
            self.bytes = held

    def get(self, index: LogIndex) -> LogEntry | None:
        position = index - self.first_index
        return self._entries[position] if 0 <= position < len(self._entries) else None

    def range(self, first: LogIndex, last: LogIndex, max_bytes: int) -> tuple[LogEntry, ...]:
        """Return the entries from `first` to `last` that fit `max_bytes` (at least one), or () if `first` is not
        cached.
        """
        start = first - self.first_index
        if start < 0:
            return ()
        entries = self._entries
        end = min(len(entries), last - self.first_index + 1)
        taken = 0
        if end - start > 1:
            for position in range(start, end):
                taken += entries[position].size
                if taken > max_bytes:
                    end = max(position, start + 1)
                    break
        return tuple(entries[start:end])

    def offset_at(self, wall_ms: int) -> Offset | None:
        """Return the first offset appended at `wall_ms` or later, or the end of the log if there is none. Return None
        if the cache does not reach back that far."""
        position = bisect_left(self._entries, wall_ms, key=lambda entry: entry.wall_ms)
        if position == 0:
            return None
        return self._entries[position].base_offset if position < len(self._entries) else self._entries[-1].next_offset

    @property
    def first_offset(self) -> Offset | None:
        """The offset of the oldest cached entry, or None if the cache is empty."""
        return self._entries[0].base_offset if self._entries else None

    def batches(self, offset: Offset, end: Offset, max_bytes: int) -> list[LogEntry] | None:
        """Return the data entries from the one that holds `offset` up to `end`, or None if the cache starts later."""
        if not self._entries or self._entries[0].base_offset > offset:
            return None
        position = bisect_right(self._entries, offset, key=lambda entry: entry.next_offset)
        entries: list[LogEntry] = []
        taken = 0
        for entry in map(self._entries.__getitem__, range(position, len(self._entries))):
            if entry.base_offset >= end:
                break
            if entry.kind is not EntryKind.DATA:
                continue
            taken += len(entry.payload) + len(entry.inline)
            if taken > max_bytes and entries:
                break
            entries.append(entry)
        return entries


class CacheOwner(Protocol):
    """A replica, which knows which of its cached entries may be evicted."""

    id: GroupId
    tail: EntryCache

    def trim_tail(self, budget: int) -> None: ...


class EntryCacheBudget:
    """Limits the total size of all entry caches, in bytes. Entries of the least recently active Raft group are evicted
    first."""

    STEPS = 8
    """Maximum number of groups to evict from in one call. Unapplied entries cannot be evicted, however often it is
    tried."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._cache_sizes: dict[GroupId, tuple[CacheOwner, int]] = {}
        """The last measured cache size of each group, least recently active first."""
        self.total = 0

    def note_use(self, replica: CacheOwner) -> None:
        """Mark `replica` as recently active, and evict entries if the total exceeds the limit."""
        self._update_cache_size(replica)
        if self.total <= self._limit:
            return
        for _ in range(min(self.STEPS, len(self._cache_sizes))):
            oldest, _ = next(iter(self._cache_sizes.values()))
            oldest.trim_tail(max(0, oldest.tail.bytes - (self.total - self._limit)))
            self._update_cache_size(oldest)
            if self.total <= self._limit:
                return

    def is_in_use(self) -> bool:
        return False

    def shrink(self, most: int) -> None:
        """Shrink all caches to `most` bytes in total, evicting only entries that are on disk."""
        for group, _ in list(self._cache_sizes.values()):
            if self.total <= most:
                return
            group.trim_tail(max(0, group.tail.bytes - (self.total - most)))
            self._update_cache_size(group)

    def forget(self, group_id: GroupId) -> None:
        """Forget a removed Raft group."""
        _, held = self._cache_sizes.pop(group_id, (None, 0))
        self.total -= held

    def _update_cache_size(self, replica: CacheOwner) -> None:
        group_id = replica.id
        held = replica.tail.bytes
        self.total += held - self._cache_sizes.pop(group_id, (None, 0))[1]
        if held:
            self._cache_sizes[group_id] = replica, held


EXTENTS_MAX = 256
"""Maximum number of extents per log. Beyond it, extents are merged."""


PREPENDED_MAX = 256
"""Maximum number of manifest rows that are decoded in one call, which then takes a few milliseconds."""


_OF_ALL = 32
"""A merged extent covers at most 1/32 of the log, in bytes and in time. This is the precision of retention."""


_OF_THE_REST = 4
"""An extent also covers at most 1/4 of what follows it. This is the precision of a partition's depth, however small the
unread part of the log is.
"""


@frozen
class Extent:
    """A summary of a range of consecutive log entries, used to measure a log without reading it."""

    first_index: LogIndex
    last_index: LogIndex
    first_offset: Offset
    """The offset of its first record."""
    next_offset: Offset
    """The offset after its last record."""
    size: int
    """Bytes of rows and payloads."""
    record_bytes: int
    """The part of `size` that belongs to entries with records."""
    first_wall_ms: int
    last_wall_ms: int


_PRIORITY_TAG = types_pb2.BatchHeader.PRIORITY_FIELD_NUMBER << 3
"""A batch header without this byte has no priority, and need not be parsed."""


class Extents:
    """Size and age summaries for ranges of a log's applied entries that are still on disk. Applied entries are never
    truncated.
    """

    __slots__ = ("_extents", "hidden", "prioritized_below", "record_bytes", "restored_ms", "size")

    def __init__(self, extents: Iterable[Extent] = (), hidden: HiddenOffsets | None = None) -> None:
        self.restored_ms = 0
        """The time from which records that were restored from a backup age, or 0 if there was no restore."""
        self._extents = list(extents)
        self.size: int = sum(map(_size_of, self._extents))
        """Total size of all extents in bytes."""
        self.record_bytes: int = sum(map(_record_bytes_of, self._extents))
        """The part of `size` that belongs to entries with records."""
        self.hidden = HiddenOffsets() if hidden is None else hidden
        self.prioritized_below = 0
        """The end offset of the newest batch with a priority. Queue leaders read ahead to it."""

    def __len__(self) -> int:
        return len(self._extents)

    def __iter__(self) -> Iterator[Extent]:
        return iter(self._extents)

    def __getitem__(self, position: int) -> Extent:
        return self._extents[position]

    def add(self, entry: LogEntry) -> None:
        """Add an applied entry. Its payload is not needed."""
        size = entry.stored_bytes
        record_bytes = size if entry.count else 0
        index = entry.index
        wall_ms = entry.wall_ms
        self._extents.append(
            Extent(index, index, entry.base_offset, entry.next_offset, size, record_bytes, wall_ms, wall_ms)
        )
        self.size += size
        self.record_bytes += record_bytes
        self.hidden.add(entry)
        if record_bytes and _PRIORITY_TAG in entry.inline and types_pb2.BatchHeader.FromString(entry.inline).priority:
            self.prioritized_below = entry.next_offset
        if len(self._extents) > EXTENTS_MAX:
            self._merge_to_limit()

    def age_ms(self, extent: Extent, wall_ms: int) -> int:
        """Return how long ago the newest record in the range of log entries `extent` was appended or restored.

        The time between a backup and its restore does not count, since retention would otherwise remove the restored
        records at once.
        """
        return wall_ms - max(extent.last_wall_ms, self.restored_ms)

    def drop_below(self, index: LogIndex) -> None:
        """Drop the summaries of the log entries below `index`. A summary that also covers later entries is kept
        whole."""
        gone = 0
        while gone < len(self._extents) and self._extents[gone].last_index < index:
            self.size -= self._extents[gone].size
            self.record_bytes -= self._extents[gone].record_bytes
            gone += 1
        if gone:
            self.hidden.drop_below(self._extents[gone - 1].next_offset)
        del self._extents[:gone]

    def drop_unreadable(self, index: LogIndex, log_start: Offset) -> None:
        """Like `drop_below`, but keep the summaries with readable records, which are in the object store."""
        readable = next((extent.first_index for extent in self._extents if extent.next_offset > log_start), index)
        self.drop_below(min(index, readable))

    def size_from(self, index: LogIndex) -> int:
        """Estimate the size of the entries from `index` on."""
        return sum(
            extent.size
            * (extent.last_index + 1 - max(index, extent.first_index))
            // (extent.last_index + 1 - extent.first_index)
            for extent in self._extents
            if extent.last_index >= index
        )

    def entry_bytes_at(self, offset: Offset) -> int:
        """Estimate the size of the entry that has the record at `offset`, or return 0 if no applied entry has it."""
        position = bisect_right(self._extents, offset, key=_next_offset_of)
        if position == len(self._extents):
            return 0
        extent = self._extents[position]
        return extent.record_bytes // (extent.last_index + 1 - extent.first_index)

    def prepend_evicted_segments(self, manifest: Manifest, raft_start: LogIndex, log_start: Offset) -> bool:
        """Add the summaries of some evicted segments that are live and not covered yet, and return whether there were
        any. Once there are none, retention and depth limits count both tiers.
        """
        covered_from = min(raft_start, self._extents[0].first_index) if self._extents else raft_start
        if not (older := manifest.live_segments_before(covered_from, log_start, PREPENDED_MAX)):
            return False
        self._extents[:0] = [
            Extent(
                part.first_index, part.last_index, part.first_offset, part.next_offset, part.size, part.record_bytes,
                part.first_wall_ms, part.last_wall_ms,
            )
            for part in older
        ]  # fmt: skip
        self.size += sum(map(_size_of, older))
        self.record_bytes += sum(map(_record_bytes_of, older))
        self.hidden.prepend([hidden for extent in older for hidden in extent.hidden])
        self._merge_to_limit()
        return True

    def deletable_count(self, gone: int, needed_from: LogIndex, held_bytes_max: int) -> int:
        """Return how many of the oldest ranges of log entries may be deleted from disk. `gone` is the number of ranges
        that this replica no longer needs; some of those are kept for followers that are behind.

        `needed_from` is the first entry that some replica lacks, and up to `held_bytes_max` bytes are kept so that it
        can catch up.
        """
        held = 0
        while gone > 0 and self._extents[gone - 1].last_index >= needed_from:
            held += self._extents[gone - 1].size
            if held > held_bytes_max:
                break
            gone -= 1
        return gone

    def _merge_to_limit(self) -> None:
        """Bound the memory used by the size summaries of log ranges, by merging small adjacent ones. Summaries of older
        entries may cover more than those of recent ones.

        Extents grow with their distance from the end of the log, so their number is roughly logarithmic in the log's
        length. If that is still too many, the extents near the end may be larger. Fewer than 2 * 32 extents are large
        relative to the whole log in bytes, and the same bound holds for their time span.
        """
        larger = 0
        while len(self._extents) > EXTENTS_MAX * 3 // 4:
            self._extents = self._merge_small_extents(larger)
            larger += 1

    def _merge_small_extents(self, larger: int) -> list[Extent]:
        """Return the size summaries of the log's ranges, with small adjacent ones merged. A higher `larger` merges
        more: each increment doubles the allowed size relative to the entries that follow.
        """
        extents = self._extents
        newest = extents[-1].last_wall_ms
        behind = self.size
        size_max = self.size // _OF_ALL
        span_max = (newest - extents[0].first_wall_ms) // _OF_ALL
        runs: list[list[Extent]] = []
        size = began = 0
        for extent in extents:
            behind -= extent.size
            size += extent.size
            span = extent.last_wall_ms - began
            if (
                runs
                and size <= size_max
                and size * _OF_THE_REST <= behind << larger
                and span <= span_max
                and span * _OF_THE_REST <= (newest - extent.last_wall_ms) << larger
            ):
                runs[-1].append(extent)
            else:
                runs.append([extent])
                size = extent.size
                began = extent.first_wall_ms
        return [_merge_extents(run) if len(run) > 1 else run[0] for run in runs]


_size_of = attrgetter("size")
_next_offset_of = attrgetter("next_offset")
_record_bytes_of = attrgetter("record_bytes")


def _merge_extents(run: Sequence[Extent]) -> Extent:
    """Combine the size summaries of consecutive ranges of log entries into one."""
    first = run[0]
    last = run[-1]
    size = sum(map(_size_of, run))
    record_bytes = sum(map(_record_bytes_of, run))
    return Extent(
        first.first_index, last.last_index, first.first_offset, last.next_offset, size, record_bytes,
        first.first_wall_ms, last.last_wall_ms,
    )  # fmt: skip
