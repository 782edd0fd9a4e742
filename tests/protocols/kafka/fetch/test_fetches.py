"""Fetch on a simulated node: what it waits for, what it returns and what it costs. All times are virtual."""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections import Counter
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import GroupId, Offset, Term
from raftmq.core.records.kafka_batch import split_batches
from raftmq.node.partition.partition_reader import FetchResult, OffsetBounds
from raftmq.node.partition.stored_batches import decode_piece_at
from raftmq.node.scheduling import memory_budget
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.node.scheduling.scheduler import BUDGET_S, Flow, Scheduler
from raftmq.protocols.kafka.fetch import fetch_reads
from raftmq.protocols.kafka.fetch.fetch_encoding import WORK_AT_ONCE, InlineBatchEncoder, encode_paced
from raftmq.protocols.kafka.wire import frames
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from raftmq.v1 import types_pb2
from tests.differential.kafka_records import Producer, write_batch
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection
from tests.support.kafka.simulated import (
    allow,
    batch,
    by_partition,
    delete_records,
    enforce_acls,
    fetch,
    fetch_response,
    group_of,
    new_topic,
    now,
    one_node,
    produce,
)
from tests.support.protocols.simulated import FrontEndCluster
from tests.support.steps import total_steps, tracing

pytestmark = pytest.mark.extended

LARGE = batch(b"x" * 20_000)
"""It is stored in Kafka's format, unlike a small one."""
SMALL = batch(b"an order")
RECORD = (1_000, None, b"a payment", [])


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        yield cluster


def count(partition: Any) -> int:
    return len(split_batches(partition.records))


def slow_reads(cluster: FrontEndCluster, patch: pytest.MonkeyPatch, delays_s: dict[GroupId, float]) -> Counter[GroupId]:
    """Make the reads of some partitions miss the cache and take time. Return the number of reads of each."""
    local = cluster.sim.node_cores[0].local_partitions
    reads = Counter[GroupId]()
    read = local.fetch
    cached = local.fetch_cached

    async def delayed(group: GroupId, *arguments: Any, **options: Any) -> FetchResult:
        reads[group] += 1
        await asyncio.sleep(delays_s.get(group, 0))
        return await read(group, *arguments, **options)

    patch.setattr(local, "fetch", delayed)
    patch.setattr(local, "fetch_cached", lambda group, *more: None if group in delays_s else cached(group, *more))
    return reads


@pytest.mark.parametrize("records", [SMALL, LARGE], ids=["converted", "stored"])
@pytest.mark.parametrize(
    ("present", "least", "most", "returned", "seconds"),
    [(0, 1, 100, 1, 1), (0, 3, 100, 3, 3), (4, 3, 100, 4, 0), (0, 50, 100, 5, 10), (4, 50, 2, 2, 0), (4, 1, 0, 1, 0)],
)
def test_kafka_fetch_waits_for_min_bytes_or_max_wait(
    cluster: FrontEndCluster, records: bytes, present: int, least: int, most: int, returned: int, seconds: int
) -> None:
    """`least` and `most` are numbers of batches. Five more arrive, one in each second."""
    stored = len(records) + 30 if records is LARGE else 45

    async def scenario() -> None:
        topic = await new_topic(cluster, 2)
        async with cluster.kafka_requests(1) as consumer, cluster.kafka_requests(1) as producer:

            async def send(number: int, pause_s: int) -> None:
                for _ in range(number):
                    await asyncio.sleep(pause_s)
                    await produce(producer, topic, 1, records)

            await send(present, 0)
            began = now()
            sending = asyncio.create_task(send(5, 1))
            sizes = {"min_bytes": least * len(records), "partition_max_bytes": most * stored}
            found = await fetch(consumer, topic, {0: 0, 1: 0}, max_wait_ms=10_000, **sizes)
            assert (count(found[0]), count(found[1])) == (0, returned)
            assert seconds <= now() - began < seconds + 0.5
            await sending

    cluster.run(scenario())


def test_kafka_fetch_reads_no_log_and_does_little_work_for_partitions_without_records(cluster: FrontEndCluster) -> None:
    async def steps(partitions: int) -> int:
        topic = await new_topic(cluster, partitions)
        async with cluster.kafka_requests(1) as kafka:
            for _ in range(2):  # the first one builds the codecs
                with tracing() as calls:
                    await fetch(kafka, topic, dict.fromkeys(range(partitions), 0), max_wait_ms=1)
        assert not [call for call in calls if call.function in ("PartitionReader.fetch", "ClientContext.call")]
        return total_steps([call for call in calls if call.module.startswith("protocols/kafka/fetch")])

    assert (cluster.run(steps(21)) - cluster.run(steps(1))) / 20 < 400


def test_kafka_fetch_returns_stored_batches_unchanged_without_copying_their_payload(cluster: FrontEndCluster) -> None:
    local = cluster.sim.node_cores[0].local_partitions

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            for _ in range(5):
                await produce(kafka, topic, 0, LARGE)
            found = (await fetch(kafka, topic, {0: 0}))[0]
        assert [one[16:] for one in split_batches(found.records)] == [LARGE[16:]] * 5
        fetched = local.fetch_cached(group_of(cluster, topic, 0), 0, 1 << 20, 2)
        encoded = InlineBatchEncoder().encode(fetched, topic, by_log=False).encoded
        assert all(payload is row.payload for (_, payload), row in zip(encoded, fetched.batches, strict=True))

    cluster.run(scenario())


def test_large_fetch_conversion_yields_to_the_event_loop(cluster: FrontEndCluster) -> None:
    local = cluster.sim.node_cores[0].local_partitions

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            for _ in range(WORK_AT_ONCE // 16):
                await produce(kafka, topic, 0, batch_of(records=[(None, b"v", [])] * 16))
            assert count((await fetch(kafka, topic, {0: 0}))[0]) == WORK_AT_ONCE // 16
        fetched = local.fetch_cached(group_of(cluster, topic, 0), 0, 1 << 20, 2)
        assert InlineBatchEncoder().encode(fetched, topic, by_log=False) is None
        flow = Flow(Scheduler(partial(next, itertools.count(0.0, BUDGET_S / 10))), "user", "kafka")
        passes = []
        asyncio.get_running_loop().call_soon(passes.append, None)
        with Reservation(local.budget, Purpose.RESPONSES) as memory:
            readout = await flow.run(encode_paced(fetched, 1 << 20, memory, topic, by_log=False))
        assert passes
        assert readout.fetched.next_offset == sum(row.count for row in readout.fetched.batches)

    cluster.run(scenario())


@pytest.mark.parametrize("converter", ["to Kafka's format", "to records"])
def test_batch_that_waits_for_memory_to_be_converted_lets_no_other_read_in(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, converter: str
) -> None:
    """The batch is not counted while it waits, so each read that overtook it would add to the uncounted memory."""
    local = cluster.sim.node_cores[0].local_partitions
    monkeypatch.setattr(memory_budget, "SMALL_BYTES", 0)
    budget = memory_budget.MemoryBudget(capacity=16)
    order = []

    async def read() -> None:
        with Reservation(budget, Purpose.RESPONSES) as memory:
            await memory.acquire(1_000)
            order.append("read")

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 0, SMALL)
        fetched = local.fetch_cached(group_of(cluster, topic, 0), 0, 1 << 20, 2)
        [row] = fetched.batches
        with Reservation(budget, Purpose.RESPONSES) as memory:
            memory.resize(len(row.payload))
            reading = asyncio.create_task(read())
            await asyncio.sleep(0)
            if converter == "to records":
                await decode_piece_at(row, types_pb2.BatchHeader.FromString(row.header), 0, memory, may_wait=True)
            else:
                await encode_paced(fetched, 1 << 20, memory, topic, by_log=False)
            order.append("converted")
        await reading

    cluster.run(scenario())
    assert order == ["converted", "read"]


def test_slow_partition_read_in_a_kafka_fetch_delays_no_other_partition_and_is_not_repeated(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 3)
        budget = cluster.sim.node_cores[0].local_partitions.budget
        slow = group_of(cluster, topic, 0)
        disk = group_of(cluster, topic, 1)
        reads = slow_reads(cluster, monkeypatch, {slow: 5, disk: 0.005})
        async with cluster.kafka_requests(1) as kafka:
            for partition in range(3):
                await produce(kafka, topic, partition, LARGE)
            began = now()
            found = await fetch(kafka, topic, {0: 0, 1: 0, 2: 0}, max_wait_ms=500)
            assert ([count(one) for one in found.values()], now() - began < 0.5) == ([0, 1, 1], True)
            while not (found := await fetch(kafka, topic, {0: 0, 1: 1, 2: 1}, max_wait_ms=500))[0].records:
                assert (found[0].error_code, found[0].high_watermark) == (0, 1)
            assert (reads, 5 <= now() - began < 5.5, budget.used_bytes) == ({slow: 1, disk: 1}, True, 0)

    cluster.run(scenario())


def test_pending_slow_partition_read_does_not_use_up_the_max_bytes_of_a_kafka_fetch(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 2)
        slow_reads(cluster, monkeypatch, {group_of(cluster, topic, 0): 5, group_of(cluster, topic, 1): 0.005})
        async with cluster.kafka_requests(1) as kafka:
            for partition in range(2):
                await produce(kafka, topic, partition, LARGE)
            began = now()
            found = await fetch(kafka, topic, {0: 0, 1: 0}, max_bytes=1 << 20, max_wait_ms=30_000)
            assert ([count(one) for one in found.values()], now() - began < 0.2) == ([0, 1], True)

    cluster.run(scenario())


def test_incremental_fetch_returns_ready_partitions_without_waiting_for_a_slow_one(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 2)
        slow_reads(cluster, monkeypatch, {group_of(cluster, topic, 0): 0.3})
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 0, LARGE)
            response = await fetch_response(kafka, topic, {0: 0, 1: 0}, session_epoch=0)
            assert count(by_partition(response)[0]) == 1
            for partition in range(2):
                await produce(kafka, topic, partition, LARGE)
            began = now()
            found = await fetch(kafka, topic, {0: 1}, session_id=response.session_id, session_epoch=1, max_wait_ms=500)
            assert (count(found[0]), count(found[1]), now() - began < 0.05) == (0, 1, True)

    cluster.run(scenario())


def test_pipelined_fetches_yield_to_the_event_loop(cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    local = cluster.sim.node_cores[0].local_partitions
    events = list[str]()
    offsets = local.offsets

    def noted(group: GroupId) -> Any:
        events.append("fetch")
        local.scheduler.left_s = 0  # as if this fetch had taken the whole budget of a pass
        asyncio.get_running_loop().call_soon(events.append, "other work")
        return offsets(group)

    async def scenario() -> None:
        topics = [{"topic": await new_topic(cluster, 1), "partitions": [{"partition": 0, "fetch_offset": 0}]}]
        monkeypatch.setattr(local, "offsets", noted)
        async with cluster.kafka(1) as client:
            requests: list[bytes] = []
            Connection(client.reader, SimpleNamespace(write=requests.append)).send(ApiKey.FETCH, 12, topics=topics)
            client.writer.write(requests[0] * 3)
            for _ in range(3):
                await Connection(client.reader, client.writer).receive(ApiKey.FETCH, 12)
        assert events == ["fetch", "other work"] * 3

    cluster.run(scenario())


@pytest.mark.parametrize("ending", ["seek", "silence", "disconnect", "others wait"])
def test_abandoned_fetch_read_releases_its_memory(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        budget = cluster.sim.node_cores[0].local_partitions.budget
        slow_reads(cluster, monkeypatch, {group_of(cluster, topic, 0): 2})
        async with cluster.kafka(1) as client:
            kafka = Connection(client.reader, client.writer)
            await produce(kafka, topic, 0, LARGE)
            await fetch(kafka, topic, {0: 0})
            await asyncio.sleep(2)
            assert budget.used_bytes == len(LARGE)
            if ending == "seek":
                assert count((await fetch(kafka, topic, {0: 1}))[0]) == 0
            elif ending == "disconnect":
                client.writer.close()
            elif ending == "others wait":
                monkeypatch.setattr(memory_budget, "SMALL_BYTES", 0)
                monkeypatch.setitem(budget.ceilings, Purpose.RESPONSES, len(LARGE))
                monkeypatch.setattr(budget, "capacity", 1_000_000)
                with Reservation(budget, Purpose.RESPONSES) as memory:
                    await asyncio.wait_for(memory.acquire(len(LARGE)), fetch_reads.KEPT_S / 3)
            await asyncio.sleep(fetch_reads.KEPT_S if ending == "silence" else 1)
            assert budget.used_bytes == 0

    cluster.run(scenario())


def test_batch_beyond_the_fetch_size_is_reserved_before_it_is_read(cluster, monkeypatch):
    async def scenario():
        topic = await new_topic(cluster, 1)
        local = cluster.sim.node_cores[0].local_partitions
        slow_reads(cluster, monkeypatch, {group_of(cluster, topic, 0): 0})
        read, reserved = local._read, []
        monkeypatch.setattr(local, "_read", lambda *rest: reserved.append(local.budget.used_bytes) or read(*rest))
        async with cluster.kafka(1) as client:
            kafka = Connection(client.reader, client.writer)
            await produce(kafka, topic, 0, LARGE)
            assert count((await fetch(kafka, topic, {0: 0}, partition_max_bytes=100))[0]) == 1
        assert reserved[0] >= len(LARGE)

    cluster.run(scenario())


def test_fetch_reads_above_the_concurrency_limit_are_deferred(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 6)
        positions = dict.fromkeys(range(6), 0)
        reads = slow_reads(cluster, monkeypatch, {group_of(cluster, topic, index): 0.04 for index in positions})
        monkeypatch.setattr(fetch_reads, "READS_MAX", 2)
        async with cluster.kafka_requests(1) as kafka:
            for partition in positions:
                await produce(kafka, topic, partition, LARGE)
            for expected in ([1, 1, 1, 1, 0, 0], [0, 0, 0, 0, 1, 1]):
                found = await fetch(kafka, topic, positions, max_wait_ms=500)
                assert [count(one) for one in found.values()] == expected
                positions = {index: offset + count(found[index]) for index, offset in positions.items()}
        assert set(reads.values()) == {1}

    cluster.run(scenario())


@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize("records", [SMALL, LARGE], ids=["converted", "stored"])
@pytest.mark.parametrize(("batches", "returned"), [(0.5, 1), (1.5, 1), (2.5, 2), (3.5, 3)])
def test_only_the_first_batch_may_exceed_fetch_max_bytes(
    cluster: FrontEndCluster,
    monkeypatch: pytest.MonkeyPatch,
    is_on_disk: bool,
    records: bytes,
    batches: float,
    returned: int,
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 3)
        positions = dict.fromkeys(range(3), 0)
        slow_reads(cluster, monkeypatch, {group_of(cluster, topic, index): 0.01 for index in positions if is_on_disk})
        async with cluster.kafka_requests(1) as kafka:
            for partition in [*positions] * 2:
                await produce(kafka, topic, partition, records)
            max_bytes = int(batches * len(records))
            counts = list[int]()
            for _ in range(6 // returned):
                found = await fetch(kafka, topic, positions, max_bytes=max_bytes, max_wait_ms=500)
                assert sum(len(one.records) for one in found.values()) <= max(max_bytes, len(records))
                counts.append(sum(map(count, found.values())))
                positions = {index: offset + count(found[index]) for index, offset in positions.items()}
            assert counts[0] == returned
            assert min(counts) > 0

    cluster.run(scenario())


def test_kafka_fetch_reports_errors_per_partition(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 4)
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 2, LARGE)
            await delete_records(cluster, topic, 2, 1)
            found = await fetch(kafka, topic, {0: -1, 1: 1, 2: 0, 3: 0, 4: 0, -1: 0}, max_wait_ms=30_000)
        unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        out_of_range = ErrorCode.OFFSET_OUT_OF_RANGE
        assert [one.error_code for one in found.values()] == [*[out_of_range] * 3, 0, unknown, unknown]

    cluster.run(scenario())


@pytest.mark.parametrize("change", ["deleted", "revoked"])
def test_a_long_poll_ends_when_its_topic_can_no_longer_be_read(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        core = cluster.sim.node_cores[0]
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            await produce(kafka, topic, 0, SMALL)
            rules = await allow(cluster, topic, "read")
            enforce_acls(cluster, monkeypatch)
            async with cluster.kafka_requests(1) as consumer:
                polling = asyncio.create_task(fetch(consumer, topic, {0: 0}, min_bytes=1_000, max_wait_ms=30_000))
                await asyncio.sleep(1)
                assert core.dispatcher.readers.present[topic] == 1
                await (client.admin.delete_topic(topic) if change == "deleted" else client.admin.remove_rules(rules))
                found = (await asyncio.wait_for(polling, 5))[0]
        assert (found.error_code != 0, found.records) == (True, b"")
        assert not core.dispatcher.readers.present
        assert not core.dispatcher.authorizer.on_rules_changed

    cluster.run(scenario())


def test_kafka_fetch_counts_in_stats_and_against_the_quota(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 2)
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            await produce(kafka, topic, 0, LARGE)
            await client.admin.set_quota("test", fetch_bytes_per_s=len(LARGE) // 5)
            assert 4_000 <= (await fetch_response(kafka, topic, {0: 0, 1: 0})).throttle_time_ms < 5_000
            await client.admin.delete_quota("test")
            (connection,) = cluster.sim.nodes[1].process.listeners[FRONT_END_PORTS["kafka_port"] + 1].connections
            (consumer,) = connection.activity.consumers()
            assert (consumer.topic, consumer.partitions) == (topic, [0, 1])
            assert (connection.activity.published, connection.activity.delivered) == (1, 1)
        assert cluster.sim.node_cores[0].local_partitions.traffic.fetched[group_of(cluster, topic, 0)].records == 1

    cluster.run(scenario())


def test_kafka_idle_timeout_closes_only_silent_connections(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frames, "IDLE_S", 4)

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            for wait_ms in (0, 0, 5_000, 0):
                await asyncio.sleep(3)
                await fetch(kafka, topic, {0: 0}, max_wait_ms=wait_ms)
            began = now()
            with pytest.raises(asyncio.IncompleteReadError):
                await kafka.receive(ApiKey.FETCH, 12)
            assert round(now() - began) == 4

    cluster.run(scenario())


def test_read_committed_stops_at_an_open_transaction_and_lists_an_aborted_one(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka, cluster.kafka_requests(1) as consumer:
            producer = await kafka.call(
                ApiKey.INIT_PRODUCER_ID, 1, transactional_id="shop", transaction_timeout_ms=60_000
            )
            named = {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}
            polling = fetch(consumer, topic, {0: 0}, isolation_level=1, min_bytes=10_000, max_wait_ms=10_000)
            committed = asyncio.create_task(polling)
            await produce(kafka, topic, 0, SMALL)
            for sequence in range(2):
                sender = Producer(producer.producer_id, producer.producer_epoch)
                await produce(
                    kafka, topic, 0, write_batch([RECORD], "none", sender, sequence, transactional=True), "shop"
                )
            for isolation_level, batches in ((0, 3), (1, 1)):
                found = (await fetch(kafka, topic, {0: 0}, isolation_level=isolation_level))[0]
                assert (count(found), found.last_stable_offset, found.high_watermark) == (batches, 1, 3)
                assert found.aborted_transactions == ([] if isolation_level else None)
            await kafka.call(ApiKey.END_TXN, 1, transactional_id="shop", committed=False, **named)
            found = (await committed)[0]
        assert (count(found), found.last_stable_offset) == (4, 4)
        assert [(one.producer_id, one.first_offset) for one in found.aborted_transactions] == [
            (producer.producer_id, 1)
        ]

    cluster.run(scenario())


def test_kafka_fetch_returns_an_empty_batch_to_skip_compacted_offsets_at_the_log_end(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def compacted_away(*_arguments: object, **_options: object) -> FetchResult:
        return FetchResult([], OffsetBounds(Offset(0), Offset(9), Term(1), Offset(0), Offset(9)), Offset(9))

    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        local = cluster.sim.node_cores[0].local_partitions
        monkeypatch.setattr(local, "fetch", compacted_away)
        monkeypatch.setattr(local, "fetch_cached", lambda *_: None)
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 0, batch_of(records=[(b"key", None, [])] * 9))
            records = (await fetch(kafka, topic, {0: 0}))[0].records
        base_offset, last_offset_delta, batch_count = struct.unpack(">q15xi30xi", records)
        assert (base_offset + last_offset_delta, batch_count) == (8, 0)

    cluster.run(scenario())
