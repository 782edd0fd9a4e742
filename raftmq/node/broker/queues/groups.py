"""SetGroup, DeleteGroup and ListGroups, and the conversion of queue group settings to and from protobuf."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup, check_settings
from raftmq.errors import InvalidArgument, NotReady, UnknownQueueGroup
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import (
    DECISION_LIMIT_MS,
    LeaderTarget,
    MethodHandler,
    controller_handler,
    unary,
)
from raftmq.node.broker.dispatch.request_validation import expect_non_empty
from raftmq.node.broker.metadata_view import NAME_SHOWN, MetadataView
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings
from raftmq.v1 import queue_pb2


class QueueGroupMethods:
    def __init__(self, view: MetadataView) -> None:
        self._view = view

    def entries(self, dispatcher: CallDispatcher) -> list[MethodHandler]:
        return [
            unary(rpc_methods.SET_GROUP, partial(self.set_group, dispatcher), target=self._route_set_group),
            controller_handler(rpc_methods.DELETE_GROUP, self.delete_group, topic="topic", group="group"),
            unary(rpc_methods.LIST_GROUPS, self.list_groups),
        ]

    # -- lookups -----------------------------------------------------------------------------------------------------

    def group(self, topic: str, name: str) -> QueueGroupRecord:
        """Look up a queue group in this node's metadata.

        Raises InvalidArgument, UnknownTopic, UnknownQueueGroup, or NotReady while this node's metadata may be outdated.
        """
        if (existing_group := self._view.controller.queue_groups.find_group(topic, name)) is not None:
            return existing_group
        record = self._view.topic(topic)
        if not name:
            raise InvalidArgument("a queue group name is required", field="group")
        if not self._view.controller.is_current():
            raise NotReady("this node has not yet received the current queue groups from the controller")
        raise UnknownQueueGroup(f"topic {record.name} has no queue group {name[:NAME_SHOWN]!r}", field="group")

    def info(self, topic: str, group: QueueGroupRecord) -> queue_pb2.QueueGroupInfo:
        info = queue_pb2.QueueGroupInfo(
            topic=topic, group=group.name, settings=settings_to_proto(group.own_settings), version=group.version
        )
        if group.overridden is not None:
            info.effective_settings.CopyFrom(settings_to_proto(group.settings))
        if (record := self._view.image.topics.get(topic)) is not None and record.policy is not None:
            info.policy, info.operator_policy = record.policy.name, record.policy.operator_name
        return info

    # -- methods -----------------------------------------------------------------------------------------------------

    def _route_set_group(self, request: queue_pb2.SetGroupRequest) -> LeaderTarget:
        self._view.topic(request.topic)
        check_settings(settings_from_proto(request.settings))
        expect_non_empty(request, group="group")
        return LeaderTarget(CONTROLLER_GROUP, DECISION_LIMIT_MS)

    async def set_group(
        self, dispatcher: CallDispatcher, request: queue_pb2.SetGroupRequest, context: CallContext
    ) -> queue_pb2.SetGroupResponse:
        groups = self._view.controller.queue_groups
        settings = settings_from_proto(request.settings)
        if not request.settings.kind and (existing_group := groups.find_group(request.topic, request.group)):
            settings = replace(settings, kind=existing_group.settings.kind)
        change = SetQueueGroup(request.topic, request.group, settings, request.expected_version)
        group = await groups.set(
            change, context.cap_to_remaining(DECISION_LIMIT_MS), validate_only=request.validate_only
        )
        if group.version == 1 and settings.start == "latest" and not request.validate_only:
            # Each leader fixes the start when it first serves the group. A retry waits for that too.
            asked = queue_pb2.DescribeGroupRequest(topic=request.topic, group=request.group)
            await dispatcher.call(rpc_methods.DESCRIBE_GROUP, asked, CallContext(context.deadline, NODE))
        return queue_pb2.SetGroupResponse(header=self._view.controller_header(), group=self.info(request.topic, group))

    async def delete_group(
        self, request: queue_pb2.DeleteGroupRequest, context: CallContext
    ) -> queue_pb2.DeleteGroupResponse:
        await self._view.controller.queue_groups.delete(
            request.topic, request.group, context.cap_to_remaining(DECISION_LIMIT_MS)
        )
        return queue_pb2.DeleteGroupResponse(header=self._view.controller_header())

    async def list_groups(
        self, request: queue_pb2.ListGroupsRequest, context: CallContext
    ) -> queue_pb2.ListGroupsResponse:
        await self._view.catch_up(context)
        image = self._view.image
        wanted = (
            [self._view.topic(request.topic)] if request.topic else [topic for _, topic in sorted(image.topics.items())]
        )
        names = {topic.topic_id: topic.name for topic in wanted}
        groups = sorted(chain.from_iterable(map(image.queue_groups_of, names)), key=lambda group: group.id)
        return queue_pb2.ListGroupsResponse(
            header=self._view.controller_header(),
            groups=[self.info(names[group.topic_id], group) for group in groups],
        )


def settings_from_proto(message: queue_pb2.QueueGroupSettings) -> QueueSettings:
    """Return a request's settings, with defaults for unset fields.

    Raises InvalidArgument for an unknown enum value. ``check_settings`` validates the numbers.
    """
    changes: dict[str, Any] = QUEUE_GROUP_SETTINGS.explicit_values(message, "settings.")
    settings = QueueSettings(**changes)
    if "backoff_max_ms" not in changes:
        settings = replace(settings, backoff_max_ms=max(settings.backoff_first_ms, settings.backoff_max_ms))
    return settings


def settings_to_proto(settings: QueueSettings) -> queue_pb2.QueueGroupSettings:
    message = queue_pb2.QueueGroupSettings()
    QUEUE_GROUP_SETTINGS.write(QUEUE_GROUP_SETTINGS.to_full_dict(settings), message)
    return message
