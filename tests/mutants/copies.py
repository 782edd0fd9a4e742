"""Bugs of the operations that leave fewer copies. Each removes a condition under which a copy may be deleted."""

from __future__ import annotations

from raftmq.core.metadata import min_in_sync, topics
from raftmq.node.controller import kept_copies, reassignment_driver
from raftmq.node.controller.raft_group_admin import RaftGroupAdmin
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.replica.replica_scan import ReplicaScan
from raftmq.node.replica.requested_scans import RequestedScans
from raftmq.node.tiering.uploader import Uploader
from tests.mutants.table import Patch, mutant, rewrite

AREA = "copies"
KEPT = "tests/node/controller/test_kept_copies.py"
FACTORS = "tests/node/controller/test_replication_factor.py"
EVICTIONS = "tests/node/tiering/test_eviction_checks.py"


@mutant(AREA, KEPT, "test_lowering_the_replication_factor_repairs_the_replica_that_stays")
def kept_copy_not_verified(patch: Patch) -> None:
    """A lower replication factor deletes two good replicas, and keeps a damaged one."""
    rewrite(patch, Operations, "_advance_move", "if is_final and", "if False and")


@mutant(AREA, KEPT, "test_moving_a_replica_repairs_those_that_stay_first")
def move_verifies_nothing(patch: Patch) -> None:
    """A drain or a move deletes a good replica while one that stays is damaged."""
    rewrite(patch, Operations, "_verify_kept_replicas", "before <= after", "len(before) <= len(after)")


@mutant(AREA, KEPT, "test_drain_and_removal_verify_the_metadata_of_the_nodes_that_stay")
def node_leaves_unverified_metadata(patch: Patch) -> None:
    """A drain or removal ends although the metadata of a node that stays is damaged."""
    rewrite(patch, Operations, "_advance_operation", "if is_leaving and", "if False and")


@mutant(AREA, KEPT, "test_unrepairable_replica_stops_a_lower_factor_until_the_operation_is_cancelled")
def unrepairable_copy_kept(patch: Patch) -> None:
    """A lower replication factor counts a replica that cannot be repaired."""
    rewrite(patch, kept_copies, "explain_wait", "is_reduced or replica", "replica")


@mutant(AREA, KEPT, "test_move_waits_while_its_new_replica_cannot_be_read")
def unreadable_copy_replaces_a_good_one(patch: Patch) -> None:
    """A move deletes the old replica although the new one cannot be read."""
    rewrite(patch, kept_copies, "explain_wait", " or replica in added", "")


@mutant(AREA, KEPT, "test_node_does_not_leave_while_no_other_has_a_good_copy_of_the_metadata")
def last_good_copy_leaves(patch: Patch) -> None:
    """A drain ends although no node that stays has intact metadata."""
    rewrite(patch, kept_copies, "explain_wait", " or has_no_good_copy", "")


@mutant(AREA, KEPT, "test_replica_is_scanned_again_after_a_scan_that_damage_has_cut_short")
def failed_scan_passes(patch: Patch) -> None:
    """A scan that has met damage counts as a verification."""
    rewrite(patch, RequestedScans, "_scan", "scan.is_clean", "True")


@mutant(AREA, KEPT, "test_damage_that_is_found_after_the_scan_withdraws_its_result")
def known_damage_ignored(patch: Patch) -> None:
    """A replica stays verified although a read has met damage since."""
    rewrite(patch, RequestedScans, "_build_verify_response", "self._is_damaged(replica)", "False")


@mutant(AREA, KEPT, "test_result_of_one_operation_does_not_serve_the_next")
def earlier_operation_verifies(patch: Patch) -> None:
    """An operation relies on the verification for an earlier one."""
    rewrite(patch, kept_copies.KeptReplicaVerifier, "verify", "operation=operation", "operation=0")


@mutant(AREA, KEPT, "test_result_is_forgotten_while_the_operation_cannot_ask_for_it")
def old_verification_counts(patch: Patch) -> None:
    """An operation that was held up relies on a verification of any age."""
    rewrite(patch, RequestedScans, "_current_verification", " or now - verification.asked_at > FORGET_AFTER_S", "")


@mutant(AREA, KEPT, "test_rebuilt_replica_is_verified_again")
def verification_of_replaced_data_counts(patch: Patch) -> None:
    """A replica stays verified although all its data was replaced."""
    rewrite(patch, RequestedScans, "_current_verification", " or verification.generation != replica.generation", "")


@mutant(AREA, KEPT, "test_scan_waits_until_the_replica_has_applied_what_is_committed")
def scan_stops_short_of_the_commit(patch: Patch) -> None:
    """A replica is verified although it has applied only the beginning of its log."""
    rewrite(patch, RequestedScans, "_begin_scan", "< verification.committed_index", "< 0")


@mutant(AREA, KEPT, "test_scan_covers_the_entries_that_arrive_while_it_runs")
def scan_misses_new_entries(patch: Patch) -> None:
    """A long verification leaves out what was written while it ran."""
    rewrite(patch, ReplicaScan, "verify_everything", "self._verify_state(), self._verify_log()", "self._verify_state()")


@mutant(AREA, KEPT, "test_move_waits_while_its_new_replica_cannot_be_read")
def scan_misses_the_state(patch: Patch) -> None:
    """A verification leaves out the state, which has the messages that queues keep beyond retention."""
    rewrite(patch, ReplicaScan, "verify_everything", "self._verify_state(), ", "")


@mutant(AREA, KEPT, "test_only_replica_keeps_leading_if_the_host_of_its_second_one_vanishes")
def silent_host_becomes_necessary(patch: Patch) -> None:
    """A leader appends a configuration that needs a host which has just vanished."""
    rewrite(patch, RaftGroupAdmin, "_expect_answers", "voters == present", "True")


@mutant(AREA, KEPT, "test_partition_stays_available_and_cancellable_if_a_kept_host_vanishes")
def earlier_answer_counts(patch: Patch) -> None:
    """A host counts as present because it answered before the change was requested."""
    rewrite(patch, RaftGroupAdmin, "_expect_answers", "next_round()", "next_round() - 1")


@mutant(AREA, KEPT, "test_lower_factor_needs_an_answer_from_every_replica_that_stays")
def silent_copy_kept(patch: Patch) -> None:
    """A lower replication factor keeps a silent replica, because the others are a majority."""
    rewrite(patch, RaftGroupAdmin, "_expect_answers", "len(voters) < len(present)", "False")


@mutant(AREA, KEPT, "test_rollback_in_a_recovered_partition_does_not_wait_for_the_new_replica")
def cancellation_waits_for_the_new_replica(patch: Patch) -> None:
    """A cancelled move in a recovered partition waits for its new replica."""
    rewrite(patch, reassignment_driver, "rollback_step", "voters <= frozenset(before)", "voters == frozenset(before)")


@mutant(
    AREA, EVICTIONS, "test_object_that_was_damaged_after_its_upload_is_stored_again_before_its_records_leave_the_disk"
)
def damaged_object_becomes_the_only_copy(patch: Patch) -> None:
    """Records leave the disks after a look at the index of their object alone."""
    rewrite(patch, Uploader, "_verify_before_eviction", "whole=True", "whole=False")


@mutant(AREA, FACTORS, "test_explicit_min_in_sync_replicas_survives_the_way_down_and_back")
def min_in_sync_forgotten(patch: Patch) -> None:
    """An explicit minimum of in-sync replicas becomes a majority after the factor has gone down and back."""
    patch.setattr(min_in_sync, "_with_requested_value", lambda settings, _requested: settings)


@mutant(AREA, FACTORS, "test_min_in_sync_replicas_that_is_set_at_a_low_factor_replaces_the_remembered_one")
def replaced_min_in_sync_returns(patch: Patch) -> None:
    """A minimum of in-sync replicas returns although another has been set since."""
    patch.setattr(topics, "drop_stale_requested_value", lambda settings, _requested: settings)
