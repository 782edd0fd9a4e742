"""The time between a backup and its restore, which does not count towards the expiry of a message."""

from __future__ import annotations

from typing import NamedTuple

from raftmq.core.records.batch import TIMESTAMP_MAX_MS


class RestoreGap(NamedTuple):
    """Wall-clock times. Both are 0 in a cluster that was never restored."""

    backup_ms: int = 0
    restored_ms: int = 0

    def postpone_expiry(self, expires_at_ms: int) -> int:
        """Return the expiry time of a restored message. It keeps the time that it had left when the backup began."""
        if not 0 < self.backup_ms < min(expires_at_ms, self.restored_ms):
            return expires_at_ms
        return min(expires_at_ms + self.restored_ms - self.backup_ms, TIMESTAMP_MAX_MS)


NEVER_RESTORED = RestoreGap()
