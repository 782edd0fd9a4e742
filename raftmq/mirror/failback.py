"""Turns the topics of an old cluster into mirrors of the copies that were promoted in a new one.

    writable ──demote──> pending ──compare, save──┬──rewind positions──> a mirror with its records
                                                  └──replace───────────> an empty mirror

These rules keep a failback from losing a record:

- A promotion records its source and the end of each partition. Only a topic that is that source is failed back, and
  only its offsets below those ends count as shared, whatever the later ones hold.
- A topic is compared only after every partition has committed its demotion, and has no open transaction.
- While the failback is pending, the topic names a source that no mirror has. So nothing is copied to it, and no
  deletion is either, until its records are saved.
- A record is saved durably before anything can delete it, unless it was read from the new cluster too.

All progress is in the old cluster's metadata, so an interrupted failback can simply be repeated.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Protocol

from raftmq.client.client import Client
from raftmq.common import grpc_status, rpc_methods
from raftmq.core.metadata.mirror_demotion import PENDING
from raftmq.errors import GroupNotEmpty, UnknownGroup
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.definitions import Bindings
from raftmq.mirror.positions import OffsetRange
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.record_comparison import TopicReader, UnmatchedRecord, unmatched_records
from raftmq.mirror.source import MirrorError, MirrorSource, SourceGroup, SourceTopic
from raftmq.v1 import exchanges_pb2, groups_pb2, mirrors_pb2

TAIL_OFFSETS = 100
"""How many of a partition's last offsets are compared, to detect a log that was truncated and has grown again."""


class Archive(Protocol):
    """Stores what only the old cluster has. It must be durable when a method returns."""

    async def save_records(self, topic: str, records: AsyncIterator[UnmatchedRecord]) -> None: ...

    def save_bindings(self, topic: str, bindings: Sequence[exchanges_pb2.BindRequest]) -> None: ...


@dataclass(frozen=True)
class FailbackTopicPair:
    """A topic of the old cluster, and its promoted copy in the new one."""

    old: SourceTopic
    new: SourceTopic
    promoted_at: Sequence[int]
    epoch: int
    """The epoch of the old topic's demotion. It exceeds that of the new topic, which orders their promotions."""


@dataclass
class FailbackPlan:
    topics: list[FailbackTopicPair] = field(default_factory=list)
    finished: list[str] = field(default_factory=list)
    """The topics that already mirror the new cluster."""
    only_old: list[str] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)
    """Why each of these topics cannot be failed back."""


@dataclass(frozen=True)
class PreparedTopic:
    """A read-only topic whose own records have been saved."""

    descent: FailbackTopicPair
    full_copy_reason: str
    """Why the topic must be replaced with an empty one, or "" if it keeps its records."""
    queue_positions: Mapping[tuple[str, int], int]
    """Where each queue group continues, by its name and partition."""


class Failback:
    """Fails topics back from the raftmq cluster `new` to the cluster of `client`."""

    def __init__(self, new: MirrorSource, client: Client, archive: Archive) -> None:
        assert new.cluster is not None, "only a raftmq cluster records its promotions"
        self._new_source = new
        self._new_cluster = new.cluster
        self._old_source = RaftmqSource(client)
        self._old_cluster = MirrorConnection(client)
        self._archive = archive
        self._groups: list[SourceGroup] = []
        self._own_bindings: list[exchanges_pb2.BindRequest] = []

    async def plan(self, is_selected: Callable[[str], bool]) -> FailbackPlan:
        """Find the topics to fail back, without changing anything."""
        plan = FailbackPlan()
        copies = {topic.name: topic for topic in await self._new_source.topics(is_selected)}
        for old in sorted(await self._old_source.topics(is_selected), key=lambda topic: topic.name):
            if (new := copies.get(old.name)) is None:
                plan.only_old.append(old.name)
                continue
            old_lineage = await _fetch_topic_lineage(self._old_cluster, old)
            new_lineage = await _fetch_topic_lineage(self._new_cluster, new)
            if old_lineage.mirror_source == new.identity:
                plan.finished.append(old.name)
            elif objection := _failback_problem(old, old_lineage, new, new_lineage):
                plan.refused[old.name] = objection
            else:
                epoch = (
                    old_lineage.epoch if old_lineage.mirror_source else max(old_lineage.epoch, new_lineage.epoch) + 1
                )
                plan.topics.append(FailbackTopicPair(old, new, new_lineage.promoted_at, epoch))
        return plan

    async def prepare(self, topics: Sequence[FailbackTopicPair]) -> list[PreparedTopic]:
        """Make the topics read-only, compare them, and save what only they have. This deletes nothing."""
        for descent in topics:
            await self._demote_topic(descent, PENDING + descent.new.identity)
        names = {descent.old.name for descent in topics}
        current = {topic.name: topic for topic in await self._old_source.topics(names.__contains__)}
        self._groups = await self._new_source.consumer_groups(names)
        shared = await Bindings().export(self._new_cluster)
        self._own_bindings = [
            request for key, request in (await Bindings().export(self._old_cluster)).items() if key not in shared
        ]
        prepared = []
        for descent in topics:
            old = current.get(descent.old.name)
            lineage = await _fetch_topic_lineage(self._old_cluster, descent.old)
            if old is None or (old.topic_id, old.partitions) != (lineage.topic_id, lineage.partitions):
                raise _topic_changed_error(descent.old)
            prepared.append(
                await self._prepare_topic(FailbackTopicPair(old, descent.new, descent.promoted_at, descent.epoch))
            )
        return prepared

    async def finish(self, prepared: PreparedTopic) -> None:
        """Let a mirror copy to the topic. If it needs a full copy, this deletes its records."""
        descent = prepared.descent
        old = descent.old
        new = descent.new
        if prepared.full_copy_reason:
            request = mirrors_pb2.ReplaceTopicRequest(
                topic=old.name,
                topic_id=old.topic_id,
                mirror_source=new.identity,
                epoch=descent.epoch,
                partitions=new.partitions - new.added_partitions,
            )
            await self._old_cluster.write(rpc_methods.REPLACE_TOPIC, request)
            return
        await self._demote_topic(
            descent, PENDING + new.identity
        )  # fails if the topic was promoted since it was compared
        await self._rewind_offsets(old)
        for (group, partition), offset in prepared.queue_positions.items():
            await self._old_cluster.client.queues.seek(
                old.name, group, offset, partitions=[partition], topic_id=old.topic_id
            )
        await self._demote_topic(descent, new.identity)

    async def _demote_topic(self, descent: FailbackTopicPair, source: str) -> None:
        request = mirrors_pb2.DemoteTopicRequest(
            topic=descent.old.name, topic_id=descent.old.topic_id, mirror_source=source, epoch=descent.epoch
        )
        await self._old_cluster.read(rpc_methods.DEMOTE_TOPIC, request)

    # -- comparing ---------------------------------------------------------------------------------------------------

    async def _prepare_topic(self, descent: FailbackTopicPair) -> PreparedTopic:
        old = descent.old
        new = descent.new
        old_bounds = await self._old_source.bounds(old, range(old.partitions))
        queues = await self._new_source.queue_positions(new)
        new_bounds = await self._new_source.bounds(new, range(new.partitions))
        if (len(old_bounds), len(new_bounds)) != (old.partitions, new.partitions):
            raise _topic_changed_error(old)
        shared_ends = dict.fromkeys(old_bounds, 0)
        shared_ends |= {
            at: min(end, new_bounds[at].end) for at, end in enumerate(descent.promoted_at) if at in new_bounds
        }
        positions = {
            (group, number): min(position.offset, old_bounds[number].end)
            for number in old_bounds
            for group, position in queues.get(number, {}).items()
        }

        async def find_unmatched(offsets: Callable[[int], range]) -> AsyncGenerator[UnmatchedRecord]:
            readers = TopicReader(self._old_source, old), TopicReader(self._new_source, new)
            for number in sorted(old_bounds):
                async with aclosing(
                    unmatched_records(*readers, number, offsets(number), shared_ends[number])
                ) as stream:
                    async for record in stream:
                        yield record

        def tail(number: int) -> range:
            return range(
                max(old_bounds[number].start, new_bounds[number].start, old_bounds[number].end - TAIL_OFFSETS),
                old_bounds[number].end,
            )

        reason = ""
        if old.partitions > new.partitions:
            reason = "it has more partitions than in the new cluster"
        elif any(bounds.end > shared_ends[number] for number, bounds in old_bounds.items()):
            reason = "it has offsets that were not copied before the promotion"
        elif self._lacks_needed_messages(old, old_bounds, new_bounds, positions):
            reason = "it has removed messages that groups in the new cluster have not finished"
        elif [record async for record in find_unmatched(tail) if record.has_diverged or not new.is_compacted]:
            reason = "its last records differ from those in the new cluster"

        def endangered_offsets(number: int) -> range:
            """A mirror deletes what its source has deleted, and a seek drops the messages that are outside the log."""
            start, end = old_bounds[number]
            return range(end if reason else min(end, max(start, new_bounds[number].start)))

        async with aclosing(find_unmatched(endangered_offsets)) as records:
            await self._archive.save_records(old.name, records)
        self._archive.save_bindings(
            old.name, [request for request in self._own_bindings if request.binding.topic == old.name]
        )
        return PreparedTopic(descent, reason, {key: at for key, at in positions.items() if key[0] in old.queue_groups})

    def _lacks_needed_messages(
        self,
        old: SourceTopic,
        old_bounds: Mapping[int, OffsetRange],
        new_bounds: Mapping[int, OffsetRange],
        positions: Mapping[tuple[str, int], int],
    ) -> bool:
        """Return whether a group of the new cluster needs a record that the old topic can no longer deliver. Queues do
        not read the compacted part of a log, which may reach to its end.
        """
        return any(
            offset < (old_bounds[number].end if old.is_compacted else old_bounds[number].start)
            for (_, number), offset in positions.items()
        ) or any(
            max(commit.offset, new_bounds[number].start) < old_bounds[number].start
            for group in self._groups
            for (name, number), commit in group.commits.items()
            if name == old.name and number in old_bounds
        )

    # -- positions ---------------------------------------------------------------------------------------------------

    async def _rewind_offsets(self, old: SourceTopic) -> None:
        """Move back the committed offsets that are ahead of the new cluster's, because a mirror would keep them."""
        for group in self._groups:
            wanted = {key: commit for key, commit in group.commits.items() if key[0] == old.name}
            try:
                present = await self._old_cluster.committed_offsets(group.name) if wanted else {}
            except UnknownGroup:
                continue
            offsets = [
                groups_pb2.OffsetToCommit(
                    topic=old.name, topic_id=old.topic_id, partition=key[1], offset=offset, metadata=metadata
                )
                for key, (offset, metadata) in wanted.items()
                if key in present and present[key].offset > offset
            ]
            if not offsets:
                continue
            request = groups_pb2.CommitOffsetsRequest(group=group.name, offsets=offsets, rewind=True, from_mirror=True)
            try:
                response = await self._old_cluster.write(rpc_methods.COMMIT_OFFSETS, request)
            except GroupNotEmpty:
                raise MirrorError(
                    f"the offsets of consumer group {group.name} must move back, but it has members in this cluster",
                    "stop them, and run the command again",
                ) from None
            if response.refused:
                raise grpc_status.from_message(response.refused[0].error)


async def _fetch_topic_lineage(cluster: MirrorConnection, topic: SourceTopic) -> mirrors_pb2.DescribeLineageResponse:
    request = mirrors_pb2.DescribeLineageRequest(topic=topic.name)
    lineage = await cluster.read(rpc_methods.DESCRIBE_LINEAGE, request)
    if lineage.topic_id != topic.topic_id:
        raise _topic_changed_error(topic)
    return lineage


def _topic_changed_error(topic: SourceTopic) -> MirrorError:
    return MirrorError(f"topic {topic.name} was recreated or got new partitions meanwhile", "run the command again")


def _failback_problem(
    old: SourceTopic,
    old_lineage: mirrors_pb2.DescribeLineageResponse,
    new: SourceTopic,
    new_lineage: mirrors_pb2.DescribeLineageResponse,
) -> str:
    """Return why `new` is not the latest promoted copy of `old`, or "" if it is."""
    if new_lineage.mirror_source:
        return "it has not been promoted in the source"
    if old_lineage.mirror_source not in ("", PENDING + new.identity):
        return f"it is a mirror of another topic ({old_lineage.mirror_source})"
    if old_lineage.promoted_from == new.identity and (
        new_lineage.promoted_from != old.identity or old_lineage.epoch > new_lineage.epoch
    ):
        return "it was last promoted in this cluster, so --from-raftmq and --bootstrap may be swapped"
    if new_lineage.promoted_from != old.identity:
        return "the source's topic is not a promoted copy of it, or was promoted before cluster version 14"
    return ""
