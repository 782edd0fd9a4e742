"""Runs a mirror: one task copies each partition's records, and a periodic pass copies and compares everything else."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase

from raftmq.client.client import Client
from raftmq.core.metadata.mirror_demotion import PENDING
from raftmq.errors import AlreadyExists, RaftmqError
from raftmq.health.types import TopicDescription
from raftmq.mirror import state_catalog
from raftmq.mirror.definition_scope import SelectedTopics
from raftmq.mirror.definition_sync import DefinitionSync, Snapshot
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.offset_sync import OffsetCopier
from raftmq.mirror.partition_copier import PartitionCopier, has_last_source_records
from raftmq.mirror.positions import OffsetRange
from raftmq.mirror.quarantine import Quarantine
from raftmq.mirror.rpc_helpers import is_transient, map_concurrently
from raftmq.mirror.seal_renewal import SealRenewer
from raftmq.mirror.source import MirrorError, MirrorSource, SourceChanged, SourceTopic, Warn, cluster_of
from raftmq.mirror.topic_sync import MirroredTopic, TopicSync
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
    include: Collection[str] = ()
    """The ``state_catalog.OPTIONS`` that are chosen for a raftmq source."""

    def is_topic_selected(self, name: str) -> bool:
        patterns = (pattern for pattern in self.topics if pattern.startswith("__") or not name.startswith("__"))
        return any(fnmatchcase(name, pattern) for pattern in patterns) and not any(
            fnmatchcase(name, pattern) for pattern in self.exclude
        )


class Mirror:
    """Copies the selected topics of `source` to the cluster of `client`."""

    def __init__(self, source: MirrorSource, client: Client, options: MirrorOptions, warn: Warn) -> None:
        self.topics: dict[str, MirroredTopic] = {}
        self._source = source
        self._destination = Destination(client)
        self._options = options
        self._warn = warn
        self._offset_copier = OffsetCopier(source, self._destination, warn)
        self._topic_sync = TopicSync(source, self._destination)
        self._quarantine = Quarantine(warn)
        self._definition_sync = (
            DefinitionSync(source.cluster, self._destination, options.include) if source.cluster else None
        )
        self._seal_renewer = SealRenewer(source.cluster, self._destination, warn) if source.cluster else None
        self._known_limitations = state_catalog.limits(options.include, is_kafka=source.cluster is None)
        if options.exclude or "*" not in options.topics:
            chosen = " or ".join(options.topics) + "".join(f", but not {pattern}" for pattern in options.exclude)
            self._known_limitations.append(
                Finding(Kind.TOPICS, f"only topics that match {chosen} are copied", is_limit=True)
            )
        self._promoted_topic_ids: set[int] = set()
        """The ids of the destination's writable topics that this mirror copied until their promotion."""
        self._verified_writable_topics: dict[int, tuple[str, Mapping[int, OffsetRange]]] = {}
        """For other writable topics, the identity and offsets at which the source had nothing that they lack."""
        self._findings: list[Finding] = []
        """What this pass has found, other than in the topics that it reports."""
        self._has_copied = False

    async def run(self) -> None:
        """Copy until every topic has been promoted to a writable one, and wait whenever a cluster is unreachable.

        A topic that fails is quarantined. If all topics are, or the failure belongs to no topic, this raises
        MirrorError, or a RaftmqError that waiting does not cure, such as PermissionDenied.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                while not await self._sync_once(tasks):  # noqa: ASYNC110  sources send no events
                    await asyncio.sleep(self._options.interval_s)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _sync_once(self, tasks: asyncio.TaskGroup) -> bool:
        """Synchronize everything but the records once, and return whether the mirror is finished.

        The destination is asked first, so that a promotion ends the mirror even if the source is lost. The reports are
        sent last, so that a recent report means that everything else was copied and compared recently too.
        """
        self._findings = []
        try:
            definitions = await self._definition_sync.read_destination() if self._definition_sync else None
            present = await self._list_destination_topics()
            if self._stop_copying_promoted(present):
                return True
            sources = {topic.name: topic for topic in await self._source.topics(self._options.is_topic_selected)}
            present = await self._sync_topics(sources, present, definitions, tasks)
            if self._definition_sync and definitions:
                await self._copy_definitions(self._definition_sync, definitions, sources, present)
            await self._copy_topic_settings()
            ends = {
                (name, number): copier.position
                for name, mirrored in self.topics.items()
                for number, copier in enumerate(mirrored.copiers)
                if copier.position is not None
            }
            await self._offset_copier.copy(
                ends, {name: mirrored.topic.topic_id for name, mirrored in self.topics.items()}
            )
            await self._report_progress()
        except RaftmqError as error:
            if not is_transient(error):
                raise
            self._warn(f"copying settings and group positions is interrupted, retrying: {error.message}")
        return False

    async def _run_or_quarantine(self, name: str, work: Awaitable[object]) -> None:
        """Run a step for one topic. A lasting failure quarantines the topic."""
        try:
            await work
        except (MirrorError, RaftmqError) as error:
            if isinstance(error, RaftmqError) and is_transient(error):
                self._warn(f"copying topic {name} is interrupted, retrying: {error.message}")
            else:
                self._quarantine.add(name, error)
                self._stop_copying(name)

    def _record_finding(self, finding: Finding) -> None:
        self._findings.append(finding)
        self._warn(finding.text)

    # -- topics ------------------------------------------------------------------------------------------------------

    async def _list_destination_topics(self) -> dict[str, TopicDescription]:
        return {topic.name: topic for topic in await self._destination.client.admin.list_topics()}

    def _stop_copying_promoted(self, present: Mapping[str, TopicDescription]) -> bool:
        """Stop copying the topics that have become writable, and return whether they were the last copies."""
        copies = {name for name in present if name in self.topics or name in self._quarantine}
        promoted = {name for name in copies if not present[name].mirror_source}
        for name in promoted & self.topics.keys():
            self._promoted_topic_ids.add(self.topics[name].topic.topic_id)
            self._stop_copying(name)
        return self._has_copied and bool(promoted) and promoted == copies and not self.topics

    async def _sync_topics(
        self,
        sources: Mapping[str, SourceTopic],
        present: dict[str, TopicDescription],
        definitions: Snapshot | None,
        tasks: asyncio.TaskGroup,
    ) -> dict[str, TopicDescription]:
        """Create the missing topics, start or stop copying topics, and return those of the destination."""
        for name in self.topics.keys() - sources.keys():
            self._warn(f"topic {name} no longer exists in the source, but its copy is kept")
            self._stop_copying(name)
        writable = {name for name in sources if name in present and not present[name].mirror_source}
        expected = sources.keys() - writable
        self._quarantine.keep_only(expected)
        due = [topic for name, topic in sorted(sources.items()) if name in expected]
        due = [topic for topic in due if not self._quarantine.is_backing_off(topic.name)]
        if missing := [topic for topic in due if topic.name not in present]:
            await map_concurrently(
                missing, lambda topic: self._run_or_quarantine(topic.name, self._create_topic(topic, definitions))
            )
            present = await self._list_destination_topics()
        for topic in due:
            if topic.name in present and present[topic.name].mirror_source:
                await self._run_or_quarantine(topic.name, self._start_copying(topic, present[topic.name], tasks))
            elif topic.name not in self._quarantine:
                self._findings.append(Finding(Kind.TOPICS, f"topic {topic.name} has no copy yet", topic.name))
        if expected and all(map(self._quarantine.is_backing_off, expected)):
            raise self._quarantine.failure(min(expected))
        if not (self._has_copied or expected):
            raise self._nothing_to_copy_error(writable)
        await map_concurrently(
            sorted(writable), lambda name: self._report_writable_conflict(sources[name], present[name])
        )
        self._report_orphaned_topics(sources, present)
        return present

    def _nothing_to_copy_error(self, writable: Collection[str]) -> MirrorError:
        if writable:
            return MirrorError(
                "there is nothing to copy, because the selected topics already exist in this cluster as writable "
                f"topics: {', '.join(sorted(writable))}",
                "a mirror creates its topics itself; if the source's topics are promoted copies of these, run "
                "'raftmq mirror failback' first",
            )
        return MirrorError(
            f"no topic in the source matches {' or '.join(self._options.topics)}",
            "a secured source lists only the topics that the mirror's user may describe",
        )

    async def _create_topic(self, source: SourceTopic, definitions: Snapshot | None) -> None:
        if source.failure is not None:
            raise source.failure
        if self._definition_sync and definitions:
            await self._definition_sync.create_virtual_host(source.name, definitions)
        with suppress(AlreadyExists):  # a second mirror has created it, or the list of topics was stale
            await self._destination.create(source, self._options.replication_factor)

    async def _start_copying(self, source: SourceTopic, topic: TopicDescription, tasks: asyncio.TaskGroup) -> None:
        """Check that `topic` is a mirror of `source`, and start copying any partition that is not being copied."""
        if source.failure is not None:
            raise source.failure
        if topic.mirror_source.startswith(PENDING):
            raise MirrorError(
                f"the failback of topic {topic.name} has not finished", "run 'raftmq mirror failback' again"
            )
        if topic.mirror_source != source.identity:
            raise SourceChanged(
                topic.name,
                f"the source of topic {topic.name} was recreated, or is another cluster: it was copied from "
                f"{topic.mirror_source}, but the source is {source.identity}",
            )
        if self._quarantine.is_backing_off(topic.name):
            return  # a copier has failed during this pass
        self._has_copied = True
        if topic.name in self.topics and self.topics[topic.name].topic.topic_id != topic.topic_id:
            self._stop_copying(topic.name)  # an operator has deleted the copy, so it starts over
        mirrored = self.topics.setdefault(topic.name, MirroredTopic(source, topic))
        mirrored.source = source
        mirrored.topic = topic

        def start(number: int) -> asyncio.Task[None]:
            work = self._run_partition_copier(topic.name, mirrored.copiers[number])
            return tasks.create_task(work, name=f"mirror-{topic.name}-{number}")

        for number, copier in enumerate(mirrored.copiers):
            copier.source_topic = source
            if mirrored.tasks[number].done():  # A node whose metadata predates a failback takes the topic for promoted.
                mirrored.tasks[number] = start(number)
        for number in range(len(mirrored.copiers), min(source.partitions, len(topic.partitions))):
            copier = PartitionCopier(
                self._source, self._destination, source, topic, number, self._warn,
                skip_deleted=self._options.skip_deleted, seals=self._seal_renewer,
            )  # fmt: skip
            mirrored.copiers.append(copier)
            mirrored.tasks.append(start(number))

    async def _run_partition_copier(self, name: str, copier: PartitionCopier) -> None:
        await self._run_or_quarantine(name, copier.run())

    def _stop_copying(self, name: str) -> None:
        if mirrored := self.topics.pop(name, None):
            for task in mirrored.tasks:
                task.cancel()

    async def _report_writable_conflict(self, source: SourceTopic, topic: TopicDescription) -> None:
        """Report a source topic that is skipped, unless its writable namesake here is a copy that was promoted."""
        if topic.topic_id in self._promoted_topic_ids:
            return
        with suppress(MirrorError, RaftmqError, TimeoutError):
            bounds = await self._source.bounds(source, range(source.partitions))
            is_known = self._verified_writable_topics.get(topic.topic_id) == (source.identity, bounds)
            if is_known or await has_last_source_records(self._source, self._destination, source, topic, bounds):
                self._verified_writable_topics[topic.topic_id] = source.identity, bounds
                return
        text = (
            f"topic {topic.name} is skipped, because this cluster has a writable topic of that name without the "
            "source's last records: if nobody needs that, delete it to get a copy; otherwise use --exclude, or "
            "'raftmq mirror failback' if the source's topic is a promoted copy of it"
        )
        self._record_finding(Finding(Kind.TOPICS, text, topic.name))

    def _report_orphaned_topics(
        self, sources: Mapping[str, SourceTopic], present: Mapping[str, TopicDescription]
    ) -> None:
        """Report the copies of topics that were deleted in the source."""
        clusters = {cluster_of(topic.identity) for topic in sources.values()}
        for name, topic in present.items():
            if (
                name not in sources
                and self._options.is_topic_selected(name)
                and cluster_of(topic.mirror_source) in clusters
            ):
                text = f"topic {name} no longer exists in the source: delete its copy with 'raftmq topic delete {name}'"
                self._record_finding(Finding(Kind.TOPICS, text, name))

    # -- definitions, settings and reports ---------------------------------------------------------------------------

    async def _copy_definitions(
        self,
        sync: DefinitionSync,
        definitions: Snapshot,
        sources: Mapping[str, SourceTopic],
        present: Mapping[str, TopicDescription],
    ) -> None:
        """Copy the definitions if any topic proves that the source is the cluster that was copied so far. A new, empty
        cluster at its address must not empty the standby.
        """
        copies = {
            name: source_topic
            for name, source_topic in sources.items()
            if name in present and present[name].mirror_source == source_topic.identity
        }
        if copies:
            writable = {name for name, topic in present.items() if not topic.mirror_source}
            for finding in await sync.copy(definitions, SelectedTopics(copies, "*" in self._options.topics, writable)):
                self._record_finding(finding)

    async def _copy_topic_settings(self) -> None:
        groups: dict[str, dict[str, QueueSettings]] = {}
        for group in await self._destination.client.queues.list_groups():
            groups.setdefault(group.topic, {})[group.group] = group.settings

        async def copy(mirrored: MirroredTopic) -> None:
            name = mirrored.topic.name
            await self._run_or_quarantine(name, self._topic_sync.copy_settings(mirrored, groups.get(name, {})))
            for finding in mirrored.findings or ():
                if finding not in mirrored.source.findings:  # the source warns about its own
                    self._warn(finding.text)

        await map_concurrently(list(self.topics.values()), copy)

    async def _report_progress(self) -> None:
        """Report each topic that is being copied. All reports have the findings about the topics that get none."""
        for name, mirrored in self.topics.items():
            if mirrored.findings is not None and all(copier.is_working for copier in mirrored.copiers):
                self._quarantine.release(name)
        shared = [*self._known_limitations, *self._findings, *self._quarantine.findings()]
        shared += [
            finding for topic in self.topics.values() for finding in topic.findings or () if finding.kind == Kind.TOPICS
        ]

        async def report(mirrored: MirroredTopic) -> None:
            name = mirrored.topic.name
            if self.topics.get(name) is mirrored and name not in self._quarantine:
                findings = [*shared, *self._offset_copier.findings.get(name, ())]
                await self._topic_sync.report_progress(mirrored, self._offset_copier.failed_groups[name], findings)

        await map_concurrently(
            list(self.topics.values()), lambda mirrored: self._run_or_quarantine(mirrored.topic.name, report(mirrored))
        )
