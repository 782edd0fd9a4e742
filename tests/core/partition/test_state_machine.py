"""The partition's state machine: replay, restore and poison entries."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import LogIndex, Offset, ProducerId
from raftmq.core.partition import commands
from raftmq.core.partition.message_deduplication import DEFAULT_WINDOW, Window
from raftmq.core.partition.producer_state import APPEND
from raftmq.core.partition.state_machine import PartitionMachine, _read_batch
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import BATCH_VERSION, check_batch, make_batch
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import CorruptState, PoisonEntry, StateKind
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import storage_pb2
from raftmq.v1 import types_pb2
from tests.states import state_of
from tests.support.partition.partition_machine import LogBuilder

pytestmark = pytest.mark.extended

EXPIRY_MS = 50


def test_a_new_partition_is_empty() -> None:
    machine = PartitionMachine()
    machine.restore([])
    assert not any((machine.applied_index, machine.next_offset, machine.log_start_offset, machine.log_tick))
    assert not any((machine.wall_ms, list(machine.producers), list(machine.message_ids), machine.message_ids.total))
    assert machine.message_ids.window == DEFAULT_WINDOW
    assert machine.take_changed_rows() == []


def test_only_data_entries_advance_the_next_offset() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    for entry, next_offset in ((log.entry(EntryKind.NOOP), 0), (log.data(3), 3), (log.data(2), 5)):
        assert machine.apply(entry) == ()
        assert machine.next_offset == next_offset
    machine.apply(log.entry(EntryKind.MEMBERSHIP, elapsed=9))
    assert (machine.applied_index, machine.next_offset, machine.log_start_offset, machine.log_tick) == (4, 5, 0, 9)
    assert machine.wall_ms == 1_700_000_000_009


def test_partition_advances_its_next_offset_from_an_entry_header_without_the_payload() -> None:
    """A scan of headers is enough to replay a log."""
    entry = LogBuilder().data(3, producer=(1, 0, 0))
    machine = PartitionMachine()
    machine.apply(dataclasses.replace(entry, payload=b""))
    assert machine.next_offset == 3


@pytest.mark.quick
def test_trim_advances_the_log_start_but_not_past_the_committed_end() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(10))
    starts = []
    for wanted in (4, 2, 0, 7, 11):
        machine.apply(log.command(commands.TrimCommand(Offset(wanted))))
        starts.append(machine.log_start_offset)
    assert starts == [4, 4, 4, 7, 10]
    assert machine.next_offset == 10


def test_raft_log_start_never_moves_back_or_beyond_the_index_of_the_entry_that_trims_the_log() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(10))
    assert machine.raft_start == 1
    starts = []
    for wanted in (2, 0, 1, 4, 99):
        machine.apply(log.command(commands.TrimCommand(Offset(0), LogIndex(wanted))))
        starts.append(machine.raft_start)
    assert starts == [2, 2, 2, 4, 6]
    restored = PartitionMachine()
    restored.restore((kind, key, value or b"") for kind, key, value in machine.take_changed_rows())
    assert (restored.raft_start, restored.log_start_offset) == (6, 0)


@pytest.mark.quick
def test_noop_log_entry_advances_partition_time_and_expires_idle_producers() -> None:
    log = LogBuilder()
    machine = PartitionMachine(EXPIRY_MS)
    machine.apply(log.data(1, producer=(1, 0, 0)))
    machine.apply(log.command(commands.TickCommand(), elapsed=EXPIRY_MS - 1))
    assert len(machine.producers) == 1
    assert machine.producers.get(ProducerId(1), EXPIRY_MS - 1) is not None
    assert machine.producers.get(ProducerId(1), EXPIRY_MS) is None
    machine.take_changed_rows()
    machine.apply(log.entry(EntryKind.NOOP, elapsed=1))
    assert len(machine.producers) == 0
    applied, gone = machine.take_changed_rows()
    assert applied[0] is StateKind.APPLIED
    assert gone == (StateKind.PRODUCER, (1).to_bytes(8, "big"), None)
    # Its id may start over.
    machine.apply(log.data(1, producer=(1, 0, 0)))


def test_expired_producer_can_restart_at_sequence_zero() -> None:
    log = LogBuilder()
    machine = PartitionMachine(EXPIRY_MS)
    machine.apply(log.data(2, producer=(1, 5, 0)))
    machine.apply(log.data(2, producer=(1, 0, 0), elapsed=EXPIRY_MS))
    ((_, state),) = machine.producers
    assert (state.epoch, state.log_tick, len(state.batches)) == (0, EXPIRY_MS, 1)
    kinds = [(kind, value is None) for kind, _, value in machine.take_changed_rows()]
    assert kinds == [(StateKind.APPLIED, False), (StateKind.PRODUCER, False)]


def test_partition_state_changes_are_handed_to_storage_only_once_and_sorted_by_key() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    for producer in (300, 2, 1):
        machine.apply(log.data(1, producer=(producer, 0, 0)))
    keys = [(kind, key) for kind, key, _ in machine.take_changed_rows()]
    assert keys == [
        (StateKind.APPLIED, b""),
        *((StateKind.PRODUCER, producer.to_bytes(8, "big")) for producer in (1, 2, 300)),
    ]
    assert machine.take_changed_rows() == []
    machine.apply(log.data(1))
    ((kind, _, value),) = machine.take_changed_rows()
    assert kind is StateKind.APPLIED
    assert value is not None
    row = storage_pb2.AppliedRow.FromString(value)
    assert (row.applied_index, row.next_offset, row.wall_ms) == (4, 4, 1_700_000_000_000)


entry_steps = st.one_of(
    st.tuples(st.just("data"), st.integers(1, 3), st.integers(0, 20), st.integers(0, 3), st.integers(0, 1)),
    st.tuples(st.just("named"), st.integers(1, 3), st.integers(0, 20), st.sampled_from("abcdef")),
    st.tuples(st.just("window"), st.integers(1, 4), st.integers(1, 60)),
    st.tuples(st.just("trim"), st.integers(0, 60)),
    st.tuples(st.just("tick"), st.integers(0, 60)),
    st.tuples(st.just("noop")),
)


def build_log(steps: list[tuple[Any, ...]]) -> list[LogEntry]:
    """The log of a leader that asks its table before it proposes."""
    log = LogBuilder()
    leader = PartitionMachine(EXPIRY_MS)
    entries = []
    for step in steps:
        match step:
            case ("data", count, elapsed, producer, epoch):
                entry = propose(log, leader, count, elapsed, producer, epoch)
                if entry is None:
                    continue
            case ("named", count, elapsed, message_id):
                known = leader.message_ids.get(message_id)
                count = count if known is None else known.count
                entry = log.data(count, elapsed=elapsed, message_id=message_id)
                if leader.message_ids.find(_read_batch(entry), entry.log_tick) is not None:
                    log.take_back(entry, elapsed)
                    continue
            case ("window", count, age_ms):
                entry = log.command(commands.DeduplicationWindowCommand(Window(count, age_ms)))
            case ("trim", offset):
                entry = log.command(commands.TrimCommand(Offset(offset)))
            case ("tick", elapsed):
                entry = log.command(commands.TickCommand(), elapsed)
            case _:
                entry = log.entry(EntryKind.NOOP)
        leader.apply(entry)
        entries.append(entry)
    return entries


def propose(
    log: LogBuilder, leader: PartitionMachine, count: int, elapsed: int, producer: int, epoch: int
) -> LogEntry | None:
    tick = log.tick + elapsed
    state = leader.producers.get(ProducerId(producer), tick)
    known = state is not None and producer > 0
    epoch = max(epoch, state.epoch) if state is not None else epoch * (producer > 0)
    sequence = state.batches[-1].next_sequence if state is not None and known and state.epoch == epoch else 0
    batch = make_batch(
        [types_pb2.Record(value=b"v")] * count, producer_id=producer, producer_epoch=epoch, first_sequence=sequence
    )
    try:
        assert leader.producers.decide(check_batch(batch, max_batch_bytes=2**20), tick) == APPEND
    except RaftmqError:
        return None
    return log.data(count, elapsed=elapsed, producer=(producer, epoch, sequence))


positions = st.sets(st.integers(1, 40))


@settings(max_examples=150)
@given(st.lists(entry_steps, min_size=1, max_size=40), positions, positions)
def test_partition_restored_at_any_point_equals_a_full_replay(
    steps: list[tuple[Any, ...]], writes: set[int], crashes: set[int]
) -> None:
    entries = build_log(steps)
    straight = PartitionMachine(EXPIRY_MS)
    restarted = PartitionMachine(EXPIRY_MS)
    for entry in entries:
        straight.apply(entry)
    disk: dict[tuple[StateKind, bytes], bytes] = {}
    while restarted.applied_index < len(entries):
        restarted.apply(entries[restarted.applied_index])
        index = restarted.applied_index
        if index in writes:
            write(disk, restarted)
        if index in crashes:
            crashes = crashes - {index}
            restarted = PartitionMachine(EXPIRY_MS)
            restarted.restore((kind, key, value) for (kind, key), value in disk.items())
    assert state_of(restarted) == state_of(straight)
    installed = PartitionMachine(EXPIRY_MS)
    installed.restore(restarted.all_rows())
    assert state_of(installed) == state_of(straight)
    write(disk, restarted)
    at_once: dict[tuple[StateKind, bytes], bytes] = {}
    write(at_once, straight)
    assert disk == at_once


def write(disk: dict[tuple[StateKind, bytes], bytes], machine: PartitionMachine) -> None:
    for kind, key, value in machine.take_changed_rows():
        if value is None:
            disk.pop((kind, key), None)
        else:
            disk[kind, key] = value


def test_partition_restored_from_storage_has_the_same_state_and_no_pending_writes() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    restarted = PartitionMachine()
    machine.apply(log.data(1, producer=(1, 0, 0)))
    restarted.restore((kind, key, value) for kind, key, value in machine.take_changed_rows() if value is not None)
    assert state_of(restarted) == state_of(machine)
    assert restarted.take_changed_rows() == []


def test_applying_a_partition_log_entry_twice_or_after_a_gap_fails_an_assertion() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    entry = log.data()
    machine.apply(entry)
    with pytest.raises(AssertionError):
        machine.apply(entry)
    log.data()
    with pytest.raises(AssertionError):
        machine.apply(log.data())


def header(**fields: Any) -> bytes:
    return types_pb2.BatchHeader(count=1, **fields).SerializeToString()


@pytest.mark.parametrize(
    ("kind", "overrides", "reason"),
    [
        (EntryKind.NOOP, {"base_offset": 6}, "begins at offset 6, but the partition's next offset is 5"),
        (EntryKind.NOOP, {"base_offset": 4}, "begins at offset 4, but the partition's next offset is 5"),
        (EntryKind.NOOP, {"log_tick": 9}, "has a timestamp earlier than"),
        (EntryKind.NOOP, {"wall_ms": 5}, "has a timestamp earlier than"),
        (EntryKind.NOOP, {"count": 1}, "is a NOOP entry with 1 records"),
        (EntryKind.DATA, {"count": 0}, "is a DATA entry with 0 records"),
        (EntryKind.DATA, {"version": BATCH_VERSION + 2}, "batch of version 3"),
        (EntryKind.DATA, {"inline": b"\xff"}, "whose header cannot be read"),
        (EntryKind.DATA, {"inline": header()}, "its batch header says 1 with 0x00000000"),
        (EntryKind.DATA, {"inline": header(crc32c=7), "payload_crc": 7, "count": 2}, "has 2 records"),
        (EntryKind.COMMAND, {"inline": b""}, "holds an empty command"),
        (
            EntryKind.COMMAND,
            {"inline": b"\x0a\x00", "version": 2},
            "holds a TickCommand that is wrongly marked as command version 2",
        ),
        (EntryKind.COMMAND, {"inline": b"\x0a\x00", "version": 99}, "holds a command of version 99"),
        (EntryKind.COMMAND, {"inline": b"\x52\x02\x0a\x00", "version": 2}, "holds an empty queue operation"),
        (EntryKind.COMMAND, {"inline": b"\x52\x06\x0a\x04\x08\x05\x5a\x00"}, "holds a Queue"),
    ],
)
def test_applying_an_invalid_log_entry_raises_and_leaves_the_partition_unchanged(
    kind: EntryKind, overrides: dict[str, Any], reason: str
) -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(5, elapsed=10, producer=(1, 0, 0)))
    before = state_of(machine)
    machine.take_changed_rows()
    entry = log.data(1, **overrides) if kind is EntryKind.DATA else log.entry(kind, **overrides)
    with pytest.raises(PoisonEntry, match=f"entry 2 of term 2 .*{reason}"):
        machine.apply(entry)
    assert state_of(machine) == before
    assert machine.take_changed_rows() == []


@pytest.mark.quick
@pytest.mark.parametrize(
    ("producer", "reason"),
    [
        ((1, 3, 0), "holds a duplicate batch"),
        ((1, 3, 6), "the leader should have rejected: OUT_OF_ORDER_SEQUENCE:"),
        ((1, 2, 5), "the leader should have rejected: PRODUCER_FENCED:"),
        ((1, 4, 5), "the leader should have rejected: OUT_OF_ORDER_SEQUENCE:"),
        ((1, 3, 4), "the leader should have rejected: INVALID_ARGUMENT:"),
        ((2, 0, 1), "the leader should have rejected: UNKNOWN_PRODUCER:"),
    ],
)
def test_applying_a_duplicate_fenced_or_out_of_order_batch_raises_and_changes_nothing(
    producer: tuple[int, int, int], reason
) -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(5, producer=(1, 3, 0)))
    before = state_of(machine)
    count = 5 if producer[2] == 0 else 1
    with pytest.raises(PoisonEntry, match=reason):
        machine.apply(log.data(count, producer=producer))
    assert state_of(machine) == before


def test_deduplication_ids_are_stored_in_log_order_and_deleted_when_the_window_shrinks() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    for message_id in "ba":
        machine.apply(log.data(2, message_id=message_id))
    keys = [(kind, key) for kind, key, _ in machine.take_changed_rows()]
    assert keys == [
        (StateKind.APPLIED, b""),
        *((StateKind.MESSAGE_ID, number.to_bytes(8, "big")) for number in (0, 1)),
    ]
    machine.apply(log.command(commands.DeduplicationWindowCommand(Window(1, 1000)), elapsed=5))
    gone = [(kind, key, value) for kind, key, value in machine.take_changed_rows() if kind is StateKind.MESSAGE_ID]
    assert gone == [(StateKind.MESSAGE_ID, bytes(8), None)]
    assert [batch.message_id for batch in machine.message_ids] == ["a"]


def test_applying_a_log_entry_with_a_duplicate_message_id_raises_unless_the_id_expired() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(1, message_id="a"))
    before = state_of(machine)
    again = log.data(1, message_id="a")
    with pytest.raises(PoisonEntry, match="holds a duplicate batch"):
        machine.apply(again)
    log.take_back(again, 0)
    other = log.data(2, message_id="a")
    with pytest.raises(PoisonEntry, match="the leader should have rejected: INVALID_ARGUMENT:"):
        machine.apply(other)
    log.take_back(other, 0)
    assert state_of(machine) == before
    machine.apply(log.data(1, message_id="a", elapsed=DEFAULT_WINDOW.age_ms))
    [batch] = machine.message_ids
    assert (batch.number, batch.base_offset) == (1, 1)


def test_restoring_a_partition_from_incomplete_or_malformed_stored_state_raises_corrupt_state() -> None:
    log = LogBuilder()
    machine = PartitionMachine()
    machine.apply(log.data(1, producer=(1, 0, 0)))
    (_, key, applied), (_, producer_key, producer) = machine.take_changed_rows()
    assert applied is not None
    assert producer is not None
    with pytest.raises(CorruptState):
        PartitionMachine().restore([(StateKind.PRODUCER, producer_key, producer)])
    with pytest.raises(CorruptState):
        PartitionMachine().restore([(StateKind.APPLIED, b"x", applied)])
    with pytest.raises(AssertionError, match="restore comes before the first entry"):
        machine.restore([(StateKind.APPLIED, key, applied)])
