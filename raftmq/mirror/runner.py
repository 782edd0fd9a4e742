"""Runs a mirror: one task copies each partition's records, and a periodic pass copies settings and consumer group
offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from raftmq.client.client import Client
from raftmq.common.health.types import TopicDescription
from raftmq.errors import (
    AlreadyExists,
    InvalidArgument,
    MirrorFenced,
    NotFound,
    PreconditionFailed,
    RaftmqError,
    UnexpectedVersion,
    UnknownQueueGroup,
)
from raftmq.mirror.destination import Destination
from raftmq.mirror.offset_sync import OffsetCopier
from raftmq.mirror.partition_copier import PartitionCopier
from raftmq.mirror.rpc_helpers import for_each, is_transient
from raftmq.mirror.source import Bounds, MirrorError, Source, SourceChanged, SourceTopic, Warn
from raftmq.settings import QueueSettings


@dataclass(frozen=True)
class MirrorOptions:
    topics: Sequence[str]
    """Topic names or shell-style patterns. A name that begins with "__" is matched only by a pattern that does too."""
    exclude: Sequence[str] = ()
    replication_factor: int = 0
    """The number of replicas of new topics. 0 uses the destination's default."""
    interval_s: float = 2.0
    """The pause between two passes over topics, settings and groups."""
    skip_deleted: bool = False
    """Whether to continue if the source deletes records before they are copied."""

    def selects(self, name: str) -> bool:
        patterns = (one for one in self.topics if one.startswith("__") or not name.startswith("__"))
        return any(fnmatchcase(name, one) for one in patterns) and not any(
            fnmatchcase(name, one) for one in self.exclude
        )


@dataclass(slots=True)
class MirroredTopic:
    """A topic that is being copied."""

    source: SourceTopic
    topic: TopicDescription
    copiers: list[PartitionCopier] = field(default_factory=list)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    queue_groups: set[str] = field(default_factory=set)
    """The queue groups that have been copied."""
    deleted_before: dict[int, int] = field(default_factory=dict)
    """The log start offsets that have been copied, by partition."""


class Mirror:
    """Copies the selected topics of `source` to the cluster of `client`."""

    def __init__(self, source: Source, client: Client, options: MirrorOptions, warn: Warn) -> None:
        self.topics: dict[str, MirroredTopic] = {}
        self._source = source
        self._destination = Destination(client)
        self._options = options
        self._warn = warn
        self._offsets = OffsetCopier(source, self._destination, warn)
        self._writable: set[str] = set()
        """The selected topics that exist in the destination and are not mirrored, usually because of a promotion."""
        self._has_copied = False

    async def run(self) -> None:
        """Copy until every topic has been promoted to a writable one, and wait whenever a cluster is unreachable.

        Raises MirrorError, or a RaftmqError that waiting does not cure, such as PermissionDenied.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                while not await self._pass(tasks):  # noqa: ASYNC110  sources send no events
                    await asyncio.sleep(self._options.interval_s)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _pass(self, tasks: asyncio.TaskGroup) -> bool:
        """Synchronize topics, settings and consumer group offsets with the source once. Return whether the mirror is
        finished.

        The lag is reported last, so that a recent report means that the groups' positions are recent too.
        """
        try:
            if not await self._follow_topics(tasks):
                return True
            ends = {
                (name, number): copier.position
                for name, mirrored in self.topics.items()
                for number, copier in enumerate(mirrored.copiers)
                if copier.position is not None
            }
            await self._offsets.copy(ends, {name: one.topic.topic_id for name, one in self.topics.items()})
            await for_each(self.topics.values(), self._report)
        except RaftmqError as error:
            if not is_transient(error):
                raise
            self._warn(f"copying settings and group positions is interrupted, retrying: {error.message}")
        return False

    # -- topics ------------------------------------------------------------------------------------------------------

    async def _follow_topics(self, tasks: asyncio.TaskGroup) -> bool:
        """Create and alter mirrored topics to match the source, and start or stop copying them. Return False if no
        topic is left to copy.

        The destination is asked first, so that a promotion ends the mirror even if the source is lost.
        """
        present = await self._present_topics()
        promoted = [name for name in self.topics if name in present and not present[name].mirror_source]
        for name in promoted:
            self._stop(name)
            self._writable.add(name)
        if promoted and not self.topics:
            return False
        sources = {topic.name: topic for topic in await self._source.topics(self._options.selects)}
        for name in self.topics.keys() - sources.keys():
            self._warn(f"topic {name} no longer exists in the source, but its copy is kept")
            self._stop(name)
        if missing := [topic for name, topic in sources.items() if name not in present]:
            await for_each(missing, self._create)
            present = await self._present_topics()
        for name in sorted(sources.keys() & present.keys()):
            self._follow(sources[name], present[name], tasks)
        if not (self._has_copied or missing):
            raise self._nothing_to_copy()
        await for_each(self.topics.values(), self._copy_settings)
        return True

    async def _present_topics(self) -> dict[str, TopicDescription]:
        return {topic.name: topic for topic in await self._destination.client.admin.list_topics()}

    def _nothing_to_copy(self) -> MirrorError:
        if self._writable:
            return MirrorError(
                "there is nothing to copy, because the selected topics already exist in this cluster as writable "
                f"topics: {', '.join(sorted(self._writable))}",
                "a mirror creates its topics itself, and a promoted topic cannot be mirrored again",
            )
        return MirrorError(
            f"no topic in the source matches {' or '.join(self._options.topics)}",
            "a secured source lists only the topics that the mirror's user may describe",
        )

    async def _create(self, source: SourceTopic) -> None:
        with suppress(AlreadyExists):  # a second mirror has created it, or the list of topics was stale
            await self._destination.create(source, self._options.replication_factor)

    def _follow(self, source: SourceTopic, topic: TopicDescription, tasks: asyncio.TaskGroup) -> None:
        """Check that `topic` is a mirror of `source`, and start copying any partition that is not being copied."""
        if not topic.mirror_source:
            if topic.name not in self._writable:
                self._warn(f"topic {topic.name} is skipped, because it exists in this cluster and is not mirrored")
                self._writable.add(topic.name)
            return
        if topic.mirror_source != source.identity:
            raise SourceChanged(
                topic.name,
                f"the source of topic {topic.name} was recreated, or is another cluster: it was copied from "
                f"{topic.mirror_source}, but the source is {source.identity}",
            )
        self._has_copied = True
        if topic.name in self.topics and self.topics[topic.name].topic.topic_id != topic.topic_id:
            self._stop(topic.name)  # an operator has deleted the copy, so it starts over
        mirrored = self.topics.setdefault(topic.name, MirroredTopic(source, topic))
        mirrored.source, mirrored.topic = source, topic
        for copier in mirrored.copiers:
            copier.source_topic = source
        for number in range(len(mirrored.copiers), min(source.partitions, len(topic.partitions))):
            copier = PartitionCopier(
                self._source, self._destination, source, topic, number, self._warn,
                skip_deleted=self._options.skip_deleted,
            )  # fmt: skip
            mirrored.copiers.append(copier)
            mirrored.tasks.append(tasks.create_task(copier.run(), name=f"mirror-{topic.name}-{number}"))

    def _stop(self, name: str) -> None:
        for task in self.topics.pop(name).tasks:
            task.cancel()

    # -- settings and queue groups -----------------------------------------------------------------------------------

    async def _copy_settings(self, mirrored: MirroredTopic) -> None:
        name, wanted, queues = mirrored.topic.name, mirrored.source.queue_groups, self._destination.client.queues
        try:
            await self._destination.alter(mirrored.topic, mirrored.source)
        except UnexpectedVersion:
            return  # the next pass sees the change
        except (InvalidArgument, PreconditionFailed) as error:
            self._warn(f"the settings or partitions of topic {name} cannot be copied: {error.message}")
        for group in sorted(mirrored.queue_groups - wanted.keys()):
            with suppress(UnknownQueueGroup):
                await queues.delete_group(name, group)
            mirrored.queue_groups.remove(group)
        present = {one.group: one.settings for one in await queues.list_groups(name)} if wanted else {}
        for group, settings in wanted.items():
            # A group that began at the end of the copy would lose messages if the source failed before the next report.
            await self._set_queue_group(name, group, replace(settings, start="earliest"), present.get(group))
            mirrored.queue_groups.add(group)

    async def _set_queue_group(
        self, topic: str, group: str, settings: QueueSettings, present: QueueSettings | None
    ) -> None:
        """Create or alter a work queue (queue group) in the destination cluster. If its dead-letter topic or exchange
        does not exist there, the queue is set to keep its dead letters itself.
        """
        if settings == present:
            return
        queues = self._destination.client.queues
        try:
            await queues.set_group(topic, group, settings)
        except (NotFound, InvalidArgument) as error:
            if not settings.has_dead_letters:
                raise
            self._warn(f"queue group {group} of topic {topic} has no dead-letter target here: {error.message}")
            parking = replace(
                settings,
                dead_letter_topic="",
                dead_letter_exchange="",
                dead_letter_routing_key="",
                dead_letter_remove=False,
            )
            if parking != present:
                await queues.set_group(topic, group, parking)

    # -- reports -----------------------------------------------------------------------------------------------------

    async def _report(self, mirrored: MirroredTopic) -> None:
        if len(mirrored.copiers) < mirrored.source.partitions:
            return  # a report would let a promotion conclude that everything is copied
        numbers: Collection[int] = range(len(mirrored.copiers))
        positions = await self._source.queue_positions(mirrored.source)
        bounds = await self._source.bounds(mirrored.source, numbers)

        async def report(number: int) -> None:
            with suppress(MirrorFenced):
                await self._report_partition(mirrored, number, bounds[number], positions.get(number, {}))

        await for_each(numbers, report)

    async def _report_partition(
        self, mirrored: MirroredTopic, number: int, bounds: Bounds, positions: Mapping[str, int]
    ) -> None:
        """Report a source partition's end offset, and the first unacknowledged offset of each of its queues, to the
        destination cluster. Then delete the copied records that the source has deleted.

        A source keeps unacknowledged queue messages outside its log. The copy has them only in its log, so it is not
        trimmed past the first of them.
        """
        copier, topic = mirrored.copiers[number], mirrored.topic
        copier.source_end = bounds.end
        known = {group: offset for group, offset in positions.items() if group in mirrored.queue_groups}
        with suppress(UnknownQueueGroup):  # the partition's leader does not know a new group yet
            await self._destination.report(topic, number, bounds.end, known, self._offsets.failed_groups[topic.name])
            start = min(bounds.start, copier.position or 0, *positions.values())
            if start > mirrored.deleted_before.get(number, 0):
                with suppress(PreconditionFailed):  # a queue group that exists only here still needs the records
                    await self._destination.client.admin.delete_records(topic.name, {number: start})
                    mirrored.deleted_before[number] = start
