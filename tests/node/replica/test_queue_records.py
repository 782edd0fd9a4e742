"""Records as queues see them. Nothing of a batch's content is checked on its way into the log, so whatever a client
wrote there must neither stop a queue nor get into an entry that replicas refuse."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import LogIndex, Offset, QueueId, Term, WallMs
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import Enqueue, QueueCommand
from raftmq.core.records.batch import PRIORITY_MAX, TIMESTAMP_MAX_MS, make_batch
from raftmq.errors import DataLoss, NotLeader, OffsetOutOfRange, RaftmqError
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.replica.queues.record_cache import (
    IDLE_S,
    READ_BYTES,
    RECORD_BYTES,
    Held,
    RecordCache,
    Records,
    delivery_options,
    enqueue_op,
    pack_held,
    unpack_held,
)
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.clock import LoopClock
from tests.support.replica.queue_records import compressed, garbage

MIB = 1024 * 1024
MOST = 16 * MIB
SMALLEST, LARGEST = -(2**63), 2**63 - 1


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
def test_whatever_a_record_says_replicas_take_its_introduction(record: types_pb2.Record) -> None:
    special = delivery_options(Offset(0), record)
    introduction = Enqueue(QueueId(1), Offset(0), Offset(1), options=() if special is None else (special,))
    command = QueueCommand((introduction,))
    assert commands.decode(commands.encode(command), commands.version_of(command)) == command
    if special is not None:
        assert special.priority <= PRIORITY_MAX
        assert 0 <= special.deliver_at_ms <= TIMESTAMP_MAX_MS
        assert 0 <= special.expires_at_ms <= TIMESTAMP_MAX_MS


async def test_a_batch_that_cannot_be_read_has_records_all_the_same() -> None:
    readable = make_batch([types_pb2.Record(value=b"good")])
    log = [row(0, garbage(3)), row(3, readable)]

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [each for each in log if each.base_offset + each.count > offset]

    held: dict[int, bytes] = {}
    records = Records(read, held_in(held), RecordCache())
    broken = await records.at(Offset(1))
    assert broken is not None
    assert (broken.base_offset, broken.next_offset, broken.is_readable) == (0, 3, False)
    good = await records.at(Offset(3))
    assert good is not None
    assert good.is_readable
    assert good.records[0].value == b"good"
    for batch, offset in ((broken, Offset(2)), (good, Offset(3))):
        kept = unpack_held(offset, pack_held(batch, offset))
        place = offset - batch.base_offset
        assert kept == replace(batch, base_offset=offset, records=[batch.records[place]], size=kept.size)


@pytest.mark.parametrize(
    "sizes", [[MOST // MIB + 4, 0], [1, MOST // MIB + 4, 1], [6] * 5], ids=["first", "ahead", "many"]
)
async def test_what_is_asked_for_is_there_however_large_a_backlog_is_once_it_is_decoded(sizes: list[int]) -> None:
    """What lies ahead in the same read once pushed it out, and nobody got past it."""
    log: list[BatchRow] = []
    for size in sizes:
        batch = compressed(size) if size else make_batch([types_pb2.Record(value=b"small")])
        log.append(row(log[-1].base_offset + log[-1].count if log else 0, batch))

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [each for each in log if each.base_offset + each.count > offset]

    cache = RecordCache(MOST)
    records = Records(read, held_in({}), cache)
    for each in log:
        found = await records.at(each.base_offset)
        assert found is not None
        assert (found.base_offset, len(found.records), found.is_readable) == (each.base_offset, each.count, True)
        assert records.known(Offset(each.base_offset + each.count - 1)) is found, "it is in memory for whoever is next"
        assert cache.total <= max(MOST, found.memory)


async def test_partitions_share_what_may_be_in_memory_and_nobody_keeps_what_is_not_used() -> None:
    """Each partition that was led had 16 MiB of its own, before they were decoded, for as long as it was led."""
    batch = make_batch([types_pb2.Record(value=b"x")] * 100)

    async def read(offset: Offset, _: int) -> list[BatchRow]:
        return [row(offset, batch)]

    clock, cache = LoopClock(), RecordCache(40_000)
    first, second = Records(read, held_in({}), cache), Records(read, held_in({}), cache)
    one = await first.at(Offset(0))
    assert one is not None
    assert 25_000 < one.memory < 40_000, "decoded, small records take much more than in the log"
    await second.at(Offset(0))
    assert first.known(Offset(0)) is None
    assert second.known(Offset(0)) is not None
    cache.shrink(cache.total - 1)
    assert second.known(Offset(0)) is None
    await second.at(Offset(0))
    clock.advance(IDLE_S + 1)
    cache.expire()
    assert second.known(Offset(0)) is None
    assert cache.total == 0


async def test_what_is_put_aside_and_trimmed_while_it_is_read_is_there_all_the_same() -> None:
    """It was left out of what a worker got, and came back as a failure when its lease was over."""
    batch = make_batch([types_pb2.Record(value=b"x")])
    held: dict[int, bytes] = {}

    async def whole(_: Offset, __: int) -> list[BatchRow]:
        return [row(0, batch)]

    async def trimmed(_: Offset, __: int) -> list[BatchRow]:
        found = await Records(whole, held_in({}), RecordCache()).at(Offset(0))
        assert found is not None
        held[0] = pack_held(found, Offset(0))
        raise OffsetOutOfRange("the log begins later")

    found = await Records(trimmed, held_in(held), RecordCache()).at(Offset(0))
    assert found is not None
    assert found.records[0].value == b"x"
    with pytest.raises(OffsetOutOfRange):
        await Records(trimmed, held_in({}), RecordCache()).at(Offset(0))


async def test_what_keeps_one_record_from_being_read_is_told_and_what_keeps_all_is_raised() -> None:
    failure: RaftmqError = DataLoss("a checksum")

    async def read(_: Offset, __: int) -> list[BatchRow]:
        raise failure

    records = Records(read, held_in({}), RecordCache())
    assert await records.attempt(Offset(0)) is failure
    failure = NotLeader("somebody else does")
    with pytest.raises(NotLeader):
        await records.attempt(Offset(0))


async def test_behind_a_record_that_is_held_comes_the_rest_of_its_batch() -> None:
    """Another group has it open, and the log is about to be trimmed: the batch that it is from can be read still. One
    hash too many, and every replica would refuse the entry."""
    batch = make_batch([types_pb2.Record(key=b"%d" % number, value=b"x", priority=1) for number in range(4)])

    async def read(_: Offset, __: int) -> list[BatchRow]:
        return [row(0, batch)]

    held: dict[int, bytes] = {}
    records = Records(read, held_in(held), RecordCache())
    whole = await Records(read, held_in({}), RecordCache()).at(Offset(0))
    assert whole is not None
    held[1] = pack_held(whole, Offset(1))
    found = [await records.at(Offset(1)), await records.at(Offset(2))]
    ordered = QueueSettings(ordered_by_key=True, fair_by="key")
    introduction = enqueue_op(QueueId(1), ordered, Offset(1), [one for one in found if one is not None])
    assert (introduction.first, introduction.next) == (1, 4)
    assert len(introduction.keys) == len(introduction.lanes) == 3
    assert [special.offset for special in introduction.options] == [1, 2, 3]
    command = QueueCommand((introduction,))
    taken = commands.decode(commands.encode(command), commands.version_of(command))
    assert isinstance(taken, QueueCommand)
    assert [list(taken.ops[0].keys)] == [introduction.keys]  # type: ignore[union-attr]


async def test_who_wants_a_record_here_and_there_does_not_have_a_mebibyte_decoded_for_each() -> None:
    """Ten milliseconds and more for each: whoever looked at a thousand dead letters was told that the time was over."""
    batch = make_batch([types_pb2.Record(value=b"x" * 100)] * 10)
    asked: list[int] = []

    async def read(offset: Offset, max_bytes: int) -> list[BatchRow]:
        asked.append(max_bytes)
        first = offset - offset % 10
        return [row(first + 10 * number, batch) for number in range(max(1, max_bytes // len(batch.records)))]

    cache = RecordCache()
    records = Records(read, held_in({}), cache)
    for offset in range(0, 1_000_000, 100_000):
        assert await records.at(Offset(offset + 5)) is not None
    assert asked == [1] * 10
    assert cache.total < 100 * (len(batch.records) + RECORD_BYTES)
    for offset in range(10, 5_000, 50):
        assert await records.at(Offset(offset)) is not None
    assert asked[10:] == [READ_BYTES], "who goes on, or nearly, has what follows read at once"
