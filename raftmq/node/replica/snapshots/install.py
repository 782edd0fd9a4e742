"""Installs a snapshot: a new copy (generation) of the replica's data is written beside the old one, and then replaces
it atomically.

    old generation   |=========== goes on: appends, votes, reads ===========| dropped
    new generation   |  segment, entries, state, part by part ...    | row  | the replica
                                                              one batch ─────┘

The replica's metadata records the new generation before anything is written to it. The generation becomes the current
one in the same batch that writes its row and drops the old generation. So a crash at any moment leaves either the new
replica, or the old one with extra rows that the next start removes.

Everything that arrives is verified: each entry by its own checksums and by the hash chain; the end by term, chain and
offset; the compacted segment and the state by their digests and by the positions that they claim. An interrupted stream
may resume from any other snapshot (but see ``is_resumed_by``), because entries are the same everywhere. Only the state
is then discarded and sent again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice

from raftmq.common.ids import Generation, LogIndex, Term
from raftmq.core.raft.log_terms import LogTerms
from raftmq.core.raft.types import EntryKind, SnapshotMeta
from raftmq.core.records.compacted_segment import SegmentSummary
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, is_chain_hash_valid
from raftmq.core.records.raft_membership_codec import decode_membership
from raftmq.core.records.state_machine import CorruptState, StateKind, StateMachine
from raftmq.node.io_interfaces import (
    DropState,
    PutCompacted,
    PutEntries,
    PutState,
    ReplicaRow,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotSegment,
    SnapshotState,
    WriteOp,
)
from raftmq.node.replica.log import Extents
from raftmq.node.replica.stored_state import StateDigest
from raftmq.node.replica.tiers.stored_segment import IncomingSegment

STEPS_PER_CALL = 32
"""The number of slices of ``StateMachine.finish_loading`` in one step of the event loop."""


class IncomingSnapshot[Machine: StateMachine]:
    """A snapshot that is being received and written to disk as a new copy of the replica's data, with the id
    ``generation``. It can be passed to ``Replica.install`` once ``is_whole`` is true."""

    def __init__(self, generation: Generation, head: SnapshotHead, create_machine: Callable[[], Machine]) -> None:
        """Prepare to receive a snapshot.

        `head` must begin with the sender's first entry. `create_machine` returns an empty state machine for the
        snapshot's state. Raises CorruptEntry.
        """
        if head.first_index != head.raft_start:
            raise CorruptEntry(
                f"the snapshot resumes at entry {head.first_index}, but this node does not have its earlier entries"
            )
        self._segment = IncomingSegment(head.base) if head.base else None
        self.generation = generation
        self.extents = Extents()
        self.is_whole = False
        self._log_start_index = head.raft_start
        self._anchor = head.anchor
        self._last_entry: LogEntry | None = None
        self._last_membership_entry: LogEntry | None = None
        self._term_start_indexes: list[tuple[Term, LogIndex]] = []
        self._head = head
        self._create_machine = create_machine
        self._begin_state()

    def _begin_state(self) -> None:
        self.machine = self._create_machine()
        self._digest = StateDigest()
        self._written: set[StateKind] = set()
        self._finishing: Iterator[None] | None = None

    @property
    def meta(self) -> SnapshotMeta:
        return self._head.meta

    @property
    def end(self) -> LogEntry:
        """The last log entry received for the snapshot."""
        assert self._last_entry is not None
        return self._last_entry

    @property
    def next_index(self) -> LogIndex:
        """The index of the first missing entry."""
        return self._log_start_index if self._last_entry is None else LogIndex(self._last_entry.index + 1)

    @property
    def segment(self) -> SegmentSummary | None:
        """The summary of the snapshot's compacted segment, or None if the log was never compacted."""
        return None if self._segment is None else self._segment.row

    def is_resumed_by(self, head: SnapshotHead) -> bool:
        """Return whether the stream that begins with `head` resumes this snapshot where it was interrupted.

        An interrupted segment is restarted. Also, the state at the end of a stream knows aborted transactions only as
        far back as its source's log goes. If that log is compacted further than the one received so far, some are
        missing, and their records would be mistaken for committed ones.
        """
        if self._last_entry is None and (self._segment or head.base):
            return False
        if head.base and head.raft_start > self._log_start_index:
            return False
        return head.first_index == self.next_index <= head.meta.index + 1

    def accept_part(self, part: SnapshotPart) -> list[WriteOp]:
        """Verify `part` and return its writes. Raises CorruptEntry if it is invalid.

        The end of a large state must be passed repeatedly, until ``is_whole``. Each call builds part of its indexes.
        """
        assert not self.is_whole
        match part:
            case SnapshotHead():
                assert part is self._head or self.is_resumed_by(part)
                self._head, written = part, sorted(self._written)
                self._begin_state()
                return [DropState(self.generation, kind, b"", None) for kind in written]
            case SnapshotSegment(records):
                if self._segment is None or self._last_entry is not None:
                    raise CorruptEntry(
                        "a snapshot's compacted records are not declared in its header, or follow its log entries"
                    )
                return [PutCompacted(self.generation, self._segment.take(records))] if records else []
            case SnapshotEntries(entries):
                if self._segment is not None and self._last_entry is None:
                    self._segment.finish()
                for entry in entries:
                    self._append(entry)
                return [PutEntries(self.generation, entries)] if entries else []
            case SnapshotState(rows):
                if self._finishing is not None:
                    raise CorruptEntry("a part of a snapshot's state follows its end")
                self._digest.add(rows)
                with _as_corrupt_entry():
                    self.machine.load(rows)
                self._written.update(kind for kind, _, _ in rows)
                return [PutState(self.generation, kind, key, value) for kind, key, value in rows]
            case SnapshotEnd(expected):
                self._finish(expected)
        return []

    def accept_end_part(self, end: SnapshotEnd) -> None:
        """Complete the snapshot at once. Raises CorruptEntry."""
        while not self.is_whole:
            self.accept_part(end)

    def row(self, old: ReplicaRow) -> ReplicaRow:
        """Return the replica metadata that replaces `old` after the install. The term, the vote and the ``suspect``
        flag (the replica may have lost data) are kept.
        """
        return ReplicaRow(
            group=old.group,
            generation=self.generation,
            hard_state=old.hard_state,
            memberships=((self._last_membership_index, self.meta.membership),),
            commit_index=self.meta.index,
            raft_start=self._log_start_index,
            anchor=self._anchor,
            log_start_offset=self.machine.log_start_offset,
            suspect=old.suspect,
            damaged=old.damaged,
            kind=old.kind,
        )

    def segment_summary_ops(self) -> list[WriteOp]:
        """Return the write for the summary of the compacted segment, if there is one. It goes in the same batch as the
        replica's metadata."""
        return [] if self._segment is None else [PutCompacted(self.generation, (self._segment.finish(),))]

    def log_terms(self) -> LogTerms:
        """Return the terms of the snapshot's log, for the Raft core."""
        return LogTerms(self._log_start_index, self._anchor.term, self.meta.index, self._term_start_indexes)

    @property
    def _last_membership_index(self) -> LogIndex:
        """The index of the snapshot's last membership entry, or the index before its log start if it has none."""
        return (
            LogIndex(self._log_start_index - 1)
            if self._last_membership_entry is None
            else self._last_membership_entry.index
        )

    def _append(self, entry: LogEntry) -> None:
        chain = self._anchor.chain
        offset = self._anchor.offset
        term = self._anchor.term
        if self._last_entry is not None:
            chain = self._last_entry.chain
            offset = self._last_entry.next_offset
            term = self._last_entry.term
        if entry.index != self.next_index or entry.index > self.meta.index:
            raise CorruptEntry(
                f"expected snapshot entries {self.next_index} to {self.meta.index}, but got entry {entry.index}"
            )
        if not is_chain_hash_valid(chain, entry) or entry.base_offset != offset or entry.term < term:
            raise CorruptEntry(f"entry {entry.index} does not follow from the snapshot's previous log entry")
        if not self._term_start_indexes or self._term_start_indexes[-1][0] != entry.term:
            self._term_start_indexes.append((entry.term, entry.index))
        if entry.kind is EntryKind.MEMBERSHIP:
            self._last_membership_entry = entry
        elif entry.is_placeholder:
            self._last_membership_entry = None  # it may stand for a later configuration
        self.extents.add(entry)
        self._last_entry = entry

    def _finish(self, expected: bytes) -> None:
        meta = self.meta
        end = self._last_entry
        if end is None or (end.index, end.term, end.chain) != (meta.index, meta.term, self._head.chain):
            raise CorruptEntry(f"the snapshot's log does not end with entry {meta.index} of term {meta.term}")
        configured = self._last_membership_entry
        if configured is not None and decode_membership(configured.inline) != meta.membership:
            raise CorruptEntry(f"the snapshot's Raft configuration differs from the one in entry {configured.index}")
        if self._digest.value != expected:
            raise CorruptEntry("the snapshot's state fails its checksum")
        self._finishing = self._finishing or self.machine.finish_loading()
        with _as_corrupt_entry():
            if len(list(islice(self._finishing, STEPS_PER_CALL))) == STEPS_PER_CALL:
                return
        state = (self.machine.applied_index, self.machine.next_offset)
        if state != (meta.index, end.next_offset) or not self._covers_log_start():
            raise CorruptEntry(
                f"the snapshot's state at (index, offset) {state} does not match its log, which ends "
                f"at entry {meta.index}"
            )
        self.is_whole = not self._add_offloaded_extents()

    def _add_offloaded_extents(self) -> bool:
        """Extend the extents by a part of the manifest, and return whether one was missing."""
        machine = self.machine
        manifest = machine.offloaded_manifest
        return manifest is not None and self.extents.prepend_evicted_segments(
            manifest, self._log_start_index, machine.log_start_offset
        )

    def _covers_log_start(self) -> bool:
        """Return whether the snapshot's log, compacted segment and remote segments hold every record from its state
        machine's log start offset on.

        This needs checking because the state may come from a replica that is behind the one that sent the compacted
        segment.
        """
        machine = self.machine
        segment = self.segment
        if segment is None:
            if (manifest := machine.offloaded_manifest) is not None:
                return manifest.covers_until(machine.log_start_offset, self._anchor.offset)
            return machine.log_start_offset >= self._anchor.offset
        target = machine.compaction_target
        return (
            target is not None
            and self._anchor.offset <= segment.before <= max(target.before, machine.log_start_offset)
            and segment.deletions_before <= target.deletions_before
            and segment.log_start <= machine.log_start_offset
        )


@contextmanager
def _as_corrupt_entry() -> Iterator[None]:
    try:
        yield
    except CorruptState as error:
        raise CorruptEntry(f"the snapshot's state cannot be read: {error}") from error
