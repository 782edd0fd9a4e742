"""A topic that keeps the newest record of each key takes none without a key, whichever way records come."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftmq.core.records.batch import make_batch
from raftmq.errors import KeyRequired
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.errors import ErrorCode
from raftmq.protocols.kafka.produce_handlers import ProduceHandler
from raftmq.protocols.kafka.session import Session
from raftmq.settings import CleanupPolicy
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import ORDERS, Node, rejection, running
from tests.node.broker.fakes import FakeQueues, image_of
from tests.support.kafka.batches import batch_of

KEYED, KEYLESS = types_pb2.Record(key=b"k", value=b"v"), types_pb2.Record(value=b"v")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with running(1) as (node,):
        give(node, "compact")
        yield node


def give(node: Node, policy: CleanupPolicy) -> None:
    node.cluster.image = image_of(replace(ORDERS, settings=replace(ORDERS.settings, cleanup_policy=policy)))


def produce(records: Sequence[types_pb2.Record], codec: types_pb2.Codec.ValueType | None) -> broker_pb2.ProduceRequest:
    """`codec` None: plain records."""
    request = broker_pb2.ProduceRequest(topic="orders", partition=0)
    if codec is None:
        request.records.extend(records)
    else:
        request.batch.CopyFrom(make_batch(records, codec=codec))
    return request


@pytest.mark.parametrize("codec", [None, types_pb2.CODEC_UNSPECIFIED, types_pb2.CODEC_ZSTD])
async def test_a_record_without_a_key_is_refused_by_its_position(
    node: Node, codec: types_pb2.Codec.ValueType | None
) -> None:
    field = "records" if codec is None else "batch.records"
    refused = await rejection(node.broker.Produce(produce([KEYED, KEYED, KEYLESS], codec)))
    assert isinstance(refused, KeyRequired)
    assert (refused.field, refused.code) == (f"{field}[2].key", "INVALID_ARGUMENT")
    assert (await node.broker.Produce(produce([KEYED], codec))).receipt.count == 1
    assert len(node.host.produced) == 1


async def test_nothing_is_appended_beside_one_that_is_refused(node: Node) -> None:
    """Its keys belong to several partitions."""
    records = [*(types_pb2.Record(key=b"%d" % n, value=b"") for n in range(9)), KEYLESS]
    refused = await rejection(node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", records=records)))
    assert (refused.field, node.host.produced) == ("records[9].key", [])


@pytest.mark.parametrize("policy", ["delete", "compact_delete"])
async def test_other_topics_take_it(node: Node, policy: CleanupPolicy) -> None:
    give(node, policy)
    assert (await node.broker.Produce(produce([KEYLESS], None))).receipt.count == 1


@pytest.mark.parametrize("count", [2, 100])
async def test_kafka_clients_hear_which_record_it_was(node: Node, count: int) -> None:
    """Few records are taken out of their batch, many stay in it."""
    handlers = ProduceHandler(MetadataView(node.host, node.cluster, FakeQueues()))
    records = [*((b"k", b"v", []) for _ in range(count - 1)), (None, b"v", [])]
    partition = SimpleNamespace(index=0, records=batch_of(records=records))
    data = [SimpleNamespace(name="orders", partition_data=[partition])]
    request = SimpleNamespace(topic_data=data, transactional_id=None, acks=-1, timeout_ms=1_000)
    response = await handlers.produce(request, 9, Session(node.calls, CallCounts(), "host"))
    assert response is not None
    [answer] = response["responses"][0]["partition_responses"]
    assert answer["error_code"] == ErrorCode.INVALID_RECORD
    assert [about["batch_index"] for about in answer["record_errors"]] == [count - 1]
    assert node.host.produced == []
