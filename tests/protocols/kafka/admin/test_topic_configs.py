"""Topic settings under Kafka's config names."""

from __future__ import annotations

from dataclasses import asdict

import pytest

from raftmq.common.settings_schema import AGE_MAX_MS
from raftmq.core.metadata.topics import TopicPolicy, with_defaults
from raftmq.errors import InvalidArgument
from raftmq.protocols.kafka.admin.config_catalog import ConfigSource
from raftmq.protocols.kafka.admin.topic_configs import describe, read
from raftmq.settings import TOPIC_SETTINGS, TopicSettings
from raftmq.v1 import broker_pb2

STREAMS = {"cleanup.policy": "delete", "segment.bytes": "52428800", "retention.ms": "-1"}


def described(configs: dict[str, str], replicas: int = 3) -> dict[str, str]:
    """Return the configs that count as the topic's own, after it was created with `configs`."""
    topic = broker_pb2.TopicInfo(replication_factor=replicas)
    TOPIC_SETTINGS.write(asdict(with_defaults(TopicSettings(), TopicPolicy(), replicas)), topic)
    TOPIC_SETTINGS.write(read(configs.items(), replicas), topic)
    return {one["name"]: one["value"] for one in describe(topic) if one["config_source"] is ConfigSource.TOPIC}


@pytest.mark.parametrize(
    "configs",
    [
        {},
        STREAMS,
        {"retention.ms": "0", "retention.bytes": "0", "max.message.bytes": "20971520", "min.insync.replicas": "4"},
        {"retention.ms": str(2**63 - 1), "max.message.bytes": "1048576", "min.insync.replicas": "2"},
        {"min.cleanable.dirty.ratio": "0.005", "preallocate": "false", "remote.copy.lag.ms": "5"},
        {"min.insync.replicas": "1", "unclean.leader.election.enable": "false"},
        {"min.insync.replicas": "3", "min.cleanable.dirty.ratio": "0.5", "preallocate": "true"},
        {"leader.replication.throttled.replicas": "0:1,1:2", "compression.type": "zstd"},
        {"cleanup.policy": "compact", "delete.retention.ms": "0", "min.cleanable.dirty.ratio": "0.01"},
        {"cleanup.policy": "compact,delete", "retention.ms": "5", "min.compaction.lag.ms": "7"},
        {"cleanup.policy": "delete,compact", "max.compaction.lag.ms": str(2**63 - 1)},
        {"max.compaction.lag.ms": "9", "min.cleanable.dirty.ratio": "1.0"},
        {"message.timestamp.type": "LogAppendTime", "message.timestamp.after.max.ms": str(2**63 - 1)},
    ],
)
def test_topic_configs_are_described_as_they_were_set(configs: dict[str, str]) -> None:
    assert described(configs) == configs


def test_out_of_range_topic_configs_are_clamped() -> None:
    found = read([("retention.ms", "0"), ("max.message.bytes", "20971520"), ("min.insync.replicas", "4")], 3)
    assert (found["retention_ms"], found["max_batch_bytes"], found["min_in_sync_replicas"]) == (1, 17 * 2**20, 3)


@pytest.mark.parametrize(("text", "value"), [("-1", AGE_MAX_MS), (str(2**63 - 1), AGE_MAX_MS), ("-2", 0), ("5", 5)])
def test_local_retention_config_distinguishes_unlimited_from_the_default(text: str, value: int) -> None:
    configs = {"local.retention.ms": text}
    assert read(configs.items(), 3)["local_retention_ms"] == value
    assert described(configs) == configs


def test_describe_configs_shows_the_native_topic_setting_over_a_stale_kafka_value() -> None:
    topic = broker_pb2.TopicInfo(replication_factor=3, retention_bytes=7, kafka_settings="retention.bytes=-1")
    assert [config["value"] for config in describe(topic) if config["name"] == "retention.bytes"] == ["7"]


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("compact", "compact"),
        ("[compact]", "compact"),
        ("delete, compact", "compact_delete"),
        ("[compact,delete]", "compact_delete"),
        (None, "delete"),
    ],
)
def test_cleanup_policy_is_parsed_in_all_list_notations(text: str | None, policy: str) -> None:
    assert read([("cleanup.policy", text)], 3)["cleanup_policy"] == policy


def test_kafka_compaction_configs_set_earlier_apply_when_cleanup_policy_becomes_compact() -> None:
    before = "min.cleanable.dirty.ratio=0.1 min.compaction.lag.ms=5 segment.ms=1"
    topic = broker_pb2.TopicInfo(replication_factor=3, kafka_settings=before)
    found = {config["name"]: config["value"] for config in describe(topic)}
    assert (found["min.cleanable.dirty.ratio"], found["min.compaction.lag.ms"]) == ("0.1", "5")
    assert read([("cleanup.policy", "compact"), ("min.compaction.lag.ms", "6")], 3, before) == {
        "cleanup_policy": "compact", "min_compaction_lag_ms": 6, "min_dirty_percent": 10,
        "kafka_settings": "segment.ms=1",
    }  # fmt: skip


def test_min_insync_replicas_is_raised_to_the_majority() -> None:
    assert read([("min.insync.replicas", "2")], 5)["min_in_sync_replicas"] == 3
    assert read([("min.insync.replicas", "2")], 3, "min.insync.replicas=1") == {
        "min_in_sync_replicas": 2, "kafka_settings": "min.insync.replicas=2",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cleanup.policy", "compact,compact"),
        ("cleanup.policy", ""),
        ("min.cleanable.dirty.ratio", "50"),
        ("max.compaction.lag.ms", "0"),
        ("delete.retention.ms", "-1"),
        ("unclean.leader.election.enable", "true"),
        ("remote.storage.enable", "maybe"),
        ("segment.ms", "1 preallocate=true"),
        ("kafka_settings", "a=b"),
    ],
)
def test_invalid_or_unsupported_topic_config_is_rejected_by_name(name: str, value: str) -> None:
    with pytest.raises(InvalidArgument, match=name):
        read([(name, value)], 3)


def test_max_message_bytes_is_capped_at_the_largest_batch() -> None:
    assert read([("max.message.bytes", "20971520")], 3)["max_batch_bytes"] == 17 * 2**20
