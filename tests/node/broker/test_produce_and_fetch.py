from __future__ import annotations

import pytest
from google.protobuf.duration_pb2 import Duration

from raftmq.common import grpc_status
from raftmq.common.ids import GroupId, Offset
from raftmq.core.records.batch import build_batch, decode_records, make_batch, partition_for_key
from raftmq.errors import DeadlineExceeded, LeadershipLost, NotEnoughReplicas, NotLeader, NotReady, Outcome, RaftmqError
from raftmq.node.broker.dispatch import deadlines
from raftmq.node.partition.leader.append import Acks
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import LEADERS, Node, rejection, running
from tests.node.broker.fakes import CLUSTER_ID, TERM, RecordedFetch
from tests.support.broker.produce_and_fetch import keys_of

pytestmark = pytest.mark.extended

Produce = broker_pb2.ProduceRequest
Fetch = broker_pb2.FetchRequest


def records(*values: bytes, key: bytes | None = None) -> list[types_pb2.Record]:
    return [types_pb2.Record(key=key, value=value) for value in values]


HEADER = types_pb2.ResponseHeader(
    cluster_id=CLUSTER_ID, node_id=1, leader_epoch=TERM, leader_node_id=1, topic_partitions=3
)


async def test_produce_appends_the_batch_unchanged_and_returns_a_receipt(node: Node) -> None:
    batch = make_batch(records(b"a", b"b"), producer_id=5, producer_epoch=1, first_sequence=9)
    answer = await node.broker.Produce(Produce(topic="orders", partition=2, batch=batch))

    [produced] = node.host.produced
    assert produced.group == GroupId(3)
    assert produced.batch.payload == batch.records
    assert produced.batch.header_bytes == batch.header.SerializeToString()
    assert (produced.batch.producer_id, produced.batch.producer_epoch, produced.batch.first_sequence) == (5, 1, 9)
    assert produced.min_in_sync == 2
    assert answer == broker_pb2.ProduceResponse(
        header=HEADER,
        receipt=types_pb2.Receipt(
            topic="orders",
            topic_id=1,
            partition=2,
            base_offset=0,
            count=2,
            leader_epoch=TERM,
            log_index=2,
            append_time_ms=1_700_000_000_000,
            replicas=[1, 2],
            queue_us=1000,
            sync_us=2000,
            replication_us=3000,
        ),
        high_watermark=2,
    )


@pytest.mark.parametrize(
    ("asked", "meant"),
    [
        (types_pb2.ACKS_UNSPECIFIED, Acks.ALL),
        (types_pb2.ACKS_ALL, Acks.ALL),
        (types_pb2.ACKS_QUORUM, Acks.QUORUM),
        (types_pb2.ACKS_LEADER, Acks.LEADER),
        (types_pb2.ACKS_NONE, Acks.NONE),
    ],
)
async def test_produce_acks_default_to_all(node: Node, asked: types_pb2.Acks.ValueType, meant: Acks) -> None:
    await node.broker.Produce(Produce(topic="orders", partition=0, records=records(b"v"), acks=asked))
    assert node.host.produced[0].acks is meant


@pytest.mark.parametrize(
    ("timeout", "low", "high"),
    [
        (None, 2_001, 30_000),
        (Duration(seconds=2), 1, 2_000),
        (Duration(seconds=10_000), 30_001, 300_000),
    ],
)
async def test_produce_timeout_is_taken_from_the_request_and_clamped(
    node: Node, timeout: Duration | None, low: int, high: int
) -> None:
    await node.broker.Produce(Produce(topic="orders", partition=0, records=records(b"v"), timeout=timeout))
    assert low <= node.host.produced[0].timeout_ms <= high


async def test_call_deadline_limits_the_produce_timeout(node: Node) -> None:
    request = Produce(topic="orders", partition=0, records=records(b"v"), timeout=Duration(seconds=60))
    await node.broker.Produce(request, timeout=20)
    assert 0 < node.host.produced[0].timeout_ms < 19_000  # gRPC rounds the time up by a hundredth


def unchecked_batch(*listed: types_pb2.Record) -> types_pb2.RecordBatch:
    raw = types_pb2.RecordSet(records=listed).SerializeToString()
    return build_batch(types_pb2.BatchHeader(count=len(listed)), raw)


async def test_produce_with_record_validation_rejects_a_batch_and_names_the_invalid_record(node: Node) -> None:
    batch = unchecked_batch(*records(b"a"), types_pb2.Record(deliver_at_ms=1_700_000_000))
    error = await rejection(node.broker.Produce(Produce(topic="orders", partition=0, batch=batch, check_records=True)))
    assert (error.reason, error.field) == ("INVALID_ARGUMENT", "batch.records[1].deliver_at_ms")
    assert not node.host.produced


async def test_produce_with_record_validation_rejects_a_batch_of_more_than_10000_records(node: Node) -> None:
    batch = unchecked_batch(*records(*[b""] * 10_001))
    error = await rejection(node.broker.Produce(Produce(topic="orders", partition=0, batch=batch, check_records=True)))
    assert (error.reason, error.field) == ("INVALID_ARGUMENT", "batch.header.count")


async def test_produce_with_record_validation_stores_a_valid_batch_unchanged(node: Node) -> None:
    batch = unchecked_batch(types_pb2.Record(value=b"a", headers=[types_pb2.Header(name="trace", value=b"1")]))
    await node.broker.Produce(Produce(topic="orders", partition=0, batch=batch, check_records=True))
    assert node.host.produced[0].batch.payload == batch.records


async def test_produce_of_individual_records_appends_them_as_one_batch(node: Node) -> None:
    await node.broker.Produce(Produce(topic="orders", partition=0, records=records(b"a", b"b", b"c")))
    [produced] = node.host.produced
    header = types_pb2.BatchHeader.FromString(produced.batch.header_bytes)
    assert [record.value for record in decode_records(header, produced.batch.payload)] == [b"a", b"b", b"c"]


async def test_keyless_records_in_a_produce_go_to_the_same_partition_as_its_keyed_records() -> None:
    async with running(1, leaders=dict.fromkeys(LEADERS, 1)) as [node]:
        for partition in range(3):
            first, second = keys_of(partition, 2)
            mixed = [*records(b"1", key=first), *records(b"2"), *records(b"3", key=second)]
            answer = await node.broker.Produce(Produce(topic="orders", records=mixed))
            assert answer.receipt.partition == partition


def records_for_all_partitions(count: int) -> list[types_pb2.Record]:
    """Records whose keys belong to all partitions, and one without a key."""
    made = [types_pb2.Record(key=b"key %d" % n, value=b"%d" % n) for n in range(count)]
    made.insert(3, types_pb2.Record(value=b"no key"))
    return made


async def test_produce_splits_keyed_records_into_a_batch_per_partition(pair: tuple[Node, Node]) -> None:
    """Node 2 leads one of the three partitions. Through either node, each key reaches its partition in order."""
    sent = records_for_all_partitions(40)
    for node in pair:
        answer = await node.broker.Produce(Produce(topic="orders", records=sent))
        assert not answer.HasField("receipt")
        assert [result.partition for result in answer.results] == [0, 1, 2]
        positions = [position for result in answer.results for position in result.record_positions]
        assert sorted(positions) == list(range(41))
        for result in answer.results:
            assert list(result.record_positions) == sorted(result.record_positions)
            keys = [sent[position].key for position in result.record_positions if sent[position].HasField("key")]
            assert {partition_for_key(key, 3) for key in keys} == {result.partition}
            read = Fetch(topic="orders", partition=result.partition, offset=result.receipt.base_offset)
            [stored] = (await node.broker.Fetch(read)).batches
            assert decode_records(stored.header, stored.records) == [sent[place] for place in result.record_positions]
            assert result.high_watermark >= result.receipt.base_offset + result.receipt.count


async def test_produce_stores_the_message_id_and_hashes_it_to_pick_the_partition_of_keyless_records(node: Node) -> None:
    asked = [
        Produce(topic="orders", records=records(b"v"), message_id="m"),
        Produce(topic="orders", records=records(b"w"), message_id="m"),
        Produce(topic="orders", partition=0, records=records(b"x"), message_id="n"),
    ]
    answers = [await node.broker.Produce(request) for request in asked]
    chosen = partition_for_key(b"m", 3)
    assert [answer.receipt.partition for answer in answers] == [chosen, chosen, 0]
    assert [one.batch.message_id for one in node.host.produced] == ["m", "m", "n"]
    headers = [types_pb2.BatchHeader.FromString(one.batch.header_bytes) for one in node.host.produced]
    assert [header.message_id for header in headers] == ["m", "m", "n"]


async def test_every_batch_of_a_split_produce_carries_the_message_id() -> None:
    async with running(1, leaders=dict.fromkeys(LEADERS, 1)) as [node]:
        await node.broker.Produce(Produce(topic="orders", records=records_for_all_partitions(40), message_id="m"))
        assert [one.batch.message_id for one in node.host.produced] == ["m"] * 3


async def test_in_sync_follower_serves_a_fetch_only_if_the_request_allows_follower_reads(
    pair: tuple[Node, Node],
) -> None:
    """Node 2 leads partition 1. Node 1 serves it only if the request allows that, and it is in sync and not behind."""
    first, second = pair
    asked = Fetch(topic="orders", partition=1, offset=0, min_offset=0, any_replica=True)
    assert (await first.broker.Fetch(asked)).header.node_id == 2
    first.host.following.add(GroupId(2))
    answer = await first.broker.Fetch(asked)
    assert (answer.header.node_id, answer.header.leader_node_id) == (1, 2)
    assert first.host.replica_reads == [(GroupId(2), Offset(0), Offset(0))]
    assert (await first.broker.Fetch(Fetch(topic="orders", partition=1, offset=0))).header.node_id == 2
    first.host.behind = True
    assert (await first.broker.Fetch(asked)).header.node_id == 2
    asked.no_forward = True
    assert type(await rejection(first.broker.Fetch(asked))) is NotLeader
    assert second.host.replica_reads == []


async def test_produce_failure_in_one_partition_does_not_affect_the_others(pair: tuple[Node, Node]) -> None:
    first, second = pair
    second.host.errors = [NotEnoughReplicas("1 of 2")]
    answer = await first.broker.Produce(Produce(topic="orders", records=records_for_all_partitions(40)))
    assert [result.WhichOneof("result") for result in answer.results] == ["receipt", "error", "receipt"]
    error = grpc_status.from_message(answer.results[1].error)
    assert (type(error), error.outcome) == (NotEnoughReplicas, Outcome.NOT_APPLIED)
    assert answer.results[1].record_positions


async def test_produce_that_fails_in_all_partitions_reports_an_unknown_outcome(node: Node) -> None:
    node.host.leaders[GroupId(2)] = node.host.me.node
    node.host.errors = [NotEnoughReplicas("x"), LeadershipLost("gone"), NotEnoughReplicas("y")]
    error = await rejection(node.broker.Produce(Produce(topic="orders", records=records_for_all_partitions(40))))
    assert (type(error), error.outcome) == (LeadershipLost, Outcome.UNKNOWN)


@pytest.mark.parametrize(
    ("last", "outcome"),
    [
        (NotEnoughReplicas("x"), Outcome.UNKNOWN),
        (DeadlineExceeded("a replica is slow", outcome=Outcome.APPLIED), Outcome.APPLIED),
    ],
)
async def test_timed_out_multi_partition_produce_is_reported_as_written_only_if_every_partition_wrote_it(
    node: Node, last: RaftmqError, outcome: Outcome
) -> None:
    """Otherwise the client would not resend what the other partitions rejected."""
    node.host.leaders[GroupId(2)] = node.host.me.node
    node.host.errors = [DeadlineExceeded("a replica is slow", outcome=Outcome.APPLIED) for _ in range(2)] + [last]
    error = await rejection(node.broker.Produce(Produce(topic="orders", records=records_for_all_partitions(40))))
    assert (type(error), error.outcome) == (DeadlineExceeded, outcome)


async def test_conditional_produce_passes_its_expected_offset_to_the_partition_leader(node: Node) -> None:
    for expected in (None, 0, 2**63 - 1):
        await node.broker.Produce(Produce(topic="orders", partition=0, records=records(b"v"), expected_offset=expected))
    assert node.host.expected == [None, 0, 2**63 - 1]


async def test_fetch_waits_for_the_high_watermark_to_reach_min_offset(node: Node) -> None:
    answer = await node.broker.Produce(Produce(topic="orders", partition=0, records=records(b"v")))
    await node.broker.Fetch(Fetch(topic="orders", partition=0, offset=0))
    assert node.host.least == []
    read = Fetch(topic="orders", partition=0, offset=0, min_offset=answer.high_watermark)
    assert len((await node.broker.Fetch(read)).batches) == 1
    read.min_offset += 1
    read.max_wait.FromSeconds(7)
    error = await rejection(node.broker.Fetch(read, timeout=60))
    assert (type(error), error.retriable) == (NotReady, True)
    assert node.host.least[0] == (GroupId(1), Offset(1), 5_000)


async def test_empty_key_is_hashed_like_any_other_key(node: Node) -> None:
    for _ in range(3):
        answer = await node.broker.Produce(Produce(topic="orders", records=records(b"v", key=b"")))
        assert answer.receipt.partition == partition_for_key(b"", 3) == 0


async def test_keyless_records_are_spread_over_partitions_with_a_leader() -> None:
    async with running(1, leaders={0: 1, 1: 1, 3: 1}) as [node]:
        took = [
            (await node.broker.Produce(Produce(topic="orders", records=records(b"v")))).receipt.partition
            for _ in range(6)
        ]
    assert set(took) == {0, 2}


async def test_keyless_produce_is_retried_on_another_partition_if_the_first_ones_leader_stepped_down(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Node 2 led partition 1, and node 1 has not learned that it stepped down. The partition may have no quorum."""
    first, second = pair
    del second.host.leaders[GroupId(2)]
    monkeypatch.setattr(deadlines, "PAUSE_MS", (0, 0))
    took = [
        (await first.broker.Produce(Produce(topic="orders", records=records(b"v")))).receipt.partition for _ in range(6)
    ]
    assert set(took) == {0, 2}
    assert len(first.host.produced) == 6
    assert first.hops


async def test_produce_to_a_single_partition_topic_may_omit_the_partition_number(node: Node) -> None:
    answer = await node.broker.Produce(Produce(topic="single", batch=make_batch(records(b"v"))))
    assert (answer.receipt.topic, answer.receipt.partition) == ("single", 0)


async def test_fetch_gives_back_what_was_produced(node: Node) -> None:
    batches = [make_batch(records(b"a", b"b")), make_batch(records(b"c"))]
    for batch in batches:
        await node.broker.Produce(Produce(topic="orders", partition=0, batch=batch))

    answer = await node.broker.Fetch(Fetch(topic="orders", partition=0, offset=1))
    assert [(batch.base_offset, batch.leader_epoch, batch.header, batch.records) for batch in answer.batches] == [
        (0, TERM, batches[0].header, batches[0].records),
        (2, TERM, batches[1].header, batches[1].records),
    ]
    assert all(batch.append_time_ms == 1_700_000_000_000 for batch in answer.batches)
    assert (answer.high_watermark, answer.last_stable_offset, answer.log_start_offset) == (3, 3, 0)
    assert answer.next_offset == 3
    assert answer.header == HEADER


@pytest.mark.parametrize("codec", [types_pb2.CODEC_ZSTD, types_pb2.CODEC_LZ4])
async def test_compressed_batch_is_stored_and_fetched_unchanged(node: Node, codec: types_pb2.Codec.ValueType) -> None:
    """The topic's size limit would reject the uncompressed batch."""
    batch = make_batch(records(bytes(100_000)), codec=codec)
    await node.broker.Produce(Produce(topic="single", partition=0, batch=batch))
    [stored] = (await node.broker.Fetch(Fetch(topic="single", partition=0, offset=0))).batches
    assert (stored.header, stored.records) == (batch.header, batch.records)
    assert decode_records(stored.header, stored.records)[0].value == bytes(100_000)


async def test_empty_fetch_returns_the_same_next_offset(node: Node) -> None:
    answer = await node.broker.Fetch(Fetch(topic="orders", partition=0, offset=0))
    assert not answer.batches
    assert answer.next_offset == 0


async def test_fetch_defaults_to_1_mib_max_bytes_1_min_byte_and_no_wait(node: Node) -> None:
    await node.broker.Fetch(Fetch(topic="orders", partition=0, offset=0))
    assert node.host.asked == [RecordedFetch(GroupId(1), Offset(0), 1024 * 1024, 1, 0)]


async def test_fetch_passes_its_byte_limits_to_the_partition_and_caps_max_wait_at_60_seconds(node: Node) -> None:
    request = Fetch(
        topic="orders", partition=2, offset=0, max_bytes=8 * 2**20, min_bytes=8 * 2**20, max_wait=Duration(seconds=900)
    )
    await node.broker.Fetch(request)
    assert node.host.asked == [RecordedFetch(GroupId(3), Offset(0), 8 * 2**20, 8 * 2**20, 60_000)]


async def test_call_deadline_limits_the_fetch_wait(node: Node) -> None:
    await node.broker.Fetch(Fetch(topic="orders", partition=0, offset=0, max_wait=Duration(seconds=60)), timeout=20)
    assert 0 < node.host.asked[0].max_wait_ms < 19_000
