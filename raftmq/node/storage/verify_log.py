"""Verifies one replica on disk. It reads the log from the start, and checks the replica's indexes, state and metadata
against it.

log       no missing index or offset, valid checksums and hash chain, terms and clocks that never decrease
files     every listed segment file is present, with a valid index
payload   present for exactly the data entries, with the right length and checksum
offsets   exactly what the entries of the tail imply
times     the first offset of each second of the tail
state     equal to a replay of the log, if the log still has its first entry
segment   the compacted segment (``verify_segment``)
row       term, commit index and configurations match the log
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from google.protobuf.message import DecodeError

from raftmq.common.ids import CONTROLLER_GROUP, Generation, GroupId, LogIndex, Offset
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, crc32c, decode, is_chain_hash_valid
from raftmq.core.records.mirrored_batch import header_matches_entry
from raftmq.core.records.raft_membership_codec import decode_membership
from raftmq.core.records.state_machine import CorruptState, PoisonEntry
from raftmq.core.state_machine_factory import new_machine_for_group
from raftmq.node.io_interfaces import LogAnchor, ReplicaRow, StateKind, StorageError
from raftmq.node.storage.keys import (
    TIME_BUCKET_MS,
    Family,
    decode_key_number,
    decode_number,
    generation_number_key,
    generation_range,
)
from raftmq.node.storage.log_reader import StoredLogs
from raftmq.node.storage.rocksdb_wrapper import Cursor, Database
from raftmq.node.storage.row_codec import encode_offset_row
from raftmq.node.storage.segments.logs import SegmentedLogs
from raftmq.node.storage.verify_segment import check_compacted_segment
from raftmq.v1 import types_pb2

READ_BYTES = 1024 * 1024
PROBLEMS_MAX = 20
"""Maximum number of problems reported per replica. A damaged file may hold thousands of its rows."""


@dataclass(slots=True)
class LogReport:
    """The result of verifying one replica. ``next_index`` and ``next_offset`` follow its last entry."""

    group: GroupId
    generation: Generation
    suspect: bool
    first_index: LogIndex
    next_index: LogIndex
    first_offset: Offset
    next_offset: Offset
    payload_bytes: int = 0
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    dropped: int = 0
    """The number of problems that were not reported because of PROBLEMS_MAX."""

    def add_problem(self, text: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(text)
        else:
            self.dropped += 1


def check_replica(database: Database, logs: SegmentedLogs, row: ReplicaRow) -> LogReport:
    """Read and verify all stored data of the replica whose metadata is `row`."""
    report = LogReport(
        row.group, row.generation, row.suspect, row.raft_start, row.raft_start, row.anchor.offset, row.anchor.offset
    )
    check = _ReplicaVerifier(database, row, report)
    try:
        check.log(logs)
    except StorageError as error:
        report.add_problem(str(error))
    try:
        check.state()
    except StorageError as error:
        report.add_problem(str(error))
    try:
        if note := check_compacted_segment(StoredLogs(database), row.generation, row.anchor.offset, report.add_problem):
            report.notes.append(note)
    except StorageError as error:
        report.add_problem(str(error))
    check.check_replica_metadata()
    if row.suspect:
        report.notes.append("suspect: it has lost synced writes, and does not vote until it has caught up")
    if report.dropped:
        report.problems.append(f"and {report.dropped} more")
    return report


class _CompanionRows:
    """Iterates over the stored payloads or index entries that belong to a log's entries. The caller takes them in key
    order, and any that it skips is reported as having no log entry.
    """

    def __init__(self, cursor: Cursor, surplus: Callable[[bytes, bytes], None]) -> None:
        self._cursor = cursor
        self._report_orphan = surplus
        self._next_row = cursor.next()

    def take(self, key: bytes) -> bytes | None:
        """Return the value at `key`, or None. Skipped keys are reported as having no log entry."""
        while self._next_row is not None and self._next_row[0] < key:
            self._skip_orphan()
        if self._next_row is None or self._next_row[0] != key:
            return None
        value = self._next_row[1]
        self._next_row = self._cursor.next()
        return value

    def drain(self) -> None:
        """Report all remaining keys as having no log entry."""
        while self._next_row is not None:
            self._skip_orphan()

    def _skip_orphan(self) -> None:
        assert self._next_row is not None
        self._report_orphan(*self._next_row)
        self._next_row = self._cursor.next()


class _ReplicaVerifier:
    def __init__(self, database: Database, row: ReplicaRow, report: LogReport) -> None:
        self._database = database
        self._row = row
        self._report = report
        self._can_replay = row.raft_start == 1 and row.anchor == LogAnchor()
        self._machine = new_machine_for_group(row.group, row.kind)
        self._stored_state = self._read_state()
        self._applied = self._applied_index()
        self._replayed_rows: dict[tuple[StateKind, bytes], bytes] | None = None
        """The rows that a replay of the log gives at the applied index, once the replay has come that far."""
        self._last_entry: LogEntry | None = None
        self._entry_at_applied_index: LogEntry | None = None
        self._memberships = dict(row.memberships)
        self._newest_second = -1
        self._tail_start = (row.raft_start, row.anchor.offset)
        """The index and offset from which the log is in the database."""

    # -- the log -----------------------------------------------------------------------------------------------------

    def _check_segment_files(self, logs: SegmentedLogs) -> bytes | None:
        """Check the entries in segment files, and return the running checksum after them if it is known."""
        generation = self._row.generation
        report = self._report
        chain: bytes | None = self._row.anchor.chain
        for segment in logs.catalog.get(generation):
            index = segment.first_index
            try:
                while index < segment.next_index:
                    for entry in logs.reader.entries(generation, (segment,), index, segment.next_index - 1, READ_BYTES):
                        self._check_entry(index, entry.row, chain)
                        index = index + 1
                        chain = entry.chain
                        report.payload_bytes += len(entry.payload)
                        if entry.kind is EntryKind.DATA:
                            self._check_batch_header(entry)
            except StorageError as error:
                report.add_problem(f"entries {index} to {segment.next_index - 1}: {error}")
                report.next_index = LogIndex(segment.next_index)
                chain = None
                self._can_replay = False
            self._tail_start = LogIndex(segment.next_index), Offset(segment.next_offset)
        return chain

    def log(self, logs: SegmentedLogs) -> None:
        """Check every log entry with its payload and index entries. Raises StorageError if a column family cannot be
        read to its end.
        """
        generation = self._row.generation
        report = self._report
        chain = self._check_segment_files(logs)
        low, high = generation_range(generation)
        families = (Family.LOG, Family.PAYLOAD, Family.OFFSETS, Family.TIMES)
        with self._database.scan_ranges([(family, low, high) for family in families]) as cursors:
            payloads = _CompanionRows(cursors[1], self._orphan_reporter("payload", "entry"))
            offsets = _CompanionRows(cursors[2], self._orphan_reporter("row of the offset index", "offset"))
            times = _CompanionRows(cursors[3], self._report_orphan_time_row)
            for key, value in cursors[0]:
                entry = self._check_entry(decode_key_number(key, generation), value, chain)
                chain = None if entry is None else entry.chain
                if entry is not None and entry.kind is EntryKind.DATA:
                    self._check_records(entry, payloads.take(key), offsets, times)
                elif entry is None:
                    payloads.take(key)
            payloads.drain()
            offsets.drain()
            times.drain()
        if self._last_entry is None:
            return
        report.next_index, report.next_offset = LogIndex(self._last_entry.index + 1), self._last_entry.next_offset

    def _check_entry(self, index: int, value: bytes, chain: bytes | None) -> LogEntry | None:
        """Verify and return one stored log entry, or return None if it is unreadable. `chain` is the log's running
        checksum at the previous entry, or None if that is unknown."""
        report = self._report
        last = self._last_entry
        expected = report.next_index
        report.next_index = LogIndex(index + 1)
        if index != expected:
            report.add_problem(f"the log holds entry {index} where {expected} should be")
            chain = None
        try:
            entry = decode(value, None)
        except CorruptEntry as error:
            report.add_problem(f"entry {index}: {error}")
            self._can_replay = False
            return None
        if entry.index != index:
            report.add_problem(f"the key of entry {index} holds entry {entry.index}")
        if chain is not None and not is_chain_hash_valid(chain, entry):
            report.add_problem(f"the running checksum of the log does not match at entry {index}")
        if chain is not None:
            self._check_order(entry, last)
        self._last_entry = entry
        if index == self._applied:
            self._entry_at_applied_index = entry
        if entry.is_placeholder:
            self._can_replay = False
            self._memberships.pop(entry.index, None)
            report.notes += [f"entry {index} was lost, and has been given up"][: PROBLEMS_MAX - len(report.notes)]
        self._check_membership(entry)
        self._replay(entry)
        return entry

    def _check_order(self, entry: LogEntry, last: LogEntry | None) -> None:
        anchor = self._row.anchor
        if last is None:
            before = (anchor.term, anchor.offset, anchor.log_tick, anchor.wall_ms)
        else:
            before = (last.term, last.next_offset, last.log_tick, last.wall_ms)
        term, offset, log_tick, wall_ms = before
        if entry.term < term:
            self._report.add_problem(
                f"entry {entry.index} has term {entry.term}, but the previous entry has term {term}"
            )
        if entry.base_offset != offset:
            self._report.add_problem(f"entry {entry.index} begins at offset {entry.base_offset}, not at {offset}")
        if entry.log_tick < log_tick or entry.wall_ms < wall_ms:
            self._report.add_problem(f"entry {entry.index} has an earlier timestamp than the previous entry")
        if (entry.count > 0) != (entry.kind is EntryKind.DATA):
            self._report.add_problem(f"entry {entry.index} is a {entry.kind.name} with {entry.count} records")

    def _check_records(
        self, entry: LogEntry, payload: bytes | None, offsets: _CompanionRows, times: _CompanionRows
    ) -> None:
        report = self._report
        index = entry.index
        if payload is None:
            report.add_problem(f"entry {index}: its payload is missing")
        else:
            report.payload_bytes += len(payload)
            if len(payload) != entry.stored_bytes - len(entry.row) or crc32c(payload) != entry.payload_crc:
                report.add_problem(f"entry {index}: its payload fails its checksum")
                payload = None
        self._check_batch_header(entry)
        stored = offsets.take(generation_number_key(self._row.generation, entry.base_offset))
        if stored is None:
            report.add_problem(f"offset {entry.base_offset} is missing from the offset index")
        elif payload is not None and stored != encode_offset_row(replace(entry, payload=payload)):
            report.add_problem(f"the offset index and the log disagree about offset {entry.base_offset}")
        self._check_time_index(entry, times)

    def _check_batch_header(self, entry: LogEntry) -> None:
        report = self._report
        index = entry.index
        try:
            header = types_pb2.BatchHeader.FromString(entry.inline)
        except DecodeError:
            report.add_problem(f"entry {index}: its batch header cannot be read")
        else:
            if header.crc32c != entry.payload_crc or not header_matches_entry(header, entry.version, entry.count):
                report.add_problem(f"entry {index}: its batch header belongs to another batch")

    def _check_time_index(self, entry: LogEntry, times: _CompanionRows) -> None:
        """Check that the time index has the right first offset for the second in which `entry` was appended.

        If old entries were removed in the middle of a second, its index row remains and points to a removed record.
        """
        second = entry.wall_ms // TIME_BUCKET_MS
        if second <= self._newest_second:
            return
        is_first = self._newest_second < 0
        self._newest_second = second
        stored = times.take(generation_number_key(self._row.generation, second))
        if stored is None:
            if not (is_first and self._tail_start[0] > 1):
                self._report.add_problem(f"the time index lacks second {second}")
        elif decode_number(stored) != entry.base_offset and not (
            is_first and decode_number(stored) < entry.base_offset and self._tail_start[0] > 1
        ):
            self._report.add_problem(f"the time index has offset {decode_number(stored)} for second {second}")

    def _orphan_reporter(self, what: str, of: str) -> Callable[[bytes, bytes], None]:
        def report(key: bytes, _value: bytes) -> None:
            self._report.add_problem(
                f"there is a {what} for {of} {decode_key_number(key, self._row.generation)}, which the log lacks"
            )

        return report

    def _report_orphan_time_row(self, key: bytes, value: bytes) -> None:
        if decode_number(value) >= self._tail_start[1]:
            self._report.add_problem(
                f"the time index has second {decode_key_number(key, self._row.generation)}, but the log does not"
            )

    # -- derived state -----------------------------------------------------------------------------------------------

    def state(self) -> None:
        """Check that the persisted state machine state matches the log. Raises StorageError."""
        report = self._report
        last = self._last_entry
        end = self._row.raft_start - 1 if last is None else last.index
        if self._applied > end:
            report.add_problem(f"derived state is at log index {self._applied}, but the log ends at {end}")
        if not self._stored_state:
            if self._row.group == CONTROLLER_GROUP and self._row.raft_start > 1:
                report.add_problem(f"there is no derived state, and the log begins at entry {self._row.raft_start}")
            return
        machine = new_machine_for_group(self._row.group, self._row.kind)
        try:
            machine.restore([(kind, key, value) for (kind, key), value in self._stored_state.items()])
        except CorruptState as error:
            report.add_problem(f"derived state cannot be read: {error}")
            return
        if self._entry_at_applied_index is not None and machine.next_offset != self._entry_at_applied_index.next_offset:
            report.add_problem(
                f"derived state is at offset {machine.next_offset}, but the log gives "
                f"{self._entry_at_applied_index.next_offset}"
            )
        replayed = self._replayed_rows
        if replayed is None and not self._can_replay and self._row.group != CONTROLLER_GROUP:
            report.notes.append("producers' state was not compared: the log no longer goes back to its first entry")
        if replayed is not None and replayed != self._stored_state:
            kind, key = min(key for key, _ in replayed.items() ^ self._stored_state.items())
            report.add_problem(f"derived state differs from a replay of the log: {kind.name.lower()} {key.hex()}")

    def _replay(self, entry: LogEntry) -> None:
        until = max(self._applied, self._row.commit_index) if self._row.group == CONTROLLER_GROUP else self._applied
        if not self._can_replay or entry.index > until:
            return
        try:
            self._machine.apply(entry)
        except (PoisonEntry, AssertionError) as error:
            self._can_replay = False
            self._report.add_problem(f"the log cannot be replayed: {error}")
            return
        if entry.index == self._applied:
            rows = self._machine.take_changed_rows()
            self._replayed_rows = {(kind, key): value for kind, key, value in rows if value is not None}

    def _read_state(self) -> dict[tuple[StateKind, bytes], bytes]:
        logs = StoredLogs(self._database)
        generation = self._row.generation
        try:
            return {(kind, key): value for kind in StateKind for key, value in logs.state(generation, kind)}
        except StorageError as error:
            self._report.add_problem(f"derived state: {error}")
            return {}

    def _applied_index(self) -> LogIndex:
        machine = new_machine_for_group(self._row.group, self._row.kind)
        kinds = (StateKind.APPLIED, StateKind.METADATA)
        applied = [(kind, key, value) for (kind, key), value in self._stored_state.items() if kind in kinds]
        try:
            machine.restore(applied)
        except CorruptState:
            return LogIndex(0)
        return machine.applied_index

    # -- the row -----------------------------------------------------------------------------------------------------

    def _check_membership(self, entry: LogEntry) -> None:
        noted = self._memberships.get(entry.index)
        if noted is None:
            return
        try:
            same = entry.kind is EntryKind.MEMBERSHIP and decode_membership(entry.inline) == noted
        except CorruptEntry:
            same = False
        if not same:
            self._report.add_problem(
                f"the replica's metadata and its log differ on the Raft configuration in entry {entry.index}"
            )

    def check_replica_metadata(self) -> None:
        """Check the replica's stored term, commit index and configurations against its log."""
        row = self._row
        report = self._report
        last = self._last_entry
        if last is None:
            return
        if row.hard_state.term < last.term:
            report.add_problem(
                f"the replica's term is {row.hard_state.term}, but its log has entries of term {last.term}"
            )
        if row.commit_index > last.index:
            report.add_problem(f"entries up to {row.commit_index} were committed, but the log ends at {last.index}")
        for index in self._memberships:
            if index > last.index:
                report.add_problem(
                    f"the replica's metadata has a Raft configuration from entry {index}, "
                    f"but the log ends at {last.index}"
                )
