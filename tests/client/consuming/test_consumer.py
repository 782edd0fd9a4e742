"""Tests that the consumer delivers each record once and in order across leader changes, and raises unrecoverable
errors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import grpc
import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, NewRecord
from raftmq.client.consuming import fetcher
from raftmq.core.records.batch import make_batch
from raftmq.core.records.log_entry import crc32c
from raftmq.v1 import types_pb2
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault, Partition
from tests.support.client.consumer import fill, take

pytestmark = pytest.mark.extended


def fill_each_second(cluster: Cluster, partitions: list[Partition]) -> Callable[[float], datetime]:
    """Append a batch after 1, 2 and 3 seconds. Return a function that converts such seconds to a time."""
    began = datetime.fromtimestamp(cluster.time_ms / 1000, UTC)
    for _ in range(3):
        cluster.pass_time(1)
        for partition in partitions:
            fill(partition, 1)
    return lambda seconds: began + timedelta(seconds=seconds)


def edit_batch(cluster: Cluster, offset: int, edit: Callable[[types_pb2.StoredBatch], object]) -> None:
    """Change the batch at `offset` in every Fetch response."""
    cluster.edits["Fetch"] = lambda found: [edit(batch) for batch in found.batches if batch.base_offset == offset]


async def test_consumer_returns_records_as_they_were_produced(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    sent = [
        NewRecord(b"v", key=b"k", headers=[("h", b"1"), ("h", b"2")], timestamp_ms=5),
        NewRecord(None, key=b""),
        NewRecord(b""),
    ]
    async with client.producer("t") as producer:
        await producer.send_batch(sent, partition=0)
    async with client.consumer("t", start="earliest", until="high_watermark") as consumer:
        read = [record async for record in consumer]
    assert [(r.value, r.key, r.headers, r.timestamp_ms) for r in read] == [
        (b"v", b"k", (("h", b"1"), ("h", b"2")), 5),
        (None, b"", (), None),
        (b"", None, (), None),
    ]
    assert [(r.topic, r.partition, r.offset, r.leader_epoch) for r in read] == [("t", 0, i, 1) for i in range(3)]
    assert read[0].append_time_ms == cluster.topics["t"][0].batches[0].append_time_ms


async def test_consumer_stops_at_a_given_time_or_offset(cluster: Cluster, client: Client) -> None:
    at = fill_each_second(cluster, cluster.create("t"))
    for until, end in ((at(2.5), 6), (at(9), 9), (4, 4), ({0: 5}, 5)):
        async with client.consumer("t", start="earliest", until=until) as consumer:
            assert [record.value async for record in consumer] == [b"%d" % offset for offset in range(end)]


@pytest.mark.parametrize("wrong", [1.5, timedelta(hours=-1), "noon", datetime(2026, 1, 1)])
@pytest.mark.parametrize("field", ["start", "until"])
def test_consumer_rejects_an_invalid_start_or_until_position(field: str, wrong: Any) -> None:
    with pytest.raises(errors.InvalidArgument, match="time zone") as caught:
        raftmq.connect("127.0.0.1:1").consumer("t", **{"start": 0, field: wrong})
    assert caught.value.field == field


async def test_consumer_starts_at_a_given_time(cluster: Cluster, client: Client) -> None:
    time = fill_each_second(cluster, cluster.create("t", partitions=2))(1.5)
    bounds = await client.list_offsets("t", appended_at=time.astimezone(timezone(timedelta(hours=5))))
    assert [bound.offset_appended_at for bound in bounds] == [3, 3]
    async with client.consumer("t", start=time, until="high_watermark") as consumer:
        read = [(record.partition, record.offset) async for record in consumer]
    assert sorted(read) == [(p, o) for p in (0, 1) for o in range(3, 9)]
    async with client.consumer("t", start=datetime(2100, 1, 1, tzinfo=UTC), until="high_watermark") as consumer:
        assert [record async for record in consumer] == []


async def test_start_time_without_a_time_zone_is_rejected(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    with pytest.raises(errors.InvalidArgument) as caught:
        client.consumer("t", start=datetime(2026, 1, 1))
    assert caught.value.field == "start"
    with pytest.raises(errors.InvalidArgument) as caught:
        await client.list_offsets("t", appended_at=datetime(2026, 1, 1))
    assert caught.value.field == "appended_at"


async def test_malformed_batch_is_skipped_and_reported(
    cluster: Cluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = cluster.create("t")
    values = fill(partition, 4)
    bomb = make_batch([types_pb2.Record(value=bytes(10_000))] * 3, codec=types_pb2.CODEC_ZSTD)
    bomb.records = bomb.records[:-4] + bytes(4)
    bomb.header.crc32c = crc32c(bomb.records)
    edit_batch(
        cluster, 6, lambda batch: batch.MergeFrom(types_pb2.StoredBatch(header=bomb.header, records=bomb.records))
    )
    async with client.consumer("t", start="earliest") as consumer:
        assert await take(consumer, 9) == values[:6] + values[9:]
    assert "t/0: skipping the malformed records at offsets 6 to 8" in caplog.text


async def test_prefetch_limit_counts_decompressed_bytes(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    for _ in range(50):
        partition.append(make_batch([types_pb2.Record(value=bytes(100_000))], codec=types_pb2.CODEC_ZSTD))
    async with client.consumer("t", start="earliest", prefetch_bytes=200_000) as consumer:
        await anext(consumer)
        assert sum(batch.count for batch in consumer._fetchers[0]._ready) <= 2
        assert len(await take(consumer, 49)) == 49


async def test_consumer_interleaves_partitions_and_keeps_each_in_order(cluster: Cluster, client: Client) -> None:
    topic = cluster.create("t", partitions=3)
    everything = [fill(partition, batches=5) for partition in topic]
    async with client.consumer("t", start="earliest", until="high_watermark", max_bytes=1) as consumer:
        read = [record async for record in consumer]
    for number, values in enumerate(everything):
        assert [record.value for record in read if record.partition == number] == values
    assert {record.partition for record in read[:9]} == {0, 1, 2}


async def test_consuming_by_batch_yields_every_record_in_order(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    everything = fill(partition, batches=4)
    async with client.consumer("t", start="earliest", until="high_watermark") as consumer:
        batches = [batch async for batch in consumer.batches()]
        assert consumer.position(0) == 12
    assert [record.value for batch in batches for record in batch.records] == everything
    assert all(batch.next_offset == batch.records[-1].offset + 1 for batch in batches)
    assert {batch.high_watermark for batch in batches} == {12}


@pytest.mark.quick
@pytest.mark.parametrize(
    "start, first", [("earliest", 0), ("latest", 12), (4, 4), ({0: 7}, 7)], ids=["earliest", "latest", "4", "map"]
)
async def test_consumer_starts_at_earliest_latest_or_a_given_offset(
    cluster: Cluster, client: Client, start: Any, first: int
) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=4)
    async with client.consumer("t", start=start) as consumer:
        assert consumer.position(0) == first
        fill(partition, batches=1)
        assert (await anext(consumer)).offset == first
        assert consumer.position(0) == first + 1


async def test_consumer_stops_at_the_initial_high_watermark_or_a_given_offset(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=2)
    async with client.consumer("t", start=1, until="high_watermark") as consumer:
        fill(partition, batches=2)
        assert [record.offset async for record in consumer] == [1, 2, 3, 4, 5]
    async with client.consumer("t", start=1, until={0: 5}) as consumer:
        assert [record.offset async for record in consumer] == [1, 2, 3, 4]
    async with client.consumer("t", start="latest", until="high_watermark") as consumer:
        assert [record async for record in consumer] == []


async def test_consumer_long_poll_returns_a_newly_appended_record(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.consumer("t", start="latest", max_wait_ms=60_000) as consumer:
        waiting = asyncio.ensure_future(anext(consumer))
        await cluster.called("Fetch", 1)
        fill(partition, batches=1)
        assert (await waiting).offset == 0


async def test_one_of_a_clients_idle_consumers_on_a_node_long_polls_for_4_seconds_and_the_rest_for_30(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    (partition,) = cluster.create("t")
    monkeypatch.setattr(fetcher, "BUSY_WAIT_MS", 1)
    waits_ms: list[int] = []
    to_partition = client._router.to_partition

    def noting(topic: str, number: int, method: Any, request: Any, **options: Any) -> Any:
        if hasattr(request, "max_wait"):
            waits_ms.append(request.max_wait.ToMilliseconds())
        return to_partition(topic, number, method, request, **options)

    monkeypatch.setattr(client._router, "to_partition", noting)
    async with AsyncExitStack() as stack:
        consumers = [await stack.enter_async_context(client.consumer("t", start="latest")) for _ in range(4)]
        await cluster.called("Fetch", 8)
        assert sorted(waits_ms)[:8] == [1, 1, 1, 1, 4_000, 30_000, 30_000, 30_000]
        fill(partition, batches=1)
        assert [(await anext(consumer)).offset for consumer in consumers] == [0] * 4
    assert not client._router.sentries


async def test_consumer_follows_the_new_leader_after_a_node_dies(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=2)
    async with client.consumer("t", start="earliest", max_wait_ms=60_000) as consumer:
        assert await take(consumer, 6) == [b"%d" % i for i in range(6)]
        await cluster.called("Fetch", 2)  # The long poll for what comes next.
        await cluster.disconnect(1)
        cluster.move_leader("t", 0, 2)
        fill(partition, batches=2)
        assert await take(consumer, 6) == [b"%d" % i for i in range(6, 12)]
        before = cluster.count("Fetch", 2)
        fill(partition, batches=1)
        await take(consumer, 3)
        assert cluster.count("Fetch", 2) > before


async def test_consumer_skips_and_repeats_no_record_under_faults(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    everything = fill(partition, batches=30)
    faults: Sequence[Fault | None] = [
        Fault(lose_answer=True),
        None,
        Fault(bare=grpc.StatusCode.UNAVAILABLE),
        Fault(refuse=errors.NotLeader("not me")),
        None,
        Fault(refuse=errors.NotReady("starting")),
        Fault(refuse=errors.UnknownTopic("behind")),
    ]
    cluster.script("Fetch", *[faults[i % len(faults)] for i in range(60)])
    async with client.consumer("t", start=0, until="high_watermark", max_bytes=40, prefetch_bytes=1) as consumer:
        assert [record.value async for record in consumer] == everything


async def test_consumer_prefetch_is_bounded(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    everything = fill(partition, batches=50)
    async with client.consumer("t", start=0, until="high_watermark", max_bytes=1, prefetch_bytes=1) as consumer:
        await anext(consumer)
        # One batch is being read, one is ready, and one more may have been asked for.
        for _ in range(50):
            await client.cluster.nodes()
        assert cluster.count("Fetch") <= 3
        rest = [record.value async for record in consumer]
    assert [everything[0], *rest] == everything


async def test_offset_gap_raises_data_loss_after_the_earlier_records(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=3)
    cluster.edits["Fetch"] = lambda found: found.batches.pop(1)
    async with client.consumer("t", start=0) as consumer:
        assert await take(consumer, 3) == [b"0", b"1", b"2"]
        with pytest.raises(errors.DataLoss, match="expected offset 3, but got a batch at offset 6"):
            await anext(consumer)
        assert consumer.position(0) == 3


async def test_consumer_skips_the_offsets_of_aborted_transactions(cluster: Cluster, client: Client) -> None:
    """The position moves past transaction markers and aborted records once the record before them has been read."""
    (partition,) = cluster.create("t")
    for first in (0, 6):
        partition.append(make_batch([types_pb2.Record(value=b"%d" % (first + i)) for i in range(3)]))
        with pytest.raises(ZeroDivisionError):  # noqa: PT012
            async with client.transaction("aborted") as transaction:
                await asyncio.wait([await transaction.send("t", b"aborted") for _ in range(2)])
                raise ZeroDivisionError
        cluster.pass_time(0.1)
    async with client.consumer("t", start=0, until="high_watermark") as consumer:
        assert await take(consumer, 6) == [b"0", b"1", b"2", b"6", b"7", b"8"]
        assert [record async for record in consumer] == []
        assert consumer.position(0) == partition.end == 12
    async with client.consumer("t", start=9, until="high_watermark") as consumer:
        assert [record async for record in consumer] == []
        assert consumer.position(0) == 12


async def test_consumer_raises_on_a_batch_with_a_bad_checksum(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=2)
    edit_batch(cluster, 3, lambda batch: setattr(batch, "records", batch.records[:-1] + b"?"))
    async with client.consumer("t", start=0) as consumer:
        assert await take(consumer, 3) == [b"0", b"1", b"2"]
        with pytest.raises(errors.CorruptBatch, match="the batch at offset 3 fails its checksum"):
            await anext(consumer)


async def test_consumer_below_the_log_start_raises_out_of_range_unless_set_to_skip_to_earliest(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=3)
    partition.trim(3)
    async with client.consumer("t", start=1) as consumer:
        with pytest.raises(errors.OffsetOutOfRange) as caught:
            await anext(consumer)
    assert caught.value.metadata == {"log_start_offset": "3", "high_watermark": "9"}
    async with client.consumer("t", start=1, on_trimmed="earliest") as consumer:
        assert (await anext(consumer)).offset == 3
        assert consumer.trimmed(0) == 2


async def test_start_offset_beyond_the_log_end_always_raises(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    fill(partition, batches=1)
    async with client.consumer("t", start=4, on_trimmed="earliest") as consumer:
        with pytest.raises(errors.OffsetOutOfRange):
            await anext(consumer)


async def test_consumer_raises_after_the_unavailable_timeout_and_then_recovers(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    (partition,) = cluster.create("t")
    fill(partition, 1)
    cluster.script("Fetch", *[Fault(first=clock.at_call(3, 61), refuse=errors.NoLeader("an election"))] * 3)
    async with client.consumer("t", start=0, unavailable_timeout_ms=60_000) as consumer:
        with pytest.raises(errors.NoLeader):
            await anext(consumer)
        assert (await anext(consumer)).offset == 0


async def test_consumer_rejects_invalid_arguments(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=2)
    wrong: dict[str, dict[str, Any]] = {
        "start": {},
        "until": {"start": 0, "until": "tomorrow"},
        "on_trimmed": {"start": 0, "on_trimmed": "latest"},
        "max_bytes": {"start": 0, "max_bytes": 9 * 1024 * 1024},
    }
    for field, arguments in wrong.items():
        with pytest.raises(errors.InvalidArgument) as caught:
            client.consumer("t", **arguments)
        assert caught.value.field == field
    with pytest.raises(errors.UnknownPartition):
        await client.consumer("t", start=0, partitions=[2]).__aenter__()
    with pytest.raises(errors.InvalidArgument):
        await client.consumer("t", start={0: 0}).__aenter__()
    async with client.consumer("t", start=0, partitions=[1]) as consumer:
        assert consumer.partitions == (1,)
        with pytest.raises(errors.UnknownPartition):
            consumer.position(0)
