"""Bugs that take a passing read error, a short read or an incomplete listing for a fact."""

from __future__ import annotations

import os

from raftmq.node.backup.bucket import expiry
from raftmq.node.backup.bucket.expiry import ChainExpiry
from raftmq.node.replica import recovery
from raftmq.node.replica.repair.copies import EntryCopyExchange
from raftmq.node.replica.repair.read_error_recovery import ReadErrorRecovery
from raftmq.node.replica.repair.repairer import Repairer
from raftmq.node.storage import data_directory, startup_verification
from raftmq.node.storage.parity import codec
from raftmq.node.storage.parity import files as parity_files
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.partial_bytes import PartialBytes
from raftmq.node.storage.segments.rewriter import Rewriter
from raftmq.node.storage.sync_checkpoint import MarkerLost
from raftmq.node.tiering.ownership import BucketOwnership
from tests.mutants.table import Patch, instead, mutant, rewrite

AREA = "read errors"
PARITY = "tests/node/storage/parity/test_files.py"
FILES = "tests/node/storage/segments/test_rewriting.py"
REPAIRS = "tests/node/replica/test_repair.py"
DATABASE = "tests/node/replica/test_read_errors.py"
START = (
    "tests/node/storage/test_data_directory.py",
    "test_read_error_during_a_start_leaves_the_sync_checkpoint_as_it_is",
)
EXPIRY = "tests/node/backup/test_expiry_faults.py", "test_expiry_keeps_a_needed_chain_whichever_read_fails"


@mutant(AREA, PARITY, "test_file_that_is_unreadable_for_a_while_gets_no_parity_until_it_can_be_read")
def unreadable_pages_taken_for_zeros(patch: Patch) -> None:
    """The parity of a stripe that cannot be read is computed from zeros."""

    @instead(patch, parity_files, "_read_stripe")
    def read_stripe(original, descriptor, number):
        found = original(descriptor, number)
        return PartialBytes.of(found.whole or bytes(found.length))


@mutant(AREA, PARITY, "test_parity_that_is_unreadable_for_a_while_still_repairs_its_file_afterwards")
def unreadable_parity_computed_again(patch: Patch) -> None:
    """Parity that cannot be read is replaced, although it may hold the only good copy of a page."""
    unreadable = "raise self._report_unreadable(name, self._parity_of(name)) from error"
    rewrite(patch, ParityFiles, "_read_parity", unreadable, "return None")


@mutant(AREA, PARITY, "test_short_reads_are_not_taken_for_the_end_of_a_file_or_of_its_parity")
def short_read_taken_for_the_end(patch: Patch) -> None:
    """A read that returns too few bytes is not continued."""
    patch.setattr(parity_files, "read_fully", lambda descriptor, position, size: os.pread(descriptor, size, position))


@mutant(AREA, PARITY, "test_parity_that_an_earlier_release_computed_from_unreadable_pages_erases_nothing")
def parity_of_zeros_trusted(patch: Patch) -> None:
    """Parity that an earlier release computed from zeros erases an intact file."""
    patch.setattr(codec, "would_zero_a_page", lambda stripe, parity: False)


@mutant(AREA, PARITY, "test_database_stays_closed_while_a_damaged_write_ahead_log_cannot_be_repaired")
def unverified_log_replayed(patch: Patch) -> None:
    """RocksDB replays and discards a damaged write-ahead log while its parity cannot be read."""
    rewrite(
        patch, ParityFiles, "repair_before_open", "suppress(FileNotFoundError, NotADirectoryError)", "suppress(OSError)"
    )


@mutant(AREA, PARITY, "test_current_is_not_pointed_at_an_unfinished_manifest_while_its_own_is_absent")
def current_pointed_at_any_manifest(patch: Patch) -> None:
    """CURRENT is pointed at the only manifest that is listed, although that may never have been in use."""
    rewrite(patch, ParityFiles, "_corrected_current_file", "(may_name_another and", "(False and")


@mutant(AREA, *START)
def unreadable_directory_taken_for_empty(patch: Patch) -> None:
    """A data directory that cannot be examined gets the sync checkpoint of a new disk."""
    patch.setattr(data_directory, "exists", os.path.lexists)


@mutant(AREA, *START)
def unreadable_checkpoint_taken_for_lost(patch: Patch) -> None:
    """A sync checkpoint that cannot be read now is overwritten, and all replicas lose their votes."""

    @instead(patch, startup_verification, "read_sync_checkpoint")
    def read_marker(original, path):
        try:
            return original(path)
        except OSError as error:
            raise MarkerLost(str(error)) from error


@mutant(AREA, FILES, "test_file_that_can_be_read_again_is_not_replaced_with_placeholders")
def placeholders_replace_a_file_that_is_back(patch: Patch) -> None:
    """Placeholders replace a segment file that has become readable since it was examined."""
    patch.setattr(Rewriter, "_reads_differently", lambda self, salvaged: False)


@mutant(AREA, REPAIRS, "test_disk_that_refuses_all_reads_keeps_its_files_and_is_reported")
def file_replaced_with_an_unreadable_one(patch: Patch) -> None:
    """An intact file is deleted in favour of a new one that cannot be read either, over and over."""
    patch.setattr(Rewriter, "_expect_readable", lambda self, generation, segment: None)


@mutant(AREA, FILES, "test_damaged_file_is_not_split_while_it_is_absent")
def absent_file_split(patch: Patch) -> None:
    """The catalog lists a link that could not be made, so the remains of its entries go with the first name."""
    rewrite(patch, Rewriter, "_segment_for_missing_run", " or salvaged.content.length", "")


@mutant(AREA, REPAIRS, "test_records_that_the_disk_refuses_to_read_cannot_be_given_up_and_return_with_the_disk")
def own_unreadable_records_taken_for_lost(patch: Patch) -> None:
    """Records count as lost at their first read error."""
    rewrite(patch, EntryCopyExchange, "fetch_missing_entries", "salvaged.content.whole is None", "False")


@mutant(AREA, REPAIRS, "test_record_is_not_reported_lost_while_the_disk_with_its_only_good_copy_refuses_reads")
def unreadable_copy_denied(patch: Patch) -> None:
    """A replica whose disk refuses reads responds that it has no copy."""
    rewrite(patch, EntryCopyExchange, "_serve_entries_to_peer", "if part.is_unreadable and", "if False and")


@mutant(AREA, REPAIRS, "test_recovery_plan_lists_data_that_was_set_aside_even_if_it_cannot_be_read_now")
def recovery_plan_hides_unreadable_copies(patch: Patch) -> None:
    """The plan of a recovery omits data that was set aside, because it cannot be read now."""

    @instead(patch, recovery, "committed_end_offset")
    def known_end(original, *arguments):
        return original(*arguments) or 0


@mutant(AREA, DATABASE, "test_leader_with_read_errors_hands_over_and_keeps_its_data")
def replica_rebuilt_after_a_read_error(patch: Patch) -> None:
    """A replica is emptied as soon as the disk refuses to read its part of the database."""
    rewrite(patch, Repairer, "_rebuild", "if may_pass or ", "if ")


@mutant(AREA, DATABASE, "test_replica_is_not_rebuilt_for_an_unreadable_segment_file_that_the_others_have_compacted")
def replica_rebuilt_after_a_read_error_in_a_file(patch: Patch) -> None:
    """A replica is emptied as soon as the disk refuses to read entries that no other replica still has."""
    rewrite(patch, Repairer, "_rebuild", "file.may_become_readable for", "False for")


@mutant(AREA, DATABASE, "test_replica_halted_by_read_errors_returns_with_its_data_when_they_have_passed")
def replica_stays_halted_after_read_errors(patch: Patch) -> None:
    """A replica that a read error has halted is not opened again."""
    rewrite(patch, ReadErrorRecovery, "_read_again", "if replica.status is ReplicaStatus.DAMAGED:", "if False:")


@mutant(AREA, *EXPIRY)
def chain_expired_by_one_listing(patch: Patch) -> None:
    """A chain whose manifests one listing omits is deleted as an interrupted one."""
    patch.setattr(expiry, "_changed_chains", lambda chains, keys: set())


@mutant(AREA, *EXPIRY)
def chain_of_unknown_key_expired(patch: Patch) -> None:
    """Another key's chain is deleted because its manifest was missing for a moment."""
    rewrite(patch, ChainExpiry, "_may_have_other_key", "isinstance(error.__cause__, ObjectMissing)", "False")


@mutant(
    AREA,
    "tests/node/tiering/test_deletion.py",
    "test_known_conflict_forbids_deletion_whichever_read_of_the_store_fails",
)
def conflict_forgotten_by_one_listing(patch: Patch) -> None:
    """Deletion resumes because one listing omits the conflict marker."""
    rewrite(patch, BucketOwnership, "_claim_and_detect_conflict", "elif self.has_conflict and", "elif False and")
