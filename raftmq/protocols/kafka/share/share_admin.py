"""Kafka admin requests that list, describe and delete share groups, and read, reset and delete their offsets."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from uuid import UUID

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.errors import InvalidArgument, RaftmqError, TopicReadOnly
from raftmq.node.client_context import NodeAccess
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.authorized_operations import authorized_operations
from raftmq.protocols.kafka.each_partition import map_partitions
from raftmq.protocols.kafka.groups.group_coordinators import AuthorizedGroupName, authorize_group_call
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.share.share_members import ShareMemberHandlers, ShareMembership, assignment_of
from raftmq.protocols.kafka.share.share_store import ShareGroupStore, check_name
from raftmq.protocols.kafka.wire.errors import (
    ErrorCode,
    GroupError,
    share_group_error_fields,
    share_partition_error_fields,
)
from raftmq.v1 import groups_pb2, queue_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


SHARE = "share"
"""The type of a share group, and its protocol type."""


class ShareAdminHandlers:
    def __init__(self, node: NodeAccess, members: ShareMemberHandlers, store: ShareGroupStore) -> None:
        self._node = node
        self._members = members
        self._store = store

    # -- groups ------------------------------------------------------------------------------------------------------

    def group_listings(self, session: KafkaSession) -> list[Response]:
        """Return the entries of a ListGroups response for the share groups that this node coordinates."""
        groups: list[Response] = []
        for name in sorted(self._store.image.share_groups):
            with suppress(GroupError):
                if session.may_see(Resource.GROUP, name):
                    state = _group_state_name(self._members.membership(AuthorizedGroupName(name)))
                    groups.append({"group_id": name, "protocol_type": SHARE, "group_state": state, "group_type": SHARE})
        return groups

    async def try_delete(self, name: AuthorizedGroupName, session: KafkaSession) -> bool:
        """Delete a share group, or return False if there is none. This can raise GroupError and RaftmqError."""
        if not self._store.get(name).exists or self._members.is_consumer_group(name):
            return False
        group = self._members.membership(name)
        async with group.lock:
            group.expect_empty()
            await self._store.delete(name, session)
        return True

    async def describe(
        self, request: request_types.ShareGroupDescribe, _version: int, session: KafkaSession
    ) -> Response:
        groups = []
        async for name in iterate_with_pauses(request.group_ids):
            try:
                described = _describe_group(self._members.membership(_require_describable(name, session)), session)
                requested = request.include_authorized_operations
                operations = authorized_operations(session, Resource.GROUP, name, requested=requested)
                groups.append({"group_id": name, "authorized_operations": operations, **described})
            except GroupError as error:
                groups.append({"group_id": name, **share_group_error_fields(error)})
        return {"groups": groups}

    # -- offsets -----------------------------------------------------------------------------------------------------

    async def describe_offsets(
        self, request: request_types.DescribeShareGroupOffsets, _version: int, session: KafkaSession
    ) -> Response:
        groups: list[Response] = []
        async for group in iterate_with_pauses(request.groups):
            try:
                groups.append(
                    {"group_id": group.group_id, "topics": await self._describe_group_offsets(group, session)}
                )
            except GroupError as error:
                groups.append({"group_id": group.group_id, **share_group_error_fields(error)})
        return {"groups": groups}

    async def _describe_group_offsets(
        self, group: request_types.DescribeShareGroupOffsetsGroup, session: KafkaSession
    ) -> list[Response]:
        name = _require_describable(group.group_id, session)
        present = self._store.queue_groups(name)
        topic_records = self._store.image.topics

        def has_offset(topic: str, partition: int) -> bool:
            exists = topic in present and 0 <= partition < len(topic_records[topic].partitions)
            return exists and self._members.has_start_offset(name, topic, partition)

        async def describe(topic: str, partition: int) -> Response:
            if not session.may_see(Resource.TOPIC, topic):
                return {"partition_index": partition, "error_code": ErrorCode.TOPIC_AUTHORIZATION_FAILED}
            if not has_offset(topic, partition):
                return {"partition_index": partition}
            request = queue_pb2.DescribeGroupRequest(topic=topic, group=name, partitions=[partition])
            try:
                (counts,) = (await session.call(rpc_methods.DESCRIBE_GROUP, request)).partitions
            except RaftmqError as error:
                return {"partition_index": partition, **share_partition_error_fields(error)}
            lag = counts.ready + counts.waiting + counts.leased + counts.delayed + counts.unseen
            return {"partition_index": partition, "start_offset": counts.lowest_unfinished, "lag": lag}

        everything = [
            SimpleNamespace(topic_name=topic, partitions=partitions)
            for topic in present
            if session.may_see(Resource.TOPIC, topic)
            and (
                partitions := [
                    index for index in range(len(topic_records[topic].partitions)) if has_offset(topic, index)
                ]
            )
        ]
        topics = everything if group.topics is None else group.topics
        return self._with_topic_ids(await map_partitions(topics, "partitions", describe, name="topic_name"), session)

    async def alter_offsets(
        self, request: request_types.AlterShareGroupOffsets, _version: int, session: KafkaSession
    ) -> Response:
        """Reset an empty share group to the given offsets. As in Kafka, a missing group is created."""

        async def seek(topic: str, partition: request_types.AlterShareGroupOffsetsTopicPartition) -> Response:
            try:
                if topic in denied:
                    raise denied[topic]
                if min(partition.partition_index, partition.start_offset) < 0:
                    raise InvalidArgument("a partition and its start offset must not be negative")
                position = queue_pb2.SeekGroupRequest(
                    topic=topic, group=name, partitions=[partition.partition_index], offset=partition.start_offset
                )
                (sought,) = (await session.call(rpc_methods.SEEK_GROUP, position)).partitions
                if sought.HasField("error"):
                    raise grpc_status.from_message(sought.error)
            except RaftmqError as error:
                failure = share_partition_error_fields(error, is_visible=session.may_see(Resource.TOPIC, topic))
                return {"partition_index": partition.partition_index, **failure}
            if topic in group.initialized:
                group.initialized[topic].add(partition.partition_index)
            return {"partition_index": partition.partition_index}

        try:
            check_name(request.group_id)
            name = authorize_group_call(
                rpc_methods.SET_GROUP, queue_pb2.SetGroupRequest(group=request.group_id), session
            )
            topics = {
                topic.topic_name: self._add_topic_rejection(name, topic.topic_name, session)
                for topic in request.topics or ()
            }
            denied = {topic: error for topic, error in topics.items() if error is not None}
            group = self._members.membership(name, creates=True)
            async with group.lock:
                group.expect_empty()
                allowed = [topic for topic in topics if topic not in denied]
                for created in await self._members.add_topics(name, group, allowed, session):
                    group.initialized[created] = set()
                responses = await map_partitions(request.topics, "partitions", seek, name="topic_name")
        except (GroupError, RaftmqError) as error:
            return share_group_error_fields(error)
        return {"responses": self._with_topic_ids(responses, session)}

    def _add_topic_rejection(self, name: AuthorizedGroupName, topic: str, session: KafkaSession) -> RaftmqError | None:
        """Return why the client cannot add `topic` to a share group, or None if it can."""
        try:
            session.authorize(rpc_methods.SET_GROUP, queue_pb2.SetGroupRequest(topic=topic, group=name))
            if self._node.topic(topic).mirror_source:
                raise TopicReadOnly(f"topic {topic} is a mirror, and its offsets are copied from the source")
        except RaftmqError as error:
            return error
        return None

    async def delete_offsets(
        self, request: request_types.DeleteShareGroupOffsets, _version: int, session: KafkaSession
    ) -> Response:
        """Delete the queue groups of an empty share group on the given topics."""
        responses: list[Response] = []
        try:
            delete = groups_pb2.DeleteConsumerGroupRequest(group=request.group_id)
            _require_describable(request.group_id, session)
            name = authorize_group_call(rpc_methods.DELETE_CONSUMER_GROUP, delete, session)
            group = self._members.membership(name)
            async with group.lock:
                group.expect_empty()
                async for topic in iterate_with_pauses(request.topics):
                    failure = await self._delete_offsets(name, topic.topic_name, session)
                    responses.append({"topic_name": topic.topic_name, **failure})
                await self._store.refresh()
        except (GroupError, RaftmqError) as error:
            return share_group_error_fields(error)
        return {"responses": self._with_topic_ids(responses, session)}

    async def _delete_offsets(self, name: AuthorizedGroupName, topic: str, session: KafkaSession) -> Response:
        if session.may_see(Resource.TOPIC, topic) and topic not in self._store.queue_groups(name):
            message = "the share group has no offsets for this topic"
            return {"error_code": ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "error_message": message}
        try:
            await self._store.delete_queue_group(name, topic, session)
        except RaftmqError as error:
            return share_partition_error_fields(error, is_visible=session.may_see(Resource.TOPIC, topic))
        return {}

    def _with_topic_ids(self, topics: list[Response], session: KafkaSession) -> list[Response]:
        def id_of(name: str) -> UUID:
            topic = self._store.image.topics.get(name)
            return UUID(int=topic.topic_id if topic and session.may_see(Resource.TOPIC, name) else 0)

        return [{**topic, "topic_id": id_of(topic["topic_name"])} for topic in topics]


def _require_describable(name: str, session: KafkaSession) -> AuthorizedGroupName:
    if not session.may_see(Resource.GROUP, name):
        raise GroupError(ErrorCode.GROUP_AUTHORIZATION_FAILED)
    return AuthorizedGroupName(name)


def _group_state_name(group: ShareMembership) -> str:
    group.expire()
    return "Stable" if group.members else "Empty"


def _describe_group(group: ShareMembership, session: KafkaSession) -> Mapping[str, Any]:
    return {
        "group_state": _group_state_name(group),
        "group_epoch": group.epoch,
        "assignment_epoch": group.epoch,
        "assignor_name": "simple",
        "members": [
            {
                "member_id": member_id,
                "rack_id": member.rack,
                "member_epoch": member.epoch,
                "client_id": member.client_id,
                "client_host": f"/{member.host}",
                "subscribed_topic_names": [
                    topic for topic in member.subscribed if session.may_see(Resource.TOPIC, topic)
                ],
                "assignment": assignment_of(
                    [topic for topic in member.assigned if session.may_see(Resource.TOPIC, topic.name)]
                ),
            }
            for member_id, member in sorted(group.members.items())
        ],
    }
