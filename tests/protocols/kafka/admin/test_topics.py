"""Kafka's CreateTopics and Metadata responses."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.rpc import AnyMethod
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.topics import TopicPolicy
from raftmq.errors import AlreadyExists, InvalidArgument, NoLeader, PreconditionFailed
from raftmq.protocols.kafka.admin.topics import TopicHandlers
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import admin_pb2, broker_pb2

CALLS = SimpleNamespace(cluster_version=CLUSTER_VERSION)


class RejectingSession:
    """Rejects every CreateTopic request. A validation with only the name raises `bare`."""

    calls = CALLS

    def __init__(self, bare: Exception) -> None:
        self._bare = bare

    async def call(self, _method: AnyMethod, request: admin_pb2.CreateTopicRequest, _within_ms: int = 0) -> Any:
        is_bare = request == admin_pb2.CreateTopicRequest(name=request.name, validate_only=True)
        raise self._bare if is_bare else InvalidArgument("too many", field="partitions")


@pytest.mark.parametrize(
    ("value", "assignments"),
    [("compacted", []), ("compact", []), ("delete", [SimpleNamespace(partition_index=1)]), ("delete", [])],
)
async def test_topic_already_exists_takes_precedence_over_other_errors(value: str, assignments: list[Any]) -> None:
    topic = SimpleNamespace(
        name="orders", num_partitions=1, replication_factor=3, assignments=assignments,
        configs=[SimpleNamespace(name="cleanup.policy", value=value)],
    )  # fmt: skip
    handlers = TopicHandlers(lambda _: None, TopicPolicy(), creates=True)
    request = SimpleNamespace(topics=[topic], timeout_ms=1, validate_only=False)
    for bare, is_there in ((AlreadyExists("orders exists"), True), (PreconditionFailed("no room"), False)):
        session: Any = RejectingSession(bare)
        (answer,) = (await handlers.create_topics(request, 5, session))["topics"]
        assert (answer["error_code"] == ErrorCode.TOPIC_ALREADY_EXISTS) == is_there
        assert ("no room" in answer["error_message"]) is False, "the first error has the details"


async def test_create_topics_rejects_a_topic_that_it_names_twice() -> None:
    topic = SimpleNamespace(name="orders", num_partitions=1, replication_factor=3, assignments=[], configs=[])
    request = SimpleNamespace(topics=[topic, topic], timeout_ms=1, validate_only=False)
    (answer,) = (await TopicHandlers(lambda _: None, TopicPolicy(), creates=True).create_topics(request, 5, None))[
        "topics"
    ]
    assert answer["error_code"] == ErrorCode.INVALID_REQUEST


async def test_create_topics_without_a_controller_returns_not_controller() -> None:
    class Nobody:
        calls = CALLS

        async def call(self, _method: AnyMethod, _request: Any, _within_ms: int = 0) -> Any:
            raise NoLeader("an election takes a second or two")

    topic = SimpleNamespace(name="orders", num_partitions=1, replication_factor=3, assignments=[], configs=[])
    request = SimpleNamespace(topics=[topic], timeout_ms=1, validate_only=False)
    session: Any = Nobody()
    (answer,) = (await TopicHandlers(lambda _: None, TopicPolicy(), creates=True).create_topics(request, 5, session))[
        "topics"
    ]
    assert answer["error_code"] == ErrorCode.NOT_CONTROLLER


async def test_kafka_metadata_request_waits_for_an_unfenced_broker_instead_of_returning_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A client that got no brokers would ask again only after minutes."""
    monkeypatch.setattr("raftmq.protocols.kafka.admin.topics.POLL_S", 0)
    fenced, served = (broker_pb2.NodeInfo(node_id=1, fenced=is_fenced) for is_fenced in (True, False))
    answers = [broker_pb2.GetMetadataResponse(nodes=nodes) for nodes in ([], [fenced], [fenced], [served])]

    class Starting:
        node = SimpleNamespace(is_out_of_touch=False)

        async def call(self, _method: AnyMethod, _request: Any) -> Any:
            return answers.pop(0)

    handlers = TopicHandlers(lambda _: ("127.0.0.1", 9092), TopicPolicy(), creates=True)
    session: Any = Starting()
    answer = await handlers.metadata(
        SimpleNamespace(topics=[], include_cluster_authorized_operations=False), 9, session
    )
    assert ([broker["node_id"] for broker in answer["brokers"]], answer["controller_id"]) == ([1], 1)
