"""Topic creation is batched, elects leaders at once, and costs the same however many topics exist."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence

import pytest

from raftmq.common.ids import GroupId
from raftmq.core.metadata import topics
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import LeadershipLost, NotLeader, UnknownTopic
from raftmq.node.controller.reconciler import Reconciler
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2, types_pb2
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.decisions_in_order import allocating
from tests.support.controller.unused import ask, call

pytestmark = pytest.mark.extended

HEARTBEAT = 50_000


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        nodes.pass_time(2)
        yield nodes


def test_new_topic_is_in_sync_without_waiting_for_a_heartbeat(cluster: Nodes) -> None:
    for number in range(12):
        began = cluster.agenda.now
        (partition,) = cluster.create_topic(f"t{number}").partitions
        replicas = cluster.node_core(cluster.leader(partition.group)).replicas
        cluster.until(lambda host=replicas, group=partition.group: len(host.in_sync(group)) == 3)  # type: ignore[misc]
        assert cluster.agenda.now - began < HEARTBEAT / 2


def test_creating_many_topics_in_one_request_writes_only_a_few_metadata_log_entries(cluster: Nodes) -> None:
    leader = cluster.leader()
    before = cluster.group(leader).node.last_index
    wanted = [admin_pb2.CreateTopicRequest(name=f"t{number % 40}", partitions=1) for number in range(41)]
    answer = call(
        cluster, cluster.others(leader)[0], "Admin/CreateTopics", admin_pb2.CreateTopicsRequest(topics=wanted)
    )
    assert sorted(result.topic.topic_id for result in answer.results) == list(range(41))
    assert [result.error.reason for result in answer.results].count("ALREADY_EXISTS") == 1
    assert cluster.group(leader).node.last_index - before < 10
    assert {load.leaders for load in cluster.image(leader).loads.values()} == {13, 14}


def test_already_exists_is_not_reported_if_the_first_creation_never_commits(cluster: Nodes) -> None:
    leader = cluster.leader()
    controller = cluster.at(leader)

    def create(image: MetadataImage) -> Sequence[Event]:
        cluster.cut_off(leader)
        return topics.create_topic(image, topics.CreateTopic("t"), topics.TopicPolicy())

    async def race() -> list[object]:
        each = (controller.decide(decide, 20_000) for decide in (allocating, create, create))
        return await asyncio.gather(*each, return_exceptions=True)

    _, first, second = cluster.do(leader, race())
    assert (type(first), type(second)) == (LeadershipLost, NotLeader)


def test_replica_reconciliation_after_a_topic_creation_examines_only_the_new_partitions(
    cluster: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.create_topic("others", partitions=20)
    cluster.pass_time(1)
    compared: set[GroupId] = set()
    compare = Reconciler._reconcile_groups

    def counting(self: Reconciler, image: MetadataImage, group_ids: Iterable[GroupId]) -> None:
        compared.update(group_ids)
        compare(self, image, group_ids)

    monkeypatch.setattr(Reconciler, "_reconcile_groups", counting)
    assert {partition.group for partition in cluster.create_topic("new").partitions} == compared


@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_topic_is_deleted_and_immediately_recreated_through_any_node(cluster: Nodes, node: int) -> None:
    """The queue group starts at the latest offset, and still gets a record that is produced immediately."""
    create = admin_pb2.CreateTopicRequest(name="t", partitions=1)
    create.queue_groups.add(name="work").settings.start = queue_pb2.QUEUE_START_LATEST
    describe = admin_pb2.DescribeTopicRequest(name="t")

    async def cycle(value: bytes) -> None:
        created = await ask(cluster, node, "Admin/CreateTopic", create)
        assert (await ask(cluster, node, "Admin/DescribeTopic", describe)).topic.topic_id == created.topic.topic_id
        produce = broker_pb2.ProduceRequest(topic="t", records=[types_pb2.Record(value=value)])
        assert (await ask(cluster, node, "Broker/Produce", produce)).receipt.base_offset == 0
        receive = queue_pb2.ReceiveRequest(topic="t", group="work", max_wait={"seconds": 2})
        received = await ask(cluster, node, "Queue/Receive", receive)
        assert [message.record.value for message in received.messages] == [value]
        await ask(cluster, node, "Admin/DeleteTopic", admin_pb2.DeleteTopicRequest(name="t"))
        with pytest.raises(UnknownTopic):
            await ask(cluster, node, "Admin/DescribeTopic", describe)

    async def cycles() -> None:
        for number in range(10):
            await cycle(b"%d" % number)

    cluster.do(node, cycles())
