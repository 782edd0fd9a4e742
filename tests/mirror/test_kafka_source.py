"""A mirror reads the Kafka listener of one real node through confluent-kafka, and writes to another node."""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import ConfigEntry, ConfigSource

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import connect
from raftmq.mirror.destination import Destination
from raftmq.mirror.kafka_source import KafkaSource, connect_kafka, translate_topic_configs
from raftmq.mirror.promotion import wait_until_complete
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.testing.cluster_launcher import HOST, configuration, running_cluster

pytestmark = pytest.mark.integration

TOPIC = "orders"


def kafka_config(cluster: LocalCluster) -> dict[str, Any]:
    return {"bootstrap.servers": f"{HOST}:{cluster.config.nodes[0].kafka_port}", "enable.metrics.push": False}


def write_transactions(config: dict[str, Any]) -> None:
    """Leave gaps at the start, in the middle and at the end of the topic."""
    producer = Producer({**config, "transactional.id": "till"})
    producer.init_transactions()
    for number in range(5):
        producer.begin_transaction()
        producer.produce(TOPIC, b"%d" % number, b"key", headers=[("a", b"1"), ("a", None), ("", b"")], timestamp=7)
        producer.produce(TOPIC, None, b"", timestamp=1_000 + number)
        producer.flush()
        (producer.commit_transaction if number % 2 else producer.abort_transaction)()


def read_all(config: dict[str, Any]) -> tuple[list[object], int]:
    """Return the committed records, and the offset at which the consumer reached the end."""
    consumer = Consumer({**config, "group.id": "test", "enable.auto.commit": False, "enable.partition.eof": True})
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    records: list[object] = []
    while (message := consumer.poll()).error() is None:
        records.append((message.offset(), message.key(), message.value(), message.headers(), message.timestamp()))
    consumer.close()
    assert message.error().code() == KafkaError._PARTITION_EOF
    return records, message.offset()


async def test_kafka_consumer_reads_the_same_records_from_source_and_mirror(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    old, new = (LocalCluster(configuration(name, tmp_path / name, 1)) for name in ("old", "new"))
    async with (
        running_cluster(old),
        running_cluster(new),
        connect(old.bootstrap) as source,
        connect(new.bootstrap) as client,
    ):
        await source.admin.create_topic(TOPIC, partitions=1, retention_ms=3_600_000)
        await asyncio.to_thread(write_transactions, kafka_config(old))
        await source.groups.commit_offsets("billing", {(TOPIC, 0): 4}, metadata="half")
        async with connect_kafka(kafka_config(old)["bootstrap.servers"], {}, print) as kafka:
            running = asyncio.create_task(Mirror(kafka, client, MirrorOptions(["*"], interval_s=0.1), print).run())
            while not (running.done() or await client.admin.list_topics()):  # noqa: ASYNC110  it asks the node
                await asyncio.sleep(0.05)
            assert await wait_until_complete(Destination(client), [TOPIC], 120), running
            await Destination(client).promote(TOPIC)
            await running

        records, end = await asyncio.to_thread(read_all, kafka_config(new))
        assert (records, end) == await asyncio.to_thread(read_all, kafka_config(old))
        assert (len(records), end) == (4, 15)
        assert (await client.admin.describe_topic(TOPIC)).retention_ms == 3_600_000
        committed = (await client.groups.committed("billing"))[TOPIC, 0]
        assert (committed.offset, committed.metadata) == (4, "")
    verify = await asyncio.create_subprocess_exec(sys.executable, "-m", "raftmq", "verify", new.config.nodes[0].data)
    assert await verify.wait() == 0


@pytest.mark.parametrize(("policy", "retention_ms"), [("delete", 3_000), ("", 0)])
def test_kafka_topic_without_a_cleanup_policy_is_mirrored_without_retention(policy: str, retention_ms: int) -> None:
    configs = {"cleanup.policy": policy, "retention.ms": "3000"}
    entries = {name: ConfigEntry(name, value, ConfigSource.DYNAMIC_TOPIC_CONFIG) for name, value in configs.items()}
    settings, findings = translate_topic_configs(TOPIC, entries)
    assert (settings["retention_ms"], findings) == (retention_ms, [])


def resolved(result: object) -> Future[object]:
    future: Future[object] = Future()
    future.set_exception(result) if isinstance(result, Exception) else future.set_result(result)
    return future


async def test_mirror_reads_a_kafka_streams_groups_offsets_although_another_group_is_forbidden() -> None:
    def offsets(request: list[Any], **_: object) -> dict[str, Future[object]]:
        if request[0].group_id == "foreign":
            return {"foreign": resolved(KafkaException(KafkaError(KafkaError.GROUP_AUTHORIZATION_FAILED)))}
        return {"streams": resolved(SimpleNamespace(topic_partitions=[TopicPartition(TOPIC, 0, 60)]))}

    admin = Mock(list_consumer_group_offsets=offsets)
    admin.list_consumer_groups.return_value = resolved(Mock(errors=[], valid=[Mock(group_id="foreign")]))
    admin.list_groups.return_value = [Mock(id="streams")]
    source = KafkaSource(admin, {"log_level": 0, "enable.metrics.push": False}, print)
    foreign, streams = await source.consumer_groups([TOPIC])
    await source.close()
    assert (foreign.is_forbidden, foreign.commits) == (True, {})
    assert (streams.error, streams.commits[TOPIC, 0].offset) == ("", 60)
