"""Copies the committed offsets of consumer groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from itertools import filterfalse
from typing import NamedTuple

from raftmq.common import grpc_status
from raftmq.errors import GroupNotEmpty, InvalidArgument, MirrorFenced, PreconditionFailed, RaftmqError, UnknownGroup
from raftmq.mirror.destination import Destination
from raftmq.mirror.rpc_helpers import for_each
from raftmq.mirror.source import Commit, Partition, Source, SourceGroup, Warn
from raftmq.v1 import groups_pb2

COMMITS_MAX = 500
"""The number of offsets in one request. Each may have 4 KiB of metadata."""


class _Changes(NamedTuple):
    """The offsets to commit for one consumer group in the destination cluster, split into those that rewind it and the
    others.
    """

    forward: dict[Partition, Commit]
    backward: dict[Partition, Commit]


class OffsetCopier:
    """Keeps the committed offsets of the destination's consumer groups equal to those of the source.

    An offset is never set beyond what has been copied. After a promotion, new records take the offsets from there on,
    and the group would skip them.

    Consumers may move to the destination before the promotion. So a group that has members there is left alone, and an
    offset moves back only if the group is evidently in use at the source: it has members, or its offset has changed.

    A mirror that was paused may hold outdated offsets. The destination rejects them after a promotion. Before it, they
    cannot undo the work of a second mirror, because an offset moves back only if the source still had the lower offset
    after the destination was read.
    """

    def __init__(self, source: Source, destination: Destination, warn: Warn) -> None:
        self.failed_groups: Counter[str] = Counter()
        """The number of groups whose offsets the destination rejected in the last pass, by topic."""
        self._source = source
        self._destination = destination
        self._warn = warn
        self._previous: dict[str, Mapping[Partition, Commit]] = {}
        """The source's offsets when they were last copied, by group."""

    async def copy(self, ends: Mapping[Partition, int], topic_ids: Mapping[str, int]) -> None:
        """Copy the committed offsets of all consumer groups. `ends` says how far each partition has been copied."""
        groups = [group for group in await self._source.consumer_groups(topic_ids.keys()) if group.commits]
        self._previous = {group.name: self._previous.get(group.name, group.commits) for group in groups}
        present = dict(await for_each(groups, self._committed))
        if any(self._changes(group, present[group.name], ends).backward for group in groups):
            groups = [group for group in await self._source.consumer_groups(topic_ids.keys()) if group.name in present]

        async def copy_group(group: SourceGroup) -> set[str]:
            return await self._copy_group(group, self._changes(group, present[group.name], ends), topic_ids)

        self.failed_groups = Counter(topic for topics in await for_each(groups, copy_group) for topic in topics)

    async def _committed(self, group: SourceGroup) -> tuple[str, Mapping[Partition, Commit]]:
        """Return the consumer group's name, and its committed offsets in the destination."""
        with suppress(UnknownGroup, InvalidArgument):  # an invalid name is reported when its commit fails
            return group.name, await self._destination.committed(group.name)
        return group.name, {}

    def _changes(
        self, group: SourceGroup, present: Mapping[Partition, Commit], ends: Mapping[Partition, int]
    ) -> _Changes:
        changes = _Changes({}, {})
        for key, commit in group.commits.items():
            if key not in ends:
                continue
            wanted, known = commit._replace(offset=min(commit.offset, ends[key])), present.get(key)
            is_in_use = group.has_members or self._previous[group.name].get(key) != commit
            if known is None or wanted.offset > known.offset:
                changes.forward[key] = wanted
            elif is_in_use and commit.offset < known.offset:
                changes.backward[key] = wanted
            elif is_in_use and wanted.offset == known.offset and wanted.metadata != known.metadata:
                changes.forward[key] = wanted
        return changes

    async def _copy_group(self, group: SourceGroup, changes: _Changes, topic_ids: Mapping[str, int]) -> set[str]:
        """Commit a consumer group's changed offsets in the destination, and return the topics for which that failed."""
        try:
            await self._commit(group.name, changes.forward, topic_ids, rewind=False)
            await self._commit(group.name, changes.backward, topic_ids, rewind=True)
            self._previous[group.name] = group.commits
        except GroupNotEmpty:
            self._warn(
                f"the offsets of consumer group {group.name} are not copied while it has members in this cluster"
            )
        except (InvalidArgument, PreconditionFailed) as error:
            self._warn(f"the offsets of consumer group {group.name} cannot be copied: {error.message}")
            return {topic for topic, _ in (*changes.forward, *changes.backward)}
        return set()

    async def _commit(
        self, group: str, commits: Mapping[Partition, Commit], topic_ids: Mapping[str, int], *, rewind: bool
    ) -> None:
        offsets = [
            groups_pb2.OffsetToCommit(
                topic=topic, topic_id=topic_ids[topic], partition=partition, offset=offset, metadata=metadata
            )
            for (topic, partition), (offset, metadata) in commits.items()
        ]
        for first in range(0, len(offsets), COMMITS_MAX):
            request = groups_pb2.CommitOffsetsRequest(
                group=group, offsets=offsets[first : first + COMMITS_MAX], rewind=rewind, from_mirror=True
            )
            try:
                response = await self._destination.write(lambda node: node.groups.CommitOffsets, request)
                errors = [grpc_status.from_message(refused.error) for refused in response.refused]
            except PreconditionFailed as error:
                errors = [error]
            if failure := next(filterfalse(_is_superseded, errors), None):
                raise failure


def _is_superseded(error: RaftmqError) -> bool:
    """Return whether an offset commit was rejected because its mirrored topic was promoted to a writable one, or
    because a higher offset is already committed.
    """
    return isinstance(error, MirrorFenced) or "committed_offset" in error.metadata
