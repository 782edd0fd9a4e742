"""The state machine that serves all queue groups of one partition during one leader term."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, inf
from typing import NamedTuple

from raftmq.common.ids import QueueId
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import QueueAnswer, Remove
from raftmq.core.partition.queues.delivery_state import Now
from raftmq.errors import RaftmqError, UnknownQueueGroup
from raftmq.node.queues.group_leader import GroupLeader
from raftmq.node.queues.outputs import AppendTimeQuery, Outputs, ReadRecords, SubmittedOp, leadership_lost_error
from raftmq.node.queues.pending_receives import ReceiveRetries
from raftmq.node.queues.views import PartitionView


class Ready(NamedTuple):
    """The output of one pass. Each entry is reported to ``Outputs.on_applied``, and each read to its ``done``."""

    entries: list[list[SubmittedOp]]
    reads: list[ReadRecords | AppendTimeQuery]
    due_in_ms: int | None
    """When the next pass is due if no event comes first."""


class QueueLeader:
    """Takes events, such as calls, results and completed reads, and turns them into log entries and reads.

    It does no I/O and never waits. An event changes its state and calls `wake`, and the driver then calls ``advance``.
    The driver also does so after each commit of records.
    """

    def __init__(self, partition: PartitionView, wake: Callable[[], None]) -> None:
        self.outputs = Outputs(wake, partition.machine.queues.needs_reindex)
        self.groups: dict[QueueId, GroupLeader] = {}
        self.receive_retries = ReceiveRetries()
        self._partition = partition
        self._is_firing_timers = False

    def group(self, record: QueueGroupRecord) -> GroupLeader:
        """Return the leader of a queue group, updated with the settings of `record` if they are newer."""
        group = self.groups.get(QueueId(record.id))
        if group is None:
            group = GroupLeader(self._partition, self.outputs, self.receive_retries, record)
            self.groups[group.queue] = group
            self.outputs.wake()
        group.update(record)
        return group

    def remove_group(self, queue: QueueId) -> None:
        """Remove a deleted queue group from the partition."""
        if (group := self.groups.pop(queue, None)) is not None:
            group.close(UnknownQueueGroup("the group was deleted", field="group"))
        self.outputs.submit(Remove(queue))

    def fire_timers(self, now: Now) -> None:
        """Propose an entry if leases have expired, or records are due or expired, by `now`. One entry handles a limited
        number of them, so more follow until those that were due at its time are handled.
        """
        machine = self._partition.machine

        def on_done(answer: QueueAnswer | RaftmqError) -> None:
            self._is_firing_timers = False
            if not isinstance(answer, RaftmqError):
                self.fire_timers(Now(machine.log_tick, machine.wall_ms))

        if not self._is_firing_timers and machine.queues.next_deadlines().is_over(now):
            self._is_firing_timers = True
            self.outputs.submit(None, on_done)

    def on_entries_appended(self) -> bool:
        """Handle entries that are about to be written and replicated. Return whether a pass now may add an entry that
        shares their round: leases for the new records, or acknowledgements that were waiting for one.
        """
        outputs = self.outputs
        if not outputs.has_room:
            return False
        outputs.stop_lingering()
        return outputs.due < inf or any(group.has_calls for group in self.groups.values())

    def advance(self) -> Ready:
        """Serve the groups. A call of `wake` during this pass needs no further one."""
        outputs = self.outputs
        now = self._partition.tick()
        assert not outputs.is_closed
        outputs.run_idle_callbacks()
        if outputs.has_room:
            for group in self.groups.values():
                group.serve()
        entries = outputs.take_entries(now)
        reads = outputs.reads
        outputs.reads = []
        wait = self.receive_retries.expire(now) - now
        if outputs.has_room:  # otherwise the result of an entry in flight causes the next pass
            wait = min(wait, outputs.due - now, *[group.due_in_ms() for group in self.groups.values()])
        return Ready(entries, reads, None if wait == inf else ceil(wait))

    def close(self) -> None:
        """Fail all pending work, because this node's leadership in this term has ended.

        The groups close first, because an open group may respond to a failed op by starting other work.
        """
        for group in self.groups.values():
            group.close(leadership_lost_error())
        self.outputs.close()
        for group in self.groups.values():
            group.lookahead.end(leadership_lost_error())  # its read, if any, will never complete
