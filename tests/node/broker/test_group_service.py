"""Consumer groups over gRPC, coordinated by a node whose Raft groups are fakes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.records.batch import make_batch
from raftmq.errors import (
    GroupNotEmpty,
    InvalidArgument,
    MessageTooLarge,
    NotReady,
    PreconditionFailed,
    UnknownGroup,
    UnknownMember,
    UnknownTopic,
)
from raftmq.node.broker import groups
from raftmq.v1 import broker_pb2, groups_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import LEADER_WAIT_S, ORDERS, SINGLE, Node, rejection
from tests.node.broker.fakes import image_of
from tests.support.broker.group_service import COORDINATORS, commit, committed, join, lead

pytestmark = pytest.mark.extended


async def test_first_member_of_a_new_consumer_group_gets_all_partitions_and_the_group_is_listed(node: Node) -> None:
    lead(node)
    answer = await join(node)
    assert answer.member_epoch == 1
    assert [(one.topic, list(one.partitions)) for one in answer.assigned] == [("orders", [0, 1, 2])]
    listed = await node.groups.ListConsumerGroups(groups_pb2.ListConsumerGroupsRequest())
    assert [(group.group, group.members, list(group.topics)) for group in listed.groups] == [("g", 1, ["orders"])]


async def test_offset_commit_rejects_unknown_partitions_individually_and_non_members_entirely(node: Node) -> None:
    lead(node)
    await join(node)
    answer = await node.groups.CommitOffsets(
        commit(("orders", 0, 5), ("orders", 9, 1), ("nothing", 0, 1), member_id="a", member_epoch=1)
    )
    assert [(one.topic, one.partition, one.error.reason) for one in answer.refused] == [
        ("orders", 9, "UNKNOWN_PARTITION"), ("nothing", 0, "UNKNOWN_TOPIC"),
    ]  # fmt: skip
    assert await committed(node) == {("orders", 0): 5}
    back = await rejection(node.groups.CommitOffsets(commit(("orders", 0, 4), member_id="a", member_epoch=1)))
    assert isinstance(back, PreconditionFailed)
    non_member = await rejection(node.groups.CommitOffsets(commit(("orders", 0, 9), member_id="b", member_epoch=1)))
    assert isinstance(non_member, UnknownMember)
    outsider = await rejection(node.groups.CommitOffsets(commit(("orders", 0, 9))))
    assert isinstance(outsider, GroupNotEmpty)
    assert await committed(node) == {("orders", 0): 5}


async def test_consumer_group_can_be_deleted_only_without_members(node: Node) -> None:
    lead(node)
    await join(node)
    await node.groups.CommitOffsets(commit(("orders", 0, 5), member_id="a", member_epoch=1))
    delete = groups_pb2.DeleteConsumerGroupRequest(group="g")
    assert isinstance(await rejection(node.groups.DeleteConsumerGroup(delete)), GroupNotEmpty)
    await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="a", member_epoch=1, leave=True))
    described = await node.groups.DescribeConsumerGroup(
        groups_pb2.DescribeConsumerGroupRequest(group="g", without_lag=True)
    )
    assert not described.members
    assert [(partition.partition, partition.committed_offset) for partition in described.partitions] == [(0, 5)]
    await node.groups.DeleteConsumerGroup(delete)
    assert isinstance(await rejection(node.groups.DeleteConsumerGroup(delete)), UnknownGroup)
    assert isinstance(
        await rejection(node.groups.FetchOffsets(groups_pb2.FetchOffsetsRequest(group="g"))), UnknownGroup
    )


async def test_offsets_can_be_deleted_only_for_a_topic_that_no_member_reads(node: Node) -> None:
    lead(node)
    await join(node)
    offsets = ("orders", 0, 5), (SINGLE.name, 0, 7)
    await node.groups.CommitOffsets(commit(offsets[0], member_id="a", member_epoch=1))
    left = groups_pb2.DeleteOffsetsRequest(group="g", topic=groups_pb2.TopicPartitions(topic="orders"))
    assert "members of consumer group g read topic orders:" in str(await rejection(node.groups.DeleteOffsets(left)))
    await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="a", member_epoch=1, leave=True))
    await node.groups.CommitOffsets(commit(offsets[1]))
    await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="b", topics=[SINGLE.name]))
    await node.groups.DeleteOffsets(left)
    assert await committed(node) == {(SINGLE.name, 0): 7}


async def test_consumer_group_offset_reset_stores_the_given_metadata_string_with_the_offset(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    lead(node)
    topic = groups_pb2.TopicPartitions(topic="orders", partitions=[0])
    reset = groups_pb2.ResetOffsetsRequest(group="g", topic=topic, earliest=True, metadata="by ann")
    await node.groups.CommitOffsets(commit(("orders", 0, 0)))
    with monkeypatch.context() as patched:
        patched.setattr(groups, "COMMIT_BYTES_MAX", 5)
        refused = await rejection(node.groups.ResetOffsets(reset))
    assert (type(refused), refused.field) == (MessageTooLarge, "metadata")
    for metadata in ("by ann", ""):
        reset.metadata = metadata
        await node.groups.ResetOffsets(reset)
        [stored] = (await node.groups.FetchOffsets(groups_pb2.FetchOffsetsRequest(group="g"))).offsets
        assert stored.metadata == metadata


async def test_leaderless_partition_does_not_hide_the_lag_of_the_others(node: Node, clock: LoopClock) -> None:
    lead(node)
    await join(node)
    batch = make_batch([types_pb2.Record(value=b"v")] * 4)
    await node.broker.Produce(broker_pb2.ProduceRequest(topic="orders", partition=0, batch=batch))
    await node.groups.CommitOffsets(commit(("orders", 0, 1), member_id="a", member_epoch=1))
    del node.host.leaders[GroupId(3)]
    node.host.on_leader_asked = clock.at_call(9, LEADER_WAIT_S)
    described = await node.groups.DescribeConsumerGroup(groups_pb2.DescribeConsumerGroupRequest(group="g"))
    lag = {
        partition.partition: partition.lag if partition.HasField("lag") else None for partition in described.partitions
    }
    assert lag == {0: 3, 1: 0, 2: None}


async def test_querying_an_unknown_consumer_group_does_not_create_it(node: Node) -> None:
    lead(node)
    for request in (
        node.groups.FetchOffsets(groups_pb2.FetchOffsetsRequest(group="g")),
        node.groups.DescribeConsumerGroup(groups_pb2.DescribeConsumerGroupRequest(group="g")),
        node.groups.DeleteConsumerGroup(groups_pb2.DeleteConsumerGroupRequest(group="g")),
    ):
        assert isinstance(await rejection(request), UnknownGroup)
    assert not (await node.groups.ListConsumerGroups(groups_pb2.ListConsumerGroupsRequest())).groups
    assert node.groups_host.entries == 0


async def test_consumer_heartbeat_for_a_missing_group_raises_unknown_member_not_unknown_group(node: Node) -> None:
    """UnknownGroup would stop a consumer that has just joined the group through another node."""
    lead(node)
    heartbeat = groups_pb2.HeartbeatRequest(group="g", member_id="a", member_epoch=1)
    fetch = groups_pb2.FetchOffsetsRequest(group="g", member_id="a", member_epoch=1)
    for refused in (
        await rejection(node.groups.Heartbeat(heartbeat)),
        await rejection(node.groups.FetchOffsets(fetch)),
    ):
        assert isinstance(refused, UnknownMember), refused


async def test_group_coordinator_with_stale_metadata_fails_offset_calls_as_not_ready(node: Node) -> None:
    """It may be cut off from only the controller leader, and believe that its metadata is current."""
    lead(node)
    for member in "ab":
        response = await join(node, member)
    await node.groups.CommitOffsets(commit(("orders", 0, 5), member_id="a", member_epoch=1))
    groups = node.cluster.image.topics[GROUPS_TOPIC]
    node.cluster.image = replace(image_of(groups), next_topic_id=ORDERS.topic_id)
    later = groups_pb2.OffsetToCommit(topic="orders", topic_id=ORDERS.topic_id, offset=6)
    for method, asked in (
        ("FetchOffsets", groups_pb2.FetchOffsetsRequest(group="g")),
        ("CommitOffsets", commit(member_id="a", member_epoch=1, offsets=[later])),
    ):
        with pytest.raises(NotReady):
            await node.calls.serve(
                f"/raftmq.v1.Groups/{method}", asked.SerializeToString(), None, ANONYMOUS, forwarded=True
            )
    beat = groups_pb2.HeartbeatRequest(group="g", member_id="a", member_epoch=response.member_epoch)
    beat.owned.add(topic="orders", partitions=[0, 1, 2])
    await node.groups.Heartbeat(beat)
    assert not (
        await node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="b", member_epoch=2))
    ).assigned


async def test_request_with_a_mismatched_topic_id_fails_with_unknown_topic(node: Node) -> None:
    lead(node)
    await join(node)
    other = SINGLE.topic_id
    offset = groups_pb2.OffsetToCommit(topic="orders", topic_id=other, offset=6)
    topic = groups_pb2.TopicPartitions(topic="orders", topic_id=other)
    for call, field in (
        (node.groups.CommitOffsets(commit(member_id="a", member_epoch=1, offsets=[offset])), "offsets[0].topic_id"),
        (node.groups.FetchOffsets(groups_pb2.FetchOffsetsRequest(group="g", topics=[topic])), "topics[0].topic_id"),
        (node.broker.ListOffsets(broker_pb2.ListOffsetsRequest(topic="orders", topic_id=other)), "topic_id"),
        (
            node.broker.Fetch(broker_pb2.FetchRequest(topic="orders", partition=0, offset=0, topic_id=other)),
            "topic_id",
        ),
    ):
        refused = await rejection(call)
        assert (type(refused), refused.field) == (UnknownTopic, field)


async def test_invalid_group_request_is_rejected_with_its_field(node: Node) -> None:
    lead(node)
    await join(node)
    for request, field in (
        (node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="a*b", member_id="a")), "group"),
        (node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g")), "member_id"),
        (node.groups.Heartbeat(groups_pb2.HeartbeatRequest(group="g", member_id="a")), "topics"),
        (node.groups.CommitOffsets(commit()), "offsets"),
        (node.groups.CommitOffsets(commit(("orders", 0, 1), member_epoch=1)), "member_epoch"),
    ):
        refused = await rejection(request)
        assert (type(refused), refused.field) == (InvalidArgument, field)
    unknown = await rejection(node.groups.CommitOffsets(commit(("nothing", 0, 1), member_id="a", member_epoch=1)))
    assert isinstance(unknown, UnknownTopic)


async def test_heartbeat_is_forwarded_to_the_group_coordinator(pair: tuple[Node, Node]) -> None:
    first, second = pair
    lead(second)
    for node in pair:
        node.host.leaders |= dict.fromkeys(COORDINATORS, NodeId(2))
    await first.cluster.ensure_groups_topic(1_000)
    second.cluster.image = first.cluster.image
    answer = await join(first)
    assert answer.member_epoch == 1
    assert [(node, method) for node, method, _ in first.hops] == [(2, "/raftmq.v1.Groups/Heartbeat")]
    assert second.groups_host.entries == 1
