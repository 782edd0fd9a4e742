"""Tests the admin calls, which take and return value objects and never retry a change that may have been applied."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, NewRecord, NewTopic
from raftmq.client.admin.queues import QueueChanges
from raftmq.client.admin.topics import Admin
from raftmq.common import rpc_methods
from raftmq.errors import Outcome
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, MoreTopicSettings
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill

pytestmark = pytest.mark.extended


async def test_topics_are_created_listed_altered_and_deleted(client: Client) -> None:
    created = await client.admin.create_topic("b", partitions=2)
    await client.admin.create_topic("a")
    assert (created.name, len(created.partitions), created.replication_factor) == ("b", 2, 2)
    assert [partition.leader for partition in created.partitions] == [1, 2]
    assert [topic.name for topic in await client.admin.list_topics()] == ["a", "b"]
    assert await client.admin.describe_topic("b") == next(t for t in await client.admin.list_topics() if t.name == "b")
    with pytest.raises(errors.AlreadyExists) as caught:
        await client.admin.create_topic("a")
    assert caught.value.field == "name"
    altered = await client.admin.alter_topic("a", retention_bytes=5, expected_version=1)
    assert (altered.name, altered.retention_bytes, altered.version) == ("a", 5, 2)
    await client.admin.delete_topic("a")
    with pytest.raises(errors.UnknownTopic):
        await client.admin.describe_topic("a")


async def test_create_topic_with_exist_ok_returns_the_existing_topic(client: Client) -> None:
    first = await client.admin.create_topic("a", partitions=2, exist_ok=True)
    assert await client.admin.create_topic("a", partitions=3, exist_ok=True) == first


@pytest.mark.parametrize(
    ("given", "expected_text"),
    [
        ({"retention": 7}, "no option retention; did you mean retention_ms?"),
        ({"if_not_exists": True}, "no option if_not_exists"),
        ({"retention_ms": "7d"}, "retention_ms must be a number of milliseconds, not '7d': write 604800000"),
        ({"max_batch_bytes": [1]}, "max_batch_bytes must be a number of bytes, not [1]"),
        ({"overflow": "wait"}, "overflow must be one of reject, block"),
        ({"partitions": "3"}, "partitions: '3' has the wrong type"),
    ],
)
async def test_unknown_or_mistyped_topic_setting_is_named_in_the_error(
    client: Client, given: dict[str, Any], expected_text: str
) -> None:
    """The error must not be a bare KeyError or a protobuf error."""
    for change in (client.admin.create_topic, client.admin.alter_topic):
        with pytest.raises(errors.InvalidArgument, match=re.escape(expected_text)) as caught:
            await change("a", **given)
        assert caught.value.field == next(iter(given))


def test_every_topic_and_queue_setting_has_a_typed_keyword_argument() -> None:
    settings = {setting.name for setting in TOPIC_SETTINGS}
    for change in (Admin.create_topic, Admin.alter_topic):
        assert settings - inspect.signature(change).parameters.keys() == MoreTopicSettings.__annotations__.keys()
    assert QueueChanges.__annotations__.keys() == {setting.name for setting in QUEUE_GROUP_SETTINGS}


async def test_connect_accepts_a_list_of_addresses(cluster: Cluster) -> None:
    async with raftmq.connect(cluster.addresses.split(",")) as client:
        assert client.cluster_id
    wrong: Any = 9401
    with pytest.raises(errors.InvalidArgument, match="host:port") as caught:
        raftmq.connect(wrong)
    assert caught.value.field == "addresses"


async def test_admin_write_is_retried_only_if_it_was_not_applied(cluster: Cluster, client: Client) -> None:
    cluster.script("CreateTopic", Fault(refuse=errors.NoLeader("no controller")), Fault(lose_answer=True))
    with pytest.raises(errors.Unavailable) as caught:
        await client.admin.create_topic("t")
    assert caught.value.outcome is Outcome.UNKNOWN
    assert cluster.count("CreateTopic") == 2
    assert [topic.name for topic in await client.admin.list_topics()] == ["t"]


async def test_admin_read_is_retried_after_a_lost_response(cluster: Cluster, client: Client) -> None:
    cluster.script("ListTopics", Fault(lose_answer=True), Fault(refuse=errors.NotReady("starting")))
    assert await client.admin.list_topics() == ()
    assert cluster.count("ListTopics") == 3


async def test_list_offsets_returns_the_bounds_of_each_partition(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=3)
    cluster.move_leader("t", 1, 2)
    async with client.producer("t") as producer:
        await producer.send(b"a", partition=1)
    bounds = await client.list_offsets("t")
    assert [(b.partition, b.log_start_offset, b.high_watermark, b.leader_epoch) for b in bounds] == [
        (0, 0, 0, 1),
        (1, 0, 1, 2),
        (2, 0, 0, 1),
    ]
    assert [b.partition for b in await client.list_offsets("t", [2, 1])] == [1, 2]
    with pytest.raises(errors.UnknownTopic):
        await client.list_offsets("nowhere")


async def test_delete_records_moves_the_log_start_of_each_given_partition(cluster: Cluster, client: Client) -> None:
    partitions = cluster.create("t", partitions=3)
    for partition in partitions:
        fill(partition, 2)
    cluster.script("DeleteRecords", Fault(lose_answer=True))
    assert await client.admin.delete_records("t", {2: 5, 0: 3}) == {0: 3, 2: 5}
    assert ([one.bounds.log_start_offset for one in partitions], cluster.count("DeleteRecords")) == ([3, 0, 5], 3)


async def test_describe_producers_pages_through_all_producers(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.create("t", partitions=3)
    cluster.edits["DescribeProducers"] = lambda page: [
        one.expires_in.FromSeconds(5) for partition in page.partitions for one in partition.producers
    ]
    for partitions in ((0, 2), (2,)):
        async with client.producer("t") as producer:
            for partition in (*partitions, *partitions):
                await producer.send(b"a", partition=partition)
    everything = await client.admin.describe_producers("t")
    assert [(one.partition, one.last_sequence, one.last_offset) for one in everything] == [
        (0, 1, 1),
        (2, 1, 1),
        (2, 1, 3),
    ]
    assert (everything[0].producer_epoch, everything[0].first_sequence) == (0, 0)
    appended_ms = cluster.topics["t"][0].batches[-1].append_time_ms
    assert (everything[0].last_append_time_ms, everything[0].expires_in_ms) == (appended_ms, 5_000)
    monkeypatch.setattr("raftmq.client.admin.topics.PAGE", 2)
    assert await client.admin.describe_producers("t") == everything
    assert await client.admin.describe_producers("t", limit=1) == everything[:1]
    assert cluster.count("DescribeProducers") == 4


@pytest.mark.parametrize(
    ("call", "field"),
    [
        (lambda client: client.admin.create_topic("t", partitions=-1), "partitions"),
        (lambda client: client.admin.create_topic("t", max_depth_records=-1), "max_depth_records"),
        (lambda client: client.admin.alter_topic("t", retention_bytes=2**64), "retention_bytes"),
        (lambda client: client.admin.set_quota("c", requests_per_s=-1), "requests_per_s"),
        (lambda client: client.cluster.transfer_leader("t", -1), "partition"),
        (lambda client: client.cluster.add_node(-1), "node_id"),
        (lambda client: client.groups.reset("g", "t", -1), "offset"),
        (lambda client: client.list_offsets("t", [-1]), "partitions"),
        (lambda client: client.queues.seek("t", "g", 5, partitions=[0, -1]), "partitions"),
        (lambda client: client.send_once("t", [NewRecord(b"a")], message_id="x", partition=-1), "partition"),
    ],
)
async def test_out_of_range_number_is_rejected_with_its_field_name(
    cluster: Cluster, client: Client, call: Callable[[Client], Awaitable[object]], field: str
) -> None:
    cluster.create("t")
    with pytest.raises(errors.InvalidArgument) as refused:
        await call(client)
    assert refused.value.field == field


async def test_cluster_api_describes_nodes_replicas_and_server_info(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    cluster.edits["DescribeCluster"] = lambda response: [
        node.last_heard.FromMilliseconds(250) for node in response.nodes
    ]
    cluster.edits["ListReplicas"] = lambda response: [one.lag.update({2: 7}) for one in response.replicas if one.lag]
    cluster_id = cluster.call(rpc_methods.GET_METADATA).header.cluster_id
    description = await client.cluster.describe()
    assert (description.cluster_id, description.name, description.controller) == (cluster_id, "sim", 1)
    assert [(n.info.node_id, n.last_heard_ms, n.controller_voter) for n in description.nodes] == [
        (1, 250, True),
        (2, 250, True),
    ]
    # Each of these is answered by the node that was asked and no other.
    for node_id, role, lag in ((1, "leader", {2: 7}), (2, "follower", {})):
        (replica,) = [one for one in await client.cluster.list_replicas(node_id) if one.topic == "t"]
        assert (replica.role, replica.term, replica.lag) == (role, 1, lag)
        assert (await client.cluster.server_info(node_id)).boot_count == 1
        assert cluster.count("GetServerInfo", node_id) == 1
    with pytest.raises(errors.UnknownNode):
        await client.cluster.list_replicas(3)


async def test_transfer_leader_moves_leadership_only_to_a_replica(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    await client.cluster.transfer_leader("t", 0, to_node=2)
    async with client.producer("t") as producer:
        assert (await producer.send(b"a")).leader_epoch == 2
    assert cluster.count("Produce", 2) == 1
    cluster.call(rpc_methods.CREATE_TOPIC, name="alone", replication_factor=1, partitions=1, leader_node_id=1)
    for node, error in ((2, errors.PreconditionFailed), (9, errors.UnknownNode)):
        with pytest.raises(error) as caught:
            await client.cluster.transfer_leader("alone", 0, to_node=node)
        assert caught.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize("nodes", [4])
async def test_cluster_operations_are_started_awaited_and_cancelled(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    checked = await client.cluster.drain_node(2, validate_only=True)
    assert (checked.operation_id, checked.kind, checked.node_id, checked.moves) == (0, "drain_node", 2, 1)
    begun = await client.cluster.move_replica("t", 0, 2, 4)
    assert (begun.operation_id, begun.kind, begun.state, begun.is_over) == (1, "move_replica", "running", False)
    assert (begun.topic, begun.partition, begun.node_id, begun.to_node_id) == ("t", 0, 2, 4)
    seen: list[str] = []
    cluster.script("GetOperation", None, Fault(first=lambda: cluster.pass_time(1)))
    over = await client.cluster.wait(1, timeout_ms=60_000, told=lambda operation: seen.append(operation.state))
    wire = cluster.call(rpc_methods.GET_OPERATION, operation_id=1).operation
    assert (over.state, over.moves_left, seen) == ("done", 0, ["running", "done"])
    assert wire.started.ToMilliseconds() == over.started_ms < over.ended_ms == wire.ended.ToMilliseconds()

    await client.cluster.drain_node(4)
    assert (await client.cluster.cancel_operation(2)).state == "cancelling"
    cluster.pass_time(1)
    await client.cluster.drain_node(2)
    cluster.pass_time(2)
    assert (await client.cluster.remove_node(2)).state == "running"
    await cluster.disconnect(2)
    cluster.pass_time(2)
    assert (await client.cluster.add_node(*cluster.start_machine())).state == "running"
    cluster.pass_time(2)
    await cluster.replace_disk(3)
    assert (await client.cluster.repair_node(3)).state == "running"
    assert [(operation.kind, operation.state) for operation in await client.cluster.operations()] == [
        ("move_replica", "done"),
        ("drain_node", "cancelled"),
        ("drain_node", "done"),
        ("remove_node", "done"),
        ("add_node", "done"),
        ("repair_node", "running"),
    ]
    with pytest.raises(errors.UnknownOperation) as refused:
        await client.cluster.operation(99)
    assert refused.value.field == "operation_id"


async def test_waiting_for_an_operation_survives_a_controller_outage(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.cluster.add_node(*cluster.start_machine())
    cluster.pass_time(2)
    failures = [errors.DeadlineExceeded("no quorum confirmed the read"), errors.NoLeader("no controller")]
    operation = type(client.cluster).operation

    async def failing_at_first(self, operation_id):
        if failures:
            raise failures.pop()
        return await operation(self, operation_id)

    monkeypatch.setattr(type(client.cluster), "operation", failing_at_first)
    assert (await client.cluster.wait(1, timeout_ms=600_000)).state == "done"

    failures.append(errors.NoLeader("no controller"))
    with pytest.raises(errors.NoLeader):
        await client.cluster.wait(1, timeout_ms=0)
    with pytest.raises(errors.UnknownOperation):
        await client.cluster.wait(99, timeout_ms=600_000)


async def test_timeout_waiting_for_a_cluster_operation_raises_an_error_that_says_it_was_started(
    cluster: Cluster, client: Client
) -> None:
    await client.cluster.add_node(*cluster.start_machine())
    with pytest.raises(errors.DeadlineExceeded) as late:
        await client.cluster.wait(1, timeout_ms=0)
    assert late.value.outcome is Outcome.APPLIED


async def test_create_topics_tries_every_topic_and_raises_the_first_error(cluster: Cluster, client: Client) -> None:
    cluster.create("there")
    with pytest.raises(errors.AlreadyExists) as refused:
        await client.admin.create_topics(["a", "there", NewTopic("b", partitions=2)])
    assert refused.value.metadata["topic"] == "there"
    found = await client.admin.create_topics(["b", "c", "a"], exist_ok=True)
    assert [(topic.name, len(topic.partitions)) for topic in found] == [("b", 2), ("c", 3), ("a", 3)]
