"""Helpers that use Kafka client libraries against a real cluster."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from confluent_kafka import AcknowledgeType, Message, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from tests.integration.workload import until

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # kafka-python reads its schemas by an old function

WAIT_S = 60


def bootstrap(cluster: LocalCluster) -> str:
    return ",".join(f"127.0.0.1:{node.kafka_port}" for node in cluster.config.nodes)


async def until_newest_version(cluster: LocalCluster) -> None:
    """Wait until a new cluster has raised its version, which it does shortly after it is ready."""
    async with raftmq.connect(cluster.bootstrap) as client:

        async def has_risen() -> bool:
            return (await client.cluster.describe()).version.version == CLUSTER_VERSION

        await until(has_risen)


def settings(cluster: LocalCluster, **more: object) -> dict[str, object]:
    return {"bootstrap.servers": bootstrap(cluster)} | {name.replace("_", "."): value for name, value in more.items()}


def produce(cluster: LocalCluster, topic: str, count: int, meanwhile: Callable[[], object] | None = None) -> None:
    """Send `count` keyed records, with `meanwhile` half-way, and expect a receipt for each."""
    failed: list[object] = []
    producer = Producer(settings(cluster, enable_idempotence=True, linger_ms=5, compression_type="lz4"))
    done = []

    def receipt(error, message):
        (failed if error else done).append(error or message.offset())

    for number in range(count):
        if number == count // 2 and meanwhile is not None:
            meanwhile()
        producer.produce(
            topic, b"%d" % number, b"key %d" % (number % 7), headers={"n": b"%d" % number}, on_delivery=receipt
        )
        producer.poll(0)
    assert producer.flush(WAIT_S) == 0
    assert (failed, len(done)) == ([], count)


def configure_group(connection: Mapping[str, object], group: str, configs: Mapping[str, str]) -> None:
    """Set configs of a share group. `connection` has the client's settings."""
    entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in configs.items()]
    resource = ConfigResource(ResourceType.GROUP, group, incremental_configs=entries)
    admin = AdminClient(dict(connection))
    admin.incremental_alter_configs([resource])[resource].result(WAIT_S)


@contextmanager
def share_consumer(connection: Mapping[str, object], group: str, topic: str) -> Iterator[ShareConsumer]:
    consumer = ShareConsumer({**connection, "group.id": group, "share.acknowledgement.mode": "explicit"})
    try:
        consumer.subscribe([topic])
        yield consumer
    finally:
        consumer.close()


def settle(
    consumer: ShareConsumer,
    count: int,
    verdict: Callable[[Message], AcknowledgeType] = lambda _: AcknowledgeType.ACCEPT,
) -> list[Message]:
    """Receive and acknowledge at least `count` records."""
    found: list[Message] = []
    while len(found) < count:
        messages = list(consumer.poll(WAIT_S))
        assert messages, f"only {len(found)} records have arrived"
        for message in messages:
            assert message.error() is None, message.error()
            consumer.acknowledge(message, verdict(message))
        consumer.commit_sync(WAIT_S)
        found += messages
    return found
