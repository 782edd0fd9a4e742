"""Copies the committed offsets of consumer groups."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from raftmq.common import grpc_status
from raftmq.errors import GroupNotEmpty, InvalidArgument, PreconditionFailed, UnknownGroup
from raftmq.mirror.calls import for_each
from raftmq.mirror.destination import Destination
from raftmq.mirror.source import Commit, Partition, Source, SourceGroup, Warn
from raftmq.v1 import groups_pb2

COMMITS_MAX = 500
"""The number of offsets in one request. Each may have 4 KiB of metadata."""


class OffsetCopier:
    """Keeps the committed offsets of the destination's consumer groups equal to those of the source.

    An offset is never set beyond what has been copied. After a promotion, new records take the offsets from there on,
    and the group would skip them.

    Consumers may move to the destination before the promotion. So a group that has members there is left alone, and an
    offset moves back only if the group is evidently in use at the source: it has members, or its offset has changed.
    """

    def __init__(self, source: Source, destination: Destination, warn: Warn) -> None:
        self._source = source
        self._destination = destination
        self._warn = warn
        self._previous: dict[str, Mapping[Partition, Commit]] = {}
        """The source's offsets when they were last copied, by group."""

    async def copy(self, ends: Mapping[Partition, int], topic_ids: Mapping[str, int]) -> None:
        """Copy the committed offsets of all consumer groups. `ends` says how far each partition has been copied."""
        groups = [group for group in await self._source.consumer_groups(topic_ids.keys()) if group.commits]
        self._previous = {group.name: self._previous.get(group.name, group.commits) for group in groups}
        await for_each(groups, partial(self._copy_group, ends, topic_ids))

    async def _copy_group(
        self, ends: Mapping[Partition, int], topic_ids: Mapping[str, int], group: SourceGroup
    ) -> None:
        try:
            present: Mapping[Partition, Commit] = {}
            with suppress(UnknownGroup):
                present = await self._destination.committed(group.name)
            changes = [
                groups_pb2.OffsetToCommit(
                    topic=topic, topic_id=topic_ids[topic], partition=partition, offset=offset, metadata=metadata
                )
                for (topic, partition), (offset, metadata) in self._changes(group, present, ends).items()
            ]
            for first in range(0, len(changes), COMMITS_MAX):
                await self._commit(group.name, changes[first : first + COMMITS_MAX])
            self._previous[group.name] = group.commits
        except GroupNotEmpty:
            self._warn(f"the offsets of group {group.name} are not copied while it has members in this cluster")
        except (InvalidArgument, PreconditionFailed) as error:
            self._warn(f"the offsets of group {group.name} cannot be copied: {error.message}")

    def _changes(
        self, group: SourceGroup, present: Mapping[Partition, Commit], ends: Mapping[Partition, int]
    ) -> dict[Partition, Commit]:
        changes = {}
        for key, commit in group.commits.items():
            if key not in ends:
                continue
            wanted, known = commit._replace(offset=min(commit.offset, ends[key])), present.get(key)
            is_in_use = group.has_members or self._previous[group.name].get(key) != commit
            if known is None or wanted.offset > known.offset or (is_in_use and wanted != known):
                changes[key] = wanted
        return changes

    async def _commit(self, group: str, offsets: list[groups_pb2.OffsetToCommit]) -> None:
        request = groups_pb2.CommitOffsetsRequest(group=group, offsets=offsets, rewind=True)
        response = await self._destination.write(lambda node: node.groups.CommitOffsets, request)
        if response.refused:
            raise grpc_status.from_message(response.refused[0].error)
