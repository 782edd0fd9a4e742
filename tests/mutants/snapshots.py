"""Bugs of snapshots: what travels in them, and what becomes of the replica that takes one."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.core.metadata.image import MetadataImage
from raftmq.core.raft.replica_state import Core
from raftmq.core.raft.types import HardState
from raftmq.core.records.state_machine import StateKind
from raftmq.node.io_interfaces import DropState
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.install import IncomingSnapshot
from tests.mutants.table import Patch, mutant

AREA = "snapshots"
TESTS = "tests/node/replica/test_snapshots.py"


@mutant(AREA, TESTS, "test_snapshot_preserves_idempotent_producer_state")
def producers_missing_from_the_snapshot(patch: Patch) -> None:
    """A snapshot does not say which batches producers have sent: they are stored again when they come again."""
    rows = Replica.open_state_rows
    patch.setattr(Replica, "open_state_rows", lambda self: (row for row in rows(self) if row[0] != StateKind.PRODUCER))


@mutant(
    AREA,
    "tests/core/metadata/test_snapshot_codec.py",
    "test_restored_metadata_equals_the_replayed_log",
)
def metadata_index_not_rebuilt(patch: Patch) -> None:
    """A node that reads the metadata from rows does not rebuild the index of how many replicas each node holds."""
    reindexed = MetadataImage.with_rebuilt_indexes
    patch.setattr(MetadataImage, "with_rebuilt_indexes", lambda self: replace(reindexed(self), loads={}))


def _row(patch: Patch, other: Any) -> None:
    make = IncomingSnapshot.row
    patch.setattr(IncomingSnapshot, "row", lambda self, old: other(make(self, old), old))


@mutant(AREA, TESTS, "test_snapshot_install_keeps_the_raft_term_the_vote_and_the_possible_data_loss_flag")
def vote_lost_by_an_install(patch: Patch) -> None:
    """Whoever installs a snapshot forgets for whom it voted in this term."""
    _row(patch, lambda row, old: replace(row, hard_state=HardState(row.hard_state.term)))


@mutant(AREA, TESTS, "test_snapshot_membership_comes_from_its_last_membership_entry")
def members_of_before_the_snapshot(patch: Patch) -> None:
    """Whoever installs a snapshot goes on with the members that it knew before."""
    _row(patch, lambda row, old: replace(row, memberships=old.memberships))


@mutant(
    AREA, "tests/core/raft/test_snapshots.py", "test_follower_installs_consecutive_snapshots_and_ignores_an_older_one"
)
def snapshot_goes_back(patch: Patch) -> None:
    """A snapshot that is older than what a replica has committed takes its place."""
    patch.setattr(Core, "wants_snapshot", lambda self, meta: True)


LARGE_STATE = "tests/node/partition/test_paged_state.py"


@mutant(AREA, LARGE_STATE, "test_backup_includes_unflushed_state_and_dead_letters_kept_past_log_retention")
def queued_rows_missing_from_the_snapshot(patch: Patch) -> None:
    """A snapshot has the state that is on disk, without the rows that are still queued."""
    patch.setattr(ReplicaManager, "queued_ops", lambda self: [])


@mutant(AREA, TESTS, "test_state_from_an_interrupted_snapshot_stream_is_discarded")
def interrupted_state_kept(patch: Patch) -> None:
    """The rows of an interrupted stream stay on disk beside those of the stream that resumes it."""
    take = IncomingSnapshot.accept_part
    patch.setattr(
        IncomingSnapshot,
        "accept_part",
        lambda self, part: [op for op in take(self, part) if not isinstance(op, DropState)],
    )
