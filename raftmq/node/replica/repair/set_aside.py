"""Reads the copy of a replica's data that a rebuild has set aside (``ReplicaRow.damaged``)."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress
from dataclasses import replace
from functools import partial

from raftmq.common.ids import Generation, LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_LOST, LogEntry
from raftmq.core.records.raft_membership_codec import decode_membership
from raftmq.core.records.state_machine import StateMachine
from raftmq.node.io_interfaces import LogAnchor, ReplicaRow, StorageError, Store
from raftmq.node.replica.state_loading import CreateMachine, load_machine
from raftmq.node.replica.tiers.stored_segment import read_segment_summary


def committed_end_offset(
    create_machine: CreateMachine[StateMachine], store: Store, row: ReplicaRow, generation: Generation
) -> Offset | None:
    """Return the offset up to which a damaged copy had committed records, or None if that cannot be read now."""
    with suppress(StorageError):
        return load_machine(create_machine, replace(row, generation=generation), store).next_offset
    return None


def set_aside_row(create_machine: CreateMachine[StateMachine], store: Store, row: ReplicaRow) -> ReplicaRow | None:
    """Return `row` as it would be with the data that was set aside, or None if the start of its log is missing. This
    reads all headers, and raises StorageError.

    The rebuild has overwritten what the row said about the start of the log. If the log was trimmed, the chain hash
    before its first entry is therefore unknown. So is the term, if that entry is the no-op with which a term begins. A
    wrong one only makes another replica ask for a snapshot.
    """
    assert row.damaged is not None
    kept = replace(row, generation=row.damaged, damaged=None)
    machine = load_machine(create_machine, kept, store)
    anchor = LogAnchor()
    header = partial(_try_read_header, store, kept.generation)
    first = header(bisect_left(range(machine.applied_index), True, lo=1, key=lambda index: bool(header(index))))
    if first is None or (first.index > machine.raft_start and read_segment_summary(store, kept.generation) is None):
        return None
    if first.index > 1:
        term = first.term - (first.kind is EntryKind.NOOP)
        anchor = LogAnchor(Term(term), CHAIN_LOST, first.base_offset, first.log_tick, first.wall_ms)
    memberships = [(LogIndex(0), row.memberships[0][1])]
    for entry in store.scan_headers(kept.generation, first.index):
        if entry.kind is EntryKind.MEMBERSHIP:
            memberships = memberships if entry.index > machine.applied_index else []
            memberships.append((entry.index, decode_membership(entry.inline)))
    return replace(
        kept,
        memberships=tuple(memberships),
        commit_index=machine.applied_index,
        raft_start=first.index,
        anchor=anchor,
        log_start_offset=machine.log_start_offset,
    )


def _try_read_header(store: Store, generation: Generation, index: int) -> LogEntry | None:
    with suppress(StorageError):
        return next(store.scan_headers(generation, LogIndex(index)), None)
    return None
