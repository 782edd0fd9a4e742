"""Finds out whether a change of settings deletes records, and counts the existing ones that it can affect.

Counts are upper bounds. A limit on age affects every record, because even the newest ones will reach it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.durations import describe_duration
from raftmq.errors import RaftmqError
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans.counts import queue_label, ready_messages, unprocessed_messages
from raftmq.node.monitoring.plans.plan_builder import PlanContext
from raftmq.settings import DepthLimit, QueueSettings, TopicSettings
from raftmq.v1 import broker_pb2, queue_pb2

QUEUES_SHOWN = 10

_Loss = tuple[str, Callable[[], Awaitable[int]]]
"""A warning, and the function that counts the records which it concerns."""


@dataclass(slots=True)
class Removals:
    """What a change deletes."""

    warnings: list[str] = field(default_factory=list)
    records: int | None = 0
    """The most existing records that it deletes, or None if some partitions could not be asked."""

    def add(self, other: Removals) -> None:
        self.warnings += other.warnings
        self.records = None if self.records is None or other.records is None else self.records + other.records


async def of_topic(planning: PlanContext, topic: str, before: TopicSettings, after: TopicSettings) -> Removals:
    removed = await _count(_topic_losses(_Counter(planning, topic), before, after), "record")
    by_age = _shortens_retention(before, after) and not after.keeps_unfinished
    if by_age or _is_narrower("retention_bytes", before, after):
        removed.warnings += await _unprocessed_warnings(planning, topic)
    return removed


async def _unprocessed_warnings(planning: PlanContext, topic: str) -> list[str]:
    """Warn of the messages that retention can take from the topic's queues before they are delivered."""
    image = planning.view.image
    groups = image.queue_groups_of(image.topics[topic].topic_id) if topic in image.topics else ()
    names = sorted(group.name for group in groups if group.settings.retention == "log")
    visible = [name for name in names if planning.visibility_filter(Resource.GROUP, name)][:QUEUES_SHOWN]

    async def warn(group: str) -> str:
        try:
            number = await _Counter(planning, topic, group).ready()
        except RaftmqError:
            return f"Queue {queue_label(topic, group)} can lose unprocessed messages, which cannot be counted now."
        return f"Queue {queue_label(topic, group)} can lose its {count(number, 'unprocessed message')}." * (number > 0)

    others = len(names) - len(visible)
    warnings = await asyncio.gather(*map(warn, visible))
    return [*filter(None, warnings), *[f"{count(others, 'other queue')} can lose unprocessed messages."] * (others > 0)]


async def of_queue_group(
    planning: PlanContext, topic: str, group: str, before: QueueSettings | None, after: QueueSettings
) -> Removals:
    """`before` is None for a new group."""
    counter = _Counter(planning, topic, group, after if before is None else None)
    return await _count(_queue_losses(counter, before or QueueSettings(), after), "message")


async def _count(losses: Iterator[_Loss], noun: str) -> Removals:
    warnings = []
    numbers = []
    is_known = True
    for warning, counted in losses:
        try:
            numbers.append(number := await counted())
            warnings.append(warning + f" This affects up to {count(number, f'existing {noun}')}." * (number > 0))
        except RaftmqError as error:
            is_known = False
            warnings.append(f"{warning} The existing {noun}s cannot be counted: {error.message}.")
    return Removals(warnings, max(numbers, default=0) if is_known else None)


def _is_narrower(limit: str, before: TopicSettings, after: TopicSettings) -> bool:
    return _is_lower(getattr(after, limit) * after.deletes, getattr(before, limit) * before.deletes)


def _shortens_retention(before: TopicSettings, after: TopicSettings) -> bool:
    stops_keeping = before.keeps_unfinished and not after.keeps_unfinished and after.retention_ms and after.deletes
    return _is_narrower("retention_ms", before, after) or bool(stops_keeping)


def _topic_losses(counter: _Counter, before: TopicSettings, after: TopicSettings) -> Iterator[_Loss]:
    if _shortens_retention(before, after):
        age = describe_duration(after.retention_ms)
        yield f"Older records will be deleted permanently, once they are {age} old.", counter.records
    if _is_narrower("retention_bytes", before, after):
        size = f"{after.retention_bytes:,} bytes"
        yield f"Older records will be deleted permanently, beyond {size} in a partition.", counter.records
    if after.compacts and not before.compacts:
        yield "Log compaction will permanently delete all but the latest record of each key.", counter.records
    if _is_lower(after.unused_ms, before.unused_ms):
        idle = describe_duration(after.unused_ms)
        yield f"The topic and its records will be deleted once it has had no consumers for {idle}.", counter.records
    if _drops_more(after.depth, before.depth if _drops(before.depth) else DepthLimit()):
        yield "Records beyond the depth limit will be dropped.", partial(counter.records, _allowance(after.depth))


def _queue_losses(counter: _Counter, before: QueueSettings, after: QueueSettings) -> Iterator[_Loss]:
    if after.retention not in ("log", before.retention):
        yield "Acknowledged records will be deleted from the topic.", counter.finished
    if after.at_end == "drop" != before.at_end:
        yield "Messages that fail too often will be dropped instead of dead-lettered.", _none
    if _is_lower(_dropping_ttl_ms(after), _dropping_ttl_ms(before)):
        age = describe_duration(after.message_ttl_ms)
        yield f"Messages will be dropped once they are {age} old.", counter.waiting
    if drops_on_overflow(after) and _drops_more(
        after.depth, before.depth if drops_on_overflow(before) else DepthLimit()
    ):
        yield "Messages beyond the depth limit will be dropped.", partial(counter.waiting, _allowance(after.depth))


def drops_on_overflow(settings: QueueSettings) -> bool:
    return settings.at_overflow == "drop" and _drops(settings.depth)


def _drops(limit: DepthLimit) -> bool:
    return bool(limit) and not limit.holds_back


def _drops_more(after: DepthLimit, before: DepthLimit) -> bool:
    limits = ("max_records", "max_bytes", "max_age_ms")
    is_tighter = any(_is_lower(getattr(after, name), getattr(before, name)) for name in limits)
    return _drops(after) and (is_tighter or after.overflow != before.overflow)


def _allowance(limit: DepthLimit) -> int:
    """Return how many records of a partition are certain to stay under `limit`."""
    return 0 if limit.max_bytes or limit.max_age_ms else limit.max_records


def _dropping_ttl_ms(settings: QueueSettings) -> int:
    return settings.message_ttl_ms if settings.at_expiry == "drop" else 0


def _is_lower(limit: int, former: int) -> bool:
    """Compare two limits, of which 0 stands for none."""
    return limit > 0 and (not former or limit < former)


async def _none() -> int:
    return 0


@dataclass(frozen=True, slots=True)
class _Counter:
    """Counts the records of a topic, and the messages of one of its queue groups. Each method raises RaftmqError."""

    planning: PlanContext
    topic: str
    group: str = ""
    new_group: QueueSettings | None = None
    """The group's settings, if it does not exist yet."""

    async def records(self, allowance: int = 0) -> int:
        """Count the records beyond `allowance` in each partition."""
        return sum(max(0, part.high_watermark - part.log_start_offset - allowance) for part in await self._bounds())

    async def waiting(self, allowance: int = 0) -> int:
        """Count the unacknowledged messages beyond `allowance` in each partition. What a new group drops is lost only
        if the group also deletes records."""
        if self.new_group is not None:
            return await self.records(allowance) if self.new_group.retention != "log" else 0
        parts = await self._queue_counts(self.group)
        return sum(max(0, unprocessed_messages(part) - allowance) for part in parts)

    async def ready(self) -> int:
        return sum(map(ready_messages, await self._queue_counts(self.group)))

    async def finished(self) -> int:
        """Count the records that the group has finished."""
        if self.new_group is not None:
            return await self.records() if self.new_group.start == "latest" else 0
        starts = {part.partition: part.log_start_offset for part in await self._bounds()}
        parts = await self._queue_counts(self.group)
        return sum(max(0, part.lowest_unfinished - starts.get(part.partition, 0)) for part in parts)

    async def _bounds(self) -> Sequence[broker_pb2.PartitionOffsets]:
        request = broker_pb2.ListOffsetsRequest(topic=self.topic)
        return (await self.planning.read_briefly(rpc_methods.LIST_OFFSETS, request)).partitions

    async def _queue_counts(self, group: str) -> Sequence[queue_pb2.QueueCounts]:
        request = queue_pb2.DescribeGroupRequest(topic=self.topic, group=group)
        return (await self.planning.read_briefly(rpc_methods.DESCRIBE_GROUP, request)).partitions
