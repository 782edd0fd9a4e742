"""Compares what readers receive from a compacted topic with its full log.

``compaction_workload`` checks that all replicas serve the same records in the end (K2).
"""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Offset
from raftmq.testing.sim.invariants.base import FinalState, Invariant
from raftmq.testing.sim.models.client_history import KeyedRead, KeyedRecord
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLog, CommittedLogs, visible_records
from raftmq.testing.sim.workloads.compaction_workload import PRICES


class NewestOfEachKey(Invariant):
    """K1: log compaction always keeps the latest value per key.

    A reader receives committed records in order and at their offsets, and misses only records that a later record with
    the same key had replaced by then. An aborted record replaces nothing. Every acknowledged record is in the log, and
    a table holds the latest value per key. Exceptions: a tombstone is removed once it is older than the topic's
    tombstone retention, and a record may be missing if every replica had lost it and the operator has given it up.
    """

    name = "K1 newest of each key"

    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories

    def check_final(self, final: FinalState) -> None:
        oracle = final.oracle
        history = self._histories.of_partition(PRICES, 0)
        if oracle.table is None or history is None:
            return
        entries = [history.entry(LogIndex(index)) for index in range(1, len(history.chains))]
        log = [KeyedRecord.from_record(offset, record) for offset, record, _ in visible_records(entries)]
        lost = set(oracle.keyed).difference(log)
        self.require(not lost, f"{sorted(lost)[:1]} was acknowledged, but is not in the log")
        for read in oracle.keyed_reads:
            oracle.counts["records that compaction had removed before a read"] += self._check_read_against_log(
                read, log, history
            )
        self.require(None not in oracle.table.values(), f"the table holds a deleted key: {oracle.table}")
        wanted = _latest_values(log, history)
        self.require(
            all(oracle.table.get(key) in wanted.get(key, ()) for key in {*oracle.table, *wanted}),
            f"the table holds {oracle.table}, but the log's latest values are {wanted}",
        )

    def _check_read_against_log(self, read: KeyedRead, log: list[KeyedRecord], history: CommittedLog) -> int:
        """Check one read against the full log, and return the number of records that it skipped."""
        within = [record for record in log if read.first <= record.offset < read.end]
        given = set(read.records)
        self.require(list(read.records) == [record for record in within if record in given], f"{read}, of {within}")
        missed = [record for record in within if record not in given and not history.is_given_up(record.offset)]
        if not missed:
            return 0
        last = history.entry(LogIndex(read.committed))
        newest = {record.key: record for record in log if record.offset < last.next_offset}
        kept_ms = self._histories.metadata().topics[PRICES].settings.delete_retention_ms
        for record in missed:
            age_ms = last.wall_ms - history.entry_containing(Offset(record.offset)).wall_ms
            self.require(
                newest.get(record.key, record) != record or (record.value is None and age_ms >= kept_ms),
                f"{read} lacks {record}, which is the newest of its key, and {age_ms} ms old",
            )
        return len(missed)


def _latest_values(log: list[KeyedRecord], history: CommittedLog) -> dict[bytes, set[bytes | None]]:
    """Return what a table may hold for each key. That is a single value, unless later records were given up."""
    latest: dict[bytes, set[bytes | None]] = {}
    for record in log:
        earlier = latest.get(record.key, {None}) if history.is_given_up(record.offset) else set()
        latest[record.key] = earlier | {record.value}
    return latest
