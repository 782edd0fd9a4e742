"""The record cache of queues. A batch's content is not validated on append, so no content may stop a queue or produce
an entry that replicas reject."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import LogIndex, Offset, QueueId, Term, WallMs
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import Enqueue, QueueCommand
from raftmq.core.records.batch import PRIORITY_MAX, TIMESTAMP_MAX_MS, make_batch
from raftmq.errors import DataLoss, NotLeader, OffsetOutOfRange, RaftmqError
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.queues.record_cache import (
    IDLE_S,
    READ_BYTES,
    RECORD_BYTES,
    Held,
    RecordCache,
    Records,
    decode_held_record,
    delivery_options,
    encode_held_record,
    enqueue_op,
)
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.clock import LoopClock
from tests.support.replica.queue_records import compressed, garbage

MIB = 1024 * 1024
MOST = 16 * MIB
SMALLEST = -(2**63)
LARGEST = 2**63 - 1


def held_in(held: dict[int, bytes]) -> Held:
    async def get(offset: Offset) -> bytes | None:
        return held.get(offset)

    return get


def row(base: int, batch: types_pb2.RecordBatch) -> BatchRow:
    header = batch.header.SerializeToString()
    return BatchRow(Offset(base), batch.header.count, LogIndex(base + 1), Term(1), WallMs(7), header, batch.records)


@pytest.mark.parametrize(
    "record",
    [
        types_pb2.Record(priority=200),
        types_pb2.Record(priority=2**32 - 1, deliver_at_ms=LARGEST, expires_at_ms=LARGEST),
        types_pb2.Record(deliver_at_ms=-1),
        types_pb2.Record(deliver_at_ms=SMALLEST, expires_at_ms=SMALLEST),
    ],
)
def test_out_of_range_priority_delivery_time_and_expiry_are_clamped_when_enqueued(record: types_pb2.Record) -> None:
    special = delivery_options(Offset(0), record)
    introduction = Enqueue(QueueId(1), Offset(0), Offset(1), options=() if special is None else (special,))
    command = QueueCommand((introduction,))
    assert commands.decode(commands.encode(command), commands.required_entry_version(command)) == command
    if special is not None:
        assert special.priority <= PRIORITY_MAX
        assert 0 <= special.deliver_at_ms <= TIMESTAMP_MAX_MS
        assert 0 <= special.expires_at_ms <= TIMESTAMP_MAX_MS


async def test_undecodable_batch_yields_unreadable_placeholder_records() -> None:
    readable = make_batch([types_pb2.Record(value=b"good")])
    log = [row(0, garbage(3)), row(3, readable)]

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [each for each in log if each.base_offset + each.count > offset]

    held: dict[int, bytes] = {}
    records = Records(read, held_in(held), RecordCache())
    broken = await records.batch_at(Offset(1))
    assert broken is not None
    assert (broken.base_offset, broken.next_offset, broken.is_readable) == (0, 3, False)
    good = await records.batch_at(Offset(3))
    assert good is not None
    assert good.is_readable
    assert good.records[0].value == b"good"
    for batch, offset in ((broken, Offset(2)), (good, Offset(3))):
        kept = decode_held_record(offset, encode_held_record(batch, offset))
        place = offset - batch.base_offset
        assert kept == replace(batch, base_offset=offset, records=[batch.records[place]], size=kept.size)


@pytest.mark.parametrize(
    "sizes", [[MOST // MIB + 4, 0], [1, MOST // MIB + 4, 1], [6] * 5], ids=["first", "ahead", "many"]
)
async def test_record_cache_keeps_the_requested_batch_when_read_ahead_overflows(sizes: list[int]) -> None:
    """If later batches of the same read evicted it, the queue would never get past it."""
    log: list[BatchRow] = []
    for size in sizes:
        batch = compressed(size) if size else make_batch([types_pb2.Record(value=b"small")])
        log.append(row(log[-1].base_offset + log[-1].count if log else 0, batch))

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [each for each in log if each.base_offset + each.count > offset]

    cache = RecordCache(MOST)
    records = Records(read, held_in({}), cache)
    for each in log:
        found = await records.batch_at(each.base_offset)
        assert found is not None
        assert (found.base_offset, len(found.records), found.is_readable) == (each.base_offset, each.count, True)
        assert records.cached_batch(Offset(each.base_offset + each.count - 1)) is found, (
            "it is in memory for whoever is next"
        )
        assert cache.total <= max(MOST, found.memory)


async def test_record_cache_is_shared_by_partitions_and_expires_idle_batches() -> None:
    """The limit applies to the whole node and to the decoded size, not to each led partition."""
    batch = make_batch([types_pb2.Record(value=b"x")] * 100)

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [row(offset, batch)]

    clock = LoopClock()
    cache = RecordCache(40_000)
    first = Records(read, held_in({}), cache)
    second = Records(read, held_in({}), cache)
    one = await first.batch_at(Offset(0))
    assert one is not None
    assert 25_000 < one.memory < 40_000, "decoded, small records take much more than in the log"
    await second.batch_at(Offset(0))
    assert first.cached_batch(Offset(0)) is None
    assert second.cached_batch(Offset(0)) is not None
    cache.shrink(cache.total - 1)
    assert second.cached_batch(Offset(0)) is None
    await second.batch_at(Offset(0))
    clock.advance(IDLE_S + 1)
    cache.expire()
    assert second.cached_batch(Offset(0)) is None
    assert cache.total == 0


async def test_queue_read_falls_back_to_a_messages_saved_copy_if_retention_trims_the_log_mid_read() -> None:
    """Otherwise the worker would not get it, and the expiry of its lease would count as a failure."""
    batch = make_batch([types_pb2.Record(value=b"x")])
    held: dict[int, bytes] = {}

    async def whole(_: Offset, __: int) -> list[BatchRow]:
        return [row(0, batch)]

    async def trimmed(_: Offset, __: int) -> list[BatchRow]:
        found = await Records(whole, held_in({}), RecordCache()).batch_at(Offset(0))
        assert found is not None
        held[0] = encode_held_record(found, Offset(0))
        raise OffsetOutOfRange("the log begins later")

    found = await Records(trimmed, held_in(held), RecordCache()).batch_at(Offset(0))
    assert found is not None
    assert found.records[0].value == b"x"
    with pytest.raises(OffsetOutOfRange):
        await Records(trimmed, held_in({}), RecordCache()).batch_at(Offset(0))


async def test_queue_record_read_returns_data_loss_errors_as_values_but_raises_not_leader_errors() -> None:
    failure: RaftmqError = DataLoss("a checksum")

    async def read(_: Offset, __: int) -> list[BatchRow]:
        raise failure

    records = Records(read, held_in({}), RecordCache())
    assert await records.try_batch_at(Offset(0)) is failure
    failure = NotLeader("somebody else does")
    with pytest.raises(NotLeader):
        await records.try_batch_at(Offset(0))


async def test_message_that_is_both_in_the_log_and_in_a_copy_saved_from_retention_is_enqueued_only_once() -> None:
    """Another group still needs the held record, and its batch is still readable because the log is not trimmed yet.
    With one key hash too many, every replica would reject the entry."""
    batch = make_batch([types_pb2.Record(key=b"%d" % number, value=b"x", priority=1) for number in range(4)])

    async def read(_: Offset, __: int) -> list[BatchRow]:
        return [row(0, batch)]

    held: dict[int, bytes] = {}
    records = Records(read, held_in(held), RecordCache())
    whole = await Records(read, held_in({}), RecordCache()).batch_at(Offset(0))
    assert whole is not None
    held[1] = encode_held_record(whole, Offset(1))
    found = [await records.batch_at(Offset(1)), await records.batch_at(Offset(2))]
    ordered = QueueSettings(ordered_by_key=True, fair_by="key")
    introduction = enqueue_op(QueueId(1), ordered, Offset(1), [one for one in found if one is not None])
    assert (introduction.first, introduction.next) == (1, 4)
    assert len(introduction.keys) == len(introduction.lanes) == 3
    assert [special.offset for special in introduction.options] == [1, 2, 3]
    command = QueueCommand((introduction,))
    taken = commands.decode(commands.encode(command), commands.required_entry_version(command))
    assert isinstance(taken, QueueCommand)
    assert [list(taken.ops[0].keys)] == [introduction.keys]  # type: ignore[union-attr]


async def test_record_cache_reads_ahead_only_on_sequential_access() -> None:
    """Decoding 1 MiB per record takes 10 ms or more, so a peek at a thousand dead letters would time out."""
    batch = make_batch([types_pb2.Record(value=b"x" * 100)] * 10)
    asked: list[int] = []

    async def read(offset: Offset, max_bytes: int) -> list[BatchRow]:
        asked.append(max_bytes)
        first = offset - offset % 10
        return [row(first + 10 * number, batch) for number in range(max(1, max_bytes // len(batch.records)))]

    cache = RecordCache()
    records = Records(read, held_in({}), cache)
    for offset in range(0, 1_000_000, 100_000):
        assert await records.batch_at(Offset(offset + 5)) is not None
    assert asked == [1] * 10
    assert cache.total < 100 * (len(batch.records) + RECORD_BYTES)
    for offset in range(10, 5_000, 50):
        assert await records.batch_at(Offset(offset)) is not None
    assert asked[10:] == [READ_BYTES], "who goes on, or nearly, has what follows read at once"
