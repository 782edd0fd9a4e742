"""Detects at start-up that a disk has lost synced writes, and flags its replicas as possibly missing data (``suspect``)
so that they do not vote until they have caught up. The RocksDB store and the in-memory store both use it.

An open that finds a loss takes these steps, and a crash at any point is safe:

1. The decision is made before anything is written, from the marker and the database as found.
2. One atomic batch marks every replica's row suspect, raises its term above every term in which this disk can have
   voted, clears its vote, raises the boot count, and remembers the loss in the identity row. A crash before it is
   durable leaves the database as found (or lets the whole batch survive): the next open starts over.
3. The batch is synced. A crash now, before the marker is rewritten: the next open compares the database, which has
   grown by the batch, with the old marker. If it is still below, it is judged suspect once more and the terms rise
   again, which harms nothing. If it is not, no new suspicion is raised, and none is needed: the rows in the database
   are already marked suspect.
4. Only then is the marker rewritten, with the lower sequence. Before step 3 that would have hidden the loss.

Rows stay suspect until the replica's owner writes ``suspect=False``; the loss in the identity row stays.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, GroupId, Term
from raftmq.core.raft.types import HardState
from raftmq.node.io_interfaces import LostWritesRecord, ReplicaRow
from raftmq.node.storage.keys import GENERATION_MAX
from raftmq.node.storage.row_codec import DiskIdentity
from raftmq.node.storage.sync_checkpoint import SyncCheckpointRecord

UNKNOWN_GROUP = GroupId(GENERATION_MAX)
"""Means that any group may have been lost, because the sync checkpoint that bounds the group ids is lost too."""


def detect_loss(mark: SyncCheckpointRecord, boot_count: BootCount, sequence: int) -> str | None:
    """Compare the database's `boot_count` and write `sequence` number with the sync checkpoint `mark`. Return a message
    if synced writes were lost, and otherwise None."""
    if mark.boot_count > boot_count:
        return f"the sync checkpoint was written in boot {mark.boot_count}, but the database is at boot {boot_count}"
    if mark.sequence > sequence:
        return f"the sync checkpoint records {mark.sequence} synced writes, but the database holds {sequence}"
    return None


@frozen
class LostWriteChanges:
    """The changes that record that a disk has lost synced writes. They must be written in one batch, before anything
    else."""

    rows: tuple[ReplicaRow, ...]
    lost: LostWritesRecord


def mark_suspect(
    rows: Sequence[ReplicaRow],
    mark: SyncCheckpointRecord | None,
    before: LostWritesRecord | None,
    known_term: Term = Term(0),
) -> LostWriteChanges:
    """Return the replicas' metadata flagged as possibly missing data (``suspect``), and the record that synced writes
    were lost.

    `mark` is None if the marker is missing, damaged or knows nothing of this loss. `before` is an earlier loss, and
    `known_term` is a term that other nodes report this disk may have reached.
    """
    terms = [known_term, *(row.hard_state.term for row in rows)]
    groups = [row.group for row in rows]
    if before is not None:
        terms.append(before.term)
        groups.append(before.group)
    if mark is None:
        groups.append(UNKNOWN_GROUP)
    else:
        terms.append(mark.term)
        if mark.last_group is not None:
            groups.append(mark.last_group)
    term = Term(max(terms, default=0) + 1)
    raised = tuple(replace(row, hard_state=HardState(term), suspect=True) for row in rows)
    return LostWriteChanges(raised, LostWritesRecord(max(groups, default=GroupId(0)), term))


def next_boot_count(mark: SyncCheckpointRecord | None, boot_count: BootCount) -> BootCount:
    """Return the boot count for this start of the node. The value was never used before, even if the database has lost
    the record of earlier starts."""
    return BootCount(max(boot_count, mark.boot_count if mark else 0) + 1)


def first_mark(
    disk: DiskIdentity, mark: SyncCheckpointRecord | None, rows: Sequence[ReplicaRow], sequence: int
) -> SyncCheckpointRecord:
    """Return the first record for the sync checkpoint file after a start. Write it only after the database writes made
    during the start are synced.
    """
    terms = [row.hard_state.term for row in rows]
    groups = [row.group + 1 for row in rows]
    if mark is not None:
        terms.append(mark.term)
        groups.append(mark.groups)
    if disk.lost is not None:
        terms.append(disk.lost.term)
    return SyncCheckpointRecord(disk.boot_count, sequence, max(terms, default=Term(0)), max(groups, default=0))
