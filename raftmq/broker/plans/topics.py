"""Plans for topics."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from raftmq.access.rules import Resource
from raftmq.broker.plans.draft import Asking, Draft, command, parsed, setting_lines, unless_changed
from raftmq.errors import InvalidArgument
from raftmq.settings import TOPIC_SETTINGS, TopicSettings
from raftmq.survey.health import count
from raftmq.v1 import admin_pb2, broker_pb2, plans_pb2


async def create_topic(asking: Asking, change: plans_pb2.TopicChange) -> Draft:
    values = parsed(TOPIC_SETTINGS, change.settings)
    request = admin_pb2.CreateTopicRequest(
        name=change.name, partitions=change.partitions, replication_factor=change.replication_factor
    )
    TOPIC_SETTINGS.write(values, request)
    topic = (await asking.tried("Admin.CreateTopic", request)).topic
    request.partitions = len(topic.partitions)
    return Draft(
        f"Topic {topic.name} gets {count(len(topic.partitions), 'partition')} of "
        f"{count(topic.replication_factor, 'replica')}.",
        "Admin.CreateTopic", [request], f"Topic {topic.name} is created.",
        command("topic create", change.name, *TOPIC_SETTINGS.words(values),
                partitions=change.partitions or None, replicas=change.replication_factor or None),
        setting_lines(TOPIC_SETTINGS, values),
    )  # fmt: skip


async def alter_topic(asking: Asking, change: plans_pb2.TopicChange) -> Draft:
    values: dict[str, Any] = parsed(TOPIC_SETTINGS, change.settings)
    request = admin_pb2.AlterTopicRequest(name=change.name, partitions=change.partitions or None)
    TOPIC_SETTINGS.write(values, request)
    await asking.allowed("Admin.AlterTopic", request)
    if not values and not change.partitions:
        raise InvalidArgument("nothing would change: name a setting, or more partitions", field="settings")
    topic = await _described(asking, change.name)
    before = TopicSettings(**TOPIC_SETTINGS.given(topic, strict=False))  # type: ignore[arg-type]
    request.expected_version = topic.version
    await asking.tried("Admin.AlterTopic", request)
    losses, lines = list(_losses(before, replace(before, **values))), setting_lines(TOPIC_SETTINGS, values, before)
    if change.partitions > len(topic.partitions):
        lines.append(
            f"partitions: {len(topic.partitions)} → {change.partitions}. Records stay where they are; a key's new "
            "records may go to another partition than its earlier ones."
        )
        if replace(before, **values).compacts:
            lines.append("Tombstones no longer expire, because the values that they hide may be in other partitions.")
    return Draft(
        f"Topic {topic.name} is altered while it is in use.", "Admin.AlterTopic", [request], "The settings hold.",
        command("topic alter", change.name, *TOPIC_SETTINGS.words(values),
                partitions=change.partitions or None),
        [*lines, *losses], bool(losses), _the_same(topic),
    )  # fmt: skip


def _losses(before: TopicSettings, after: TopicSettings) -> Iterator[str]:
    def is_narrower(name: str) -> bool:
        was, now = getattr(before, name) * before.deletes, getattr(after, name) * after.deletes
        return bool(now) and (not was or now < was)

    if is_narrower("retention_ms") or is_narrower("retention_bytes"):
        yield "Older records are removed, and nothing brings them back."
    if after.compacts and not before.compacts:
        yield "Records that a newer one of their key has replaced are removed, and nothing brings them back."
    if after.unused_ms not in (0, before.unused_ms):
        yield "The topic is deleted, with its records, once nobody has read it for unused_ms."
    if after.depth and not after.depth.holds_back and after.depth != before.depth:
        yield "Records beyond the depth are dropped."


async def delete_topic(asking: Asking, name: str) -> Draft:
    request = admin_pb2.DeleteTopicRequest(name=name)
    await asking.allowed("Admin.DeleteTopic", request)
    topic = await _described(asking, name)
    asked = broker_pb2.ListOffsetsRequest(topic=name, as_far_as_known=True)
    bounds = (await asking.look_as_node("Broker.ListOffsets", asked)).partitions
    records = sum(part.high_watermark - part.log_start_offset for part in bounds)
    groups = sorted(
        group.name for group in asking.view.cluster.image.queue_groups.values()
        if group.topic_id == topic.topic_id and asking.sees(Resource.GROUP, group.name)
    )  # fmt: skip
    return Draft(
        f"Topic {name} is deleted on every node, with all its records.", "Admin.DeleteTopic", [request],
        f"Topic {name} is deleted.", command("topic delete", name),
        [
            f"It has {count(records, 'record')} now, in {count(len(bounds), 'partition')}"
            + (" that answer." if len(bounds) < len(topic.partitions) else "."),
            *([f"Its queue groups end with it: {', '.join(groups)}."] if groups else []),
        ],
        loses_data=True, guard=_the_same(topic),
    )  # fmt: skip


async def _described(asking: Asking, name: str) -> broker_pb2.TopicInfo:
    answer = await asking.look_as_node("Admin.DescribeTopic", admin_pb2.DescribeTopicRequest(name=name))
    topic: broker_pb2.TopicInfo = answer.topic
    return topic


def _the_same(topic: broker_pb2.TopicInfo) -> Any:
    name = topic.name

    async def look(asking: Asking) -> tuple[int, int]:
        now = await _described(asking, name)
        return now.topic_id, now.version

    return unless_changed(look, (topic.topic_id, topic.version), f"topic {name} was altered, or made anew")
