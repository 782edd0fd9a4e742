"""Copies the committed offsets of consumer groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import filterfalse
from typing import NamedTuple

from raftmq.common import grpc_status, rpc_methods
from raftmq.errors import (
    GroupNotEmpty,
    InvalidArgument,
    MirrorFenced,
    PermissionDenied,
    PreconditionFailed,
    RaftmqError,
    UnknownGroup,
)
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.positions import CommittedOffset, Partition
from raftmq.mirror.rpc_helpers import is_transient, map_concurrently
from raftmq.mirror.source import MirrorSource, SourceGroup, Warn
from raftmq.v1 import groups_pb2

COMMITS_MAX = 500
"""The number of offsets in one request. Each may have 4 KiB of metadata."""
_AHEAD = "are ahead of the source's: unless its consumers have read those records here, reset the offsets here"


class _OffsetChanges(NamedTuple):
    """The offsets to commit for one consumer group in the destination cluster, split into those that rewind it and the
    others.
    """

    forward: dict[Partition, CommittedOffset]
    backward: dict[Partition, CommittedOffset]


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

    def __init__(self, source: MirrorSource, destination: Destination, warn: Warn) -> None:
        self.findings: dict[str, list[Finding]] = {}
        """The groups whose offsets differ or are unknown after the last pass, by topic."""
        self.failed_groups: Counter[str] = Counter()
        """The number of groups whose offsets could not be copied, by topic."""
        self._source = source
        self._destination = destination
        self._warn = warn
        self._last_copied_offsets: dict[str, Mapping[Partition, CommittedOffset]] = {}
        """The source's offsets when they were last copied, by group."""

    async def copy(self, ends: Mapping[Partition, int], topic_ids: Mapping[str, int]) -> None:
        """Copy the committed offsets of all consumer groups. `ends` says how far each partition has been copied."""
        listed = await self._source.consumer_groups(topic_ids.keys())
        groups = [group for group in listed if group.commits]
        self._last_copied_offsets = {
            group.name: self._last_copied_offsets.get(group.name, group.commits) for group in groups
        }
        present = dict(await map_concurrently(groups, self._destination_offsets))
        if any(self._offset_changes(group, present[group.name], ends).backward for group in groups):
            groups = [group for group in await self._source.consumer_groups(topic_ids.keys()) if group.name in present]

        async def copy_group(group: SourceGroup) -> list[Finding]:
            return await self._copy_group(group, present[group.name], ends, topic_ids)

        findings = [
            finding for group_findings in await map_concurrently(groups, copy_group) for finding in group_findings
        ]
        unreadable = [_unreadable_finding(group) for group in listed if group.error]
        self.findings = {topic: list(unreadable) for topic in topic_ids}
        for finding in findings:
            self.findings[finding.topic].append(finding)
        self.failed_groups = Counter(
            topic
            for topic, topic_findings in self.findings.items()
            for finding in topic_findings
            if finding.kind == Kind.OFFSETS and not finding.is_limit
        )
        for finding in (*unreadable, *(finding for finding in findings if not finding.is_limit)):
            self._warn(finding.text)

    async def _destination_offsets(self, group: SourceGroup) -> tuple[str, Mapping[Partition, CommittedOffset]]:
        """Return the consumer group's name, and its committed offsets in the destination."""
        with suppress(UnknownGroup, InvalidArgument, PermissionDenied):  # they are reported when the commit fails
            return group.name, await self._destination.committed_offsets(group.name)
        return group.name, {}

    def _offset_changes(
        self, group: SourceGroup, present: Mapping[Partition, CommittedOffset], ends: Mapping[Partition, int]
    ) -> _OffsetChanges:
        changes = _OffsetChanges({}, {})
        for key, commit in group.commits.items():
            if key not in ends:
                continue
            wanted = commit._replace(offset=min(commit.offset, ends[key]))
            existing = present.get(key)
            is_in_use = group.has_members or self._last_copied_offsets[group.name].get(key) != commit
            if existing is None or wanted.offset > existing.offset:
                changes.forward[key] = wanted
            elif is_in_use and commit.offset < existing.offset:
                changes.backward[key] = wanted
            elif wanted.offset == existing.offset and wanted != existing and (is_in_use or not existing.metadata):
                changes.forward[key] = wanted
        return changes

    async def _copy_group(
        self,
        group: SourceGroup,
        present: Mapping[Partition, CommittedOffset],
        ends: Mapping[Partition, int],
        topic_ids: Mapping[str, int],
    ) -> list[Finding]:
        """Commit a consumer group's changed offsets in the destination, and return where they still differ.

        An offset that is ahead here makes the group skip records, unless its consumers have moved early and read them.
        Only the operator knows which, so it is a kind of its own, which can be accepted without accepting lost offsets.
        """

        def findings(
            keys: Iterable[Partition], problem: str, kind: Kind = Kind.OFFSETS, *, is_limit: bool = False
        ) -> list[Finding]:
            subject = f"the offsets of consumer group {group.name} in topic"
            return [
                Finding(kind, f"{subject} {topic} {problem}", topic, group.name, is_limit)
                for topic in sorted({topic for topic, _ in keys})
            ]

        changes = self._offset_changes(group, present, ends)
        ahead = {key for key, commit in group.commits.items() if key in present and present[key].offset > commit.offset}
        annotated = {
            key
            for key, commit in group.commits.items()
            if key in present
            and key not in changes.forward
            and present[key].offset == commit.offset
            and present[key] != commit
        }
        failed: list[Finding] = []
        try:
            await self._commit(group.name, changes.forward, topic_ids, rewind=False)
            await self._commit(group.name, changes.backward, topic_ids, rewind=True)
            self._last_copied_offsets[group.name] = group.commits
            ahead -= changes.backward.keys()
        except GroupNotEmpty:
            behind = (
                key
                for key, commit in changes.forward.items()
                if key not in present or present[key].offset < commit.offset
            )
            failed = findings(behind, "are not copied while it has members in this cluster: stop them for a moment")
        except RaftmqError as error:
            if is_transient(error):
                raise
            failed = findings((*changes.forward, *changes.backward), f"cannot be copied: {error.message}")
        return [
            *failed,
            *findings(ahead, _AHEAD, Kind.OFFSETS_AHEAD),
            *findings(annotated, "have other metadata than the source's, which is kept", is_limit=True),
        ]

    async def _commit(
        self, group: str, commits: Mapping[Partition, CommittedOffset], topic_ids: Mapping[str, int], *, rewind: bool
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
                response = await self._destination.write(rpc_methods.COMMIT_OFFSETS, request)
                errors = [grpc_status.from_message(refused.error) for refused in response.refused]
            except PreconditionFailed as error:
                errors = [error]
            if failure := next(filterfalse(_is_superseded, errors), None):
                raise failure


def _unreadable_finding(group: SourceGroup) -> Finding:
    text = f"offsets of consumer group {group.name} cannot be read: {group.error}"
    return Finding(Kind.OFFSETS, text, group=group.name, is_limit=group.is_forbidden)


def _is_superseded(error: RaftmqError) -> bool:
    """Return whether an offset commit was rejected because its mirrored topic was promoted to a writable one, or
    because a higher offset is already committed.
    """
    return isinstance(error, MirrorFenced) or "committed_offset" in error.metadata
