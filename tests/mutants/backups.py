"""Bugs of backups and restores."""

from __future__ import annotations

from raftmq.core.records.state_machine import StateMachine
from raftmq.node.backup import backup_reader, restore_writer
from raftmq.node.backup.consistent_cut import ConsistentCut
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.transaction_outcomes import Outcomes
from raftmq.node.controller.first_start import RestoreAgingHold
from tests.mutants.table import Patch, mutant, rewrite

AREA = "backups"
TRANSACTIONS = "tests/node/backup/test_transactions.py"
LATE = "tests/node/backup/test_late_restore.py"
MOVES = "tests/node/backup/test_moving_messages.py"
METADATA = "tests/node/backup/test_truncated_metadata.py"


@mutant(AREA, TRANSACTIONS, "test_restore_commits_a_decided_transaction_that_has_no_markers_yet")
def restore_aborts_decided_transactions(patch: Patch) -> None:
    """A restore aborts every open transaction, even if its coordinator has committed it."""
    patch.setattr(restore_writer, "resolve", lambda backup: Outcomes())


@mutant(AREA, TRANSACTIONS, "test_transactions_running_during_a_backup_are_restored_atomically")
def backup_without_consistent_cut(patch: Patch) -> None:
    """A backup keeps each state as it was read, without the earlier steps of the transactions that others show."""
    patch.setattr(ConsistentCut, "_index_required_by_steps", lambda self, tail: tail.cut)


@mutant(
    AREA, TRANSACTIONS, "test_backup_with_a_consume_transform_produce_transaction_also_has_the_one_that_wrote_its_input"
)
def backup_lacks_consumed_records(patch: Patch) -> None:
    """A backup has a transaction, but not the one whose records it consumed."""
    patch.setattr(ConsistentCut, "_index_required_by_offsets", lambda self, tail: tail.cut)


@mutant(
    AREA,
    "tests/core/records/test_placeholders.py",
    "test_every_state_machine_refuses_to_apply_a_placeholder_for_an_unrecoverable_log_entry",
)
def placeholder_applied_as_empty_entry(patch: Patch) -> None:
    """A state machine takes a placeholder for an entry without an effect."""
    rewrite(patch, StateMachine, "_check_next_entry", "entry.is_placeholder", "False")


@mutant(AREA, METADATA, "test_backup_restores_a_topic_whose_creation_entry_is_missing_from_the_metadata_log")
def backup_replays_lost_metadata(patch: Patch) -> None:
    """A backup replays a metadata log that has lost an entry, instead of reading the state."""
    rewrite(patch, BackupJob, "_catch_up_metadata", "entry.is_placeholder", "False")


@mutant(AREA, METADATA, "test_a_backup_whose_metadata_is_incomplete_fails_verification")
def partition_without_topic_verified(patch: Patch) -> None:
    """A backup passes verification although no topic in its metadata owns one of its partitions."""
    rewrite(patch, backup_reader, "open_backup", "file.group not in metadata.image.groups", "False")


@mutant(AREA, LATE, "test_retention_and_ttls_of_restored_records_count_from_when_the_restored_cluster_first_runs")
def records_age_during_a_restore(patch: Patch) -> None:
    """Retention and TTLs count from the start of a restore, when no consumer can run yet."""
    rewrite(patch, RestoreAgingHold, "__init__", "_ends_with_restore(metadata)", "False")


@mutant(AREA, LATE, "test_retention_and_ttls_of_restored_records_count_from_when_the_restored_cluster_first_runs")
def records_age_while_a_node_waits(patch: Patch) -> None:
    """The first node of a restored cluster deletes records while the other hosts are still being restored."""
    patch.setattr(RestoreAgingHold, "_postpone_aging", lambda self: None)


@mutant(AREA, LATE, "test_restored_node_that_starts_late_records_the_same_restore_time_as_its_peers")
def late_node_takes_new_records_for_restored(patch: Patch) -> None:
    """A node that starts late treats all records from before its own start as restored."""
    rewrite(patch, RestoreAgingHold, "run", ", *reported", "")


@mutant(AREA, MOVES, "test_restore_has_a_message_that_moves_between_any_two_reads_of_the_backup")
def backup_without_late_batches(patch: Patch) -> None:
    """A restore drops the batches after the cut, and with them the copy of a message that has moved."""
    patch.setattr(backup_reader, "is_plain_batch", lambda entry: False)
