"""Poll on simulated nodes: waiting on many partitions, whole batches, and offsets without records."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.core.records.batch import decode_records, make_batch
from raftmq.node.broker.fetch import FetchMethod
from raftmq.node.broker.poll import PollMethod
from raftmq.node.partition.partition_reader import PartitionReader
from raftmq.v1 import broker_pb2, groups_pb2, transactions_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running

pytestmark = pytest.mark.extended

RECORDS = [types_pb2.Record(value=b"v" * 100)] * 3


class Member:
    def __init__(self, cluster: Queues) -> None:
        self.cluster = cluster
        heartbeat = groups_pb2.HeartbeatRequest(
            group="g", member_id="m", topics=["events"], session_timeout={"seconds": 3_600}
        )
        self.epoch = cluster.call("Groups/Heartbeat", heartbeat).member_epoch

    def request(self, seconds: int, **fields: Any) -> groups_pb2.PollRequest:
        wait = {"seconds": seconds}
        return groups_pb2.PollRequest(group="g", member_id="m", member_epoch=self.epoch, max_wait=wait, **fields)

    def poll(self, seconds: int = 0, **fields: Any) -> Any:
        return self.cluster.call("Groups/Poll", self.request(seconds, **fields))

    def wait(self, **fields: Any) -> asyncio.Task[Any]:
        call = self.cluster.calling("Groups/Poll", self.request(60, **fields))
        waiting = self.cluster.process(self.cluster.lead).start_task(call)
        self.cluster.pass_time(1)
        return waiting

    def produce(self, partition: int = 4, **fields: Any) -> None:
        self.cluster.call("Broker/Produce", broker_pb2.ProduceRequest(topic="events", partition=partition, **fields))


@pytest.fixture
def member() -> Iterator[Member]:
    with running() as cluster:
        cluster.create_topic("events", partitions=6)
        cluster.pass_time(3)
        yield Member(cluster)


@pytest.fixture
def fetched(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The nodes that have read records for a Fetch."""
    nodes = []
    fetch = FetchMethod._fetch

    async def counted(self: FetchMethod, *arguments: Any) -> Any:
        response, has_skipped = await fetch(self, *arguments)
        if response.batches or response.records:
            nodes.append(response.header.node_id)
        return response, has_skipped

    monkeypatch.setattr(FetchMethod, "_fetch", counted)
    return nodes


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The name of a method for each partition whose offsets a poll has asked for, and for each Fetch that has begun."""
    names: list[str] = []
    bounded = PollMethod._clamp_positions
    fetch = FetchMethod._fetch

    def counted_offsets(self: PollMethod, assigned: Any, *more: Any) -> Any:
        names.extend("ListOffsets" for topic in assigned for _ in topic.partitions)
        return bounded(self, assigned, *more)

    def counted_fetch(*arguments: Any) -> Any:
        names.append("Fetch")
        return fetch(*arguments)

    monkeypatch.setattr(PollMethod, "_clamp_positions", counted_offsets)
    monkeypatch.setattr(FetchMethod, "_fetch", counted_fetch)
    return names


def at(offset: int, partition: int = 4) -> list[groups_pb2.OffsetToCommit]:
    return [groups_pb2.OffsetToCommit(topic="events", partition=partition, offset=offset)]


def test_idle_member_asks_no_partition_and_a_record_costs_one_fetch(member: Member, asked: list[str]) -> None:
    member.poll(2)
    asked.clear()
    for _ in range(10):
        assert not member.poll(2).HasField("next")
    assert not asked
    for offset in (0, 3, 6):
        waiting = member.wait(positions=at(offset))
        member.produce(records=RECORDS)
        member.cluster.pass_time(0.2)
        assert [record.offset for record in waiting.result().records] == [offset, offset + 1, offset + 2]
    assert asked == ["Fetch"] * 3


def test_backlog_is_read_from_the_called_node_without_asking_for_offsets(
    member: Member, asked: list[str], fetched: list[int]
) -> None:
    member.poll()
    for partition in range(5):
        member.produce(partition, records=RECORDS)
    member.cluster.pass_time(1)
    asked.clear()
    positions: list[groups_pb2.OffsetToCommit] = []
    for _ in range(5):
        positions.append(member.poll(2, positions=positions).next)
    assert sorted((position.partition, position.offset) for position in positions) == [(n, 3) for n in range(5)]
    assert fetched == [member.cluster.lead] * 5
    assert "ListOffsets" not in asked


def test_member_that_never_waits_asks_once_about_idle_partitions_of_other_nodes(
    member: Member, asked: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PartitionReader, "is_in_sync_follower", lambda *_: False)
    member.produce(records=RECORDS)
    assert member.poll(2).records
    asked.clear()
    assert member.poll(2).records
    assert asked.count("ListOffsets") <= 1


def test_compressed_batches_are_fetched_once_and_returned_uncompressed(member: Member, fetched: list[int]) -> None:
    member.produce(records=RECORDS)
    member.produce(batch=make_batch(RECORDS, codec=types_pb2.CODEC_ZSTD))
    member.cluster.pass_time(1)
    whole = member.poll(accepts_batches=True, positions=at(1))
    assert (whole.first_offset, whole.next.offset, len(whole.records), len(fetched)) == (1, 6, 0, 1)
    assert [(batch.base_offset, batch.header.codec) for batch in whole.batches] == [(0, 0), (3, 0)]
    assert [decode_records(batch.header, batch.records) for batch in whole.batches] == [RECORDS, RECORDS]


def test_size_limit_applies_to_decompressed_batches(member: Member) -> None:
    for _ in range(2):
        member.produce(batch=make_batch(RECORDS, codec=types_pb2.CODEC_ZSTD))
    first = member.poll(accepts_batches=True, max_bytes=400)
    assert (len(first.batches), first.next.offset) == (1, 3)
    part = member.poll(accepts_batches=True, max_bytes=150, positions=at(1))
    assert ([record.offset for record in part.records], len(part.batches), part.next.offset) == ([1], 0, 2)


def test_offset_after_aborted_records_is_returned_on_request(member: Member) -> None:
    begun = member.cluster.call("Transactions/BeginTransaction", transactions_pb2.BeginTransactionRequest(id="t"))
    transaction = types_pb2.Transaction(id="t", producer_id=begun.producer_id, producer_epoch=begun.producer_epoch)
    member.produce(records=RECORDS, transaction=transaction)
    member.cluster.call("Transactions/EndTransaction", transactions_pb2.EndTransactionRequest(transaction=transaction))
    member.cluster.pass_time(1)
    assert not member.poll().HasField("next")
    passed = member.poll(accepts_empty=True)
    assert (passed.next.partition, passed.next.offset, len(passed.records)) == (4, 4, 0)
