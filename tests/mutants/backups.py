"""Bugs of backups and restores."""

from __future__ import annotations

from raftmq.node.backup import restore_writer
from raftmq.node.backup.consistent_cut import ConsistentCut
from raftmq.node.backup.transaction_outcomes import Outcomes
from tests.mutants.table import Patch, mutant

AREA = "backups"
TRANSACTIONS = "tests/node/backup/test_transactions.py"


@mutant(AREA, TRANSACTIONS, "test_a_decision_counts_before_any_participant_has_its_marker")
def restore_aborts_decided_transactions(patch: Patch) -> None:
    """A restore aborts every open transaction, even if its coordinator has committed it."""
    patch.setattr(restore_writer, "resolve", lambda backup: Outcomes())


@mutant(AREA, TRANSACTIONS, "test_transactions_that_run_during_a_backup_are_whole_or_absent")
def backup_without_consistent_cut(patch: Patch) -> None:
    """A backup keeps each state as it was read, without the earlier steps of the transactions that others show."""
    patch.setattr(ConsistentCut, "_last_earlier_step", lambda self, tail: tail.cut)


@mutant(AREA, TRANSACTIONS, "test_a_transaction_brings_along_the_one_whose_records_it_consumed")
def backup_lacks_consumed_records(patch: Patch) -> None:
    """A backup has a transaction, but not the one whose records it consumed."""
    patch.setattr(ConsistentCut, "_last_required_offset", lambda self, tail: tail.cut)
