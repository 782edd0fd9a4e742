"""Bugs of the shell around the core: acknowledgements, the in-sync set, reads, other processes' frames."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.common.ids import LogIndex, Tick
from raftmq.errors import LeadershipLost, OffsetOutOfRange, Outcome
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.partition.leader.append import Ack, Acks, PendingAck, PendingAppend
from raftmq.node.partition.leader.depth_limits import DepthLimiter
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.partition.log_maintenance import LogMaintenance, Retention
from raftmq.node.partition.partition_reader import OffsetBounds
from raftmq.node.replica.in_sync import InSyncSet
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from raftmq.node.replica.liveness.probation import Probation
from raftmq.node.replica.manager import ReplicaManager
from tests.mutants.table import Patch, instead, mutant

AREA = "replicas"
IN_SYNC = "tests/node/replica/test_in_sync_set.py"
PROBATION = "tests/node/replica/test_probation.py"
PUMP = "tests/node/replica/test_replica.py"


@mutant(AREA)
def watermark_above_commit(patch: Patch) -> None:
    """Consumers get whatever the leader has."""

    def bounds(self: LocalPartitions, group: Any) -> OffsetBounds:
        start = group.machine.log_start_offset
        return OffsetBounds(start, group.end_offset, group.node.term, start, group.end_offset)

    async def read(self: LocalPartitions, group: Any, offset: Any, max_bytes: int, *_: Any) -> Any:
        return [BatchRow.of(entry) for entry in group.tail.batches(offset, group.end_offset, max_bytes) or []]

    patch.setattr(LocalPartitions, "_bounds", bounds)
    patch.setattr(LocalPartitions, "_read", read)


@mutant(
    AREA,
    "tests/node/partition/test_local_partitions.py",
    "test_waiting_for_a_high_watermark_returns_once_it_is_reached_or_raises_not_ready",
)
def least_watermark_ignored(patch: Patch) -> None:
    """A reader that asks for its own writes is answered whatever the watermark is."""

    async def reached(self: LocalPartitions, group_id: Any, offset: Any, wait_ms: int) -> None:
        self._require_leader(group_id)

    patch.setattr(LocalPartitions, "wait_for_offset", reached)


@mutant(AREA)
def trim_what_is_kept_for_ever(patch: Patch) -> None:
    """Topics that keep everything are trimmed to 300 bytes."""

    @instead(patch, LogMaintenance, "_propose_trim")
    def proposing(
        propose: Any, self: LogMaintenance, hosted: Any, retention: Retention | None, now: Tick, wall_ms: int
    ) -> bool:
        return propose(self, hosted, retention or Retention(size_bytes=300), now, wall_ms)


@mutant(AREA, "tests/node/partition/test_depth_limits.py", "test_uncommitted_records_count_toward_the_depth_limit")
def depth_ignored(patch: Patch) -> None:
    """Records are taken however deep the partition is."""
    patch.setattr(DepthLimiter, "admit", lambda self, *judged: None)


@mutant(
    AREA, "tests/node/partition/test_local_partitions.py", "test_produce_is_not_applied_with_too_few_in_sync_replicas"
)
def too_few_in_sync(patch: Patch) -> None:
    """Records are taken however few replicas are in sync."""
    admit = PartitionLeader._admit
    patch.setattr(PartitionLeader, "_admit", lambda self, acks, least, now: admit(self, acks, 0, now))


@mutant(AREA, PUMP, "test_duplicate_older_than_the_sequence_window_still_waits_for_a_quorum")
def forgotten_duplicate_not_waited_for(patch: Patch) -> None:
    """A batch that is sent again is acknowledged at once if it is older than all that its producer is known for."""

    @instead(patch, PartitionLeader, "_await_original")
    def waiting(wait: Any, self: PartitionLeader, duplicate: Any, append: PendingAppend, now: Any) -> None:
        if duplicate.is_forgotten:
            count = append.request.records.count
            append.done(Ack(None, count, self.term, LogIndex(0), 0, (), True, 0, 0, 0))
        else:
            wait(self, duplicate, append, now)


@mutant(
    AREA,
    "tests/node/partition/test_local_partitions.py",
    "test_produce_timeout_reports_outcome_unknown_if_uncommitted_and_applied_if_committed",
)
def all_means_quorum(patch: Patch) -> None:
    """ALL is answered when a majority holds the record."""
    patch.setattr(InSyncSet, "index_on_all_replicas", lambda self, now: LogIndex(1 << 60))


@mutant(AREA, IN_SYNC, "test_acks_all_waits_for_every_live_replica_until_the_maximum_lag_has_passed_since_the_election")
def new_leader_guesses_who_is_in_sync(patch: Patch) -> None:
    """A new leader waits only for those whose end it knows already."""

    @instead(patch, InSyncSet, "__init__")
    def init(begin: Any, self: Any, me: Any, followers: Any, now: Any, noop: Any, lag_max: int) -> None:
        begin(self, me, followers, now, noop, lag_max)
        self._began = Tick(now - lag_max)


@mutant(
    AREA, "tests/node/partition/test_local_partitions.py", "test_produce_is_not_applied_with_too_few_in_sync_replicas"
)
def dead_replica_waited_for(patch: Patch) -> None:
    """ALL waits for a replica whose process is known to be gone."""
    patch.setattr(NodeHeartbeats, "is_dead", lambda self, member: False)


@mutant(
    AREA,
    "tests/node/replica/test_manager.py",
    "test_raft_frames_sent_before_a_peers_restart_or_by_an_unknown_node_are_ignored",
)
def frames_of_an_old_process(patch: Patch) -> None:
    """What a node's process before this one sent is taken for its own."""

    @instead(patch, ReplicaManager, "on_frame")
    def taking(take: Any, self: ReplicaManager, peer: Any, frame: Any) -> None:
        known = self.heartbeats.peer(peer.node).boot
        take(self, replace(peer, boot=known) if peer.boot < known else peer, frame)


@mutant(AREA)
def duplicate_told_a_new_offset(patch: Patch) -> None:
    """A batch that came again is acknowledged at the offset that it would get now."""

    @instead(patch, PartitionLeader, "_await_original")
    def waiting(wait: Any, self: PartitionLeader, duplicate: Any, append: PendingAppend, now: Any) -> None:
        wait(self, duplicate, append, now)
        for heap in self.pending_acks._heaps_by_acks.values():
            for _, _, pending in heap:
                if pending.done is append.done:
                    pending.base_offset = self.group.end_offset


@mutant(AREA, PUMP, "test_idempotent_retry_waits_for_the_original_batch_to_commit")
def duplicate_answered_at_once(patch: Patch) -> None:
    """A batch that came again is acknowledged although the first one is not committed."""

    def waiting(self: PartitionLeader, duplicate: Any, append: PendingAppend, now: Any) -> None:
        original = duplicate.original
        assert original is not None
        pending = self._pending_ack(append, original.log_index, original.base_offset, now, original.wall_ms)
        pending.term = original.term
        pending.duplicate = True
        pending.end(self._build_ack(pending, now))

    patch.setattr(PartitionLeader, "_await_original", waiting)


@mutant(AREA)
def receipt_names_everybody(patch: Patch) -> None:
    """A receipt lists all replicas, whether they hold the record or not."""

    @instead(patch, PartitionLeader, "_build_ack")
    def acknowledging(acknowledge: Any, self: PartitionLeader, wait: PendingAck, now: Any, beside: Any = None) -> Any:
        ack = acknowledge(self, wait, now, beside)
        return replace(ack, replicas=tuple(member.node for member in self.group.voters()))


@mutant(AREA)
def unknown_told_as_not_applied(patch: Patch) -> None:
    """A deposed leader reports a batch with an unknown outcome as not stored."""
    patch.setattr(LeadershipLost, "default_outcome", Outcome.NOT_APPLIED)

    @instead(patch, LeadershipLost, "__init__")
    def init(begin: Any, self: Any, message: str, **more: Any) -> None:
        more.pop("outcome", None)
        begin(self, message, outcome=Outcome.NOT_APPLIED, **more)


@mutant(
    AREA,
    "tests/node/partition/test_local_partitions.py",
    "test_deposed_leader_fails_a_pending_produce_with_an_unknown_outcome",
)
def unknown_told_as_applied(patch: Patch) -> None:
    """A deposed leader reports a batch with an unknown outcome as committed."""

    @instead(patch, LeadershipLost, "__init__")
    def init(begin: Any, self: Any, message: str, **more: Any) -> None:
        more.pop("outcome", None)
        begin(self, message, outcome=Outcome.APPLIED, **more)


@mutant(AREA)
def quorum_means_leader(patch: Patch) -> None:
    """QUORUM is answered when the leader's own disk holds the record."""

    @instead(patch, PartitionLeader, "note_progress")
    def progressing(progressed: Any, self: PartitionLeader, now: Any) -> None:
        self._complete_pending_acks(Acks.QUORUM, self.group.node.persisted_index, now)
        progressed(self, now)


@mutant(
    AREA,
    "tests/node/partition/test_local_partitions.py",
    "test_deposed_leader_raises_not_leader_instead_of_offset_out_of_range",
)
def deposed_leader_denies_an_offset(patch: Patch) -> None:
    """A leader says that an offset does not exist without asking a quorum whether it still leads."""

    async def readable(self: LocalPartitions, group: Any, offset: Any) -> None:
        bounds = self._bounds(group)
        if offset > bounds.high_watermark:
            raise OffsetOutOfRange(f"offset {offset} is beyond the end", field="offset")

    patch.setattr(LocalPartitions, "_check_in_bounds", readable)


@mutant(AREA, IN_SYNC, "test_probation_never_costs_an_admission_or_a_required_copy")
def probation_ignores_min_in_sync(patch: Patch) -> None:
    """A replica on probation is left out although the partition needs it."""
    patch.setattr(InSyncSet, "_can_spare_probation_voters", lambda self, caught_up: True)


@mutant(AREA, PROBATION, "test_flapping_follower_stalls_writes_only_twice_and_returns_when_it_is_steady")
def flapping_follower_is_always_readmitted(patch: Patch) -> None:
    """A follower is in sync whenever it has caught up, however often it has fallen behind."""
    patch.setattr(Probation, "note_behind", lambda self, node, now: None)


@mutant(AREA, PROBATION, "test_one_outage_stalls_only_the_first_partition_and_causes_no_probation")
def each_partition_counts_a_lapse(patch: Patch) -> None:
    """One outage counts again in every partition that notices it."""
    patch.setattr(Probation, "note_behind", lambda self, node, now: self._count_lapse(self._histories[node], now))
