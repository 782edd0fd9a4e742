"""The segments that have left the disks, and whose objects are missing or damaged."""

from __future__ import annotations

from collections.abc import Callable

import structlog

from raftmq.common.ids import GroupId
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.manifest import RemoteSegment

_log = structlog.get_logger(__name__)

MISSING = "missing"
DAMAGED = "damaged"


class LostSegments:
    """What this process has found, by reads and by audits. It is not stored, because the next audit finds it again."""

    def __init__(self, image: Callable[[], MetadataImage] = MetadataImage) -> None:
        self._image = image
        self._lost: dict[GroupId, dict[str, tuple[RemoteSegment, str]]] = {}

    def cause(self, group: GroupId, segment: RemoteSegment) -> str:
        """Return `MISSING`, `DAMAGED`, or an empty string if the segment is not known to be lost."""
        return self._lost.get(group, {}).get(segment.name, (segment, ""))[1]

    def record_check_result(self, group: GroupId, segment: RemoteSegment, cause: str) -> None:
        """Record what a check of the segment has found. An empty `cause` means that it is intact."""
        was_lost = bool(self.cause(group, segment))
        topic_and_partition = self._image().partition(group)
        if cause:
            self._lost.setdefault(group, {})[segment.name] = segment, cause
        elif was_lost:
            del self._lost[group][segment.name]
        if cause and not was_lost and topic_and_partition is not None:
            _log.error(
                "an object is lost",
                topic=topic_and_partition[0].name,
                partition=topic_and_partition[1].partition,
                offsets=f"{segment.first_offset}-{segment.next_offset - 1}",
                object=f"{group}/{segment.name}",
                cause=cause,
            )

    def offsets(self, group: GroupId, start: int) -> list[range]:
        """Return the lost offsets of a partition from `start` on, in order. Adjacent ranges are joined."""
        ranges: list[range] = []
        for first, end in sorted(
            (segment.first_offset, segment.next_offset) for segment, _ in self._lost.get(group, {}).values()
        ):
            if ranges and ranges[-1].stop == first:
                ranges[-1] = range(ranges[-1].start, end)
            elif max(first, start) < end:
                ranges.append(range(max(first, start), end))
        return ranges
