"""What Kafka's tools ask and change about consumer groups."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Assignor, TopicPartition, numbers_by_topic
from raftmq.errors import RaftmqError, UnknownGroup
from raftmq.node.net.fairness import in_turn
from raftmq.protocols.kafka.classic_group import State
from raftmq.protocols.kafka.encoding import Malformed, Read, declare, reader
from raftmq.protocols.kafka.errors import ErrorCode, GroupError, coordinator_code
from raftmq.protocols.kafka.group_coordinators import GroupCoordinators, GroupName, admitted
from raftmq.protocols.kafka.groups import GroupHandlers
from raftmq.protocols.kafka.members import ASSIGNORS, NO_TOPIC, MemberHandlers
from raftmq.protocols.kafka.session import Answer, Session
from raftmq.v1 import groups_pb2

_SUBSCRIPTION = reader(declare("version: int16\ntopics: []\n    name: string"), 0, flexible=False)
_ASSIGNMENT = reader(
    declare("version: int16\ntopics: []\n    name: string\n    partitions: [int32]"), 0, flexible=False
)
"""The begin of what clients tell each other, in all versions of it."""
CONSUMERS = "consumer"
_CONSUMER = 1
"""The type of members to which the coordinator assigns."""
_ASSIGNOR_NAMES = {Assignor(number): name for name, number in ASSIGNORS.items()}


class GroupToolHandlers:
    def __init__(self, coordinators: GroupCoordinators, classic: GroupHandlers, members: MemberHandlers) -> None:
        self._coordinators = coordinators
        self._classic = classic
        self._members = members

    async def list_groups(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Those that this node coordinates: tools ask every node."""
        try:
            listed = await session.call("Groups.ListConsumerGroups", groups_pb2.ListConsumerGroupsRequest())
        except RaftmqError as error:
            return {"error_code": coordinator_code(error)}
        states = {}
        for group in listed.groups:
            if self._coordinators.leads(group.group):
                others = State.STABLE if group.members else State.EMPTY
                states[group.group] = self._classic.state(GroupName(group.group)) or others  # it is in the list
        return {
            "groups": [
                {"group_id": name, "protocol_type": CONSUMERS, "group_state": state.value}
                for name, state in sorted(states.items())
                if not request.states_filter or state.value in request.states_filter
            ]
        }

    async def describe_groups(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        return {"groups": [await self._describe(name, session) async for name in in_turn(request.groups)]}

    async def _describe(self, name: str, session: Session) -> Answer:
        described: dict[str, Any] = {"group_id": name, "protocol_type": CONSUMERS}
        describe = groups_pb2.DescribeConsumerGroupRequest(group=name)
        try:
            group = self._classic.group(admitted("Groups.DescribeConsumerGroup", describe, session))
            if not group.members:
                members = (await session.call("Groups.DescribeConsumerGroup", describe)).members
                return described | {
                    "group_state": (State.STABLE if members else State.EMPTY).value,
                    "members": [{"member_id": member.member_id, "client_id": member.client_id} for member in members],
                }
        except UnknownGroup:
            return described | {"group_state": "Dead"}
        except (GroupError, RaftmqError) as error:
            return described | {"error_code": coordinator_code(error)}
        return described | {
            "group_state": group.state.value,
            "protocol_data": group.protocol,
            "members": [
                {
                    "member_id": member.member_id,
                    "group_instance_id": member.instance_id,
                    "client_id": member.client_id,
                    "client_host": f"/{member.client_host}",
                    "member_metadata": _shown(member.protocols.get(group.protocol, b""), _SUBSCRIPTION, session),
                    "member_assignment": _shown(member.assignment, _ASSIGNMENT, session),
                }
                for member in group.members.values()
            ],
        }

    async def consumer_group_describe(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Groups in which the coordinator assigns. Of the others tools ask by DescribeGroups, once they hear that they
        are not found here."""
        groups = []
        async for name in in_turn(request.group_ids):
            described: dict[str, Any] = {"group_id": name}
            try:
                describe = groups_pb2.DescribeConsumerGroupRequest(group=name)
                group = self._coordinators.known(admitted("Groups.DescribeConsumerGroup", describe, session))
                if group is None or not group.members:
                    raise GroupError(ErrorCode.GROUP_ID_NOT_FOUND)
                described |= self._describe_members(group, session)
            except GroupError as error:
                described["error_code"] = error.code
            except RaftmqError as error:
                described |= {"error_code": coordinator_code(error), "error_message": error.message}
            groups.append(described)
        return {"groups": groups}

    def _describe_members(self, group: ConsumerGroup, session: Session) -> Answer:
        names = {topic.topic_id: topic.name for topic in group.facts.values()}
        hidden = {number for number, topic in names.items() if not session.sees(topic)}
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
                    "client_host": f"/{self._members.host_of(group.name, name)}",
                    "subscribed_topic_names": [
                        topic for topic in member.topics if topic != NO_TOPIC and session.sees(topic)
                    ],
                    "assignment": _assignment(
                        (key for key in (*group.assigned(name), *group.revoking(name)) if key.topic_id not in hidden),
                        names,
                    ),
                    "target_assignment": _assignment(targets.get(name, ()), names),
                    "member_type": _CONSUMER,
                }
                for name, member in sorted(group.members.items())
            ],
        }

    async def delete_groups(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        results = []
        async for name in in_turn(request.groups_names):
            code = ErrorCode.NONE
            try:
                delete = groups_pb2.DeleteConsumerGroupRequest(group=name)
                group = admitted("Groups.DeleteConsumerGroup", delete, session)
                if self._classic.group(group).members:
                    raise GroupError(ErrorCode.NON_EMPTY_GROUP)
                self._classic.forget(group)
                await session.call("Groups.DeleteConsumerGroup", delete)
            except (GroupError, RaftmqError) as error:
                code = coordinator_code(error)
            results.append({"group_id": name, "error_code": code})
        return {"results": results}


def _assignment(keys: Iterable[TopicPartition], names: Mapping[int, str]) -> Answer:
    return {
        "topic_partitions": [
            {"topic_id": UUID(int=at), "topic_name": names.get(at, ""), "partitions": partitions}
            for at, partitions in numbers_by_topic(keys).items()
        ]
    }


def _shown(data: bytes, read: Read, session: Session) -> bytes:
    """What a member of the classic protocol subscribes to, or has; nothing where a topic is hidden from the client."""
    try:
        topics = read(data, 0)[0].topics
    except (Malformed, struct.error, IndexError):
        return data  # of members that are no consumers
    return data if all(session.sees(topic.name) for topic in topics or ()) else b""
