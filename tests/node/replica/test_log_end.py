"""Sealing gives each new log entry its offset, timestamps and chain hash."""

import pytest

from raftmq.common.ids import LogIndex, NodeId, ReplicaId, StoreId, Term, Tick
from raftmq.core.raft.types import Entry, EntryKind, Membership
from raftmq.core.records.log_entry import CorruptEntry, is_chain_hash_valid
from raftmq.node.io_interfaces import LogAnchor
from raftmq.node.replica.log import LogEnd, Proposal
from tests.node.storage.build import sealed

VOTERS = Membership(frozenset({ReplicaId(NodeId(1), StoreId(11))}))


def leading() -> LogEnd:
    end = LogEnd(LogAnchor(), None)
    end.start_term(Tick(100), 1_000)
    return end


def entry(index: int, kind: EntryKind, payload: object = None) -> Entry:
    membership = VOTERS if kind is EntryKind.MEMBERSHIP else None
    return Entry(LogIndex(index), Term(1), kind, payload, membership=membership)


def test_noop_and_membership_entries_keep_log_timestamps_monotonic() -> None:
    end = leading()
    first = Proposal(1, 1, b"", b"a", stamp=end.stamp(Tick(110), 1_010))
    second = Proposal(1, 1, b"", b"b", stamp=end.stamp(Tick(120), 1_020))
    sealed = [
        end.seal(entry(1, EntryKind.NOOP)),
        end.seal(entry(2, EntryKind.MEMBERSHIP)),
        end.seal(entry(3, EntryKind.DATA, first)),
        end.seal(entry(4, EntryKind.MEMBERSHIP)),
        end.seal(entry(5, EntryKind.DATA, second)),
    ]
    stamps = [(each.log_tick, each.wall_ms) for each in sealed]
    assert stamps == sorted(stamps) == [(0, 0), (0, 0), (10, 1_010), (10, 1_010), (20, 1_020)]


def test_raft_noop_entry_gets_zero_offset_and_timestamps_if_its_leader_was_deposed_immediately() -> None:
    """A replica that is elected and deposed in one round never starts its clock, but the entry is still in its log."""
    sealed = LogEnd(LogAnchor(), None).seal(entry(1, EntryKind.NOOP))
    assert (sealed.base_offset, sealed.log_tick, sealed.wall_ms) == (0, 0, 0)


def test_leader_assigns_offsets_to_new_log_entries_and_chains_their_hashes() -> None:
    end = leading()
    stamp = end.stamp(Tick(100), 1_000)
    noop = end.seal(entry(1, EntryKind.NOOP))
    data = end.seal(entry(2, EntryKind.DATA, Proposal(1, 3, b"h", b"abc", stamp=stamp)))
    assert (noop.base_offset, data.base_offset, end.offset) == (0, 0, 3)
    assert is_chain_hash_valid(noop.chain, data)
    assert end.chain == data.chain


def test_replicated_entry_must_continue_the_local_hash_chain() -> None:
    end = LogEnd(LogAnchor(), None)
    outsider = sealed(previous_chain=b"elsewher", kind=EntryKind.NOOP, count=0)
    with pytest.raises(CorruptEntry, match="does not continue this replica's log"):
        end.seal(entry(1, EntryKind.NOOP, outsider))


def test_truncation_resets_the_log_end_offset_and_chain_hash() -> None:
    end = leading()
    kept = end.seal(entry(1, EntryKind.DATA, Proposal(1, 2, b"", b"a", stamp=end.stamp(Tick(100), 1_000))))
    end.seal(entry(2, EntryKind.DATA, Proposal(1, 5, b"", b"b", stamp=end.stamp(Tick(101), 1_001))))
    end.truncate(kept)
    assert (end.offset, end.chain) == (2, kept.chain)
    end.truncate(None)
    assert end.offset == 0
