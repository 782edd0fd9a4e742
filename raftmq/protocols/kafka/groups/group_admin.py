"""Kafka admin requests that list, describe and delete consumer groups."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any
from uuid import UUID

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Assignor, TopicPartition, partition_numbers_by_topic
from raftmq.errors import RaftmqError, UnknownGroup
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.authorized_operations import authorized_operations
from raftmq.protocols.kafka.groups.classic_coordinator import ClassicGroupHandlers
from raftmq.protocols.kafka.groups.classic_group import CONSUMER_PROTOCOL, State
from raftmq.protocols.kafka.groups.consumer_protocol import ASSIGNORS, NO_TOPIC, ConsumerHeartbeatHandler
from raftmq.protocols.kafka.groups.group_coordinators import (
    AuthorizedGroupName,
    GroupCoordinators,
    authorize_group_call,
)
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.share.share_admin import ShareAdminHandlers
from raftmq.protocols.kafka.wire.encoding import Malformed, Read, declare, reader
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError, coordinator_error_code
from raftmq.v1 import groups_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


_SUBSCRIPTION = reader(declare("version: int16\ntopics: []\n    name: string"), 0, flexible=False)
_ASSIGNMENT = reader(
    declare("version: int16\ntopics: []\n    name: string\n    partitions: [int32]"), 0, flexible=False
)
"""Readers for the start of the consumer protocol's subscriptions and assignments, which all its versions share."""
_CONSUMER = 1
"""The member type of the KIP-848 protocol."""
_ASSIGNOR_NAMES = {Assignor(number): name for name, number in ASSIGNORS.items()}


class GroupAdminHandlers:
    """Handles the admin requests for consumer groups of both protocols. Listing and deleting include share groups."""

    def __init__(
        self,
        coordinators: GroupCoordinators,
        classic: ClassicGroupHandlers,
        members: ConsumerHeartbeatHandler,
        share: ShareAdminHandlers,
    ) -> None:
        self._share_admin = share
        self._coordinators = coordinators
        self._classic_groups = classic
        self._heartbeat_handler = members

    async def list_groups(self, request: request_types.ListGroups, _version: int, session: KafkaSession) -> Response:
        """List the groups that this node coordinates. Tools query every node."""
        try:
            listed = await session.call(rpc_methods.LIST_CONSUMER_GROUPS, groups_pb2.ListConsumerGroupsRequest())
        except RaftmqError as error:
            return {"error_code": coordinator_error_code(error)}
        groups = [self._group_listing(group) for group in listed.groups if self._coordinators.leads(group.group)]
        groups += self._share_admin.group_listings(session)
        for field, values in (("group_state", request.states_filter), ("group_type", request.types_filter)):
            if wanted := {value.lower() for value in values or ()}:
                groups = [group for group in groups if group[field].lower() in wanted]
        return {"groups": groups}

    def _group_listing(self, listed: groups_pb2.GroupListing) -> Response:
        classic = self._classic_groups.find_loaded_group(
            AuthorizedGroupName(listed.group)
        )  # the broker has listed it for this client
        if classic is not None and classic.members:
            state = classic.state
            protocol_type = classic.protocol_type
            kind = "classic"
        elif listed.members:
            state = State.STABLE
            protocol_type = CONSUMER_PROTOCOL
            kind = "consumer"
        else:
            state = State.EMPTY
            protocol_type = CONSUMER_PROTOCOL
            kind = "classic"
        return {
            "group_id": listed.group,
            "protocol_type": protocol_type,
            "group_state": state.value,
            "group_type": kind,
        }

    async def describe_groups(
        self, request: request_types.DescribeGroups, _version: int, session: KafkaSession
    ) -> Response:
        return {
            "groups": [
                {**await self._describe(name, session), **_authorized_operations_field(name, request, session)}
                async for name in iterate_with_pauses(request.groups)
            ]
        }

    async def _describe(self, name: str, session: KafkaSession) -> Response:
        described: dict[str, Any] = {"group_id": name, "protocol_type": CONSUMER_PROTOCOL}
        describe = groups_pb2.DescribeConsumerGroupRequest(group=name)
        try:
            group = self._classic_groups.group(
                authorize_group_call(rpc_methods.DESCRIBE_CONSUMER_GROUP, describe, session)
            )
            if not group.members:
                members = (await session.call(rpc_methods.DESCRIBE_CONSUMER_GROUP, describe)).members
                return described | {
                    "group_state": (State.STABLE if members else State.EMPTY).value,
                    "members": [{"member_id": member.member_id, "client_id": member.client_id} for member in members],
                }
        except UnknownGroup:
            return described | {"group_state": "Dead", "protocol_type": ""}
        except (GroupError, RaftmqError) as error:
            return described | {"error_code": coordinator_error_code(error)}
        return described | {
            "group_state": group.state.value,
            "protocol_type": group.protocol_type,
            "protocol_data": group.protocol,
            "members": [
                {
                    "member_id": member.member_id,
                    "group_instance_id": member.instance_id,
                    "client_id": member.client_id,
                    "client_host": f"/{member.client_host}",
                    "member_metadata": _visible_member_data(
                        member.protocols.get(group.protocol, b""), _SUBSCRIPTION, session
                    ),
                    "member_assignment": _visible_member_data(member.assignment, _ASSIGNMENT, session),
                }
                for member in group.members.values()
            ],
        }

    async def consumer_group_describe(
        self, request: request_types.ConsumerGroupDescribe, _version: int, session: KafkaSession
    ) -> Response:
        """Handle ConsumerGroupDescribe, for groups whose partitions the coordinator assigns (KIP-848).

        Tools fall back to DescribeGroups for those reported as not found.
        """
        groups = []
        async for name in iterate_with_pauses(request.group_ids):
            described: dict[str, Any] = {"group_id": name}
            try:
                describe = groups_pb2.DescribeConsumerGroupRequest(group=name)
                group = self._coordinators.find_group(
                    authorize_group_call(rpc_methods.DESCRIBE_CONSUMER_GROUP, describe, session)
                )
                if group is None or not group.members:
                    raise GroupError(ErrorCode.GROUP_ID_NOT_FOUND)
                described |= {
                    **self._describe_members(group, session),
                    **_authorized_operations_field(name, request, session),
                }
            except GroupError as error:
                described["error_code"] = error.code
            except RaftmqError as error:
                described |= {"error_code": coordinator_error_code(error), "error_message": error.message}
            groups.append(described)
        return {"groups": groups}

    def _describe_members(self, group: ConsumerGroup, session: KafkaSession) -> Response:
        names = {topic.topic_id: topic.name for topic in group.facts.values()}
        hidden = {number for number, topic in names.items() if not session.may_see(Resource.TOPIC, topic)}
        targets: dict[str, list[TopicPartition]] = {}
        for key, member_id in sorted(group.target.items()):
            if key.topic_id not in hidden:
                targets.setdefault(member_id, []).append(key)
        return {
            "group_state": "Stable" if all(map(group.is_settled, group.members)) else "Reconciling",
            "group_epoch": group.epoch,
            "assignment_epoch": group.epoch,
            "assignor_name": _ASSIGNOR_NAMES.get(group.assignor, group.assignor.name.lower()),
            "members": [
                {
                    "member_id": name,
                    "instance_id": member.instance_id or None,
                    "rack_id": member.rack or None,
                    "member_epoch": group.epoch,
                    "client_id": member.client_id,
                    "client_host": f"/{self._heartbeat_handler.host_of(group.name, name)}",
                    "subscribed_topic_names": [
                        topic for topic in member.topics if topic != NO_TOPIC and session.may_see(Resource.TOPIC, topic)
                    ],
                    "assignment": _describe_assignment(
                        (
                            key
                            for key in (*group.assigned_partitions(name), *group.partitions_to_revoke(name))
                            if key.topic_id not in hidden
                        ),
                        names,
                    ),
                    "target_assignment": _describe_assignment(targets.get(name, ()), names),
                    "member_type": _CONSUMER,
                }
                for name, member in sorted(group.members.items())
            ],
        }

    async def delete_groups(
        self, request: request_types.DeleteGroups, _version: int, session: KafkaSession
    ) -> Response:
        results = []
        async for name in iterate_with_pauses(request.groups_names):
            code = ErrorCode.NONE
            try:
                delete = groups_pb2.DeleteConsumerGroupRequest(group=name)
                group = authorize_group_call(rpc_methods.DELETE_CONSUMER_GROUP, delete, session)
                if self._classic_groups.group(group).members:
                    raise GroupError(ErrorCode.NON_EMPTY_GROUP)
                self._classic_groups.forget(group)
                if not await self._share_admin.try_delete(group, session):
                    await session.call(rpc_methods.DELETE_CONSUMER_GROUP, delete)
            except (GroupError, RaftmqError) as error:
                code = coordinator_error_code(error)
            results.append({"group_id": name, "error_code": code})
        return {"results": results}


def _authorized_operations_field(
    name: str, request: request_types.DescribeGroups | request_types.ConsumerGroupDescribe, session: KafkaSession
) -> Response:
    requested = request.include_authorized_operations
    return {"authorized_operations": authorized_operations(session, Resource.GROUP, name, requested=requested)}


def _describe_assignment(keys: Iterable[TopicPartition], names: Mapping[int, str]) -> Response:
    return {
        "topic_partitions": [
            {"topic_id": UUID(int=at), "topic_name": names.get(at, ""), "partitions": partitions}
            for at, partitions in partition_numbers_by_topic(keys).items()
        ]
    }


def _visible_member_data(data: bytes, read: Read, session: KafkaSession) -> bytes:
    """Return a classic member's subscription or assignment, or nothing if it names a topic that the client may not
    see."""
    try:
        topics = read(data, 0)[0].topics
    except Malformed, struct.error, IndexError:
        return data  # the member is not a consumer
    return data if all(session.may_see(Resource.TOPIC, topic.name) for topic in topics or ()) else b""
