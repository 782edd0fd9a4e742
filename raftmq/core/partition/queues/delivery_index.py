"""The in-memory indexes of a queue group. They are derived from its persisted state and the current time, and are
rebuilt at startup.

Records are delivered by highest priority, then round-robin across lanes, then by lowest offset. Lanes are served in the
order of their hashes, starting after the one served last and wrapping around. So the next record depends only on the
set of ready records and one cursor, and a new lane gets no more than its turn. Records of priority 0 in a group without
lanes, the usual case, are stored only in ``ReadyQueue.ready``.

Most keys and lanes have a single offset, which is stored without a list, and in a `PackedMap` if there are many. A list
of a million offsets can lose and regain any of them without moving the others.

Each page of records has its own heap of due times, which is dropped with the page. With a single heap, one remaining
record would keep alive the times of all records that were closed before they were due. Until its first timer comes up,
a page of delayed records keeps only that one.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from itertools import filterfalse, islice
from typing import NamedTuple

from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.packed_map import PackedMap
from raftmq.core.partition.queues.record_state import SHIFT, WIDTH, Records

# -- records of one key or lane ----------------------------------------------------------------------------------------


_HASH_BYTES = 130
_TIMER_BYTES = 40
PACKED_FROM = 16_384
"""Beyond this many hashes, those with a single offset are packed, which is smaller but slower."""
COMPACT = 64
"""A list frees the slots of removed offsets once there are this many, and at least as many as live ones."""


class SortedOffsetList:
    """A sorted list of offsets that removes one cheaply, by marking its slot instead of shifting the others. It is
    created with at least two offsets.
    """

    __slots__ = ("_entries", "_head_index", "_removed_count")

    def __init__(self, *offsets: int) -> None:
        self._entries = array("Q", [2 * offset for offset in sorted(offsets)])
        """Each entry is twice an offset, plus one if the offset was removed, so that it keeps its slot."""
        self._head_index = 0
        """The position of the lowest offset. Earlier slots are unused."""
        self._removed_count = 0
        """The number of removed offsets after that position."""

    def __len__(self) -> int:
        return len(self._entries) - self._head_index - self._removed_count

    @property
    def lowest(self) -> int:
        return self._entries[self._head_index] // 2

    def __iter__(self) -> Iterator[int]:
        entries = self._entries
        return (entries[at] // 2 for at in range(self._head_index, len(entries)) if not entries[at] & 1)

    def add(self, offset: int) -> None:
        entries = self._entries
        entry = 2 * offset
        if entry > entries[-1]:
            entries.append(entry)
            return
        at = bisect_left(entries, entry, self._head_index)
        if entries[at] == entry + 1:
            entries[at] = entry
            self._removed_count -= 1
            return
        # A requeued offset is usually near the front, so shift the entries before it, not those after it.
        if not self._head_index:
            self._head_index = 1 + len(entries) // 8
            entries[0:0] = array("Q", bytes(8 * self._head_index))
            at += self._head_index
        entries[self._head_index - 1 : at - 1] = entries[self._head_index : at]
        entries[at - 1] = entry
        self._head_index -= 1

    def remove(self, offset: int) -> bool:
        """Remove an offset, and return whether any are left."""
        entries = self._entries
        first = self._head_index
        if entries[first] == 2 * offset:
            first += 1
            while self._removed_count and entries[first] & 1:
                first += 1
                self._removed_count -= 1
            self._head_index = first
        else:
            at = bisect_left(entries, 2 * offset, first, len(entries) - 1)
            assert entries[at] == 2 * offset, f"offset {offset} is not in its line"
            entries[at] += 1
            self._removed_count += 1
        gone = first + self._removed_count
        left = len(entries) - gone
        if COMPACT <= gone >= left:
            rest = entries[first:]
            self._entries = array("Q", [entry for entry in rest if not entry & 1]) if self._removed_count else rest
            self._head_index = self._removed_count = 0
        return left > 0


class OffsetsByHash:
    """Sorted offsets, grouped by a hash. A hash without offsets takes no memory."""

    def __init__(self) -> None:
        self._lines: dict[int, int | SortedOffsetList] = {}
        self._packed = PackedMap()

    def __len__(self) -> int:
        return len(self._lines) + self._packed.count

    def __contains__(self, number: int) -> bool:
        return number in self._lines or (self._packed.count > 0 and self._packed.get(number) is not None)

    @property
    def memory_bytes(self) -> int:
        """An estimate that leaves out the lists of offsets."""
        return len(self._lines) * _HASH_BYTES + self._packed.memory_bytes

    def head(self, number: int) -> int | None:
        line = self._lines.get(number)
        if line is None:
            return self._packed.get(number) if self._packed.count else None
        return line.lowest if isinstance(line, SortedOffsetList) else line

    def offsets(self, number: int) -> Iterator[int]:
        line = self._lines.get(number)
        if isinstance(line, SortedOffsetList):
            return iter(line)
        return iter(() if (only := self.head(number)) is None else (only,))

    def add(self, number: int, offset: int) -> None:
        """Add `offset` to the offsets with the hash `number`, which must not include it yet."""
        line = self._lines.get(number)
        if line is None:
            if not self._packed.count and len(self._lines) < PACKED_FROM:
                self._lines[number] = offset
            elif self._packed.add(number, offset) is not None:
                self._lines[number] = SortedOffsetList(self._packed.pop(number), offset)
        elif isinstance(line, SortedOffsetList):
            line.add(offset)
        else:
            self._lines[number] = SortedOffsetList(line, offset)

    def remove(self, number: int, offset: int) -> None:
        """Remove `offset` from the offsets with the hash `number`, which must include it."""
        line = self._lines.get(number)
        if isinstance(line, SortedOffsetList):
            if not line.remove(offset):
                del self._lines[number]
        else:
            only = self._packed.pop(number) if line is None else self._lines.pop(number)
            assert only == offset, f"offset {offset} is not in its line"


class KeyQueues(OffsetsByHash):
    """The unfinished records of each key, in offset order, for a queue group that delivers in order per key.

    Parked records are left out, because their key continues without them. Only the first record of a key may be
    delivered, and only while no other record of that key is leased, unless the group has ``early_key_retries``.
    """

    def __init__(self) -> None:
        super().__init__()
        self.leased: dict[int, int] = {}
        """How many records of a key are leased: more than one only if they were leased before the group was ordered."""

    def offsets_behind_head(self, key: int) -> Iterator[int]:
        """Iterate over all records of a key except the first, in ascending order."""
        line = self._lines.get(key)
        return islice(line, 1, None) if isinstance(line, SortedOffsetList) else iter(())

    def lease(self, key: int) -> None:
        self.leased[key] = self.leased.get(key, 0) + 1

    def release_key(self, key: int) -> None:
        """Decrement the key's count of records in flight, after one was acknowledged or rejected, or its
        lease ended.
        """
        left = self.leased[key] - 1
        if left:
            self.leased[key] = left
        else:
            del self.leased[key]


# -- ready records -----------------------------------------------------------------------------------------------------


class _FairQueueLanes(OffsetsByHash):
    """The ready records of one priority, for fair queuing. They are split into one lane per fairness key, such as a
    tenant, and the lanes are served round-robin.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sorted_lanes: list[int] = []
        """The lanes in ascending order. Some of them may have become empty."""

    def add(self, number: int, offset: int) -> None:
        if number not in self:
            at = bisect_left(self._sorted_lanes, number)
            if self._sorted_lanes[at : at + 1] != [number]:
                self._sorted_lanes.insert(at, number)
        super().add(number, offset)

    def remove(self, number: int, offset: int) -> None:
        super().remove(number, offset)
        if len(self._sorted_lanes) > 2 * len(self) + COMPACT:
            self._sorted_lanes = [lane for lane in self._sorted_lanes if lane in self]

    def take(self, cursor: int) -> tuple[int, int]:
        """Remove and return (lane, offset) of the next record in round-robin order over the fair-queuing lanes (one per
        tenant), starting after the lane `cursor`. At least one record must be ready.
        """
        at = bisect_right(self._sorted_lanes, cursor)
        while True:
            lane = self._sorted_lanes[at if at < len(self._sorted_lanes) else 0]
            offset = self.head(lane)
            if offset is not None:
                self.remove(lane, offset)
                return lane, offset
            at = at + 1 if at < len(self._sorted_lanes) else 1

    def peek_upcoming(self, cursor: int) -> Iterator[tuple[int, int]]:
        """Yield what repeated calls of `take` would return."""
        order = self._sorted_lanes
        at = bisect_right(self._sorted_lanes, cursor)
        lanes = (order[(at + step) % len(order)] for step in range(len(order)))
        turn: Iterable[tuple[int, Iterator[int]]] = ((lane, self.offsets(lane)) for lane in lanes)
        while turn:
            served = []
            for lane, offsets in turn:
                if (offset := next(offsets, None)) is not None:
                    served.append((lane, offsets))
                    yield lane, offset
            turn = served


class ReadyQueue:
    """The records of a queue group that are ready for delivery, and the order in which to deliver them."""

    def __init__(self, is_fair: bool, cursor: int = 0) -> None:
        self.is_fair = is_fair
        self.cursor = cursor
        """The lane that was served last."""
        self.ready = OffsetSet()
        self._lanes: dict[int, _FairQueueLanes] = {}
        """The lanes of each priority."""

    @property
    def has_lanes(self) -> bool:
        """Whether some ready records may be indexed by priority or by fair-queuing lane, and not only in ``ready``."""
        return bool(self._lanes)

    @property
    def memory_bytes(self) -> int:
        return sum(lanes.memory_bytes for lanes in self._lanes.values())

    def add(self, offset: int, priority: int, lane: int) -> None:
        self.ready.add(offset)
        if self.is_fair or priority:
            self._lanes.setdefault(priority, _FairQueueLanes()).add(lane if self.is_fair else 0, offset)

    def discard(self, offset: int, priority: int, lane: int) -> bool:
        """Remove a record from the ready set, and return whether it was there."""
        was_ready = self.ready.discard(offset)
        if was_ready and (self.is_fair or priority):
            self._lanes[priority].remove(lane if self.is_fair else 0, offset)
        return was_ready

    def discard_sorted(self, offsets: Sequence[int], records: Records) -> None:
        """Remove the ascending `offsets` from the ready set."""
        if self._lanes:
            for offset in offsets:
                self.discard(offset, records.priorities[offset], records.lanes[offset])
        else:
            self.ready.discard_sorted(offsets)

    def add_range(self, first: int, after: int) -> None:
        """Mark the offsets in [first, after) as ready. The records must have no priority, and fair queuing
        must be off.
        """
        assert not self.is_fair
        self.ready.add_range(first, after)

    def take(self, most: int) -> array[int]:
        """Take out up to `most` records, in the order in which they are to be delivered."""
        taken = array("Q")
        for priority in sorted(self._lanes, reverse=True):
            lanes = self._lanes[priority]
            while lanes and len(taken) < most:
                lane, offset = lanes.take(self.cursor)
                if self.is_fair:
                    self.cursor = lane
                self.ready.discard(offset)
                taken.append(offset)
            if not lanes:
                del self._lanes[priority]
        if not self.is_fair and len(taken) < most:
            taken.extend(self.ready.take_lowest(most - len(taken)))
        return taken

    def peek_upcoming(self) -> Iterator[int]:
        """Yield the ready records in the order of `take`, without removing them."""
        cursor = self.cursor
        seen = set[int]()
        for priority in sorted(self._lanes, reverse=True):
            for lane, offset in self._lanes[priority].peek_upcoming(cursor):
                cursor = lane
                seen.add(offset)
                yield offset
        yield from filterfalse(seen.__contains__, self.ready.offsets(0))


# -- times -------------------------------------------------------------------------------------------------------------


class Timer(NamedTuple):
    time: int
    offset: int


class TimerQueue:
    """A timer queue of offsets, ordered by time and offset.

    ``holds(offset, time)`` returns whether a timer is still valid. Timers that are not are skipped when they come up.

    ``timers(page)``, if given, must return exactly the valid timers of a page. A new page then keeps only its earliest
    timer, and asks for the others when that one comes up.
    """

    def __init__(
        self, holds: Callable[[int, int], bool], timers: Callable[[int], Iterable[Timer]] | None = None
    ) -> None:
        self.late: Timer | None = None
        """The first timer that was due but did not fire in the last `fire_due`, or None if there was none."""
        self._is_timer_valid = holds
        self._load_page_timers = timers
        self._partly_loaded_pages: set[int] = set()
        """The pages whose heaps have only their earliest timer."""
        self._pages: dict[int, list[int]] = {}
        """A heap of timers for each page. Each timer packs its time and its position in the page into one integer."""
        self._first_timers_heap: list[Timer] = []
        """A heap of the first timer of each page. It also contains outdated items."""

    @property
    def memory_bytes(self) -> int:
        """An estimate, which takes the newest page as typical."""
        newest = next(reversed(self._pages.values()), ())
        return (len(self._pages) * 6 + (len(self._pages) - len(self._partly_loaded_pages)) * len(newest)) * _TIMER_BYTES

    def add(self, time: int, offset: int) -> None:
        number = offset >> SHIFT
        packed = _pack_timer(time, offset)
        page = self._pages.get(number)
        if page is None:
            page = self._pages[number] = [packed]
            if self._load_page_timers is not None:
                self._partly_loaded_pages.add(number)
        elif number in self._partly_loaded_pages:
            page[0] = min(page[0], packed)
        else:
            heappush(page, packed)
        if page[0] == packed:
            self._update_first_timer(number)

    def forget(self, page: int) -> None:
        """Cancel the timers of all records in the fixed-size range of offsets with the number `page`."""
        self._pages.pop(page, None)
        self._partly_loaded_pages.discard(page)

    def next(self) -> Timer | None:
        while self._first_timers_heap:
            moment = self._first_timers_heap[0]
            page = self._pages.get(moment.offset >> SHIFT)
            if page and page[0] == _pack_timer(*moment):
                if self._is_timer_valid(moment.offset, moment.time):
                    return moment
                self._pop()
            else:
                heappop(self._first_timers_heap)
        return None

    def next_time(self) -> int | None:
        """Return when the next timer is due, or None if there is no timer. The time is in the past if an earlier
        ``fire_due`` call reached its limit and left due timers unfired.
        """
        if self.late is not None:
            return self.late.time
        return moment.time if self._first_timers_heap and (moment := self.next()) is not None else None

    def fire_due(self, now: int, most: int, happens: Callable[[int], object]) -> int:
        """Fire up to `most` due timers by calling ``happens`` with each offset, and return how many fired."""
        count = 0
        while (moment := self.next()) is not None and moment.time <= now:
            if count == most:
                self.late = moment
                return count
            self._pop()
            happens(moment.offset)
            count += 1
        self.late = None
        return count

    def has_come(self, time: int, offset: int, now: int) -> bool:
        """Return whether the timer for this time and offset has fired."""
        return time <= now and (self.late is None or (time, offset) < self.late)

    def _pop(self) -> None:
        number = heappop(self._first_timers_heap).offset >> SHIFT
        popped = heappop(self._pages[number])
        if number in self._partly_loaded_pages:
            assert self._load_page_timers is not None
            self._partly_loaded_pages.remove(number)
            self._pages[number] = sorted({_pack_timer(*timer) for timer in self._load_page_timers(number)} - {popped})
        if self._pages[number]:
            self._update_first_timer(number)
        else:
            del self._pages[number]

    def _update_first_timer(self, number: int) -> None:
        """Update the timer heap after the earliest timer changed in the fixed-size range of offsets with this
        `number`.
        """
        heappush(self._first_timers_heap, _unpack_timer(number, self._pages[number][0]))
        if len(self._first_timers_heap) > 2 * len(self._pages) + WIDTH:
            self._first_timers_heap = sorted(_unpack_timer(number, page[0]) for number, page in self._pages.items())


def _pack_timer(time: int, offset: int) -> int:
    return time << SHIFT | offset & WIDTH - 1


def _unpack_timer(page: int, packed: int) -> Timer:
    return Timer(packed >> SHIFT, page << SHIFT | packed & WIDTH - 1)
