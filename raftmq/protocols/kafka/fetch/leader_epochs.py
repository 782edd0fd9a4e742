"""Lets consumers detect that records which they have read are gone (KIP-320).

A leader epoch is a Raft term. Consumers read only committed records, so no election truncates what they have read. Only
a forced recovery can, and it begins a new era of terms. Epochs are therefore compared by their eras. Comparing terms
would report truncations that never happened, because compacted records are served with a later term than their own.
"""

from __future__ import annotations

from raftmq.common.ids import Offset, Term
from raftmq.core.raft.forced_reconfiguration import recovery_era
from raftmq.core.records.kafka_batch import EPOCH_MAX
from raftmq.protocols.kafka.fetch.timestamp_search import Read


def precedes_recovery(leader_epoch: int, term: int) -> bool:
    """Return whether a forced recovery lies between a client's `leader_epoch`, which is -1 if unknown, and `term`."""
    return leader_epoch >= 0 and recovery_era(Term(leader_epoch)) < recovery_era(Term(min(term, EPOCH_MAX)))


async def find_end_of_era(read: Read, low: Offset, high: Offset, leader_epoch: int) -> Offset:
    """Return the offset in [`low`, `high`] from which all records were appended after the era of `leader_epoch`."""
    while low < high:
        middle = Offset((low + high) // 2)
        batch = next(iter(await read(middle, 1)), None)
        if batch is None:
            high = middle
        elif precedes_recovery(leader_epoch, batch.term):
            high = min(middle, batch.base_offset)
        else:
            low = batch.next_offset
    return low
