"""Placeholders, which take the place of log entries that no replica has any more.

A log has no holes, so it cannot be copied, compacted or backed up past a lost entry. A placeholder has that entry's
index and term. It covers the entry's offsets with a gap batch, which readers skip, or it is a no-op if there were none.

Every state machine rejects a placeholder. So one replaces only entries that are already part of the stored state, and
reaches other replicas and backups only in a snapshot, together with that state. It has no place in the hash chain
(``log_entry.CHAIN_LOST``).
"""

from __future__ import annotations

from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import MIRRORED_VERSION, gap_batch
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry, without_chain_hash

LOST_ID = "lost"
"""The message id in the header of a placeholder's batch. No other gap batch has a message id."""


def placeholder(index: int, term: Term, offsets: range, log_tick: int, wall_ms: int) -> LogEntry:
    """Return the placeholder for an entry that held `offsets`, of which there may be 0 to ``GAP_MAX``."""
    kind = EntryKind.NOOP
    version = 1
    inline = b""
    payload = b""
    if offsets:
        gap = gap_batch(len(offsets))
        gap.header.message_id = LOST_ID
        kind = EntryKind.DATA
        version = MIRRORED_VERSION
        inline = gap.header.SerializeToString()
        payload = gap.records
    sealed = build_entry(
        previous_chain=CHAIN_START,
        index=LogIndex(index),
        term=term,
        kind=kind,
        version=version,
        base_offset=Offset(offsets.start),
        count=len(offsets),
        log_tick=log_tick,
        wall_ms=wall_ms,
        inline=inline,
        payload=payload,
    )
    return without_chain_hash(sealed)
