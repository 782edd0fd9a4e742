"""Builds plans (previews that can then be applied) for deleting topics, queue groups, and AMQP and SQS queues."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import reduce

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import written_name
from raftmq.core.metadata import cross_protocol_queues, queue_groups
from raftmq.core.metadata.cross_protocol_queues import AMQP, PROTOCOL_GROUPS
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument, RaftmqError, UnknownQueueGroup
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans.counts import format_queue_contents, queue_label, removed_bindings, stored_records
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, command, unchanged_check
from raftmq.node.monitoring.plans.queues import group_unchanged_check, require_queue_group
from raftmq.node.monitoring.plans.topics import describe_topic, topic_unchanged_check
from raftmq.v1 import admin_pb2, broker_pb2, monitoring_pb2, queue_pb2

QUEUES_SHOWN = 10


async def delete_topic(planning: PlanContext, name: str) -> Draft:
    request = admin_pb2.DeleteTopicRequest(name=name)
    await planning.authorize(rpc_methods.DELETE_TOPIC, request)
    topic = await describe_topic(planning, name)
    image = await planning.current_image()
    details = [await _describe_records(planning, name, len(topic.partitions))]
    groups = sorted(
        group.name
        for group in image.queue_groups_of(topic.topic_id)
        if planning.visibility_filter(Resource.GROUP, group.name)
    )
    shown = groups[:QUEUES_SHOWN]
    counted = await asyncio.gather(*(_describe_messages(planning, name, group) for group in shown))
    for group, contents in zip(shown, counted, strict=True):
        kind = f"The {group.upper()} queue" if group in PROTOCOL_GROUPS else "Queue group"
        details.append(f"{kind} {queue_label(name, group)} will be deleted too{f', with {contents}' * bool(contents)}.")
    if more := len(groups[QUEUES_SHOWN:]):
        details.append(f"{count(more, 'other queue group')} will be deleted too.")
    return Draft(
        f"Topic {written_name(name)} and all its records will be deleted permanently.",
        rpc_methods.DELETE_TOPIC,
        [request],
        f"Deleted topic {written_name(name)}.",
        command("topic delete", written_name(name)),
        [*details, *_describe_bindings(image, _image_after(image, request))],
        loses_data=True,
        guard=topic_unchanged_check(topic),
    )


async def delete_queue_group(planning: PlanContext, queue: monitoring_pb2.QueueSubject) -> Draft:
    request = queue_pb2.DeleteGroupRequest(topic=queue.topic, group=queue.group)
    await planning.authorize(rpc_methods.DELETE_GROUP, request)
    group = require_queue_group(planning, queue.topic, queue.group)
    details = [
        "The records in the topic's log stay. Workers that keep running recreate the group, with the default settings."
    ]
    if contents := await _describe_messages(planning, queue.topic, queue.group):
        details.append(f"It has {contents}.")
    if group.name in PROTOCOL_GROUPS:
        details.append(
            f"The {group.name.upper()} queue keeps its bindings and its records. "
            "To delete the queue itself, add --entire."
        )
    return Draft(
        f"Queue group {group.name} will be deleted, with its delivery state and its dead letters.",
        rpc_methods.DELETE_GROUP,
        [request],
        f"Deleted queue group {group.name}.",
        command("queue delete", written_name(queue.topic), queue.group),
        details,
        loses_data=True,
        guard=group_unchanged_check(queue.topic, group),
    )


async def delete_queue(planning: PlanContext, queue: monitoring_pb2.QueueSubject) -> Draft:
    """Plan the call that AMQP's ``queue.delete`` and SQS's ``DeleteQueue`` make."""
    protocol = queue.group
    request = admin_pb2.DeleteTopicRequest(name=queue.topic, protocol=protocol)
    await planning.authorize(rpc_methods.DELETE_TOPIC, request)
    if protocol not in PROTOCOL_GROUPS:
        raise InvalidArgument(f"must be {' or '.join(PROTOCOL_GROUPS)}", field="group")
    image = await planning.current_image()
    topic = planning.view.topic(queue.topic)
    request.topic_id = topic.topic_id
    name = f"{protocol.upper()} queue {written_name(topic.name)}"
    is_declared = cross_protocol_queues.was_created_by(topic, protocol) and not cross_protocol_queues.was_deleted(
        topic, protocol
    )
    if not is_declared and queue_groups.find(image, topic.topic_id, protocol) is None:
        raise UnknownQueueGroup(f"there is no {name}", field="group")

    async def look(planning: PlanContext) -> tuple[bool, int]:
        now = await planning.current_image()
        after = _image_after(now, request)
        return topic.name in after.topics, removed_bindings(now, after)

    after = _image_after(image, request)
    details = []
    if contents := await _describe_messages(planning, topic.name, protocol):
        details.append(f"It has {contents}.")
    if topic.name in after.topics:
        details.append("Its topic and the records stay, because the topic existed before the queue or has other users.")
    else:
        details += [
            "Its topic will be deleted too.",
            await _describe_records(planning, topic.name, len(topic.partitions)),
        ]
    sources = [source for source, binding in image.ways.get((topic.name, ""), ()) if binding is not None]

    async def delete_unbound_exchanges(planning: PlanContext) -> None:
        if protocol == AMQP and sources and (amqp := planning.view.routing.transient) is not None:
            await planning.current_image()
            await amqp.delete_unbound_exchanges(sources)

    return Draft(
        f"The {name} will be deleted permanently, with its messages.",
        rpc_methods.DELETE_TOPIC,
        [request],
        f"Deleted the {name}.",
        command("queue delete", written_name(topic.name), protocol, entire=True),
        [*details, *_describe_bindings(image, after)],
        loses_data=True,
        guard=unchanged_check(
            look,
            (topic.name in after.topics, removed_bindings(image, after)),
            "the queue's bindings or its topic's users have changed",
        ),
        follow_up=delete_unbound_exchanges,
    )


def _image_after(image: MetadataImage, request: admin_pb2.DeleteTopicRequest) -> MetadataImage:
    """Return the metadata as the controller would leave it. Raises the controller's errors."""
    return reduce(
        MetadataImage.replay, cross_protocol_queues.delete_topic(image, request.name, request.protocol), image
    )


def _describe_bindings(before: MetadataImage, after: MetadataImage) -> list[str]:
    number = removed_bindings(before, after)
    return [f"{count(number, 'binding')} to it will be removed."] if number else []


async def _describe_records(planning: PlanContext, topic: str, partitions: int) -> str:
    request = broker_pb2.ListOffsetsRequest(topic=topic, as_far_as_known=True)
    bounds = (await planning.read_as_node(rpc_methods.LIST_OFFSETS, request)).partitions
    end = " that respond." if len(bounds) < partitions else "."
    return f"The topic has {count(stored_records(bounds), 'record')} now, in {count(len(bounds), 'partition')}{end}"


async def _describe_messages(planning: PlanContext, topic: str, group: str) -> str:
    """Return "" if the messages cannot be counted. A queue can be deleted while its partitions are unavailable."""
    with suppress(RaftmqError):
        request = queue_pb2.DescribeGroupRequest(topic=topic, group=group)
        return format_queue_contents((await planning.read_briefly(rpc_methods.DESCRIBE_GROUP, request)).partitions)
    return ""
