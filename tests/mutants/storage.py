"""Bugs of segment files and log summaries. Most break one of the ordering rules in ``segments/mover.py``."""

from __future__ import annotations

from itertools import count

from raftmq.node.replica import log_summary
from raftmq.node.replica.undeliverable_offsets import HiddenOffsets
from raftmq.node.storage.segments import mover, store
from raftmq.node.storage.segments.logs import SegmentedLogs
from raftmq.node.storage.segments.mover import Mover
from raftmq.node.storage.segments.store import SegmentedStore
from tests.mutants.table import Patch, mutant, rewrite

AREA = "storage"
CRASHES = "tests/node/storage/segments/test_crashes.py"
FAULTS = "test_segment_store_loses_or_changes_no_entry_under_random_crashes_and_disk_faults"
SUMMARIES = "tests/node/replica/test_log_summary.py"


@mutant(AREA, CRASHES, FAULTS)
def segment_listed_before_its_sync(patch: Patch) -> None:
    """Entries leave the tail although their segment file was not synced."""
    rewrite(patch, Mover, "_append", "file.sync()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def segment_name_not_synced(patch: Patch) -> None:
    """Entries leave the tail although the name of their new segment file is not durable."""
    rewrite(patch, Mover, "_append", "self._files.sync_names()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def segment_sync_retried(patch: Patch) -> None:
    """A failed sync of a segment file is retried, and succeeds without the lost pages."""
    rewrite(patch, Mover, "_append", "file.sync()", "with suppress(OSError): file.sync()\n                file.sync()")


@mutant(AREA, CRASHES, FAULTS)
def tail_deleted_before_it_is_listed(patch: Patch) -> None:
    """Entries are deleted from the tail in one write, and listed in the catalog in the next."""
    batch = "[put_row(generation, segment), tail_trim(generation, segments, begin, end)]"
    rewrite(
        patch, Mover, "_list", f"self._database.write({batch})", f"[self._database.write([op]) for op in {batch}[::-1]]"
    )


@mutant(AREA, CRASHES, FAULTS)
def segment_append_shares_a_page(patch: Patch) -> None:
    """An append to a segment file begins in the page in which the previous one ended."""
    rewrite(patch, mover, "encode_append", "% page_bytes", "% 1")


@mutant(AREA, CRASHES, FAULTS)
def segment_names_reused(patch: Patch) -> None:
    """A new process gives its segment files the numbers that an earlier one used."""
    patch.setattr(store, "count", lambda start: count())


@mutant(AREA, CRASHES, FAULTS)
def segment_removed_before_it_is_unlisted(patch: Patch) -> None:
    """A segment file is removed before the write that took it out of the catalog is durable."""
    rewrite(patch, Mover, "remove_garbage", "self._database.sync_log()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def move_outlives_a_truncation(patch: Patch) -> None:
    """A move lists entries that were truncated while it wrote them."""
    rewrite(patch, SegmentedStore, "_note_removal", "                pass\n", "                return\n")


@mutant(AREA, CRASHES, FAULTS)
def move_outlives_a_trim(patch: Patch) -> None:
    """A move lists entries that were trimmed while it wrote them."""
    rewrite(patch, SegmentedStore, "_note_removal", "end.index < pending.moving[1]", "True")


@mutant(AREA, CRASHES, FAULTS)
def truncated_segment_extended(patch: Patch) -> None:
    """New entries are appended to a segment file behind the truncated ones that they replace."""
    rewrite(patch, store, "truncated", ", is_sealed=True", "")


@mutant(AREA, CRASHES, "test_log_read_returns_all_batches_if_they_move_from_rocksdb_to_a_segment_mid_read")
def read_misses_moved_entries(patch: Patch) -> None:
    """A read looks in the tail for entries that have just moved to a segment file."""
    patch.setattr(SegmentedLogs, "_consistently", lambda self, generation, read: read(self.catalog.get(generation)))


@mutant(AREA, SUMMARIES, "test_stored_log_summary_gives_the_same_sizes_and_offsets_as_a_full_log_scan")
def summary_forgets_open_transactions(patch: Patch) -> None:
    """A log's summary lacks its open transactions, so their records stay visible to depth limits after an abort."""
    rewrite(patch, HiddenOffsets, "store", "self._open.items()", "()")


@mutant(AREA, SUMMARIES, "test_mismatched_or_corrupt_log_summary_is_ignored")
def summary_ahead_of_the_state(patch: Patch) -> None:
    """A summary is used although it covers entries that the state machine will apply again."""
    rewrite(patch, log_summary, "_stored", " <= applied", "")
