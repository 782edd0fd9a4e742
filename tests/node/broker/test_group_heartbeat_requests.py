"""How a node resolves the owned partitions of a heartbeat when it does not know every topic."""

from __future__ import annotations

import pytest

from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.errors import NotReady, Outcome
from raftmq.node.broker.groups import expect_known_topics, to_member_heartbeat
from raftmq.v1 import groups_pb2

IDS = {"orders": 7}


def heartbeat(*owned: groups_pb2.TopicPartitions) -> groups_pb2.HeartbeatRequest:
    return groups_pb2.HeartbeatRequest(group="g", member_id="m", member_epoch=1, owned=owned)


def test_consumer_heartbeat_resolves_owned_partitions_by_topic_id_or_else_by_topic_name() -> None:
    request = heartbeat(
        groups_pb2.TopicPartitions(topic="orders", partitions=[0, 2]),
        groups_pb2.TopicPartitions(topic="other", topic_id=9, partitions=[1]),
    )
    assert to_member_heartbeat(request, IDS).owned == {TopicPartition(7, 0), TopicPartition(7, 2), TopicPartition(9, 1)}
    expect_known_topics(request, IDS)


def test_consumer_heartbeat_ignores_owned_partitions_of_a_deleted_topic() -> None:
    request = heartbeat(groups_pb2.TopicPartitions(topic="gone", partitions=[0]))
    assert to_member_heartbeat(request, IDS).owned == frozenset()


def test_consumer_heartbeat_naming_a_topic_unknown_to_the_node_fails_as_not_ready() -> None:
    request = heartbeat(
        groups_pb2.TopicPartitions(topic="orders", partitions=[0]),
        groups_pb2.TopicPartitions(topic="new", partitions=[0]),
    )
    with pytest.raises(NotReady) as refused:
        expect_known_topics(request, IDS)
    assert refused.value.field == "owned[1].topic"
    assert refused.value.outcome is Outcome.NOT_APPLIED
