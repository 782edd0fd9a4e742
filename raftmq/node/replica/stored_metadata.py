"""Pure functions that compute a replica's new stored metadata (``ReplicaRow``), and the writes that go with it, from
the old metadata."""

from __future__ import annotations

from dataclasses import replace

from raftmq.common.ids import Generation, GroupId, LogIndex, Offset, Term
from raftmq.core.raft.messages import Ready
from raftmq.core.raft.types import HardState, Membership
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import StateMachine, TopicKind
from raftmq.node.io_interfaces import (
    DropReplica,
    LogAnchor,
    LostWritesRecord,
    PutReplica,
    ReplicaRow,
    TrimBefore,
    TrimPoint,
    WriteOp,
)
from raftmq.node.replica.snapshots.install import IncomingSnapshot


def next_generation(rows: list[ReplicaRow]) -> Generation:
    """Return an unused generation, the id under which one copy of a replica's data is stored on this disk."""
    return Generation(max((max(row.generation, row.installing or 0, row.damaged or 0) for row in rows), default=0) + 1)


def fresh_row(
    group: GroupId,
    generation: Generation,
    membership: Membership,
    lost: LostWritesRecord | None = None,
    departed: Term | None = None,
    kind: TopicKind = TopicKind.RECORDS,
) -> ReplicaRow:
    """Return the stored metadata of a new replica with the Raft group's initial configuration.

    ``lost`` describes what this disk is known to have lost. A replica of the group may have existed and voted, so the
    new one is then suspect, in a term above any that the old one can have voted in. ``departed`` is the term of an
    earlier replica that was removed (see ``ReplicaTombstones``).
    """
    terms = [lost.term] if lost is not None and group <= lost.group else []
    if departed is not None:
        terms.append(departed)
    hard_state = HardState(max(terms, default=Term(0)))
    return ReplicaRow(group, generation, hard_state, ((LogIndex(0), membership),), suspect=bool(terms), kind=kind)


def rebuilt_row(row: ReplicaRow, generation: Generation) -> tuple[ReplicaRow, list[WriteOp]]:
    """Return the metadata and the writes for an empty replica that replaces a damaged one. Its data is stored under the
    new id `generation`, and the damaged data of `row` is kept beside it.

    The replica may have lost entries that it acknowledged, so it is suspect, in a term above every one in which it can
    have voted. No leader that relies on what it once held can continue, and only one that was elected without it can
    clear its suspect state.

    It starts with the newest configuration that is known to be committed. A later one may have been overwritten, and
    then no log entry would correct it.
    """
    _, membership = row.memberships[0]
    whole, ops = abandoned_install_row(row)
    if whole.damaged is not None:
        ops.append(DropReplica(row.group, row.generation))  # a copy that was not complete yet
    new = ReplicaRow(
        row.group, generation, HardState(Term(row.hard_state.term + 1)), ((LogIndex(0), membership),), suspect=True,
        damaged=row.generation if whole.damaged is None else whole.damaged, kind=row.kind,
    )  # fmt: skip
    return new, [*ops, PutReplica(new)]


def row_after_ready(row: ReplicaRow, ready: Ready, commit: LogIndex) -> ReplicaRow:
    """Return the replica's metadata with the hard state, configurations and ``suspect`` flag (it may have lost data)
    from the Raft core's output `ready`, or `row` itself if nothing changes. It keeps the newest configuration at or
    below `commit`, and all later ones.
    """
    memberships = list(row.memberships)
    if ready.truncate_from is not None:
        memberships = [pair for pair in memberships if pair[0] < ready.truncate_from]
    memberships += [(entry.index, entry.membership) for entry in ready.entries if entry.membership is not None]
    settled = [pair for pair in memberships if pair[0] <= commit]
    hard_state = ready.hard_state if ready.hard_state is not None else row.hard_state
    kept_memberships = tuple(settled[-1:] + memberships[len(settled) :])
    damaged = row.damaged if ready.suspect else None
    if (hard_state, kept_memberships, ready.suspect, damaged) == (
        row.hard_state,
        row.memberships,
        row.suspect,
        row.damaged,
    ):
        return row
    return replace(row, hard_state=hard_state, memberships=kept_memberships, suspect=ready.suspect, damaged=damaged)


def trimmed_row(row: ReplicaRow, last: LogEntry, log_start: Offset) -> tuple[ReplicaRow, list[WriteOp]]:
    """Return the replica's new metadata and the writes that remove the entries up to `last`. Records are readable from
    `log_start` on."""
    start = LogIndex(last.index + 1)
    anchor = LogAnchor.after(last)
    new = replace(row, raft_start=start, anchor=anchor, log_start_offset=log_start)
    trim = TrimBefore(
        row.generation,
        TrimPoint(row.raft_start, row.anchor.offset, row.anchor.wall_ms),
        TrimPoint(start, anchor.offset, anchor.wall_ms),
    )
    return new, [PutReplica(new), trim]


def drop_damaged_data_ops(old: ReplicaRow, new: ReplicaRow) -> list[WriteOp]:
    """Return the writes that delete a replica's damaged data once it is no longer needed."""
    return [] if old.damaged in (None, new.damaged) else [DropReplica(old.group, old.damaged)]


def installing_row(row: ReplicaRow, generation: Generation) -> tuple[ReplicaRow, list[WriteOp]]:
    """Return the replica's new metadata and the writes that record that a snapshot is being stored under the id
    `generation`. They must precede the snapshot's data."""
    assert row.installing is None
    new = replace(row, installing=generation)
    return new, [PutReplica(new)]


def abandoned_install_row(row: ReplicaRow) -> tuple[ReplicaRow, list[WriteOp]]:
    """Return the replica's new metadata and the writes that abandon a partly written snapshot, if there is one."""
    if row.installing is None:
        return row, []
    new = replace(row, installing=None)
    return new, [DropReplica(row.group, row.installing), PutReplica(new)]


def installed_row(row: ReplicaRow, snapshot: IncomingSnapshot[StateMachine]) -> tuple[ReplicaRow, list[WriteOp]]:
    """Return the replica's new metadata and the single batch of writes that replaces its data with `snapshot`."""
    new = snapshot.row(row)
    return new, [*snapshot.segment_summary_ops(), PutReplica(new), DropReplica(row.group, row.generation)]
