from __future__ import annotations

import pytest
from google.protobuf.duration_pb2 import Duration

import raftmq
from raftmq.core.metadata.topics import CreateTopic
from raftmq.errors import AlreadyExists, NotReady, Outcome, PreconditionFailed
from raftmq.node.broker.broker_service import API_LEVEL
from raftmq.node.broker.queues.receive import pack_token
from raftmq.settings import TopicSettings
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import FACTS, LEADER_WAIT_S, ORDERS, SINGLE, Node, rejection
from tests.node.broker.fakes import CLUSTER_ID, image_of, topic_record

pytestmark = pytest.mark.extended


async def test_get_metadata_lists_nodes_topics_and_partition_leaders(node: Node) -> None:
    answer = await node.broker.GetMetadata(broker_pb2.GetMetadataRequest())
    assert answer.header.cluster_id == CLUSTER_ID
    assert (answer.controller_node_id, answer.metadata_version) == (1, 41)
    assert [(node.node_id, node.host, node.port) for node in answer.nodes] == [
        (1, "127.0.0.1", 9401),
        (2, "127.0.0.1", 9402),
        (3, "127.0.0.1", 9403),
    ]
    assert [topic.name for topic in answer.topics] == ["orders", "single"]
    orders = answer.topics[0]
    assert (orders.topic_id, orders.replication_factor, orders.min_in_sync_replicas) == (1, 3, 2)
    assert orders.hash_slots == 16_384
    assert [(p.partition, p.group_id, p.leader_node_id, list(p.replicas)) for p in orders.partitions] == [
        (0, 1, 1, [1, 2, 3]),
        (1, 2, 2, [1, 2, 3]),
        (2, 3, 1, [1, 2, 3]),
    ]


@pytest.mark.parametrize(
    ("asked", "expected"), [([], ["orders", "single"]), (["single", "nope", "single"], ["single"]), (["nope"], [])]
)
async def test_metadata_request_omits_unknown_topics(node: Node, asked: list[str], expected: list[str]) -> None:
    answer = await node.broker.GetMetadata(broker_pb2.GetMetadataRequest(topics=asked))
    assert [topic.name for topic in answer.topics] == expected


async def test_list_topics_returns_all_topics_and_describe_topic_returns_the_same_details(node: Node) -> None:
    listed = await node.admin.ListTopics(admin_pb2.ListTopicsRequest())
    described = await node.admin.DescribeTopic(admin_pb2.DescribeTopicRequest(name="single"))
    assert [topic.name for topic in listed.topics] == ["orders", "single"]
    assert described.topic == listed.topics[1]


async def test_server_info_reports_version_and_limits(node: Node) -> None:
    answer = await node.broker.GetServerInfo(broker_pb2.GetServerInfoRequest())
    assert answer.header.node_id == 1
    assert (answer.version, answer.api_level, answer.boot_count) == (raftmq.__version__, API_LEVEL, FACTS.boot_count)
    assert (answer.max_message_bytes, answer.max_batch_bytes) == (FACTS.max_message_bytes, FACTS.max_batch_bytes)


async def test_a_new_producer_gets_an_id_and_epoch_zero(node: Node) -> None:
    answers = [await node.broker.InitProducer(broker_pb2.InitProducerRequest()) for _ in range(2)]
    assert [(answer.producer_id, answer.producer_epoch) for answer in answers] == [(1001, 0), (1002, 0)]


async def test_init_producer_with_an_existing_id_returns_that_id_with_the_next_epoch(node: Node) -> None:
    request = broker_pb2.InitProducerRequest(producer_id=7, producer_epoch=4)
    answer = await node.broker.InitProducer(request)
    assert (answer.producer_id, answer.producer_epoch) == (7, 5)
    assert await node.cluster.producer_ids.allocate(1, 0) == 1001, "nothing was taken from the ids that are new"


async def test_init_producer_fails_when_the_epoch_is_exhausted(node: Node) -> None:
    request = broker_pb2.InitProducerRequest(producer_id=7, producer_epoch=2**31 - 1)
    error = await rejection(node.broker.InitProducer(request))
    assert (type(error), error.field) == (PreconditionFailed, "producer_epoch")


async def test_create_topic_passes_all_settings_to_the_controller(node: Node) -> None:
    request = admin_pb2.CreateTopicRequest(
        name="new",
        partitions=4,
        replication_factor=3,
        min_in_sync_replicas=2,
        max_batch_bytes=4096,
        retention=Duration(seconds=90, nanos=5_000_000),
        retention_bytes=2**40,
        validate_only=True,
        timeout=Duration(seconds=3600),
    )
    answer = await node.admin.CreateTopic(request)
    [(spec, timeout_ms, validate_only)] = node.cluster.created
    assert spec == CreateTopic("new", 4, 3, TopicSettings(2, 4096, 90_005, 2**40), states_retention=True)
    assert 10_000 < timeout_ms <= 60_000
    assert validate_only
    assert [partition.group_id for partition in answer.topic.partitions] == [50, 51, 52, 53]


async def test_create_topic_returns_the_controllers_error(node: Node) -> None:
    node.cluster.error = AlreadyExists("topic new exists", field="name")
    error = await rejection(node.admin.CreateTopic(admin_pb2.CreateTopicRequest(name="new")))
    assert (type(error), error.field, error.outcome) == (AlreadyExists, "name", Outcome.NOT_APPLIED)


@pytest.mark.parametrize(
    ("service", "method", "request_"),
    [
        ("broker", "ListOffsets", broker_pb2.ListOffsetsRequest(topic="new")),
        ("broker", "Fetch", broker_pb2.FetchRequest(topic="new", partition=0, offset=0)),
        ("admin", "DescribeTopic", admin_pb2.DescribeTopicRequest(name="new")),
        ("queue", "Ack", queue_pb2.AckRequest(topic="single", group="new", tokens=[pack_token(0, 1, 0, bytes(16))])),
        ("queue", "ResumeGroup", queue_pb2.ResumeGroupRequest(topic="single", group="new")),
    ],
)
async def test_node_with_stale_metadata_never_reports_an_unknown_topic(
    node: Node, clock: LoopClock, service: str, method: str, request_: object
) -> None:
    """It cannot know right after a start or while there is no controller, and clients would believe it."""
    node.cluster.current = False
    node.cluster.on_current_asked = clock.at_call(2, LEADER_WAIT_S)
    error = await rejection(getattr(getattr(node, service), method)(request_))
    assert type(error) is NotReady
    assert (error.outcome, error.retriable) == (Outcome.NOT_APPLIED, True)
    known = await node.broker.ListOffsets(broker_pb2.ListOffsetsRequest(topic="single"))
    assert len(known.partitions) == 1, "what it does know, it serves"


@pytest.mark.parametrize(
    ("service", "method", "request_"),
    [
        ("broker", "GetMetadata", broker_pb2.GetMetadataRequest()),
        ("admin", "ListTopics", admin_pb2.ListTopicsRequest()),
    ],
)
async def test_node_lists_no_topics_until_it_has_replayed_its_metadata(
    node: Node, monkeypatch: pytest.MonkeyPatch, service: str, method: str, request_: object
) -> None:
    """A new client would assume that the missing topics do not exist."""
    node.cluster.current = False
    assert type(await rejection(getattr(getattr(node, service), method)(request_))) is NotReady
    looks: list[int] = []

    def replaying() -> bool:
        looks.append(1)
        return len(looks) == 3

    monkeypatch.setattr(node.cluster, "was_current", replaying)
    answer = await getattr(getattr(node, service), method)(request_)
    assert [topic.name for topic in answer.topics] == ["orders", "single"]
    assert len(looks) == 3


async def test_fetch_waits_until_the_node_learns_of_the_topic(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []

    def learning() -> bool:
        """The news comes between the second look and the third."""
        asked.append(1)
        if len(asked) == 2:
            node.cluster.image = image_of(ORDERS, SINGLE, topic_record("late", [1], topic_id=7))
        return False

    monkeypatch.setattr(node.cluster, "is_current", learning)
    answer = await node.broker.Fetch(broker_pb2.FetchRequest(topic="late", partition=0, offset=0))
    assert answer.header.node_id == 1
    assert len(asked) == 2
