"""The metadata rules for AMQP streams and consistent-hash exchanges."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.core.metadata import streams
from raftmq.core.metadata.events import MirrorSourceSet, TopicAltered
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policies import PolicySet, validate_policy
from raftmq.core.metadata.policy_reconciliation import policy_update_events
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.errors import InvalidArgument
from raftmq.node.broker.security import destructive_requests
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.settings import QueueSettings, TopicSettings
from raftmq.v1 import admin_pb2
from tests.support.errors import field
from tests.support.metadata.decisions import replayed
from tests.support.metadata.image import created, image_of

OWN = Declaration("log", arguments={"x-queue-type": "stream"})
SETTINGS = TopicSettings(amqp_settings=OWN.label, retention_ms=5_000, retention_bytes=100)
POLICY = PolicySet("/", "all", "", json.dumps({"max-age": "1h", "max-length-bytes": 7}))


def with_policy(settings: TopicSettings) -> MetadataImage:
    image = replayed(image_of(created(1, "log", 1)), [TopicAltered(1, settings), POLICY])
    return replayed(image, policy_update_events(image, ["log"]))


@pytest.mark.parametrize("label", ["", "stream", '["stream"]', '{"arguments": "stream"}', Declaration("stream").label])
def test_topic_is_not_an_amqp_stream_unless_its_settings_have_x_queue_type_stream(label: str) -> None:
    assert not streams.is_stream(TopicSettings(amqp_settings=label))


def test_amqp_stream_keeps_its_policy_retention_when_it_is_mirrored_and_has_a_queue_group() -> None:
    group = QueueGroupSet(1, 1, "workers", QueueSettings())
    image = replayed(with_policy(SETTINGS), [group, MirrorSourceSet(1, "east/log")])
    assert policy_update_events(image, ["log"]) == []
    assert streams.retention_of(image.topics["log"]) == (3_600_000, 7)


def test_alter_topic_request_that_would_activate_a_stream_retention_policy_is_classed_destructive() -> None:
    image = with_policy(replace(SETTINGS, amqp_settings=replace(OWN, is_adopted=True).label))
    assert streams.retention_of(image.topics["log"]) == (5_000, 100)
    request = admin_pb2.AlterTopicRequest(name="log", amqp_settings=OWN.label)
    assert not destructive_requests.keeps_retention(request, ANONYMOUS, image)


@pytest.mark.parametrize("age", [7, "7", "7d", "0s", "1h "])
def test_policy_with_an_invalid_max_age_is_rejected_naming_the_field(age: object) -> None:
    with pytest.raises(InvalidArgument, check=field("policy.definition")):
        validate_policy(replace(POLICY, definition=json.dumps({"max-age": age})))
