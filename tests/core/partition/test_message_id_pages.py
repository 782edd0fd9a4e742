"""A partition with ids in pages decides exactly like one without, through restarts and changes of the window."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import LogIndex
from raftmq.core.partition import commands
from raftmq.core.partition.message_deduplication import MessageIdOverlay, Window
from raftmq.core.partition.message_id_pages import PAGE_IDS
from raftmq.core.partition.producer_state import EXPIRED_MAX
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.deduplication_ids import build_batch_with_ids
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import CorruptState, StateKind
from raftmq.v1 import types_pb2
from tests.states import restarted
from tests.support.partition.partition_machine import LogBuilder

pytestmark = pytest.mark.extended

PAGE = commands.encode(commands.PageStateCommand())
WIDE = Window(1_000_000, 1_000_000)


class Pair:
    """Two machines with one log, except that `plain` gets a tick wherever `paged` gets a page command."""

    def __init__(self, window: Window = WIDE, producer_expiry_ms: int = 1_000) -> None:
        self.log = LogBuilder()
        self.plain = PartitionMachine(producer_expiry_ms)
        self.paged = PartitionMachine(producer_expiry_ms)
        self.disk: dict[tuple[StateKind, bytes], bytes] = {}
        self.apply(self.log.command(commands.DeduplicationWindowCommand(window)))

    def apply(self, entry: LogEntry) -> None:
        self.plain.apply(entry)
        self.paged.apply(entry)

    def page(self) -> None:
        self.plain.apply(tick := self.log.command(commands.TickCommand()))
        self.log.take_back(tick, 0)
        self.paged.apply(self.log.entry(EntryKind.COMMAND, inline=PAGE, version=commands.PAGE_VERSION))

    def send(self, ids: list[str], elapsed: int = 0) -> None:
        batch = build_batch_with_ids([types_pb2.Record(value=b"v")] * len(ids), ids, 1 << 20)
        fields = {"inline": batch.header_bytes, "payload": batch.payload, "count": batch.count}
        self.apply(self.log.entry(EntryKind.DATA, elapsed, version=batch.version, **fields))

    def flush(self) -> None:
        for kind, begin, end in self.paged.take_deleted_ranges():
            self.disk = {key: value for key, value in self.disk.items() if not (kind, begin) <= key < (kind, end)}
        for kind, key, value in self.paged.take_changed_rows():
            if value is None:
                self.disk.pop((kind, key), None)
            else:
                self.disk[kind, key] = value
        assert [(*key, value) for key, value in sorted(self.disk.items())] == self.paged.all_rows()

    def compare(self, ids: list[str], later: int = 0) -> None:
        tick = self.log.tick + later
        for one in ids:
            assert self.paged.message_ids.original(one, tick) == self.plain.message_ids.original(one, tick)


def numbered(first: int, end: int) -> list[str]:
    return [f"id-{number}" for number in range(first, end)]


@pytest.mark.parametrize("seed", range(6))
def test_message_id_deduplication_is_the_same_with_paged_and_unpaged_storage(seed: int) -> None:
    rng = Random(seed)
    pair = Pair()
    known = numbered(0, 3_000)
    for step in range(120):
        elapsed = rng.choice([0, 0, 1, 30])
        sample = rng.sample(known, rng.choice([1, 20, 400]))
        new = [one for one in sample if pair.plain.message_ids.original(one, pair.log.tick + elapsed) is None]
        match rng.randrange(12):
            case 0:
                window = Window(rng.choice([3, 700, 2_000, 1_000_000]), rng.choice([40, 300, 1_000_000]))
                overlays = [MessageIdOverlay(machine.message_ids) for machine in (pair.plain, pair.paged)]
                for overlay in overlays:
                    overlay.note_window(window, LogIndex(pair.log.index + 1), pair.log.tick + elapsed)
                pair.apply(pair.log.command(commands.DeduplicationWindowCommand(window), elapsed))
                for one in known:
                    found = {overlay.original(one, pair.log.tick) for overlay in overlays}
                    assert found == {pair.plain.message_ids.original(one, pair.log.tick)}
            case 1 if step > 5 * seed:
                pair.page()
            case 2:
                pair.flush()
            case 3:
                purged = max(pair.plain.message_ids.purged_below, rng.randrange(pair.log.offset + 1))
                pair.plain.message_ids.purged_below = pair.paged.message_ids.purged_below = purged
                pair.apply(pair.log.command(commands.TickCommand()))
            case 4:
                pair.flush()
                pair.paged.producers.expiry_ms = PartitionMachine().producers.expiry_ms
                pair.paged = restarted(pair.paged)
            case 5 if new:
                pair.apply(pair.log.data(2, message_id=new[0], elapsed=elapsed))
            case _ if new:
                pair.send(new, elapsed)
        pair.compare(rng.sample(known, 100), rng.choice([0, 20]))
    pair.compare(known)
    assert pair.paged.is_paged


def test_stored_message_ids_migrate_to_the_paged_format_in_steps_and_still_deduplicate() -> None:
    pair = Pair()
    for first in range(0, 5_000, 1_000):
        pair.send(numbered(first, first + 1_000))
    pair.flush()
    assert {kind for kind, _ in pair.disk} == {StateKind.APPLIED, StateKind.MESSAGE_ID}, "older releases read these"
    count = 0
    while pair.paged.needs_paging():
        pair.page()
        count += 1
    pair.flush()
    assert count == 3
    assert sum(kind is StateKind.MESSAGE_ID for kind, _ in pair.disk) == 5_000 % PAGE_IDS
    assert pair.paged.memory_bytes < 50 * 5_000 + 450 * PAGE_IDS
    pair.compare(numbered(0, 5_001))


def test_expired_deduplication_ids_free_their_memory_and_are_range_deleted_from_storage() -> None:
    pair = Pair(Window(20_000, 1_000))
    pair.page()
    for first in range(0, 50_000, 1_000):
        pair.send(numbered(first, first + 1_000))
    pair.compare(numbered(29_000, 50_001))
    index = pair.paged.message_ids.pages._index
    assert index is not None
    assert sum(map(len, index._buckets)) == 8 * len(pair.paged.message_ids.pages)
    pair.flush()
    assert pair.paged.has_expired_state(pair.log.tick + 1_000, 0)
    assert not pair.paged.has_expired_state(pair.log.tick + 999, 0)
    pair.apply(pair.log.command(commands.TickCommand(), 1_000))
    assert [keys.kind for keys in pair.paged.take_deleted_ranges()] == [StateKind.MESSAGE_ID_PAGE]
    assert all(kind is not StateKind.MESSAGE_ID_PAGE for kind, _, _ in pair.paged.take_changed_rows())
    assert pair.paged.memory_bytes == 0


def test_restoring_a_missing_or_truncated_message_id_page_raises_corrupt_state() -> None:
    pair = Pair()
    pair.page()
    pair.send(numbered(0, 3 * PAGE_IDS))
    applied, first, second, third = pair.paged.all_rows()
    for rows in ([first, third], [first, (*second[:2], second[2][: -PAGE_IDS - 3])], [(*first[:2], second[2])]):
        with pytest.raises(CorruptState):
            PartitionMachine().restore([applied, *rows])


def test_mass_expiry_of_idempotent_producers_removes_a_limited_number_per_log_entry() -> None:
    pair = Pair(producer_expiry_ms=10_000)
    pair.page()
    for producer in range(1, EXPIRED_MAX + 11):
        pair.apply(pair.log.data(producer=(producer, 0, 0), elapsed=producer % 2))
    pair.apply(pair.log.command(commands.TickCommand(), 10_000))
    pair.flush()
    assert (len(pair.plain.producers), len(pair.paged.producers)) == (0, 10)
    pair.apply(pair.log.data(producer=(EXPIRED_MAX + 10, 0, 0)))  # it has expired, so it may start over
    assert len(pair.paged.producers) == 1
    pair.flush()


def test_generated_ids_leave_by_count_and_others_by_age_in_pages_and_after_a_restart() -> None:
    pair = Pair(Window(300, 1_000))
    pair.page()
    pair.apply(pair.log.data(1, message_id="raftmq:before"))
    pair.apply(pair.log.command(commands.DeduplicationWindowCommand(Window(300, 1_000, counts_only_generated=True))))
    for number in range(3 * PAGE_IDS):
        pair.apply(pair.log.data(1, message_id=f"raftmq:{number}"))
        pair.send([f"id-{number}"])
    pair.flush()
    pair.paged.producers.expiry_ms = PartitionMachine().producers.expiry_ms
    pair.paged = restarted(pair.paged)

    def known(*ids: str) -> list[list[str]]:
        tables = pair.plain.id_tables, pair.paged.id_tables
        return [[one for one in ids if any(at.original(one, pair.log.tick) for at in both)] for both in tables]

    kept = ["raftmq:before", "id-0", f"raftmq:{3 * PAGE_IDS - 300}"]
    assert known(*kept, f"raftmq:{3 * PAGE_IDS - 301}") == [kept, kept]
    assert all(table.pages for table in pair.paged.id_tables)
    pair.apply(pair.log.command(commands.TickCommand(), 1_000))
    pair.flush()
    assert not any(map(len, pair.paged.id_tables))
