"""Keeps the newest entries of a log on disk while a backup may still read them.

A backup asks for the end of a log, and soon afterwards for the entries that have followed it. A busy queue removes its
entries within seconds, and each such removal would make the backup read all logs again. So the leader treats a backup
like a replica that has fallen behind, within the same limit of bytes. Readers see no difference.
"""

from __future__ import annotations

from collections import deque

from raftmq.common.ids import GroupId, LogIndex, Tick

HOLD_MS = 30_000


class BackupHolds:
    def __init__(self) -> None:
        self._reported_ends: dict[GroupId, deque[tuple[Tick, LogIndex]]] = {}

    def on_end_reported(self, group_id: GroupId, last_index: LogIndex, now: Tick) -> None:
        """Keep the entries after `last_index` for `HOLD_MS`."""
        self._expire(group_id, now)
        self._reported_ends.setdefault(group_id, deque()).append((now, last_index))

    def first_needed_index(self, group_id: GroupId, now: Tick) -> LogIndex | None:
        self._expire(group_id, now)
        ends = self._reported_ends.get(group_id)
        return LogIndex(ends[0][1] + 1) if ends else None

    def release(self, group_id: GroupId) -> None:
        self._reported_ends.pop(group_id, None)

    def _expire(self, group_id: GroupId, now: Tick) -> None:
        ends = self._reported_ends.get(group_id)
        while ends and now - ends[0][0] >= HOLD_MS:
            ends.popleft()
        if not ends:
            self.release(group_id)
