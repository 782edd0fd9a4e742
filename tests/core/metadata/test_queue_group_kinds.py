"""What each kind of queue group may do to its topic, as far as the metadata decides it."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftmq.core.metadata import cross_protocol_queues
from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.core.metadata.image import QUEUE_GROUP_KINDS, MetadataImage
from raftmq.core.metadata.policies import PolicySet
from raftmq.core.metadata.policy_reconciliation import policy_events_for_change, policy_update_events
from raftmq.core.metadata.queue_groups import check_settings
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.topics import CreateTopic, create_topic
from raftmq.errors import InvalidArgument
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.decisions import POLICY, cluster, replayed

QUEUE = TopicSettings(amqp_settings='{"name": "orders", "durable": true}')
STREAM = TopicSettings(amqp_settings='{"name": "orders", "arguments": {"x-queue-type": "stream"}}')
OF_SQS = TopicSettings(sqs_settings='{"is_own":true}')
PLAIN = QueueSettings()


def with_topic(settings: TopicSettings, **groups: QueueSettings) -> MetadataImage:
    image = cluster(3)
    return replayed(image, create_topic(image, CreateTopic("orders", 1, 3, settings, tuple(groups.items())), POLICY))


def governed(image: MetadataImage, definition: dict[str, int]) -> MetadataImage:
    image = replayed(image, [PolicySet("/", "all", ".*", json.dumps(definition))])
    return replayed(image, policy_update_events(image, ["orders"]))


def attracts_a_policy(group: QueueSettings) -> bool:
    return governed(with_topic(TopicSettings(), reader=group), {"max-length": 9}).topics["orders"].policy is not None


def obeys_the_policy_of_a_queue(group: QueueSettings) -> bool:
    image = governed(with_topic(QUEUE, amqp=PLAIN, reader=group), {"max-length": 9})
    return all(one.settings.max_depth_records for one in image.queue_groups.values())


def keeps_a_queue_from_expiring(group: QueueSettings) -> bool:
    return not governed(with_topic(QUEUE, reader=group, amqp=PLAIN), {"expires": 9}).topics["orders"].unused_ms


def keeps_a_queue_from_being_purged(group: QueueSettings) -> bool:
    image = with_topic(QUEUE, reader=group)
    return cross_protocol_queues.is_claimed_by_others(image, image.topics["orders"], "amqp")


def outlives(image: MetadataImage, protocol: str) -> bool:
    return "orders" in replayed(image, cross_protocol_queues.delete_topic(image, "orders", protocol)).topics


def keeps_a_deleted_queue(group: QueueSettings) -> bool:
    return outlives(with_topic(QUEUE, amqp=PLAIN, reader=group), "amqp")


def keeps_a_deleted_stream(group: QueueSettings) -> bool:
    return outlives(with_topic(STREAM, reader=group), "amqp")


def keeps_a_deleted_sqs_queue(group: QueueSettings) -> bool:
    return outlives(with_topic(OF_SQS, sqs=PLAIN, reader=group), "sqs")


def is_valid(settings: QueueSettings) -> bool:
    try:
        check_settings(settings)
    except InvalidArgument:
        return False
    return True


def may_remove_records(group: QueueSettings) -> bool:
    return is_valid(replace(group, retention="delete_on_ack")) or is_valid(replace(group, retention="all_groups"))


def may_hold_back_producers(group: QueueSettings) -> bool:
    return is_valid(replace(group, max_depth_records=9, overflow="reject"))


@pytest.mark.parametrize(
    "power",
    [
        attracts_a_policy, obeys_the_policy_of_a_queue, keeps_a_queue_from_expiring, keeps_a_queue_from_being_purged,
        keeps_a_deleted_queue, keeps_a_deleted_stream, keeps_a_deleted_sqs_queue, may_remove_records,
        may_hold_back_producers,
    ],
)  # fmt: skip
def test_queue_consumer_groups_affect_topic_policies_deletion_and_retention_but_share_groups_do_not(
    power: Callable[[QueueSettings], bool],
) -> None:
    assert (power(QueueSettings(kind="queue")), power(QueueSettings(kind="share"))) == (True, False)


OF_SHARE_GROUP = QueueSettings(attempts_max=0, deliveries_max=5, at_end="drop")


@pytest.mark.parametrize(
    ("settings", "topics", "kind"),
    [
        (OF_SHARE_GROUP, ("orders",), "share"),
        (OF_SHARE_GROUP, (), "queue"),
        (PLAIN, ("orders",), "queue"),
        (replace(OF_SHARE_GROUP, retention="delete_on_ack"), ("orders",), "queue"),
    ],
)
def test_cluster_version_upgrade_classifies_each_existing_group_as_a_queue_or_a_share_group(
    settings: QueueSettings, topics: tuple[str, ...], kind: str
) -> None:
    image = replace(with_topic(TopicSettings(), billing=settings), cluster_version=QUEUE_GROUP_KINDS - 1)
    image = governed(replayed(image, [ShareGroupSet("billing", True, topics)]), {"max-length": 9})
    decided = [ClusterVersionRaised(QUEUE_GROUP_KINDS)]
    raised = replayed(image, decided)
    raised = replayed(raised, policy_events_for_change(image, raised, decided))
    (group,) = raised.queue_groups.values()
    assert group.own_settings == replace(settings, kind=kind)
    assert bool(group.settings.max_depth_records) == bool(raised.topics["orders"].policy) == (kind == "queue")
