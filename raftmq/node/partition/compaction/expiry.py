"""Applies a topic's retention to its compacted segments, whose records' ages only the store knows."""

from __future__ import annotations

from functools import partial

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.ids import Generation, GroupId, Offset
from raftmq.core.partition import commands
from raftmq.core.partition.commands import TrimCommand
from raftmq.core.raft.errors import RaftError
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.compaction.segment import log_start_after_retention, oldest_record_offset
from raftmq.node.partition.log_maintenance import LogMaintenance
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.snapshots.transfer import LogReader


class CompactedSegmentExpiry:
    """Applies retention to the compacted segments of the partitions that this node leads, for topics that both compact
    and delete. A compacted segment is older than every log entry, so its records have to be removed first.
    """

    INTERVAL_S = 5.0

    def __init__(self, replicas: ReplicaManager, maintenance: LogMaintenance, reader: LogReader, clock: Clock) -> None:
        self._replicas = replicas
        self._maintenance = maintenance
        self._reader = reader
        self._clock = clock
        self._oldest_offsets: dict[Generation, Offset] = {}
        """The first record that each segment had at the last check. Records are only added after it, so the next check
        starts there and does not pass the rows of replaced records again."""

    async def run(self) -> None:
        """Check the compacted segments for expired records periodically until cancelled."""
        while True:
            await sleep_until_aligned(self.INTERVAL_S)
            led = self._replicas.led_replicas.items()
            self._oldest_offsets = {
                replica.generation: self._oldest_offsets[replica.generation]
                for _, replica in led
                if replica.generation in self._oldest_offsets
            }
            for group_id in sorted(
                group_id for group_id, replica in led if replica.compaction_state.segment is not None
            ):
                await self.expire(group_id)

    async def expire(self, group_id: GroupId) -> bool:
        """Propose to advance the log start offset past the expired records of a partition's compacted segment, if there
        are any. Return whether a proposal was made."""
        replica = self._replicas.group(group_id)
        retention = self._maintenance.retention(group_id)
        segment = None if replica is None else replica.compaction_state.segment
        if replica is None or not retention or segment is None or not segment.records or not replica.can_serve():
            return False
        stamp = replica.stamp(self._clock.tick(), self._clock.wall_ms())
        until_ms = stamp.wall_ms - retention.age_ms if retention.age_ms else 0
        if replica.extents.restored_ms > until_ms:
            until_ms = 0  # the time between a backup and its restore does not count
        spare = segment.size + replica.extents.size - retention.size_bytes if retention.size_bytes else 0
        generation = replica.generation
        try:
            find = partial(
                oldest_record_offset,
                generation=generation,
                begin=self._oldest_offsets.get(generation, segment.log_start),
            )
            begin = self._oldest_offsets[generation] = await self._reader.read(
                find, generation, "the compacted segment"
            )
            work = partial(
                log_start_after_retention, generation=generation, until_ms=until_ms, spare=spare, begin=begin
            )
            start = await self._reader.read(work, generation, "the compacted segment")
        except RaftmqError:
            return False  # the log cleaner or a reader will run into the same error
        if self._replicas.group(group_id) is not replica or not replica.can_serve():
            return False
        kept_from = self._maintenance.consumed_positions.first_offset_to_keep(group_id, self._clock.tick())
        start = start if kept_from is None else min(start, kept_from)
        if start <= replica.machine.log_start_offset:
            return False
        stamp = replica.stamp(self._clock.tick(), self._clock.wall_ms())
        command = commands.encode(TrimCommand(start))
        try:
            replica.propose_command(Proposal(commands.VERSION, 0, command, stamp=stamp), lambda _: None)
        except RaftError:
            return False
        self._replicas.touch(group_id)
        return True
