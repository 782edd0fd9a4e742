"""Helpers that call a broker's consumer group service."""

from __future__ import annotations

from typing import Any

from raftmq.common.ids import GroupId
from raftmq.v1 import groups_pb2
from tests.node.broker.cluster import Node

COORDINATORS = (GroupId(101), GroupId(102))


def lead(node: Node) -> None:
    """Make the node the coordinator of all groups and the leader of all partitions."""
    node.host.leaders |= dict.fromkeys((*COORDINATORS, GroupId(2)), node.host.me.node)


async def join(node: Node, member: str = "a", **values: Any) -> groups_pb2.HeartbeatResponse:
    return await node.groups.Heartbeat(
        groups_pb2.HeartbeatRequest(group="g", member_id=member, topics=["orders"], **values)
    )


def commit(*offsets: tuple[str, int, int], **values: Any) -> groups_pb2.CommitOffsetsRequest:
    request = groups_pb2.CommitOffsetsRequest(group="g", **values)
    for topic, partition, offset in offsets:
        request.offsets.add(topic=topic, partition=partition, offset=offset)
    return request


async def committed(node: Node) -> dict[tuple[str, int], int]:
    answer = await node.groups.FetchOffsets(groups_pb2.FetchOffsetsRequest(group="g"))
    return {(offset.topic, offset.partition): offset.offset for offset in answer.offsets}
