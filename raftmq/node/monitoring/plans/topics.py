"""Builds plans (previews that can then be applied) for creating and altering topics."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import written_name
from raftmq.errors import InvalidArgument
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans import removals
from raftmq.node.monitoring.plans.plan_builder import (
    Draft,
    PlanContext,
    command,
    parse_settings,
    setting_lines,
    unchanged_check,
)
from raftmq.settings import TOPIC_SETTINGS, TopicSettings
from raftmq.v1 import admin_pb2, broker_pb2, plans_pb2


async def create_topic(planning: PlanContext, change: plans_pb2.TopicChange) -> Draft:
    values = parse_settings(TOPIC_SETTINGS, change.settings)
    request = admin_pb2.CreateTopicRequest(
        name=change.name, partitions=change.partitions, replication_factor=change.replication_factor
    )
    TOPIC_SETTINGS.write(values, request)
    topic = (await planning.validate(rpc_methods.CREATE_TOPIC, request)).topic
    request.partitions = len(topic.partitions)
    return Draft(
        f"Topic {topic.name} will be created with {count(len(topic.partitions), 'partition')} of "
        f"{count(topic.replication_factor, 'replica')}.",
        rpc_methods.CREATE_TOPIC,
        [request],
        f"Created topic {topic.name}.",
        command(
            "topic create",
            change.name,
            *TOPIC_SETTINGS.format_assignments(values),
            partitions=change.partitions or None,
            replicas=change.replication_factor or None,
        ),
        setting_lines(TOPIC_SETTINGS, values),
    )


async def alter_topic(planning: PlanContext, change: plans_pb2.TopicChange) -> Draft:
    values: dict[str, Any] = parse_settings(TOPIC_SETTINGS, change.settings)
    request = admin_pb2.AlterTopicRequest(name=change.name, partitions=change.partitions or None)
    TOPIC_SETTINGS.write(values, request)
    await planning.authorize(rpc_methods.ALTER_TOPIC, request)
    if not values and not change.partitions:
        raise InvalidArgument("nothing would change: specify a setting or a higher partition count", field="settings")
    topic = await describe_topic(planning, change.name)
    before = TopicSettings(**TOPIC_SETTINGS.explicit_values(topic, strict=False))  # type: ignore[arg-type]
    request.expected_version = topic.version
    await planning.validate(rpc_methods.ALTER_TOPIC, request)
    removed = await removals.of_topic(planning, topic.name, before, replace(before, **values))
    lines = setting_lines(TOPIC_SETTINGS, values, before)
    if change.partitions > len(topic.partitions):
        lines.append(
            f"partitions: {len(topic.partitions)} → {change.partitions}. Records stay where they are; a key's new "
            "records may go to another partition than its earlier ones."
        )
        if replace(before, **values).compacts:
            lines.append("Tombstones no longer expire, because the values that they hide may be in other partitions.")
    return Draft(
        f"Topic {written_name(topic.name)} will be changed without interrupting its clients.",
        rpc_methods.ALTER_TOPIC,
        [request],
        "Saved the settings.",
        command(
            "topic alter",
            written_name(change.name),
            *TOPIC_SETTINGS.format_assignments(values),
            partitions=change.partitions or None,
        ),
        [*lines, *removed.warnings],
        bool(removed.warnings),
        topic_unchanged_check(topic),
        removed.records,
    )


async def describe_topic(planning: PlanContext, name: str) -> broker_pb2.TopicInfo:
    answer = await planning.read_as_node(rpc_methods.DESCRIBE_TOPIC, admin_pb2.DescribeTopicRequest(name=name))
    topic: broker_pb2.TopicInfo = answer.topic
    return topic


def topic_unchanged_check(topic: broker_pb2.TopicInfo) -> Any:
    name = topic.name

    async def look(planning: PlanContext) -> tuple[int, int]:
        now = await describe_topic(planning, name)
        return now.topic_id, now.version

    return unchanged_check(look, (topic.topic_id, topic.version), f"topic {name} was altered, or recreated")
