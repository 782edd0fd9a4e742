"""Poll on simulated nodes: waiting on many partitions, whole batches, and offsets without records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.core.records.batch import make_batch
from raftmq.node.broker.fetch import FetchMethod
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

    def produce(self, **fields: Any) -> None:
        self.cluster.call("Broker/Produce", broker_pb2.ProduceRequest(topic="events", partition=4, **fields))


@pytest.fixture
def member() -> Iterator[Member]:
    with running() as cluster:
        cluster.create_topic("events", partitions=6)
        cluster.pass_time(3)
        yield Member(cluster)


def test_idle_member_asks_no_partition_and_gets_the_next_record(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, fetched, fetch = member.cluster, [], FetchMethod._fetch

    def counted(self: FetchMethod, request: broker_pb2.FetchRequest, *more: Any) -> Any:
        fetched.append(request.partition)
        return fetch(self, request, *more)

    member.poll(2)
    monkeypatch.setattr(FetchMethod, "_fetch", counted)
    for _ in range(10):
        assert not member.poll(2).HasField("next")
    waiting = cluster.process(cluster.lead).start_task(cluster.calling("Groups/Poll", member.request(60)))
    cluster.pass_time(1)
    member.produce(records=RECORDS)
    cluster.pass_time(0.2)
    assert (len(waiting.result().records), fetched) == (3, [4])


def test_only_uncompressed_batches_are_returned_whole(member: Member) -> None:
    member.produce(records=RECORDS)
    position = groups_pb2.OffsetToCommit(topic="events", partition=4, offset=1)
    whole = member.poll(accepts_batches=True, positions=[position])
    assert (len(whole.batches), whole.first_offset, whole.next.offset, len(whole.records)) == (1, 1, 3, 0)
    member.produce(batch=make_batch(RECORDS, codec=types_pb2.CODEC_ZSTD))
    plain = member.poll(accepts_batches=True, positions=[position])
    assert ([record.offset for record in plain.records], len(plain.batches)) == ([1, 2, 3, 4, 5], 0)


def test_offset_after_aborted_records_is_returned_on_request(member: Member) -> None:
    begun = member.cluster.call("Transactions/BeginTransaction", transactions_pb2.BeginTransactionRequest(id="t"))
    transaction = types_pb2.Transaction(id="t", producer_id=begun.producer_id, producer_epoch=begun.producer_epoch)
    member.produce(records=RECORDS, transaction=transaction)
    member.cluster.call("Transactions/EndTransaction", transactions_pb2.EndTransactionRequest(transaction=transaction))
    member.cluster.pass_time(1)
    assert not member.poll().HasField("next")
    passed = member.poll(accepts_empty=True)
    assert (passed.next.partition, passed.next.offset, len(passed.records)) == (4, 4, 0)
