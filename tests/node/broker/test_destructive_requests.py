"""A user who may alter topics and groups, but not delete, cannot make a request that removes records."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.auth.acl_rules import Operation, Resource, Rule
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.common.auth.roles import Role, rules_of
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.errors import PermissionDenied
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, QueueSettings, TopicSettings
from raftmq.v1 import admin_pb2, groups_pb2, queue_pb2
from tests.node.broker.fakes import image_of, topic_record
from tests.support.rpc import METHODS

KEPT_ALL = topic_record("kept", [1])
A_DAY = replace(
    topic_record("day", [2], topic_id=2), settings=TopicSettings(retention_ms=86_400_000, retention_bytes=1_000)
)
NEWEST = replace(
    topic_record("newest", [3], topic_id=3), settings=TopicSettings(max_depth_records=100, overflow="drop_oldest")
)
PRICES = replace(
    topic_record("prices", [5], topic_id=5),
    settings=TopicSettings(retention_ms=1_000, cleanup_policy="compact", min_compaction_lag_ms=3_600_000),
)
QUEUE = topic_record("queue", [4], topic_id=4)
OPERATOR = Caller.user("operator")


@pytest.fixture
def authorizer() -> Authorizer:
    """Return an authorizer whose operator may also read, because queue group settings require that."""
    image: MetadataImage = image_of(KEPT_ALL, A_DAY, NEWEST, PRICES, QUEUE)
    rules = rules_of(Role.OPERATOR, OPERATOR.name)
    topics = next(rule for rule in rules if rule.resource is Resource.TOPIC)
    image = image.replay(RulesSet([*rules, Rule(*topics.key, allow=topics.allow | Operation.READ)]))
    image = image.replay(QueueGroupSet(1, QUEUE.topic_id, "jobs", QueueSettings(retention="delete_on_ack")))
    image = image.replay(QueueGroupSet(2, QUEUE.topic_id, "audit", QueueSettings()))
    image = image.replay(QueueGroupSet(3, KEPT_ALL.topic_id, "jobs", QueueSettings()))
    return Authorizer(Permissions(["admin"], lambda: image.rules), None, lambda: image)


def is_allowed(authorizer: Authorizer, method: str, request: Any) -> bool:
    authorizer.check(METHODS[method], request, Caller.user("admin"))
    try:
        authorizer.check(METHODS[method], request, OPERATOR)
    except PermissionDenied as error:
        if not error.message.endswith(": this request would remove records"):
            raise
        return False
    return True


@pytest.mark.parametrize(
    ("topic", "words", "allowed"),
    [
        ("kept", "retention=1s", False),
        ("kept", "retention_bytes=1", False),
        ("kept", "unused=7d", False),
        ("kept", "unused=0 amqp_settings=x", True),
        ("kept", "max_batch_bytes=2000 message_id_window=1h", True),
        ("kept", "max_depth_records=10 overflow=reject", True),
        ("kept", "max_depth_records=10 overflow=drop_oldest", False),
        ("day", "retention=23h", False),
        ("day", "retention=24h retention_bytes=1000 min_in_sync_replicas=1", True),
        ("day", "retention=2d retention_bytes=2000", True),
        ("day", "retention=0 retention_bytes=0", True),
        ("day", "retention=2d retention_bytes=999", False),
        ("newest", "max_depth_records=200 overflow=drop_oldest", True),
        ("newest", "max_depth_records=99 overflow=drop_oldest", False),
        ("newest", "max_depth_records=100 overflow=sample", False),
        ("newest", "max_depth_records=1 overflow=block", True),
        ("kept", "cleanup_policy=compact", False),
        ("kept", "min_compaction_lag=1s", True),
        ("day", "cleanup_policy=compact retention=0", False),
        ("prices", "cleanup_policy=compact_delete", False),
        ("prices", "cleanup_policy=compact_delete retention=0 delete_retention=2d", True),
        ("prices", "cleanup_policy=delete retention=0", True),
        ("prices", "retention=1ms max_compaction_lag=1h min_dirty_percent=1", True),
        ("prices", "delete_retention=23h", False),
        ("prices", "min_compaction_lag=59m", False),
        ("nothing", "retention=1s", True),  # the method says that there is no such topic
    ],
)
def test_operator_role_is_denied_topic_settings_that_would_retain_fewer_records(
    authorizer: Authorizer, topic: str, words: str, allowed: bool
) -> None:
    request = admin_pb2.AlterTopicRequest(name=topic)
    TOPIC_SETTINGS.write(TOPIC_SETTINGS.parse(words.split()), request)
    assert is_allowed(authorizer, "Admin.AlterTopic", request) is allowed


@pytest.mark.parametrize(
    ("topic", "words", "allowed"),
    [
        ("kept", "attempts_max=9 at_end=drop max_depth_records=5 overflow=drop_oldest", True),
        ("kept", "retention=delete_on_ack", False),
        ("kept", "retention=all_groups", False),
        ("queue", "retention=delete_on_ack lease=1m", True),
        ("queue", "retention=log", True),
        ("queue", "retention=delete_on_ack at_end=drop", False),
        ("queue", "retention=delete_on_ack message_ttl=1h", False),
        ("queue", "retention=delete_on_ack at_expiry=park deliveries_max=3", True),
        ("queue", "retention=delete_on_ack max_depth_records=5 overflow=drop_oldest", False),
    ],
)
def test_operator_role_is_denied_queue_settings_that_would_delete_more_records(
    authorizer: Authorizer, topic: str, words: str, allowed: bool
) -> None:
    request = queue_pb2.SetGroupRequest(topic=topic, group="jobs")
    QUEUE_GROUP_SETTINGS.write(QUEUE_GROUP_SETTINGS.parse(words.split()), request.settings)
    assert is_allowed(authorizer, "Queue.SetGroup", request) is allowed


def test_dead_letter_exchange_setting_requires_publish_permission(authorizer: Authorizer) -> None:
    request = queue_pb2.SetGroupRequest(topic="kept", group="jobs")
    request.settings.dead_letter_exchange = "dead"
    with pytest.raises(PermissionDenied, match="exchange"):
        is_allowed(authorizer, "Queue.SetGroup", request)
    created = admin_pb2.CreateTopicRequest(name="new")
    created.queue_groups.add(name="jobs", settings=request.settings)
    with pytest.raises(PermissionDenied, match="exchange"):
        is_allowed(authorizer, "Admin.CreateTopic", created)


def test_operator_role_may_seek_or_purge_a_queue_only_if_that_deletes_no_records(authorizer: Authorizer) -> None:
    for kind in (queue_pb2.SeekGroupRequest, queue_pb2.DropParkedRequest, queue_pb2.PurgeRequest):
        method = f"Queue.{kind.DESCRIPTOR.name.removesuffix('Request')}"
        assert is_allowed(authorizer, method, kind(topic="kept", group="jobs"))
        assert not is_allowed(authorizer, method, kind(topic="queue", group="audit"))
    for topic in ("kept", "queue"):  # which waits for queue groups alone
        reset = groups_pb2.ResetOffsetsRequest(group="g", topic=groups_pb2.TopicPartitions(topic=topic))
        assert is_allowed(authorizer, "Groups.ResetOffsets", reset)
        assert is_allowed(authorizer, "Queue.Redrive", queue_pb2.RedriveRequest(topic=topic, group="jobs"))
