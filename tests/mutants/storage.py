"""Bugs of segment files and log summaries. Most break one of the ordering rules in ``segments/mover.py``."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count

from raftmq.node.replica import log_summary
from raftmq.node.replica.undeliverable_offsets import HiddenOffsets
from raftmq.node.storage.segments import appender, store, writable_logs
from raftmq.node.storage.segments.appender import Appender
from raftmq.node.storage.segments.direct_writes import DirectWriter
from raftmq.node.storage.segments.logs import SegmentedLogs
from raftmq.node.storage.segments.mover import TailMover
from raftmq.node.storage.segments.store import SegmentedStore
from tests.mutants.table import Patch, mutant, rewrite

AREA = "storage"
CRASHES = "tests/node/storage/segments/test_crashes.py"
FAULTS = "test_segment_store_loses_or_changes_no_entry_under_random_crashes_and_disk_faults"
DIRECT_FAULTS = "test_direct_writes_lose_or_change_no_entry_under_crashes_at_every_step_and_disk_faults"
DIRECT = "tests/node/storage/segments/test_direct_writes.py"
SUMMARIES = "tests/node/replica/test_log_summary.py"


@mutant(AREA, CRASHES, FAULTS)
def segment_listed_before_its_sync(patch: Patch) -> None:
    """Entries leave the tail although their segment file was not synced."""
    rewrite(patch, Appender, "append", "file.sync()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def segment_name_not_synced(patch: Patch) -> None:
    """Entries leave the tail although the name of their new segment file is not durable."""
    rewrite(patch, Appender, "append", "store.files.sync_names()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def segment_sync_retried(patch: Patch) -> None:
    """A failed sync of a segment file is retried, and succeeds without the lost pages."""
    rewrite(
        patch, Appender, "append", "file.sync()", "with suppress(OSError): file.sync()\n                file.sync()"
    )


@mutant(AREA, CRASHES, FAULTS)
def tail_deleted_before_it_is_listed(patch: Patch) -> None:
    """Entries are deleted from the tail in one write, and listed in the catalog in the next."""
    batch = "[put_row(generation, segment), tail_trim(generation, segments, begin, end)]"
    rewrite(
        patch,
        TailMover,
        "_commit_move_to_catalog",
        f"self._database.write({batch})",
        f"[self._database.write([op]) for op in {batch}[::-1]]",
    )


@mutant(AREA, CRASHES, FAULTS)
def segment_append_shares_a_page(patch: Patch) -> None:
    """An append to a segment file begins in the page in which the previous one ended."""
    rewrite(patch, appender, "encode_append", "% page_bytes", "% 1")


@mutant(AREA, CRASHES, FAULTS)
def segment_names_reused(patch: Patch) -> None:
    """A new process gives its segment files the numbers that an earlier one used."""
    patch.setattr(writable_logs, "count", lambda start: count())


@mutant(AREA, CRASHES, FAULTS)
def segment_removed_before_it_is_unlisted(patch: Patch) -> None:
    """A segment file is removed before the write that took it out of the catalog is durable."""
    rewrite(patch, TailMover, "remove_garbage", "self._database.sync_log()", "pass")


@mutant(AREA, CRASHES, FAULTS)
def move_outlives_a_truncation(patch: Patch) -> None:
    """A move lists entries that were truncated while it wrote them."""
    rewrite(patch, SegmentedStore, "_note_removal", "                pass\n", "                return\n")


@mutant(AREA, CRASHES, FAULTS)
def move_outlives_a_trim(patch: Patch) -> None:
    """A move lists entries that were trimmed while it wrote them."""
    rewrite(patch, SegmentedStore, "_note_removal", "end.index < pending.move.start", "True")


@mutant(AREA, CRASHES, FAULTS)
def truncated_segment_extended(patch: Patch) -> None:
    """New entries are appended to a segment file behind the truncated ones that they replace."""
    rewrite(patch, store, "truncate_change", ", is_sealed=True", "")


@mutant(AREA, CRASHES, "test_log_read_returns_all_batches_if_they_move_from_rocksdb_to_a_segment_mid_read")
def read_misses_moved_entries(patch: Patch) -> None:
    """A read looks in the tail for entries that have just moved to a segment file."""
    patch.setattr(SegmentedLogs, "_fail_if_tail_moves", lambda self, generation, segments: nullcontext())


@mutant(AREA, CRASHES, DIRECT_FAULTS)
def direct_write_beside_a_move(patch: Patch) -> None:
    """A large append goes to a segment file that the mover is extending."""
    rewrite(patch, DirectWriter, "_large_appends", "store.pending.move is not None", "False")


@mutant(AREA, CRASHES, DIRECT_FAULTS)
def direct_write_skips_the_tail(patch: Patch) -> None:
    """A large append goes to its segment file without the entries that are still in the database."""
    rewrite(patch, DirectWriter, "_append_to_segment_files", "tail + added", "added")


@mutant(AREA, CRASHES, DIRECT_FAULTS)
def direct_write_listed_apart(patch: Patch) -> None:
    """A large append joins its log in another batch than the rest of its write."""
    rewrite(patch, DirectWriter, "write", "store.database.write(batch)", "[store.database.write([op]) for op in batch]")


@mutant(AREA, DIRECT, "test_long_tail_stays_with_the_mover")
def direct_write_takes_part_of_the_tail(patch: Patch) -> None:
    """A large append follows only the oldest entries of a long tail into the segment file."""
    rewrite(patch, DirectWriter, "_read_tail", "tail[-1].index + 1 != added[0].index", "False")


@mutant(AREA, DIRECT, "test_file_of_a_direct_write_in_progress_is_not_removed_as_garbage")
def direct_file_removed_as_garbage(patch: Patch) -> None:
    """A segment file is removed between its creation by a large append and the write that lists it."""
    locked = "with self._store.write_lock:\n                    is_rewriting"
    rewrite(patch, TailMover, "remove_garbage", locked, "if True:\n                    is_rewriting")


@mutant(AREA, SUMMARIES, "test_stored_log_summary_gives_the_same_sizes_and_offsets_as_a_full_log_scan")
def summary_forgets_open_transactions(patch: Patch) -> None:
    """A log's summary lacks its open transactions, so their records stay visible to depth limits after an abort."""
    rewrite(patch, HiddenOffsets, "store", "self._open.items()", "()")


@mutant(AREA, SUMMARIES, "test_mismatched_or_corrupt_log_summary_is_ignored")
def summary_ahead_of_the_state(patch: Patch) -> None:
    """A summary is used although it covers entries that the state machine will apply again."""
    rewrite(patch, log_summary, "_load_stored_summary", " <= applied", "")
