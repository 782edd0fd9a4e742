"""The requests that describe and alter configs, and the calls that they make."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.config import parse
from raftmq.errors import UnexpectedVersion
from raftmq.protocols.kafka.admin.configs import BROKER, TOPIC, ConfigHandlers, ConfigOperation
from raftmq.protocols.kafka.admin.topic_configs import NAMES
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.settings import TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, broker_pb2
from tests.support.kafka.admin import CLUSTER, FakeSession

SET, DELETE, APPEND, SUBTRACT = ConfigOperation
TOPIC_T = admin_pb2.DescribeTopicResponse(
    topic=broker_pb2.TopicInfo(name="t", version=4, replication_factor=3, kafka_settings="flush.ms=5 segment.bytes=1")
)


@pytest.fixture
def handlers(tmp_path: Path) -> ConfigHandlers:
    return ConfigHandlers(parse(CLUSTER.replace("DATA", str(tmp_path))).node(1), lambda _: None, None)


def config(name: str, value: str | None, operation: int = SET) -> SimpleNamespace:
    return SimpleNamespace(name=name, value=value, config_operation=operation)


def alteration(*configs: SimpleNamespace, kind: int = TOPIC) -> SimpleNamespace:
    resource = SimpleNamespace(resource_type=kind, resource_name="t", configs=configs)
    return SimpleNamespace(resources=[resource], validate_only=False)


async def test_alter_configs_resets_omitted_configs_unless_incremental(handlers: ConfigHandlers) -> None:
    session: Any = FakeSession(AlterTopic=admin_pb2.AlterTopicResponse(), DescribeTopic=TOPIC_T)
    (answer,) = (await handlers.alter_configs(alteration(config("retention.ms", "5000")), 2, session))["responses"]
    assert "error_code" not in answer
    _, request = session.calls
    assert (request.HasField("kafka_settings"), request.kafka_settings) == (True, "")
    assert request.retention.ToMilliseconds() == 5000
    assert request.HasField("retention_bytes"), "unlimited again"
    changes = alteration(config("retention.bytes", "7"), config("retention.ms", None, DELETE))
    await handlers.incremental_alter_configs(changes, 1, session)
    request = session.calls[-1]
    assert (request.retention_bytes, request.HasField("retention"), request.HasField("min_in_sync_replicas")) == (
        7, True, False,
    )  # fmt: skip


async def test_incremental_alter_configs_keeps_the_other_stored_configs(handlers: ConfigHandlers) -> None:
    session: Any = FakeSession(AlterTopic=admin_pb2.AlterTopicResponse(), DescribeTopic=TOPIC_T)
    changes = alteration(config("segment.ms", "7"), config("flush.ms", None, DELETE))
    await handlers.incremental_alter_configs(changes, 1, session)
    request = session.calls[-1]
    assert (request.kafka_settings, request.expected_version) == ("segment.bytes=1 segment.ms=7", 4)


@pytest.mark.parametrize(
    ("request_", "named"),
    [
        (alteration(config("segment.bites", "1")), "segment.bites"),
        (alteration(config("segment.bytes", "1 GB")), "segment.bytes"),
        (alteration(config("cleanup.policy", "compacted")), "cleanup.policy"),
        (alteration(config("retention.ms", "soon")), "retention.ms"),
        (alteration(config("retention.ms", "1", APPEND)), "use SET"),
        (alteration(config("log.retention.ms", "1"), kind=BROKER), "cluster.yml"),
    ],
)
async def test_invalid_or_unsupported_config_change_is_rejected_by_name(
    handlers: ConfigHandlers, request_: SimpleNamespace, named: str
) -> None:
    session: Any = FakeSession(DescribeTopic=TOPIC_T)
    (answer,) = (await handlers.incremental_alter_configs(request_, 1, session))["responses"]
    assert answer["error_code"] is ErrorCode.INVALID_CONFIG
    assert named in answer["error_message"]


async def altered(handlers: ConfigHandlers, topic: broker_pb2.TopicInfo, *configs: Any, replace: bool = False) -> Any:
    """Return the settings that a request changes."""
    described = admin_pb2.DescribeTopicResponse(topic=topic)
    session: Any = FakeSession(AlterTopic=admin_pb2.AlterTopicResponse(), DescribeTopic=described)
    alter = handlers.alter_configs if replace else handlers.incremental_alter_configs
    await alter(alteration(*configs), 1, session)
    return TOPIC_SETTINGS.explicit_values(session.calls[-1])


async def test_alter_configs_does_not_reset_topic_settings_without_a_kafka_config_name(
    handlers: ConfigHandlers,
) -> None:
    topic = broker_pb2.TopicInfo(name="t", replication_factor=3)
    changed = await altered(handlers, topic, config("retention.ms", "5"), replace=True)
    assert changed.keys() == set(NAMES.values())
    topic.sqs_settings = "{}"
    assert await altered(handlers, topic, config("retention.ms", "5"), replace=True) == {"retention_ms": 5}


async def test_append_and_subtract_modify_a_list_config(handlers: ConfigHandlers) -> None:
    topic = broker_pb2.TopicInfo(name="t", replication_factor=3)
    appended = await altered(handlers, topic, config("cleanup.policy", "compact,delete", APPEND))
    assert appended["cleanup_policy"] == "compact_delete"
    TOPIC_SETTINGS.write(appended, topic)
    assert (await altered(handlers, topic, config("cleanup.policy", "delete", SUBTRACT)))["cleanup_policy"] == "compact"


async def test_config_change_is_retried_after_a_version_conflict(handlers: ConfigHandlers) -> None:
    answers = [UnexpectedVersion("another change came first"), admin_pb2.AlterTopicResponse()]
    session: Any = FakeSession(AlterTopic=answers, DescribeTopic=TOPIC_T)
    request = alteration(config("segment.ms", "7"), config("no.such.config", None, DELETE))
    (answer,) = (await handlers.incremental_alter_configs(request, 1, session))["responses"]
    assert ("error_code" in answer, answers) == (False, [])


@pytest.mark.parametrize("names", [None, []])
async def test_describe_configs_without_keys_returns_all_configs(
    handlers: ConfigHandlers, names: list[str] | None
) -> None:
    resource = SimpleNamespace(resource_type=TOPIC, resource_name="t", configuration_keys=names)
    request = SimpleNamespace(resources=[resource], include_synonyms=True, include_documentation=False)
    session: Any = FakeSession(DescribeTopic=TOPIC_T)
    (result,) = (await handlers.describe_configs(request, 4, session))["results"]
    found = {config["name"]: config["synonyms"][0]["value"] for config in result["configs"]}
    assert found.items() >= {"segment.bytes": "1", "segment.ms": "604800000", "retention.ms": "-1"}.items()
