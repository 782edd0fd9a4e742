"""A topic with `unused_ms` is deleted once nobody has consumed from it for that long, and never sooner."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftmq.errors import UnknownTopic
from raftmq.node.controller.unused_topics import UnusedTopics
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2, types_pb2
from tests.node.controller.nodes import SECOND, Nodes, running
from tests.support.controller.unused import ask, call

pytestmark = pytest.mark.extended

UNUSED_S = 5
PRODUCE = broker_pb2.ProduceRequest(topic="t", records=[types_pb2.Record(value=b"v")])
TOUCH = admin_pb2.DescribeTopicRequest(name="t", touch=True)


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


def create(cluster: Nodes, unused_ms: int = 1_000 * UNUSED_S, replicas: int = 3) -> int:
    """Create the topic, and return the node that leads its partition."""
    request = admin_pb2.CreateTopicRequest(name="t", partitions=1, replication_factor=replicas)
    request.unused.FromMilliseconds(unused_ms)
    request.queue_groups.add(name="work")
    return int(call(cluster, 1, "Admin/CreateTopic", request).topic.partitions[0].leader_node_id)


def seconds_until_deleted(cluster: Nodes) -> float:
    """Run until the topic is deleted, and return the elapsed seconds."""
    began = cluster.agenda.now
    cluster.until(lambda: any("t" not in cluster.image(node).topics for node in cluster.up()), 60)
    return (cluster.agenda.now - began) / SECOND


def expires_after_a_full_period(cluster: Nodes) -> bool:
    return UNUSED_S - 0.1 < seconds_until_deleted(cluster) < UNUSED_S + 1


def test_produce_and_describe_calls_do_not_postpone_auto_deletion_of_an_unused_topic(cluster: Nodes) -> None:
    create(cluster)
    cluster.pass_time(3)
    call(cluster, 2, "Broker/Produce", PRODUCE)
    call(cluster, 3, "Admin/DescribeTopic", admin_pb2.DescribeTopicRequest(name="t"))
    assert UNUSED_S - 3.1 < seconds_until_deleted(cluster) < UNUSED_S - 2


def test_topic_with_a_1_ms_unused_timeout_is_deleted_within_a_second(cluster: Nodes) -> None:
    create(cluster, 1)
    assert seconds_until_deleted(cluster) < 1


@pytest.mark.parametrize("way", ["fetch", "replica", "receive"])
def test_long_poll_postpones_auto_deletion_of_an_unused_topic_until_it_returns(cluster: Nodes, way: str) -> None:
    node = cluster.others(create(cluster))[-1]
    fetch = broker_pb2.FetchRequest(topic="t", partition=0, offset=0, any_replica=way == "replica")
    request = queue_pb2.ReceiveRequest(topic="t", group="work") if way == "receive" else fetch
    request.max_wait.FromSeconds(3 * UNUSED_S + 2)
    call(cluster, node, "Queue/Receive" if way == "receive" else "Broker/Fetch", request)
    assert expires_after_a_full_period(cluster)


def test_in_flight_message_postpones_auto_deletion_of_an_unused_topic_until_it_is_settled(cluster: Nodes) -> None:
    create(cluster)
    call(cluster, 1, "Broker/Produce", PRODUCE)
    receive = queue_pb2.ReceiveRequest(topic="t", group="work", max_wait={"seconds": 2})
    (message,) = call(cluster, 1, "Queue/Receive", receive).messages
    cluster.pass_time(2 * UNUSED_S + 2)
    call(cluster, 1, "Queue/Ack", queue_pb2.AckRequest(topic="t", group="work", tokens=[message.token]))
    assert expires_after_a_full_period(cluster)


def test_keepalive_postpones_auto_deletion_of_an_idle_topic_even_if_the_receiving_node_dies(cluster: Nodes) -> None:
    node = next(node for node in cluster.others(create(cluster, replicas=1)) if node != cluster.leader())
    cluster.pass_time(UNUSED_S - 1)
    call(cluster, node, "Admin/DescribeTopic", TOUCH)
    cluster.stop(node)
    assert seconds_until_deleted(cluster) > UNUSED_S - 0.1


def test_topic_keepalive_fails_with_unknown_topic_once_the_topics_auto_deletion_is_proposed(cluster: Nodes) -> None:
    create(cluster)
    leader = cluster.leader()
    cluster.pass_time(UNUSED_S - 1)
    last = cluster.group(leader).node.last_index
    cluster.until(lambda: cluster.group(leader).node.last_index > last)
    assert "t" in cluster.image(leader).topics, "proposed, and not committed"
    with pytest.raises(UnknownTopic):
        call(cluster, leader, "Admin/DescribeTopic", TOUCH)


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("returns", [False, True])
def test_node_failure_resets_the_countdown_to_auto_deletion_of_an_unused_topic(
    cluster: Nodes, node: int, returns: bool
) -> None:
    create(cluster)
    cluster.pass_time(UNUSED_S - 1)
    (cluster.restart if returns else cluster.stop)(node)
    cluster.until(lambda: all(cluster.at(number).was_current() for number in cluster.up()) and len(cluster.up()) > 1)
    began = cluster.agenda.now
    cluster.until(lambda: all("t" not in cluster.image(n).topics for n in cluster.others(node)))
    assert (cluster.agenda.now - began) / SECOND > UNUSED_S - 0.5


def test_unavailable_topic_is_not_deleted_as_unused(cluster: Nodes) -> None:
    cluster.stop(create(cluster, replicas=1))
    cluster.pass_time(6 * UNUSED_S)
    assert "t" in cluster.image(cluster.leader()).topics


def test_unused_timeout_can_be_set_and_cleared_during_a_long_poll(cluster: Nodes) -> None:
    create(cluster, 0)

    async def alter_while_reading() -> None:
        fetch = broker_pb2.FetchRequest(topic="t", partition=0, offset=0, max_wait={"seconds": 10})
        reading = asyncio.ensure_future(ask(cluster, 1, "Broker/Fetch", fetch))
        await asyncio.sleep(1)
        await ask(cluster, 1, "Admin/AlterTopic", admin_pb2.AlterTopicRequest(name="t", unused={"seconds": 1}))
        await reading
        await ask(cluster, 1, "Admin/AlterTopic", admin_pb2.AlterTopicRequest(name="t", unused={}))

    cluster.do(1, alter_while_reading())
    cluster.pass_time(5)
    assert "t" in cluster.image(1).topics


def test_topics_without_an_unused_timeout_are_not_checked_for_expiry(
    cluster: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(cluster, 0)
    cluster.pass_time(1)
    looks: list[UnusedTopics] = []
    monkeypatch.setattr(UnusedTopics, "_expiry_times", lambda self: looks.append(self) or [])  # type: ignore[func-returns-value]
    cluster.create_topic("other")
    cluster.pass_time(5)
    assert looks == []
