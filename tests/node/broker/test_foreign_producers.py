"""A producer whose address has moved to another cluster is not mistaken for one of that cluster's own."""

from __future__ import annotations

import pytest

from raftmq.common.ids import ProducerId
from raftmq.core.records.batch import make_batch
from raftmq.errors import PreconditionFailed
from raftmq.node.controller.producer_id_ranges import id_offset, is_from_other_cluster
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running


def produce(cluster: Queues, producer_id: int) -> int:
    batch = make_batch([types_pb2.Record(value=b"v")], producer_id=ProducerId(producer_id))
    response = cluster.call("Broker/Produce", broker_pb2.ProduceRequest(topic="orders", batch=batch))
    return int(response.receipt.base_offset)


def test_batch_with_the_producer_id_of_another_cluster_is_rejected() -> None:
    with running() as cluster:
        own = cluster.call("Broker/InitProducer", broker_pb2.InitProducerRequest())
        number = own.producer_id - id_offset(own.header.cluster_id)
        assert produce(cluster, own.producer_id) == 0
        with pytest.raises(PreconditionFailed, check=lambda error: error.field == "batch.header.producer_id"):
            produce(cluster, id_offset("another cluster") + number)
        assert produce(cluster, number) == 1, "a node of an earlier release issues ids without the offset"


@pytest.mark.parametrize("mark", [0, 77 << 36])
def test_owner_mark_does_not_change_which_cluster_a_producer_id_belongs_to(mark: int) -> None:
    assert not is_from_other_cluster(mark | id_offset("east") + 5, "east", 1_001)
    assert is_from_other_cluster(mark | id_offset("west") + 5, "east", 1_001)
