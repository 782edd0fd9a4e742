"""What is done for every replica at intervals: its derived state is written, and old records are trimmed.

Which records may go: decided from what the log itself says, by the leader of a partition. Pure.

A log is summed up as *extents*, runs of applied entries. Retention drops whole extents, the oldest first:

    extents     |  a  |  b  |     c     |  d  |  e  |  ...            newest
    by age      its newest record is at least retention_ms old
    by size     without it, retention_bytes are still there

What is *read* and what is *replicated* end in two different places. Records below ``log_start_offset`` are gone for
readers at once. Entries below ``raft_start`` are removed from the disks, and that point waits for replicas that
still have to get them::

    entries     1 ....... raft_start ....... log start ............ applied
                removed       | kept for a slow    |  kept for readers
                              | replica only       |

Row and payload of an entry are removed together. So at any time an entry can be sent whole, or not at all, and a
follower needs either appends or a snapshot, never something in between.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from raftmq.consumer_groups import commands as group_commands
from raftmq.consumer_groups.commands import Trim
from raftmq.consumer_groups.machine import GroupsMachine
from raftmq.errors import PreconditionFailed
from raftmq.frozen import frozen
from raftmq.ids import GroupId, LogIndex, Offset, Tick
from raftmq.machines import AnyMachine
from raftmq.pace import turn_after
from raftmq.partition import commands
from raftmq.partition.commands import TrimCommand
from raftmq.partition.machine import PartitionMachine
from raftmq.partition.message_ids import Window
from raftmq.partition.queues.machine import Queues
from raftmq.ports import WriteOp
from raftmq.raft.errors import RaftRefusal
from raftmq.replica.checkpoints import is_checkpoint_due, tick_draft
from raftmq.replica.compaction import Compaction, Compactor
from raftmq.replica.depth import ConsumedPositions, Overflows
from raftmq.replica.liveness import NodeHeartbeats
from raftmq.replica.log import EntryCacheBudget, Extents, Proposal
from raftmq.replica.replica import Replica
from raftmq.replica.rounds import RoundOutput
from raftmq.transactions import commands as transaction_commands
from raftmq.transactions.machine import TransactionsMachine

if TYPE_CHECKING:
    from raftmq.replica.manager import ReplicaSettings

T = TypeVar("T")

RECLAIM_BYTES = 1024 * 1024
"""Entries that only replicas needed are worth a command of their own from so many bytes on."""


@frozen
class Retention:
    """What a topic wants to keep at least. 0: without limit."""

    age_ms: int = 0
    size_bytes: int = 0
    done_below: Offset = Offset(0)
    """Whatever age and size say: the records before this are not needed any more."""
    kept_from: Offset | None = None
    """Whatever age and size say: records from here on stay."""

    def __bool__(self) -> bool:
        return bool(self.age_ms or self.size_bytes or self.done_below)


def plan_trim(
    extents: Extents,
    retention: Retention,
    *,
    log_start: Offset,
    raft_start: LogIndex,
    wall_ms: int,
    needed_from: LogIndex,
    held_bytes_max: int,
    reclaim_bytes: int = RECLAIM_BYTES,
) -> TrimCommand | None:
    """The command to propose now, or None where it would not be worth one.

    ``needed_from``: first entry that a replica which is waited for does not have. Entries below the new log start
    are kept for it as long as they are at most ``held_bytes_max``; beyond that it will need a snapshot.
    """
    gone = _expired(extents, retention, log_start, wall_ms)
    if gone == 0:
        return None
    new_start = max(log_start, extents[gone - 1].next_offset)
    kept_from, reclaimed = _released(extents, gone, needed_from, held_bytes_max)
    if new_start == log_start and reclaimed < reclaim_bytes:
        return None
    return TrimCommand(new_start, max(raft_start, kept_from))


def _expired(extents: Extents, retention: Retention, log_start: Offset, wall_ms: int) -> int:
    """How many of the oldest extents no reader may ask for any more, those included that are trimmed already."""
    left, kept_from = extents.size, retention.kept_from
    for position in range(len(extents)):
        extent = extents[position]
        kept = kept_from is not None and extent.next_offset > kept_from
        old = retention.age_ms > 0 and extents.age_ms(extent, wall_ms) >= retention.age_ms
        spare = retention.size_bytes > 0 and left - extent.size >= retention.size_bytes
        if extent.next_offset > max(log_start, retention.done_below) and (kept or not (old or spare)):
            return position
        left -= extent.size
    return len(extents)


def _released(extents: Extents, gone: int, needed_from: LogIndex, held_bytes_max: int) -> tuple[LogIndex, int]:
    """(first entry to keep, bytes before it) of the `gone` oldest extents."""
    position = extents.releasable(gone, needed_from, held_bytes_max)
    if position == 0:
        return LogIndex(0), 0
    return LogIndex(extents[position - 1].last_index + 1), sum(extents[at].size for at in range(position))


TRIM_INTERVAL = 5
"""How often a leader asks whether records of its partition may go, in election timeouts."""
WAITED_FOR = 10
"""A replica whose node was not heard of for so many election timeouts, or is known to be down, holds nothing back."""


class LogMaintenance:
    """``hosted`` is the owner's: every replica of this node."""

    def __init__(
        self, hosted: Mapping[GroupId, Replica], heartbeats: NodeHeartbeats, now: Tick, settings: ReplicaSettings
    ) -> None:
        self._retention: dict[GroupId, Retention] = {}
        self.queued: set[GroupId] = set()
        """Partitions on this node that may have queues."""
        self._hold: Callable[[GroupId, Offset], bool] = lambda group, below: True
        self.compactor = Compactor(lambda group, below: self._hold(group, below))
        self.overflows = Overflows()
        """What there was no room for."""
        self._removes_acked: set[GroupId] = set()
        """Partitions whose topic is known not to be compacted. Only in these do queue groups remove the records that
        they have acknowledged: a trim removes a prefix, and would take the newest record of each key with it. A node
        that has just started can lead a partition before it knows the topic's settings, and removes nothing then."""
        self.consumed_positions = ConsumedPositions(hosted.get, self._removes_acked.__contains__)
        self.tails = EntryCacheBudget(settings.tail_bytes)
        self._hosted = hosted
        self._heartbeats = heartbeats
        self._flush_interval = settings.flush_interval
        self._trim_interval = TRIM_INTERVAL * settings.raft.election_timeout
        self._waited_for = WAITED_FOR * settings.raft.election_timeout
        self._held_bytes_max = settings.held_bytes_max
        self._reclaim_bytes = RECLAIM_BYTES
        self._prepared: dict[GroupId, TrimCommand] = {}
        """What was wanted when queues were last asked to put aside what they need of it."""
        self._windows: dict[GroupId, Window] = {}
        self._unset: set[GroupId] = set()
        """Partitions whose window may be another than it is to be."""
        self._unflushed: set[GroupId] = set()
        self._trimming: set[GroupId] = set()
        """Partitions with a trim that was proposed here, and is not decided yet."""
        self._next_flush = self._next_trim = self._next_windows = now

    def apply_settings(
        self,
        retention: Mapping[GroupId, Retention],
        windows: Mapping[GroupId, Window],
        compaction: Mapping[GroupId, Compaction] | None = None,
    ) -> None:
        """What topics ask of the partitions on this node, from now on: what they are to keep at least, how long they
        are to remember message ids, and whether only the newest record of each key is to stay. Partitions that are not
        named keep everything, and remember no ids."""
        self._retention, self._windows, self._unset = dict(retention), dict(windows), set(windows)
        self.compactor.settings = dict(compaction or {})
        self._removes_acked.update(retention)
        self._removes_acked.difference_update(self.compactor.settings)

    def apply_to(
        self, group_id: GroupId, retention: Retention | None, window: Window | None, compaction: Compaction | None
    ) -> None:
        """As ``apply_settings``, for one partition; the others stay as they are."""
        _put(self._retention, group_id, retention)
        _put(self._windows, group_id, window)
        _put(self.compactor.settings, group_id, compaction)
        (self._unset.discard if window is None else self._unset.add)(group_id)
        (self._removes_acked.add if compaction is None else self._removes_acked.discard)(group_id)

    def clear_settings(self, group_id: GroupId) -> None:
        """Forget the settings of a partition that is not assigned to this node."""
        self.apply_to(group_id, None, None, None)
        self._removes_acked.discard(group_id)

    def retention(self, group_id: GroupId) -> Retention | None:
        """What a partition is to keep at least; None: everything."""
        return self._retention.get(group_id)

    def progressed(self, group: Replica) -> None:
        """Its state machine may be ahead of what was written of it."""
        machine = group.machine
        if machine.applied_index != group.flushed:
            self._unflushed.add(group.id)
        if isinstance(machine, PartitionMachine) and machine.queues:
            self.queued.add(group.id)

    def has_no_queues(self, group_id: GroupId) -> None:
        """The partition has no queue groups, until an entry makes some."""
        self.queued.discard(group_id)

    def hold_before_trim(self, hold: Callable[[GroupId, Offset], bool]) -> None:
        """Before a partition is trimmed below an offset, ``hold`` what its queues need of that beside the log, or may
        need. It returns False where there is no room for it."""
        self._hold = hold

    def leads(self, group_id: GroupId) -> None:
        """A leadership has begun here."""
        if group_id in self._windows:
            self._unset.add(group_id)

    def dropped(self, group_id: GroupId) -> None:
        for known in (self._unflushed, self._unset, self.queued):
            known.discard(group_id)
        self._prepared.pop(group_id, None)
        self.tails.forget(group_id)

    def tune(
        self,
        *,
        trim_interval: int | None = None,
        waited_for: int | None = None,
        held_bytes_max: int | None = None,
        reclaim_bytes: int | None = None,
    ) -> None:
        """For tests and simulations, which cannot wait as long as the defaults: see ``plan_trim``."""
        self._trim_interval = self._trim_interval if trim_interval is None else trim_interval
        self._waited_for = self._waited_for if waited_for is None else waited_for
        self._held_bytes_max = self._held_bytes_max if held_bytes_max is None else held_bytes_max
        self._reclaim_bytes = self._reclaim_bytes if reclaim_bytes is None else reclaim_bytes

    def deadline(self) -> Tick:
        """When the next of them is due."""
        return min(self._next_flush, self._next_trim, self._next_windows)

    # -- derived state -----------------------------------------------------------------------------------------------

    def flush(self, now: Tick) -> list[WriteOp]:
        """If it is time: what is to be written. It needs no sync of its own: whatever is lost of it is replayed."""
        if now < self._next_flush:
            return []
        self._next_flush = turn_after(now, self._flush_interval)
        outbox = RoundOutput(0)
        for group_id in sorted(self._unflushed):
            self._hosted[group_id].flush(outbox)
        self._unflushed.clear()
        return outbox.round.ops

    # -- commands ----------------------------------------------------------------------------------------------------

    def propose(self, now: Tick, wall_ms: int) -> list[GroupId]:
        """What is due in partitions that are led here: windows of message ids, and trims. Returns those with a
        proposal."""
        proposed: list[GroupId] = []
        if now >= self._next_windows:
            self._next_windows = turn_after(now, self._flush_interval)
            proposed += [group_id for group_id in sorted(self._unset) if self._set(group_id, now, wall_ms)]
        if now >= self._next_trim:
            proposed += self._trim(now, wall_ms)
        return proposed

    def _set(self, group_id: GroupId, now: Tick, wall_ms: int) -> bool:
        """Only the leader changes a window: once it is right here, it stays until another is wanted or led."""
        group, window = self._hosted.get(group_id), self._windows[group_id]
        leadership = None if group is None else group.leadership
        if leadership is None or leadership.remembers(window):
            self._unset.discard(group_id)
            return False
        return leadership.remember_ids(window, now, wall_ms)

    def _trim(self, now: Tick, wall_ms: int) -> list[GroupId]:
        self._next_trim = turn_after(now, self._trim_interval)
        return [
            group_id
            for group_id, group in sorted(item for item in self._hosted.items() if item[1].leadership is not None)
            if self._propose(group, self._retention.get(group_id), now, wall_ms)
            or self._compact(group, now, wall_ms)
            or self.checkpoint_clock(group, now, wall_ms)
        ]

    def checkpoint_clock(self, group: Replica, now: Tick, wall_ms: int, *, hands_over: bool = False) -> bool:
        """Propose a clock checkpoint if one is due (``checkpoints``), and return whether it was proposed. Coordinators
        have no tick command, so theirs is a trim that removes nothing."""
        if not group.can_serve():
            return False
        stamp = group.stamp(now, wall_ms)
        if not is_checkpoint_due(group, stamp[0], hands_over=hands_over):
            return False
        if isinstance(group.machine, PartitionMachine):
            draft = tick_draft(stamp)
        else:
            draft = trim_draft(group.machine, TrimCommand(Offset(0)), stamp)
        try:
            group.propose_command(draft, lambda _: None)
        except RaftRefusal:
            return False
        return True

    def _compact(self, group: Replica, now: Tick, wall_ms: int) -> bool:
        if group.id not in self.compactor.settings or not group.can_serve():
            return False
        stamp = group.stamp(now, wall_ms)
        return self.compactor.propose(group, stamp, self._needed_from(group, now), self._held_bytes_max)

    def _propose(self, group: Replica, retention: Retention | None, now: Tick, wall_ms: int) -> bool:
        if group.id in self._trimming or not group.can_serve():
            return False
        queues = group.machine.queues if isinstance(group.machine, PartitionMachine) else None
        done_below = self.consumed_positions.done_below(group.id, now)
        if done_below is not None:
            agreed = self.consumed_positions.agreed(group.id, group.node.term, done_below)
            retention = replace(
                retention or Retention(),
                done_below=max(agreed, group.machine.log_start_offset),
                kept_from=agreed
                if queues and queues.keeps_for_all()
                else self.consumed_positions.kept_from(group.id, now),
            )
        elif retention is not None and queues:
            retention = replace(retention, kept_from=self.consumed_positions.kept_from(group.id, now))
        if retention is None:
            if not group.machine.log_start_offset:
                return False
            retention = Retention()  # records were deleted, and their entries kept for a replica that was behind
        stamp = group.stamp(now, wall_ms)
        command = plan_trim(
            group.extents,
            retention,
            log_start=group.machine.log_start_offset,
            raft_start=group.machine.raft_start,
            wall_ms=stamp[1],
            needed_from=self._needed_from(group, now),
            held_bytes_max=self._held_bytes_max,
            reclaim_bytes=self._reclaim_bytes,
        )
        if command is None:
            return False
        if queues:
            command = self._released(group.id, queues, command, group.machine.log_start_offset)
            if command is None:
                return False

        def done(_answer: object) -> None:
            self._trimming.discard(group.id)

        try:
            group.propose_command(trim_draft(group.machine, command, stamp), done)
        except RaftRefusal:
            return False  # leadership is being handed over, or the quorum is slow: the next round will do
        self._trimming.add(group.id)
        return True

    def deletion(self, group_id: GroupId, before: Offset, now: Tick) -> TrimCommand | None:
        """The command that deletes all committed records before an offset of a partition that is led here. None: ask
        again in a moment, for queues are still putting aside what they need. Raises PreconditionFailed where they keep
        some of it."""
        group = self._hosted[group_id]
        queues = group.machine.queues if isinstance(group.machine, PartitionMachine) else None
        if queues:
            needed = queues.needed_from()
            if needed is not None and needed < before:
                raise PreconditionFailed(
                    f"queue groups keep records until they are acknowledged, which those from offset {needed} on are "
                    "not: seek the groups first",
                    field="before_offset",
                    metadata={"needed_from": str(needed)},
                )
            if queues.bound(min(before, queues.known_below())) < before:
                if not self._hold(group_id, before):
                    raise PreconditionFailed(
                        "queue groups have messages under way, delayed or parked, and there is no room to keep those "
                        "beside the log",
                        field="before_offset",
                    )
                return None
        gone = sum(extent.next_offset <= before for extent in group.extents)
        kept_from, _ = _released(group.extents, gone, self._needed_from(group, now), self._held_bytes_max)
        return TrimCommand(before, max(group.machine.raft_start, kept_from))

    def _released(
        self, group_id: GroupId, queues: Queues, command: TrimCommand, log_start: Offset
    ) -> TrimCommand | None:
        """What of a trim can go now; None: nothing. What a queue still needs is put aside first, then it goes like the
        rest. Where it cannot be, it stays, and so does everything behind it."""
        before = self._prepared.pop(group_id, None)
        wanted = command.log_start_offset
        free = queues.bound(min(wanted, queues.known_below()))
        if free == wanted:
            return command
        if not self._hold(group_id, wanted):
            return TrimCommand(free) if free > log_start else None
        self._prepared[group_id] = command
        if before is None:
            return None
        # What was wanted at the last look, and no more: there is always something new that has to be put aside first.
        start, index = min(before.log_start_offset, wanted), min(before.raft_start, command.raft_start)
        return TrimCommand(start, index) if start > log_start else None

    def removable(self, group: Replica, now: Tick, held_bytes_max: int) -> tuple[LogIndex, int]:
        """Return the first entry that the leader of a log without records must keep, and the bytes before it. Up to
        `held_bytes_max` bytes are kept for replicas that are behind."""
        return _released(group.extents, len(group.extents), self._needed_from(group, now), held_bytes_max)

    def _needed_from(self, group: Replica, now: Tick) -> LogIndex:
        """The first entry that some replica does not have which may come back for it soon. One that has not answered
        in this term has none; one that was silent for long is not waited for: it will need a snapshot."""
        node = group.node
        others = sorted(node.membership.all - {group.me})
        gone = self._heartbeats.is_gone
        waited_for = [node.match_index(member) for member in others if not gone(member, now, self._waited_for)]
        return LogIndex(min(waited_for, default=node.applied_index) + 1)


def _put(settings: dict[GroupId, T], group_id: GroupId, value: T | None) -> None:
    if value is None:
        settings.pop(group_id, None)
    else:
        settings[group_id] = value


def trim_draft(machine: AnyMachine, command: TrimCommand, stamp: tuple[int, int]) -> Proposal:
    """A trim in the words of the state machine."""
    if isinstance(machine, GroupsMachine):
        return Proposal(group_commands.VERSION, 0, group_commands.encode(Trim(command.raft_start)), stamp=stamp)
    if isinstance(machine, TransactionsMachine):
        trim = transaction_commands.Trim(command.raft_start)
        return Proposal(transaction_commands.VERSION, 0, transaction_commands.encode(trim), stamp=stamp)
    return Proposal(commands.VERSION, 0, commands.encode(command), stamp=stamp)
