"""The interface for reading the part of a log that is in the object store. ``node.tiering`` implements it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn, Protocol

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.manifest import RemoteSegment
from raftmq.errors import (
    NotReady,
)
from raftmq.node.io_interfaces import BatchRow


class RemoteLog(Protocol):
    """Reads segments from the object store. Every failure is NotReady, which is retriable."""

    async def batches(
        self, group: GroupId, segments: Sequence[RemoteSegment], offset: Offset, end: Offset, max_bytes: int
    ) -> list[BatchRow]: ...

    async def entries(self, group: GroupId, segments: Sequence[RemoteSegment], first: LogIndex) -> list[LogEntry]: ...

    async def offset_at(self, group: GroupId, segment: RemoteSegment, wall_ms: int) -> Offset: ...

    def lost_offsets(self, group: GroupId, start: int) -> list[range]:
        """Return the offsets from `start` on that are known to be in missing or damaged objects."""


def raise_no_tiered_storage() -> NoReturn:
    raise NotReady("the records are in the object store, but this node's cluster.yml has no tiered_storage")
