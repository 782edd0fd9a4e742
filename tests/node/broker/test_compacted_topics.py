"""A compacted topic rejects records without a key, however they are produced."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftmq.core.records.batch import make_batch
from raftmq.errors import KeyRequired
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.produce.produce_handlers import ProduceHandler
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.settings import CleanupPolicy
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.cluster import ORDERS, Node, rejection, running
from tests.node.broker.fakes import image_of
from tests.support.kafka.batches import batch_of

KEYED = types_pb2.Record(key=b"k", value=b"v")
KEYLESS = types_pb2.Record(value=b"v")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    async with running(1) as (node,):
        set_cleanup_policy(node, "compact")
        yield node


def set_cleanup_policy(node: Node, policy: CleanupPolicy) -> None:
    node.cluster.image = image_of(replace(ORDERS, settings=replace(ORDERS.settings, cleanup_policy=policy)))


def produce(records: Sequence[types_pb2.Record], codec: types_pb2.Codec.ValueType | None) -> broker_pb2.ProduceRequest:
    """Build a request with a batch, or with plain records if `codec` is None."""
    request = broker_pb2.ProduceRequest(topic="orders", partition=0)
    if codec is None:
        request.records.extend(records)
    else:
        request.batch.CopyFrom(make_batch(records, codec=codec))
    return request


@pytest.mark.parametrize("codec", [None, types_pb2.CODEC_UNSPECIFIED, types_pb2.CODEC_ZSTD])
async def test_compacted_topic_rejects_a_keyless_record_and_names_its_position(
    node: Node, codec: types_pb2.Codec.ValueType | None
) -> None:
    field = "records" if codec is None else "batch.records"
    refused = await rejection(node.broker.Produce(produce([KEYED, KEYED, KEYLESS], codec)))
    assert isinstance(refused, KeyRequired)
    assert (refused.field, refused.code) == (f"{field}[2].key", "INVALID_ARGUMENT")
    assert (await node.broker.Produce(produce([KEYED], codec))).receipt.count == 1
    assert len(node.host.produced) == 1


async def test_one_keyless_record_fails_the_whole_produce_to_a_compacted_topic(node: Node) -> None:
    """The keys of the request belong to several partitions."""
    records = [*(types_pb2.Record(key=b"%d" % n, value=b"") for n in range(9)), KEYLESS]
    refused = await rejection(node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", records=records)))
    assert (refused.field, node.host.produced) == ("records[9].key", [])


@pytest.mark.parametrize("policy", ["delete", "compact_delete"])
async def test_topics_with_the_delete_or_compact_delete_cleanup_policy_accept_keyless_records(
    node: Node, policy: CleanupPolicy
) -> None:
    set_cleanup_policy(node, policy)
    assert (await node.broker.Produce(produce([KEYLESS], None))).receipt.count == 1


@pytest.mark.parametrize("count", [2, 100])
async def test_kafka_produce_error_gives_the_index_of_the_keyless_record(node: Node, count: int) -> None:
    """A small batch is unpacked into records, and a large one stays a batch."""
    handlers = ProduceHandler(node.access)
    records = [*((b"k", b"v", []) for _ in range(count - 1)), (None, b"v", [])]
    partition = SimpleNamespace(index=0, records=batch_of(records=records))
    data = [SimpleNamespace(name="orders", partition_data=[partition])]
    request = SimpleNamespace(topic_data=data, transactional_id=None, acks=-1, timeout_ms=1_000)
    response = await handlers.produce(request, 9, KafkaSession(node.access, CallCounts(), "host"))
    assert response is not None
    [answer] = response["responses"][0]["partition_responses"]
    assert answer["error_code"] == ErrorCode.INVALID_RECORD
    assert [about["batch_index"] for about in answer["record_errors"]] == [count - 1]
    assert node.host.produced == []
