"""Writes the derived state of quiet replicas to disk, so that a restart has little to replay."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import takewhile

from raftmq.common.aligned_timers import next_aligned_tick
from raftmq.common.ids import GroupId, Tick
from raftmq.node.io_interfaces import WriteOp
from raftmq.node.replica.io_rounds import RoundOutput
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.settings import ReplicaSettings


class StateFlusher:
    """Decides when each replica is flushed. `hosted` is the replica manager's live mapping of all local replicas."""

    def __init__(self, hosted: Mapping[GroupId, Replica], now: Tick, settings: ReplicaSettings) -> None:
        self.next_flush = now
        self.changed_states: set[GroupId] = set()
        """Groups whose state has changed or was removed. Whoever accounts for that state empties this set."""
        self._hosted_replicas = hosted
        self._flush_interval = settings.flush_interval
        self._flush_delay_max = settings.flush_delay_max
        self.unflushed: set[GroupId] = set()
        """Groups that have applied entries since the last check for state to flush."""
        self._flush_deadlines: dict[GroupId, Tick] = {}
        """The partitions whose flush was put off, earliest deadline first."""

    def forget(self, group_id: GroupId) -> None:
        """Forget a removed replica."""
        self.unflushed.discard(group_id)
        self._flush_deadlines.pop(group_id, None)
        self.changed_states.add(group_id)

    def flush(self, now: Tick) -> list[WriteOp]:
        """Return the writes that save the derived state of the replicas that are due. They need no sync, because lost
        state is rebuilt from the log.

        A partition is due when a restart would replay too much of its log, or after ``flush_delay_max``. A node has few
        internal groups, and they are due at every check, so that it restarts with recent metadata.
        """
        if now < self.next_flush:
            return []
        self.next_flush = next_aligned_tick(now, self._flush_interval)
        deadlines = self._flush_deadlines
        due = set(takewhile(lambda group_id: deadlines[group_id] <= now, deadlines))
        for group_id in sorted(self.unflushed):
            replica = self._hosted_replicas[group_id]
            if replica.needs_flush or replica.is_internal:
                due.add(group_id)
            else:
                deadlines.setdefault(group_id, Tick(now + self._flush_delay_max - self._flush_interval))
        return self._flush(due)

    def flush_all(self) -> list[WriteOp]:
        """Return the writes that save all derived state, whether or not it is due."""
        return self._flush(self.unflushed.union(self._flush_deadlines))

    def _flush(self, due: set[GroupId]) -> list[WriteOp]:
        outbox = RoundOutput(0)
        for group_id in sorted(due):
            self._flush_deadlines.pop(group_id, None)
            self._hosted_replicas[group_id].flush(outbox)
        self.changed_states |= self.unflushed
        self.unflushed.clear()
        return outbox.round.ops
