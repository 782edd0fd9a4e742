"""The cluster's default retention applies to plain topics, and to what queues have finished."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.core.metadata.topics import AlterTopic, CreateTopic, TopicPolicy, alter_topic, create_topic
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.decisions import cluster, replayed

POLICY = TopicPolicy(retention_ms=1_000)


@pytest.mark.parametrize(
    ("fields", "retention_ms"),
    [
        ({}, 1_000),
        ({"settings": TopicSettings(retention_ms=5), "states_retention": True}, 5),
        ({"states_retention": True}, 0),
        ({"queue_groups": (("work", QueueSettings()),)}, 1_000),
        ({"settings": TopicSettings(amqp_settings="{}")}, 0),
        ({"settings": TopicSettings(sqs_settings="{}")}, 0),
        ({"settings": TopicSettings(cleanup_policy="compact")}, 0),
        ({"settings": TopicSettings(cleanup_policy="compact_delete")}, 0),
    ],
)
def test_default_retention_skips_amqp_and_sqs_queues_compacted_topics_and_topics_with_explicit_retention(
    fields: dict[str, Any], retention_ms: int
) -> None:
    image = cluster(3).replay(ClusterVersionRaised(17))
    image = replayed(image, create_topic(image, CreateTopic("orders", **fields), POLICY))
    image = replayed(image, alter_topic(image, AlterTopic("orders", {"max_batch_bytes": 2048}), POLICY))
    assert image.topics["orders"].settings.retention_ms == retention_ms
    assert image.topics["orders"].settings.keeps_unfinished == (retention_ms == POLICY.retention_ms)


@pytest.mark.parametrize(("changes", "keeps"), [({"retention_ms": 5}, True), ({"keeps_unfinished": False}, False)])
def test_only_an_explicit_choice_gives_up_unfinished_messages(changes, keeps) -> None:
    image = cluster(3).replay(ClusterVersionRaised(17))
    image = replayed(image, create_topic(image, CreateTopic("orders"), POLICY))
    image = replayed(image, alter_topic(image, AlterTopic("orders", changes), POLICY))
    assert image.topics["orders"].settings.keeps_unfinished == keeps


def test_queue_takes_no_default_retention_while_some_nodes_could_not_spare_its_messages() -> None:
    image = cluster(3).replay(ClusterVersionRaised(16))
    queue = CreateTopic("jobs", queue_groups=(("work", QueueSettings()),))
    image = replayed(image, create_topic(image, queue, POLICY))
    assert image.topics["jobs"].settings.retention_ms == 0
