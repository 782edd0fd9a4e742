"""Bugs of consumer groups: of their state machine, of what is written of it, and of their members."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftmq.client.consuming.commits import CommitMetadata, OffsetCommitter
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from raftmq.client.retry import OutcomeTracker
from raftmq.core.consumer_groups import state_codec
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import Ownership
from raftmq.errors import RaftmqError
from raftmq.node.partition.leader.depth_limits import ConsumedPositions
from raftmq.node.partition.log_maintenance import LogMaintenance
from tests.mutants.table import Patch, instead, mutant, rewrite

AREA = "consumer groups"
GROUPS_MACHINE = "tests/core/consumer_groups/test_state_machine.py"
POSITIONS = "tests/node/coordinator/test_committed_offset_poller.py"
KAFKA_GROUPS = "tests/protocols/kafka/groups/test_consumer_protocol.py"
REBALANCING = "tests/client/consuming/test_rebalancing.py"


@mutant(AREA, GROUPS_MACHINE, "test_only_the_current_owner_of_a_partition_can_commit")
def zombie_commits_count(patch: Patch) -> None:
    """Whoever commits is not asked whether it is a member that owns the partition."""
    error = ConsumerGroup._commit_error
    patch.setattr(ConsumerGroup, "check_may_commit", lambda self, member_id: None)
    patch.setattr(ConsumerGroup, "_commit_error", lambda self, member_id, *what: error(self, "", *what))


@mutant(
    AREA, KAFKA_GROUPS, "test_offset_commit_forwarded_by_a_former_coordinator_can_advance_but_never_rewind_the_offset"
)
def forwarded_commit_rewinds(patch: Patch) -> None:
    """A late commit that a former coordinator has forwarded moves a classic group backwards."""
    rewrite(patch, ConsumerGroup, "commit", " and not change.forbids_rewind", "")


@mutant(AREA, GROUPS_MACHINE, "test_partition_is_reassigned_only_after_its_revocation_is_confirmed")
def partition_not_waited_for(patch: Patch) -> None:
    """A partition goes to its target before its owner has given it up."""

    def settle(self: ConsumerGroup) -> None:
        kept: dict[Any, Ownership] = {}
        for key, member_id in sorted(self.target.items()):
            owner = self.owners.get(key)
            kept[key] = owner if owner and owner.member_id == member_id else Ownership(member_id, self.epoch)
        self.owners = kept
        self._views = {}

    patch.setattr(ConsumerGroup, "_reconcile_ownership", settle)


@mutant(AREA)
def revocation_not_written(patch: Patch) -> None:
    """A pending revocation of a partition is lost when the coordinator restarts."""

    @instead(patch, state_codec, "decode_group")
    def decoding(decode: Any, key: bytes, value: bytes) -> ConsumerGroup:
        group = decode(key, value)
        group.owners = {key: Ownership(owner.member_id, owner.since) for key, owner in group.owners.items()}
        return group


@mutant(AREA)
def record_in_hand_committed(patch: Patch) -> None:
    """A record counts as done when it is given, not when the program comes back for more."""

    @instead(patch, GroupConsumer, "_take_record")
    def giving(give: Any, self: GroupConsumer) -> Any:
        record = give(self)
        if record is not None:
            self._processing_partition.done = record.offset + 1
        return record


@mutant(
    AREA, "tests/client/consuming/test_commits.py", "test_commit_rejected_after_a_lost_response_has_an_unknown_outcome"
)
def commit_surely_failed(patch: Patch) -> None:
    """A rejected commit is reported as definitely failed, although an earlier attempt may have succeeded."""
    patch.setattr(OutcomeTracker, "of", lambda self, error: error)


@mutant(
    AREA,
    "tests/testing/sim/workloads/test_consumer_group_workload.py",
    "test_group_invariants_hold_under_member_churn_and_coordinator_failures",
)
def groups_never_trimmed(patch: Patch) -> None:
    """A topic without limits keeps everything, the log of consumer groups too."""
    propose = LogMaintenance._propose_trim
    patch.setattr(
        LogMaintenance,
        "_propose_trim",
        lambda self, hosted, retention, *now: propose(self, hosted, retention or None, *now),
    )


@mutant(AREA, REBALANCING, "test_start_offset_is_committed_before_the_first_record_is_delivered")
def start_uncommitted(patch: Patch) -> None:
    """A group's start offset is not committed, so each new owner looks it up again until a record is processed."""

    @instead(patch, OffsetCommitter, "commit")
    async def committing(
        commit: Any,
        self: OffsetCommitter,
        offsets: Mapping[Partition, int],
        metadata: CommitMetadata = "",
        *,
        only_advances: bool = True,
    ) -> dict[Partition, RaftmqError]:
        starts = {key: offset for key, offset in offsets.items() if key not in self.committed}
        self.committed |= starts
        rest = {key: offset for key, offset in offsets.items() if key not in starts}
        return await commit(self, rest, metadata, only_advances=only_advances) if rest else {}


@mutant(AREA, POSITIONS, "test_consumed_records_are_not_trimmed_while_a_group_coordinator_is_unreachable")
def removed_unannounced(patch: Patch) -> None:
    """What all groups that a leader has heard of are done with goes at once."""
    patch.setattr(ConsumedPositions, "safe_deletion_offset", lambda self, group, term, done_below: done_below)
