"""Helpers that `integration/test_kafka.py` shares with other tests."""

from __future__ import annotations

import warnings
from collections.abc import Callable

from confluent_kafka import Producer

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
