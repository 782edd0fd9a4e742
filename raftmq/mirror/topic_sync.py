"""Copies the settings, queue groups and queue positions of one topic, and reports its progress and its differences."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import product

from raftmq.errors import (
    InvalidArgument,
    MirrorFenced,
    NotFound,
    PreconditionFailed,
    RaftmqError,
    UnexpectedVersion,
    UnknownQueueGroup,
)
from raftmq.health.types import TopicDescription
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind, to_wire
from raftmq.mirror.partition_copier import PartitionCopier
from raftmq.mirror.positions import OffsetRange, QueuePosition
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.mirror.queue_sync import CopyResult, Differences, QueueCopier
from raftmq.mirror.rpc_helpers import is_transient, map_concurrently
from raftmq.mirror.source import MirrorSource, SourceTopic
from raftmq.settings import QueueSettings


@dataclass(slots=True)
class MirroredTopic:
    """A topic that is being copied."""

    source: SourceTopic
    topic: TopicDescription
    copiers: list[PartitionCopier] = field(default_factory=list)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    queue_groups: set[str] = field(default_factory=set)
    """The queue groups that have been copied."""
    queue_copiers: dict[tuple[int, str], QueueCopier] = field(default_factory=dict)
    """By partition and queue group."""
    deleted_before: dict[int, int] = field(default_factory=dict)
    """The log start offsets that have been copied, by partition."""
    findings: list[Finding] | None = None
    """The differences in its settings and queue groups, or None if this pass could not compare them."""


class TopicSync:
    def __init__(self, source: MirrorSource, destination: Destination) -> None:
        self._source = source
        self._destination = destination

    # -- settings and queue groups -----------------------------------------------------------------------------------

    async def copy_settings(self, mirrored: MirroredTopic, present: Mapping[str, QueueSettings]) -> None:
        """Copy a topic's settings and queue groups. `present` has the queue groups of the copy."""
        name = mirrored.topic.name
        wanted = mirrored.source.queue_groups
        mirrored.findings, findings = None, list(mirrored.source.findings)
        try:
            await self._destination.alter(mirrored.topic, mirrored.source)
        except UnexpectedVersion:
            return  # the next pass sees the change
        except (InvalidArgument, PreconditionFailed) as error:
            if len(mirrored.topic.partitions) < mirrored.source.partitions:
                kind = Kind.TOPICS
                what = "new partitions"
            else:
                kind = Kind.SETTINGS
                what = "settings"
            findings.append(Finding(kind, f"the {what} of topic {name} cannot be copied: {error.message}", name))
        if _lacks_moved_keys(mirrored.source, mirrored.topic):
            text = (
                f"the copy of topic {name} was created with all partitions at once, so deleted keys can come back in "
                "it: delete the copy, and the mirror makes a new one"
            )
            findings.append(Finding(Kind.SETTINGS, text, name))
        for group in sorted(present.keys() - wanted.keys()):
            if group in mirrored.queue_groups:
                with suppress(UnknownQueueGroup):
                    await self._destination.client.queues.delete_group(name, group)
            else:
                text = f"queue group {group} of topic {name} exists only in this cluster"
                findings.append(Finding(Kind.QUEUE_GROUPS, text, name, group, is_limit=True))
        mirrored.queue_groups &= wanted.keys()
        for group, settings in wanted.items():
            # A group that began at the end of the copy would lose messages if the source failed before the next report.
            try:
                problem = await self._set_queue_group(
                    name, group, replace(settings, start="earliest"), present.get(group)
                )
                mirrored.queue_groups.add(group)
            except RaftmqError as error:
                if is_transient(error):
                    raise
                problem = f"cannot be copied: {error.message}"
            if problem:
                findings.append(
                    Finding(Kind.QUEUE_GROUPS, f"queue group {group} of topic {name} {problem}", name, group)
                )
        mirrored.findings = findings

    async def _set_queue_group(
        self, topic: str, group: str, settings: QueueSettings, present: QueueSettings | None
    ) -> str:
        """Create or alter a queue group in the destination, and return how it still differs, if it does.

        If its dead-letter topic or exchange does not exist there, the queue is set to keep its dead letters itself.
        """
        if settings == present:
            return ""
        queues = self._destination.client.queues
        try:
            await queues.set_group(topic, group, settings)
        except (NotFound, InvalidArgument) as error:
            if not settings.has_dead_letters:
                raise
            parking = replace(
                settings,
                dead_letter_topic="",
                dead_letter_exchange="",
                dead_letter_routing_key="",
                dead_letter_remove=False,
            )
            if parking != present:
                await queues.set_group(topic, group, parking)
            return f"has no dead-letter target here: {error.message}"
        return ""

    # -- reports -----------------------------------------------------------------------------------------------------

    async def report_progress(self, mirrored: MirroredTopic, failed_groups: int, shared: Sequence[Finding]) -> None:
        """Report a topic's progress with its own findings and the `shared` ones.

        A topic that was not compared or lacks partitions is not reported, because a promotion would conclude that
        everything is copied.
        """
        if mirrored.findings is None or len(mirrored.copiers) < mirrored.source.partitions:
            return
        if not all(copier.has_started for copier in mirrored.copiers):
            return  # a copier may still need the previous report, to tell whether records were lost
        numbers = range(len(mirrored.copiers))
        copied = await self._copy_queues(mirrored)
        positions: dict[int, dict[str, QueuePosition]] = {}
        if len(copied) < len(numbers) * len(mirrored.source.queue_groups):
            for number, groups in (await self._source.queue_positions(mirrored.source)).items():
                positions[number] = {
                    group: queue_group for group, queue_group in groups.items() if (number, group) not in copied
                }
        bounds = await self._source.bounds(mirrored.source, numbers)
        name = mirrored.topic.name
        findings = [
            *mirrored.findings,
            *_queue_copy_findings(name, copied),
            *_redelivery_findings(name, positions),
            *shared,
        ]
        starts = {number: bounds[number].start for number in numbers}
        for (number, _), result in copied.items():
            starts[number] = min(starts[number], result.position)

        async def report(number: int) -> None:
            offsets = {group: position.offset for group, position in positions.get(number, {}).items()}
            needed = OffsetRange(starts[number], bounds[number].end)
            with suppress(MirrorFenced):
                await self._report_partition(mirrored, number, needed, offsets, failed_groups, findings)

        await map_concurrently(numbers, report)

    async def _copy_queues(self, mirrored: MirroredTopic) -> dict[tuple[int, str], CopyResult]:
        """Copy the finished messages and dead letters of a topic's queue groups. The result leaves out the partitions
        and groups of which only the position can be copied.
        """
        topic = mirrored.topic
        before = mirrored.queue_copiers
        copiers = dict[tuple[int, str], QueueCopier]()
        for key in product(range(len(mirrored.copiers)), sorted(mirrored.queue_groups)):
            if source := self._source.queue(mirrored.source, *key):
                copy = QueueCalls(self._destination, topic.name, topic.topic_id, *key)
                copiers[key] = before.get(key) or QueueCopier(source, copy)
        mirrored.queue_copiers = copiers
        results = await map_concurrently(copiers.values(), QueueCopier.run)
        return {key: result for key, result in zip(copiers, results, strict=True) if result is not None}

    async def _report_partition(
        self,
        mirrored: MirroredTopic,
        number: int,
        bounds: OffsetRange,
        positions: Mapping[str, int],
        failed_groups: int,
        findings: Sequence[Finding],
    ) -> None:
        """Report a source partition's end offset, and the `positions` of the queues that are copied only by position,
        to the destination cluster. Then delete the copied records that the source has deleted.

        A source keeps unacknowledged queue messages outside its log. The copy has them only in its log, so it is not
        trimmed past the first of them.
        """
        copier = mirrored.copiers[number]
        topic = mirrored.topic
        copier.source_end = bounds.end
        group_positions = {group: offset for group, offset in positions.items() if group in mirrored.queue_groups}
        comparison = to_wire(findings) if number == 0 else None
        with suppress(UnknownQueueGroup):  # the partition's leader does not know a new group yet
            await self._destination.report_progress(
                topic, number, bounds.end, group_positions, failed_groups, comparison
            )
            start = min(bounds.start, copier.position or 0, *positions.values())
            if start > mirrored.deleted_before.get(number, 0):
                with suppress(PreconditionFailed):  # a queue group that exists only here still needs the records
                    await self._destination.client.admin.delete_records(topic.name, {number: start})
                    mirrored.deleted_before[number] = start


def _lacks_moved_keys(source: SourceTopic, copy: TopicDescription) -> bool:
    """Return whether the source keeps its tombstones because it got more partitions, and the copy does not."""
    has_grown = any(partition.is_added for partition in copy.partitions) or len(copy.partitions) < source.partitions
    return source.is_compacted and source.added_partitions > 0 and not has_grown


def _queue_copy_findings(topic: str, copied: Mapping[tuple[int, str], CopyResult]) -> Iterator[Finding]:
    totals: dict[str, Differences] = {}
    for (_, group), result in copied.items():
        totals[group] = totals.get(group, Differences()).plus(result.differences)
    for group, total in totals.items():
        for count, kind, text in (
            (total.unfinished, Kind.ACKNOWLEDGEMENTS, "has finished messages (up to {:,}) that are not copied yet"),
            (total.missing, Kind.ACKNOWLEDGEMENTS, "has unfinished messages ({:,}) that the copy cannot deliver"),
            (total.dead_letters, Kind.DEAD_LETTERS, "has dead letters ({:,}) that differ in the copy"),
            (total.interrupted, Kind.ACKNOWLEDGEMENTS, "was not compared, because copying it was interrupted"),
            (total.interrupted, Kind.DEAD_LETTERS, "was not compared, because copying it was interrupted"),
        ):
            if count:
                yield Finding(kind, f"queue group {group} of topic {topic} {text.format(count)}", topic, group)


def _redelivery_findings(topic: str, positions: Mapping[int, Mapping[str, QueuePosition]]) -> Iterator[Finding]:
    """Count the messages that a queue would deliver again if only its position is copied. It then continues at the
    source's first unfinished message, and treats all later ones as ready.
    """
    for group in {group for partition in positions.values() for group in partition}:
        group_positions = [partition[group] for partition in positions.values() if group in partition]
        queue = f"queue group {group} of topic {topic}"
        if finished := sum(position.finished_later for position in group_positions):
            text = (
                f"{queue} would deliver finished messages again (up to {finished:,}), because they follow one that is "
                "scheduled, in flight or dead-lettered"
            )
            yield Finding(Kind.ACKNOWLEDGEMENTS, text, topic, group)
        if parked := sum(position.dead_letters for position in group_positions):
            text = f"{queue} would deliver its dead letters ({parked:,}) again: redrive or drop them in the source"
            yield Finding(Kind.DEAD_LETTERS, text, topic, group)
