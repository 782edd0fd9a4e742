"""Tests the producer against scripted faults, for ordering, deduplication, accurate outcomes and bounded memory."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from functools import partial
from typing import Literal

import grpc
import pytest

from raftmq import errors
from raftmq.client import Acks, BatchReceipt, Client, NewRecord, Producer
from raftmq.core.records.batch import decode_records, partition_for_key
from raftmq.errors import Outcome, RaftmqError
from raftmq.v1 import types_pb2
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

LOST = Fault(lose_answer=True)
UNAVAILABLE = Fault(bare=grpc.StatusCode.UNAVAILABLE)
BY_LEADER = {"leader_epoch": "1"}


async def enqueue_batches(producer: Producer, count: int, size: int = 3) -> list[asyncio.Future[BatchReceipt]]:
    """Enqueue `count` batches of `size` records each, with the values b"0.0", b"0.1" and so on."""
    receipts: list[asyncio.Future[BatchReceipt]] = []
    for number in range(count):
        records = [NewRecord(f"{number}.{place}".encode()) for place in range(size)]
        receipts.append(await producer.enqueue_batch(records, partition=0))
    return receipts


def expected(count: int, size: int = 3) -> list[bytes]:
    return [f"{number}.{place}".encode() for number in range(count) for place in range(size)]


async def test_produce_receipt_reports_the_partition_offset_leader_epoch_and_replicas(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        first = await producer.send(b"a", key=b"k", headers=[("h", b"1")], timestamp_ms=5)
        second = await producer.send(None)
    assert (first.topic, first.partition, first.offset, second.offset) == ("t", 0, 0, 1)
    assert (first.leader_epoch, first.replicas, first.duplicate) == (1, (1, 2), False)
    assert first.timestamp_ms == partition.batches[0].append_time_ms
    assert first.batch.attempts == 1
    assert first.batch.latency_us > 0
    assert partition.values() == [b"a", b""]


@pytest.mark.parametrize("compression", ["zstd", "lz4"])
async def test_compressed_batches_round_trip_through_a_consumer(
    cluster: Cluster, client: Client, compression: Literal["zstd", "lz4"]
) -> None:
    (partition,) = cluster.create("t")
    sent = [NewRecord(b"value %d of many that look alike" % i, key=b"k") for i in range(1000)]
    async with client.producer("t", compression=compression) as producer:
        await producer.send_batch(sent, partition=0)
        await producer.send(b"x")
    first, last = partition.batches
    assert first.header.codec == types_pb2.Codec.Value(f"CODEC_{compression.upper()}")
    assert len(first.records) < first.header.raw_size / 3
    assert last.header.codec == types_pb2.CODEC_UNSPECIFIED, "compressing one byte makes it larger"
    async with client.consumer("t", start=0, until="high_watermark") as consumer:
        read = [record.value async for record in consumer]
    assert read == [*(record.value for record in sent), b"x"]


async def test_keyless_record_for_a_compacted_topic_is_rejected_before_batching(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("prices")
    async with client.producer("prices") as producer:
        await producer.send(b"before")
        await client.admin.alter_topic("prices", cleanup_policy="compact")
        kept = [await producer.enqueue(b"%d" % n, b"k") for n in range(3)]
        for send in (
            lambda: producer.send(b"x"),
            lambda: producer.send(b"x", partition=0),
            lambda: producer.send_batch([NewRecord(b"x")]),
            lambda: producer.send_batch([NewRecord(b"x", b"k"), NewRecord(b"x")], partition=0),
        ):
            with pytest.raises(errors.KeyRequired) as caught:
                await send()
            assert caught.value.field == "key"
        assert [(await receipt).offset for receipt in kept] == [1, 2, 3]
    assert partition.values() == [b"before", b"0", b"1", b"2"]


def test_an_unknown_compression_is_refused(client: Client) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        client.producer("t", compression="gzip")  # type: ignore[arg-type]
    assert caught.value.field == "compression"


async def test_failed_conditional_append_does_not_fail_other_batches(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        first = await producer.send_batch([NewRecord(b"a")] * 2, partition=0, expected_offset=0)
        assert first.base_offset == 0
        late = await producer.enqueue_batch([NewRecord(b"late")], partition=0, expected_offset=0)
        behind = await producer.enqueue_batch([NewRecord(b"b")], partition=0)
        with pytest.raises(errors.UnexpectedOffset) as caught:
            await late
        assert (caught.value.outcome, caught.value.metadata) == (Outcome.NOT_APPLIED, {"log_end_offset": "2"})
        assert (await behind).base_offset == 2
        cluster.script("Produce", LOST)
        retried = await producer.send_batch([NewRecord(b"c")], partition=0, expected_offset=3)
        assert (retried.base_offset, retried.duplicate) == (3, True)
        with pytest.raises(errors.InvalidArgument):
            await producer.enqueue_batch([NewRecord(b"?")], expected_offset=9)
        with pytest.raises(errors.InvalidArgument) as refused:
            await producer.enqueue_batch([NewRecord(b"?")], partition=0, expected_offset=-1)
        assert refused.value.field == "expected_offset"
    assert partition.values() == [b"a", b"a", b"b", b"c"]
    assert partition.violations == []


async def test_records_sent_together_share_one_produce_request(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        receipts = await asyncio.gather(*(producer.send_nowait(b"%d" % i) for i in range(500)))
    assert [receipt.offset for receipt in receipts] == list(range(500))
    assert partition.values() == [b"%d" % i for i in range(500)]
    assert cluster.count("Produce") == 1


async def test_records_with_and_without_keys_headers_or_timestamps_share_one_batch_in_order(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    records = [
        NewRecord(b"0"),
        NewRecord(b"1"),
        NewRecord(b"2", b"k"),
        NewRecord(b"three"),
        NewRecord(b"4", headers=[("h", b"")]),
        NewRecord(b"5"),
        NewRecord(None, b"k"),
        NewRecord(b"7", timestamp_ms=7),
        NewRecord(b"8", b""),
        NewRecord(b""),
    ]
    async with client.producer("t") as producer:
        receipts = [
            await producer.enqueue(r.value, r.key, headers=r.headers, timestamp_ms=r.timestamp_ms) for r in records
        ]
        assert [(await receipt).offset for receipt in receipts] == list(range(len(records)))
    (batch,) = partition.batches
    found = decode_records(batch.header, batch.records)
    assert [(r.value if r.HasField("value") else None, r.key if r.HasField("key") else None) for r in found] == [
        (r.value, r.key) for r in records
    ]
    assert [len(r.headers) for r in found] == [len(r.headers) for r in records]
    assert [r.timestamp_ms for r in found] == [r.timestamp_ms or 0 for r in records]
    assert (batch.header.first_timestamp_ms, batch.header.last_timestamp_ms) == (0, 0)


async def test_records_accumulate_while_a_batch_is_in_flight(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", linger_ms=60_000) as producer:
        await producer.send(b"0")  # Idle: it leaves at once, whatever the linger.
        gate = asyncio.Event()
        cluster.script("Produce", Fault(gate=gate))
        held = producer.send_nowait(b"1")
        await cluster.called("Produce", 2)
        gathered = [producer.send_nowait(b"2")]
        await client.cluster.nodes()  # Long enough for a batch to leave.
        gathered.append(producer.send_nowait(b"3"))
        await client.cluster.nodes()
        assert cluster.count("Produce") == 2
        gate.set()
        await asyncio.gather(held, *gathered)
    assert [batch.header.count for batch in partition.batches] == [1, 1, 2]


async def test_batch_is_sent_after_linger_ms_even_with_another_in_flight(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t", linger_ms=1) as producer:
        await producer.send(b"0")
        gate = asyncio.Event()
        cluster.script("Produce", Fault(gate=gate))
        held = producer.send_nowait(b"1")
        await cluster.called("Produce", 2)
        lingering = producer.send_nowait(b"2")
        await cluster.called("Produce", 3)
        gate.set()
        await asyncio.gather(held, lingering)


async def test_batches_are_limited_by_bytes_and_by_record_count(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", max_batch_bytes=1_000, max_batch_records=4) as producer:
        for size in (10, 10, 10, 10, 950, 10):
            producer.send_nowait(bytes(size))
    assert [batch.header.count for batch in partition.batches] == [4, 1, 1]


@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("idempotent", [True, False])
async def test_lowering_max_batch_bytes_while_producing_loses_no_record(
    cluster: Cluster, client: Client, idempotent: bool, compression: Literal["none", "zstd"]
) -> None:
    """In-flight and queued batches are split, and later batches are small. No record is lost or duplicated."""
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", None, Fault(gate=gate))
    noise = random.Random(1)
    values = [b"%04d" % number + noise.randbytes(96) for number in range(60)]
    async with client.producer("t", max_batch_bytes=3_000, idempotent=idempotent, compression=compression) as producer:
        await producer.send(b"first")
        receipts = [producer.send_nowait(value) for value in values[:40]]
        flushed = asyncio.ensure_future(producer.flush())
        await cluster.called("Produce", 2)
        cluster.alter("t", max_batch_bytes=1_024)
        gate.set()
        offsets = [(await receipt).offset for receipt in receipts]
        await flushed
        before = len(partition.batches)
        receipts = [producer.send_nowait(value) for value in values[40:]]
        offsets += [(await receipt).offset for receipt in receipts]
        assert producer.buffered_bytes == 0
        with pytest.raises(errors.MessageTooLarge, match="max_batch_bytes"):
            producer.send_nowait(bytes(1_100))
        with pytest.raises(errors.MessageTooLarge):
            await producer.send_batch([NewRecord(value) for value in values[:12]])
        cluster.alter("t", max_batch_bytes=5_000)
        await client.cluster.nodes()  # refreshes
        await producer.send(bytes(1_100))
    assert offsets == list(range(1, 61))
    assert partition.values()[1:61] == values
    assert partition.violations == []
    assert all(len(batch.records) <= 1_024 for batch in partition.batches[before:-1])
    assert cluster.count("InitProducer") == idempotent, "it went on in the same epoch"


async def test_producer_does_not_split_a_batch_rejected_as_too_large_if_an_earlier_try_may_be_stored(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    cluster.script("Produce", Fault(lose_answer=True, first=lambda: None), Fault(refuse=errors.MessageTooLarge("new")))
    async with client.producer("t") as producer:
        sent = [producer.send_nowait(b"%d" % number) for number in range(4)]
        for receipt in sent:
            with pytest.raises(errors.MessageTooLarge) as caught:
                await receipt
            assert caught.value.outcome is Outcome.UNKNOWN
    assert partition.values() == [b"0", b"1", b"2", b"3"]


async def test_keyed_records_are_hashed_and_keyless_ones_rotate_by_batch(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=4)
    async with client.producer("t", max_batch_records=10) as producer:
        keyed = await asyncio.gather(*(producer.send_nowait(b"v", key=b"%d" % i) for i in range(20)))
        loose = await asyncio.gather(*(producer.send_nowait(b"v") for _ in range(40)))
        whole = [await producer.send_batch([NewRecord(b"v")]) for _ in range(4)]
    assert [receipt.partition for receipt in keyed] == [partition_for_key(b"%d" % i, 4) for i in range(20)]
    assert sorted({receipt.partition for receipt in loose}) == [0, 1, 2, 3]
    assert [receipt.partition for receipt in loose[:10]] == [loose[0].partition] * 10
    assert sorted(receipt.partition for receipt in whole) == [0, 1, 2, 3]


async def test_retry_after_a_lost_produce_response_creates_no_duplicate(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    cluster.script("Produce", LOST, LOST)
    async with client.producer("t") as producer:
        receipt = await producer.send(b"a")
    assert partition.values() == [b"a"]
    assert (receipt.offset, receipt.duplicate, receipt.batch.attempts) == (0, True, 3)


async def test_batches_behind_a_rejected_batch_are_resent_in_order(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    # The first is accepted alone and opens the window; of the next eight the second is refused, so that the six
    # behind it meet a gap.
    cluster.script("Produce", None, None, Fault(refuse=errors.NotEnoughReplicas("two of three")))
    async with client.producer("t", max_in_flight=8) as producer:
        await asyncio.gather(*await enqueue_batches(producer, 9))
    assert partition.values() == expected(9)
    assert cluster.count("Produce") == 9 + 7


async def test_producer_resends_a_batch_that_arrived_out_of_sequence_and_keeps_the_order(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", None, Fault(gate=gate))
    async with client.producer("t", max_in_flight=3) as producer:
        receipts = await enqueue_batches(producer, 3)
        await cluster.called("Produce", 3)  # The third has come before the second, which is held.
        gate.set()
        await asyncio.gather(*receipts)
    assert partition.values() == expected(3)
    assert cluster.count("Produce") >= 4  # on a busy machine the third may come too early once more


@pytest.mark.parametrize("seed", range(12))
async def test_producer_keeps_order_without_duplicates_under_random_faults(
    cluster: Cluster, client: Client, seed: int
) -> None:
    rng = random.Random(seed)
    (partition,) = cluster.create("t")
    faults: list[Fault | None] = [
        None,
        None,
        LOST,
        UNAVAILABLE,
        Fault(bare=grpc.StatusCode.INTERNAL),
        Fault(refuse=errors.NotLeader("not me")),
        Fault(refuse=errors.NoLeader("nobody")),
        Fault(refuse=errors.Overloaded("full", retry_after_ms=1)),
        Fault(refuse=errors.LeadershipLost("gone")),
        Fault(refuse=errors.DeadlineExceeded("late")),
    ]
    cluster.script("Produce", *rng.choices(faults, weights=[6, 6, *[1] * 8], k=200))
    async with client.producer("t", max_in_flight=rng.choice([1, 2, 8])) as producer:
        receipts = await asyncio.gather(*await enqueue_batches(producer, 60, size=2))
    assert partition.values() == expected(60, size=2)
    assert [receipt.base_offset for receipt in receipts] == list(range(0, 120, 2))


@pytest.mark.parametrize("seed", range(25))
async def test_producer_under_faults_stores_acked_batches_once_failed_ones_never_and_unknown_at_most_once(
    cluster: Cluster, client: Client, clock: LoopClock, seed: int
) -> None:
    """Some batches fail permanently, and some attempts are applied long after the client has given up on them.

    Even so, an acknowledged batch is stored once, a NOT_APPLIED one never, and an UNKNOWN one at most once, all in
    order.
    """
    rng = random.Random(seed)
    (partition,) = cluster.create("t")
    for _ in range(400):
        fault = rng.choice(
            [
                None,
                LOST,
                UNAVAILABLE,
                Fault(later=rng.randrange(1, 12)),
                Fault(later=rng.randrange(1, 40)),
                Fault(refuse=errors.NoLeader("nobody")),
                Fault(refuse=errors.MessageTooLarge("final")) if rng.random() < 0.3 else None,
            ]
        )
        seconds = rng.choice([0, 0, 0, 20, 61])
        cluster.script("Produce", replace(fault or Fault(), first=partial(clock.advance, seconds)))
    delivery_ms = rng.choice([60_000, 180_000, 10_000_000])
    async with client.producer("t", max_in_flight=4, delivery_timeout_ms=delivery_ms) as producer:
        receipts: list[asyncio.Future[BatchReceipt]] = []
        for number in range(40):
            receipts.append(await producer.enqueue_batch([NewRecord(b"%d" % number)], partition=0))
            if rng.random() < 0.3:
                await asyncio.wait(receipts, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.wait([rng.choice(receipts)])
        await asyncio.gather(*receipts, return_exceptions=True)
    for _ in range(40):  # Let the requests in flight arrive.
        await client.cluster.nodes()
    stored = [int(value) for value in partition.values()]
    assert stored == sorted(set(stored)), "a duplicate, or one overtook another"
    for number, receipt in enumerate(receipts):
        error = receipt.exception()
        if error is None:
            assert number in stored
            assert receipt.result().base_offset == stored.index(number)
        else:
            assert isinstance(error, RaftmqError)
            assert error.outcome is not Outcome.NOT_APPLIED or number not in stored, error
    assert partition.violations == []


async def test_producer_follows_the_new_leader_after_a_node_dies(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        await asyncio.gather(*await enqueue_batches(producer, 4))
        await cluster.disconnect(1)
        cluster.move_leader("t", 0, 2)
        receipt = await producer.send(b"after", partition=0)
        assert receipt.leader_epoch == 2
        before = cluster.count("Produce", 2)
        await producer.send(b"direct", partition=0)
        assert cluster.count("Produce", 2) == before + 1
    assert partition.values() == [*expected(4), b"after", b"direct"]


async def test_producer_learns_the_new_leader_from_a_forwarded_response(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
        cluster.move_leader("t", 0, 2)
        await producer.send(b"b")  # Forwarded by the node that led before.
        assert cluster.count("Produce", 1) == 2
        await producer.send(b"c")
        assert cluster.count("Produce", 1) == 2
        assert cluster.count("Produce", 2) == 1


async def test_non_idempotent_producer_raises_after_a_lost_response(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    cluster.script("Produce", Fault(refuse=errors.NoLeader("nobody")), LOST)
    async with client.producer("t", idempotent=False) as producer:
        with pytest.raises(errors.Unavailable) as caught:
            await producer.send(b"a")
        await producer.send(b"b")
    assert caught.value.outcome is Outcome.UNKNOWN
    assert partition.values() == [b"a", b"b"]
    assert cluster.count("InitProducer") == 0


@pytest.mark.quick
async def test_pipelined_non_idempotent_producer_raises_instead_of_resending_after_a_lost_response(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", idempotent=False, max_in_flight=2) as producer:
        await producer.send(b"a")
        cluster.script("Produce", LOST)
        with pytest.raises(errors.Unavailable) as caught:
            await producer.send(b"b")
        cluster.script("Produce", Fault(refuse=errors.NoLeader("nobody")))
        await producer.send(b"c")
    assert caught.value.outcome is Outcome.UNKNOWN
    assert partition.values() == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    "fault, outcome",
    [
        (Fault(refuse=errors.NoLeader("nobody")), Outcome.NOT_APPLIED),
        (Fault(refuse=errors.LeadershipLost("gone")), Outcome.UNKNOWN),
        (Fault(refuse=errors.DeadlineExceeded("wait incomplete", outcome=Outcome.APPLIED)), Outcome.APPLIED),
    ],
)
async def test_delivery_timeout_reports_the_known_outcome_and_last_reason(
    cluster: Cluster, client: Client, clock: LoopClock, fault: Fault, outcome: Outcome
) -> None:
    cluster.create("t")
    cluster.script("Produce", *[replace(fault, first=clock.at_call(3, 61))] * 3)
    async with client.producer("t", delivery_timeout_ms=60_000) as producer:
        with pytest.raises(errors.DeadlineExceeded) as caught:
            await producer.send(b"a")
    assert cluster.count("Produce") == 3
    assert caught.value.outcome is outcome
    assert fault.refuse is not None
    assert caught.value.metadata["last_reason"] == fault.refuse.reason


async def test_sequence_numbers_of_a_rejected_batch_are_reused(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    cluster.script("Produce", None, Fault(refuse=errors.MessageTooLarge("no")), *[None] * 2)
    cluster.script("Produce", Fault(refuse=errors.MessageTooLarge("no")))  # The probe that follows.
    async with client.producer("t", max_in_flight=3) as producer:
        results = await asyncio.gather(*await enqueue_batches(producer, 5), return_exceptions=True)
    assert [isinstance(result, errors.MessageTooLarge) for result in results] == [False, True, False, False, False]
    assert partition.values() == [v for v in expected(5) if not v.startswith(b"1.")]
    assert cluster.count("InitProducer") == 1


async def test_producer_bumps_its_epoch_after_a_batch_with_an_unknown_outcome(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    (partition,) = cluster.create("t")
    late = Fault(refuse=errors.DeadlineExceeded("late"), first=clock.at_call(3, 61))
    cluster.script("Produce", *[late] * 3)
    async with client.producer("t", delivery_timeout_ms=60_000) as producer:
        with pytest.raises(errors.DeadlineExceeded):
            await producer.send(b"doubtful", partition=0)
        await producer.send(b"sure", partition=0)
    assert partition.values() == [b"sure"]
    assert partition.batches[0].header.producer_epoch == 1
    assert cluster.count("InitProducer") == 2


@pytest.mark.quick
async def test_produce_batches_in_flight_behind_a_timed_out_batch_fail_with_an_unknown_outcome(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    (partition,) = cluster.create("t")
    lost = Fault(refuse=errors.LeadershipLost("gone"), first=clock.at_call(4, 61))
    cluster.script("Produce", None, *[lost] * 4)  # Two together, and two of the first of them alone.
    async with client.producer("t", max_in_flight=2, delivery_timeout_ms=60_000) as producer:
        first, head, behind = await enqueue_batches(producer, 3)
        await first
        await asyncio.wait([head])
        await producer.send(b"sure", partition=0)
        failed = [head.exception(), behind.exception()]
    assert [type(error) for error in failed] == [errors.DeadlineExceeded, errors.Unavailable]
    assert [error.outcome for error in failed if isinstance(error, RaftmqError)] == [Outcome.UNKNOWN] * 2
    assert partition.values() == [*expected(1), b"sure"]
    assert [batch.header.producer_epoch for batch in partition.batches] == [0, 1]


async def test_expired_producer_restarts_its_sequence_in_a_new_epoch(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
        cluster.script("Produce", *[Fault(refuse=errors.UnknownProducer("expired", metadata=BY_LEADER))] * 2)
        await producer.send(b"b")
    assert partition.values() == [b"a", b"b"]
    assert [batch.header.first_sequence for batch in partition.batches] == [0, 0]
    assert [batch.header.producer_epoch for batch in partition.batches] == [0, 1]


async def test_sequence_error_from_a_deposed_leader_is_retried(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    cluster.move_leader("t", 0, 2)
    async with client.producer("t") as producer:
        await producer.send(b"a", partition=0)
        cluster.script("Produce", *[Fault(refuse=errors.OutOfOrderSequence("gap", metadata=BY_LEADER))] * 2)
        await producer.send(b"b", partition=0)
    assert partition.values() == [b"a", b"b"]


async def test_out_of_order_sequence_error_from_the_leader_also_fails_the_producers_next_send(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a", partition=0)
        await producer.send(b"b", partition=0)
        forgotten = errors.OutOfOrderSequence("an acknowledged batch is missing", metadata=BY_LEADER)
        cluster.script("Produce", *[Fault(refuse=forgotten)] * 2)
        with pytest.raises(errors.OutOfOrderSequence):
            await producer.send(b"c", partition=0)
        with pytest.raises(errors.OutOfOrderSequence):
            await producer.send(b"d", partition=0)
    assert partition.values() == [b"a", b"b"]


async def test_fenced_producer_fails_the_send_as_not_applied(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
        newer = partition.batches[0].header
        newer.producer_epoch = 5
        newer.ClearField("crc32c")
        partition.append(types_pb2.RecordBatch(header=newer, records=partition.batches[0].records))
        with pytest.raises(errors.FencedProducer) as caught:
            await producer.send(b"b")
        assert caught.value.outcome is Outcome.NOT_APPLIED
        assert producer.buffered_bytes == 0
    assert partition.values() == [b"a", b"a"]


async def test_send_to_a_deleted_topic_raises_unknown_topic(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
        cluster.delete("t")
        with pytest.raises(errors.UnknownTopic):
            await producer.send(b"b")


async def test_unknown_topic_from_a_lagging_node_is_retried(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    cluster.script("Produce", *[Fault(refuse=errors.UnknownTopic("not yet"))] * 3)
    async with client.producer("t") as producer:
        await producer.send(b"a")
    assert partition.values() == [b"a"]


async def test_invalid_record_does_not_fail_other_records(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t", partitions=1)
    async with client.producer("t") as producer:
        good = producer.send_nowait(b"good")
        with pytest.raises(errors.InvalidArgument):
            producer.send_nowait(b"bad", timestamp_ms=-1)
        with pytest.raises(errors.InvalidArgument):
            producer.send_nowait(b"bad", headers=[("", b"")])
        with pytest.raises(errors.MessageTooLarge):
            producer.send_nowait(bytes(1024 * 1024))
        with pytest.raises(errors.UnknownPartition):
            producer.send_nowait(b"bad", partition=1)
        with pytest.raises(errors.InvalidArgument):
            await producer.send_batch([NewRecord(b"bad", key=b"k")])
        await good
        assert producer.buffered_bytes == 0
    assert partition.values() == [b"good"]


async def test_closing_the_producer_flushes_buffered_records(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", linger_ms=60_000, max_in_flight=1) as producer:
        receipts = await enqueue_batches(producer, 3)
        last = producer.send_nowait(b"last", partition=0)
    assert last.done()
    assert all(receipt.done() for receipt in receipts)
    assert partition.values() == [*expected(3), b"last"]
    with pytest.raises(RuntimeError):
        producer.send_nowait(b"too late")


async def test_cancelled_producer_close_fails_each_batch_with_its_outcome(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    cluster.script("Produce", Fault(gate=asyncio.Event()))
    producer = client.producer("t", max_in_flight=1)
    await producer.__aenter__()
    in_flight, waiting = await enqueue_batches(producer, 2)
    await cluster.called("Produce", 1)
    closing = asyncio.ensure_future(producer.close())
    await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    outcomes = [receipt.exception() for receipt in (in_flight, waiting)]
    assert [error.outcome for error in outcomes if isinstance(error, RaftmqError)] == [
        Outcome.UNKNOWN,
        Outcome.NOT_APPLIED,
    ]


async def test_cancelling_one_send_future_still_stores_every_record_of_its_batch(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        given_up = producer.send_nowait(b"a")
        other = producer.send_nowait(b"b")
        given_up.cancel()
        assert (await other).offset == 1
    assert partition.values() == [b"a", b"b"]


async def test_keyless_records_avoid_partitions_without_a_leader(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=3)
    cluster.edits["GetMetadata"] = lambda response: [
        response.topics[0].partitions[at].ClearField("leader_node_id") for at in (0, 2)
    ]
    async with client.producer("t", max_batch_records=1) as producer:
        receipts = await asyncio.gather(*(producer.send_nowait(b"v") for _ in range(4)))
    assert [receipt.partition for receipt in receipts] == [1, 1, 1, 1]


@pytest.mark.parametrize("acks, idempotent", [(a, a in (Acks.ALL, Acks.QUORUM)) for a in Acks])
async def test_idempotence_is_the_default_only_for_acks_all_and_quorum(
    cluster: Cluster, client: Client, acks: Acks, idempotent: bool
) -> None:
    (partition,) = cluster.create("t")
    async with client.producer("t", acks=acks) as producer:
        await producer.send(b"a")
    assert bool(partition.batches[0].header.producer_id) is idempotent


async def test_producer_rejects_invalid_arguments(client: Client) -> None:
    with pytest.raises(errors.InvalidArgument) as caught:
        client.producer("t", acks=Acks.LEADER, idempotent=True)
    assert caught.value.field == "acks"
    with pytest.raises(errors.InvalidArgument) as caught:
        client.producer("t", max_in_flight=65)
    assert caught.value.field == "max_in_flight"
    with pytest.raises(errors.UnknownTopic):
        await client.producer("nowhere").__aenter__()
