"""Transactions of Kafka clients on real nodes. librdkafka represents all clients here."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from tests.support.integration.kafka import WAIT_S, settings

pytestmark = pytest.mark.integration
ORDERS = 30


class Biller:
    """Reads orders and writes a bill for each, committing the group's offsets atomically with the bills."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.producer = Producer(settings(cluster, transactional_id="biller", linger_ms=0))
        self.producer.init_transactions(WAIT_S)
        reading = {"group_id": "billing", "auto_offset_reset": "earliest", "enable_auto_commit": False}
        self.consumer = Consumer(settings(cluster, isolation_level="read_committed", **reading))
        self.consumer.assign(self.consumer.committed([TopicPartition("orders", 0)], WAIT_S))

    def bill(self, count: int) -> None:
        """Bill `count` orders in a transaction, and leave it open."""
        self.producer.begin_transaction()
        for _ in range(count):
            order = self.consumer.poll(WAIT_S)
            assert order is not None
            assert order.error() is None
            self.producer.produce("bills", order.value(), partition=0)
        position = self.consumer.position([TopicPartition("orders", 0)])
        self.producer.send_offsets_to_transaction(position, self.consumer.consumer_group_metadata(), WAIT_S)
        self.producer.flush(WAIT_S)


def bill_all(cluster: LocalCluster) -> KafkaException:
    """Return the error that the first worker gets after it was presumed dead."""
    first = Biller(cluster)
    first.bill(10)
    first.producer.commit_transaction(WAIT_S)
    first.bill(10)
    first.producer.abort_transaction(WAIT_S)
    first.consumer.seek(TopicPartition("orders", 0, 10))
    first.bill(5)
    second = Biller(cluster)
    second.bill(ORDERS - 10)
    with pytest.raises(KafkaException) as refused:
        first.producer.commit_transaction(WAIT_S)
    second.producer.commit_transaction(WAIT_S)
    for worker in (first, second):
        worker.consumer.close()
    return refused.value


async def test_kafka_transactions_process_each_record_once_despite_abort_and_fencing(cluster: LocalCluster) -> None:
    """One transaction is aborted, and a worker is replaced while another is open. gRPC clients see the same result."""
    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in ("orders", "bills"):
            await client.admin.create_topic(topic, partitions=1)
        async with client.producer("orders") as producer:
            for number in range(ORDERS):
                await producer.send(b"%d" % number)
        assert (await asyncio.to_thread(bill_all, cluster)).args[0].fatal()
        async with client.consumer("bills", group="post") as consumer:
            found = [int((await anext(consumer)).value or b"") for _ in range(ORDERS)]
        committed = await client.groups.committed("billing")
    assert found == list(range(ORDERS))
    assert [entry.offset for entry in committed.values()] == [ORDERS]
