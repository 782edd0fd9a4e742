"""Bugs of the repair. Each removes a condition under which the storage README allows data to be deleted or replaced."""

from __future__ import annotations

from raftmq.node.broker import cluster_operations
from raftmq.node.controller import recovery as planning
from raftmq.node.partition import lost_markers
from raftmq.node.replica import replica
from raftmq.node.replica.recovery import RecoveryParticipant, ReplicaOpener
from raftmq.node.replica.repair import file_repair
from raftmq.node.replica.repair.copies import EntryCopyExchange
from raftmq.node.replica.repair.file_repair import FileRepair
from raftmq.node.replica.repair.rebuilder import ReplicaRebuilder
from raftmq.node.replica.repair.repairer import Repairer
from raftmq.node.replica.replication import Replication
from raftmq.node.storage import startup_verification
from raftmq.node.storage.parity import codec as parity_codec
from raftmq.node.storage.parity import log_records
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.segments import salvage
from raftmq.node.storage.segments.catalog import Catalog, Segment
from raftmq.node.storage.segments.mover import TailMover
from raftmq.node.storage.segments.rewriter import Rewriter
from raftmq.node.storage.segments.salvage import SalvagedSegment
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLog
from tests.mutants.table import Patch, mutant, rewrite

AREA = "repair"
REBUILDS = "tests/node/replica/test_replica_rebuild.py"
REPAIRS = "tests/node/replica/test_repair.py"
RESTORES = "tests/node/replica/test_restore_lost.py"
FILES = "tests/node/storage/segments/test_rewriting.py"
DAMAGE = "tests/node/storage/segments/test_damage.py"
PARITY_CODEC = "tests/node/storage/parity/test_codec.py"
LOG_RECORDS = "tests/node/storage/parity/test_log_records.py"
PARITY_FILES = "tests/node/storage/parity/test_files.py"


@mutant(AREA, REBUILDS, "test_replica_rebuild_waits_until_the_other_replicas_form_a_quorum")
def rebuild_costs_the_quorum(patch: Patch) -> None:
    """A damaged replica starts again empty while another is down, which leaves its group without a quorum."""
    rewrite(patch, ReplicaRebuilder, "allow_rebuild", "leadership.in_sync.caught_up(now)", "replica.voters()")


@mutant(AREA, REBUILDS, "test_leader_allows_only_one_of_three_replicas_at_a_time_to_discard_its_data_and_rebuild")
def two_replicas_rebuilt_at_once(patch: Patch) -> None:
    """A leader lets a second replica start again empty before the first has done so."""
    rewrite(patch, ReplicaRebuilder, "allow_rebuild", " - leadership.rebuilding", "")


@mutant(AREA, REBUILDS, "test_replica_does_not_rebuild_with_a_leaders_permission_from_an_earlier_term")
def outdated_consent_used(patch: Patch) -> None:
    """A replica starts again empty on the word of a deposed leader, although the new one counts on it."""
    rewrite(patch, ReplicaRebuilder, "start_over", " or replica.newest_term > consent.term", "")


@mutant(AREA, REBUILDS, "test_leader_with_a_damaged_log_refuses_a_followers_request_to_rebuild")
def damaged_leader_consents(patch: Patch) -> None:
    """A replica starts again empty although its leader cannot read everything that it has to send."""
    rewrite(patch, ReplicaRebuilder, "allow_rebuild", "replica in self._host.damage.replicas()", "False")


@mutant(AREA, REBUILDS, "test_rebuild_is_refused_without_disk_space_for_a_second_copy")
def rebuild_fills_the_disk(patch: Patch) -> None:
    """A rebuild begins although its copy does not fit beside the damaged one."""
    rewrite(patch, ReplicaRebuilder, "start_over", "consent.stored_bytes > spare_bytes", "False")


@mutant(AREA, REBUILDS, "test_rebuild_keeps_the_damaged_data_until_the_replica_has_caught_up")
def damaged_copy_dropped_early(patch: Patch) -> None:
    """The damaged data is deleted before the rebuilt replica has caught up."""
    rewrite(patch, replica, "row_after_ready", "row.damaged if ready.suspect else None", "None")


@mutant(AREA, REPAIRS, "test_recovery_restores_replica_data_quarantined_by_an_older_release")
def set_aside_data_ignored(patch: Patch) -> None:
    """A recovery continues with empty replicas, and deletes the intact data that was set aside."""
    patch.setattr(ReplicaOpener, "_recover_set_aside", lambda self, replica: None)


@mutant(AREA, REPAIRS, "test_recovery_plan_lists_the_damaged_data_that_it_would_lose")
def recovery_plan_hides_damaged_copies(patch: Patch) -> None:
    """An operator confirms a recovery without learning that it deletes damaged data with more records."""
    rewrite(patch, planning, "_describe_lost_group", " or state.damaged_end_offset", "")


@mutant(AREA, REPAIRS, "test_quorum_recovery_makes_halted_replicas_non_voting_and_then_rebuilds_them")
def halted_replica_keeps_its_vote_in_a_recovery(patch: Patch) -> None:
    """Halted replicas can still form the old majority if they are repaired after a recovery."""
    rewrite(patch, RecoveryParticipant, "prepare_recovery", "self._owner.write([PutReplica(replica.row)])", "pass")


@mutant(AREA, REPAIRS, "test_damaged_replicas_keep_serving_while_the_intact_copy_is_offline")
def records_given_up_while_a_replica_is_down(patch: Patch) -> None:
    """Records count as lost although a node that has a copy has not responded."""
    rewrite(patch, file_repair, "_missing_run", "bool(search.unreached)", "False")


@mutant(AREA, REPAIRS, "test_accepting_data_loss_skips_only_the_lost_records_within_the_given_offset_range")
def records_given_up_unasked(patch: Patch) -> None:
    """Lost records are replaced although no operator has named them."""
    rewrite(patch, FileRepair, "_handle_file_without_copies", "(run, give_up)", "(run, run.readable)")


@mutant(AREA, REPAIRS, "test_lagging_follower_catches_up_by_snapshot_after_an_operator_accepts_a_lost_record")
def placeholder_applied(patch: Patch) -> None:
    """A follower is sent a placeholder as if it were the entry, and its state diverges."""
    rewrite(patch, Replication, "_entries_from_disk", "entry.is_placeholder", "False")


@mutant(AREA, FILES, "test_segment_repair_rejects_a_replacement_entry_from_a_divergent_log")
def copy_accepted_without_proof(patch: Patch) -> None:
    """A damaged entry is replaced by one of another term that merely continues the same log."""
    patch.setattr(SalvagedSegment, "_has_traces_in_file", lambda self, entry: True)


@mutant(AREA, FILES, "test_salvaging_a_segment_file_overwritten_with_another_logs_segment_finds_no_entries")
def foreign_file_salvaged(patch: Patch) -> None:
    """Entries are taken from a file whose index is unreadable, without proof that they belong to this log."""
    patch.setattr(salvage.SalvagedSegment, "_forget", lambda self, indexes: None)


@mutant(AREA, FILES, "test_partly_repaired_segment_keeps_its_corrupt_file_until_every_entry_is_recovered")
def damaged_file_removed_too_early(patch: Patch) -> None:
    """A file is removed once one of its missing runs is repaired, although it is the best copy of another."""
    rewrite(patch, Rewriter, "_segment_for_missing_run", "if not is_first:", "if False:")


@mutant(AREA, FILES, "test_orphan_file_cleanup_at_any_step_of_a_segment_repair_loses_no_entry")
def repaired_file_removed_as_garbage(patch: Patch) -> None:
    """The files of a repair are removed as garbage just before they are listed."""
    rewrite(patch, TailMover, "remove_garbage", "not is_rewriting", "True")


@mutant(AREA, FILES, "test_segment_repair_does_not_replace_a_file_that_was_appended_to_in_the_meantime")
def repair_forgets_newer_entries(patch: Patch) -> None:
    """A repair replaces a file that has got more entries meanwhile."""
    rewrite(patch, Rewriter, "_replace_in_catalog", " != old:", " is None:")


@mutant(AREA, FILES, "test_store_refuses_to_open_while_its_segment_directory_is_missing_or_empty")
def start_without_the_segment_directory(patch: Patch) -> None:
    """A node treats a volume that is not mounted as damage."""
    patch.setattr(startup_verification, "check_segment_directory", lambda *args, **more: None)


@mutant(AREA, DAMAGE, "test_segment_files_whose_metadata_is_corrupt_are_kept_until_their_replica_is_deleted")
def files_of_a_damaged_catalog_removed(patch: Patch) -> None:
    """The files of a log are removed as garbage because their list cannot be read."""
    rewrite(patch, Catalog, "unlisted_files", "in self.get(generation)", "in self.logs.get(generation, ())")


@mutant(AREA, REPAIRS, "test_operator_can_accept_the_loss_of_a_corrupt_record_after_a_quorum_recovery")
def giving_up_waits_for_lost_disks(patch: Patch) -> None:
    """Records cannot be given up until disks respond that were declared lost."""
    patch.setattr(cluster_operations, "existing_replicas", tuple)


@mutant(AREA, REPAIRS, "test_accept_data_loss_command_succeeds_if_the_first_replica_applies_it_and_another_times_out")
def giving_up_fails_after_its_effect(patch: Patch) -> None:
    """The operator gets an error although another replica has given the records up."""
    rewrite(patch, Repairer, "abandon_lost_records", "if not given_up:", "if True:")


@mutant(AREA, REPAIRS, "test_accepting_the_loss_of_two_ranges_returns_a_partial_count_if_the_second_fails")
def giving_up_denies_a_partial_effect(patch: Patch) -> None:
    """A replica reports that it has changed nothing, although it has given up some of the records."""
    rewrite(patch, Repairer, "_abandon_locally", "obstacle and not given_up", "obstacle")


@mutant(AREA, REPAIRS, "test_simulator_invariant_fails_if_a_lost_record_is_skipped_without_an_operator_accepting_it")
def checker_accepts_any_placeholder(patch: Patch) -> None:
    """The simulator overlooks a replica that has replaced readable records with a placeholder."""
    rewrite(patch, CommittedLog, "original", "start >= end or", "True or")


@mutant(
    AREA, PARITY_CODEC, "test_parity_repair_fixes_one_corrupt_page_per_parity_group_and_reports_two_as_unrepairable"
)
def page_rebuilt_without_proof(patch: Patch) -> None:
    """A page is overwritten with what the parity gives, although that does not match its checksum."""
    rewrite(
        patch, parity_codec, "repair", "if crc32c(candidate) == parity.checksums[at // PAGE_BYTES]:", "if candidate:"
    )


@mutant(AREA, LOG_RECORDS, "test_truncated_wal_record_or_one_with_two_flipped_bits_is_left_unchanged")
def bit_corrected_without_proof(patch: Patch) -> None:
    """A bit of a write-ahead log's record is inverted, although the record then does not match its checksum."""
    rewrite(patch, log_records, "_correct_record", "if not _syndrome(block, at):", "if True:")


@mutant(AREA, PARITY_FILES, "test_parity_is_not_recomputed_from_a_file_with_unrepairable_corruption")
def parity_computed_from_damage(patch: Patch) -> None:
    """The parity of a growing file is computed again from pages that are known to be damaged."""
    rewrite(patch, ParityFiles, "_repair_stripe", "if lost_pages or len(stripe)", "if len(stripe)")


@mutant(AREA, PARITY_FILES, "test_parity_of_a_deleted_file_is_not_applied_to_a_new_file_with_the_same_name")
def parity_of_an_earlier_file_used(patch: Patch) -> None:
    """The parity of a removed file survives an open, and overwrites a new file of the same name."""
    rewrite(patch, ParityFiles, "repair_before_open", "if self._remove_unused():", "if False:")


@mutant(AREA, RESTORES, "test_lost_records_are_not_restored_from_a_backup_whose_hash_chain_diverges")
def backup_copy_accepted_without_proof(patch: Patch) -> None:
    """Lost records are replaced by those of another log that has the same start."""
    rewrite(patch, FileRepair, "_attempt", "is_ours=lambda _: False", "is_ours=lambda _: True")


@mutant(AREA, RESTORES, "test_placeholder_entries_for_a_lost_segment_keep_the_original_raft_terms")
def terms_of_a_lost_file_guessed(patch: Patch) -> None:
    """The placeholders for a lost file get other terms than its entries had."""
    patch.setattr(Segment, "term_at", lambda self, index: None)


@mutant(
    AREA,
    "tests/node/partition/test_lost_markers.py",
    "test_filler_batch_for_lost_records_keeps_transaction_abort_markers_at_their_original_offsets",
)
def lost_abort_marker_not_recreated(patch: Patch) -> None:
    """After an abort marker is given up, Kafka consumers skip the committed records of its producer."""
    patch.setattr(lost_markers, "_is_placeholder", lambda row: False)


@mutant(AREA, RESTORES, "test_replicas_that_lost_an_old_format_segment_recover_its_raft_terms_from_a_peer")
def replicas_disagree_on_a_lost_term(patch: Patch) -> None:
    """A replica guesses the term of a lost entry that another one knows, and never accepts that one's entries again."""
    rewrite(patch, EntryCopyExchange, "_fetch_from_node", "search.terms.update(response.terms)", "pass")
