"""Operations that were in progress during a backup are ended in its log before the new cluster starts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.ids import LogIndex, Offset, PartitionId, ProducerId, Term
from raftmq.core.consumer_groups.commands import Commit
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import CHAIN_START, LogEntry, build_entry
from raftmq.core.transactions.commands import VERSION, Changes, End, Enlist, TakeOverId, encode
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import State
from raftmq.node.backup.restore_log_fixups import (
    LogAppender,
    adapt_consumer_groups,
    adapt_log_to_new_cluster,
    promote_if_topic_writable,
)
from tests.core.consumer_groups.build import Log, joining, key
from tests.support.metadata.balance_plan import cluster, topic
from tests.support.partition.transactions import SHOP, TILL, Partition, numbered


def sealed(entry: LogEntry) -> LogEntry:
    """Return the entry with valid checksums, as in a real log."""
    return build_entry(
        previous_chain=CHAIN_START, index=entry.index, term=entry.term, kind=entry.kind, version=entry.version,
        base_offset=entry.base_offset, count=entry.count, log_tick=entry.log_tick, wall_ms=entry.wall_ms,
        inline=entry.inline, payload=entry.payload,
    )  # fmt: skip


def test_restore_aborts_the_open_transactions_of_a_partition() -> None:
    partition = Partition()
    partition.put(numbered(SHOP, 3, 0))
    partition.end(SHOP, 4, commit=True)
    partition.put(numbered(SHOP, 4, 0))
    last = partition.put(numbered(TILL, 0, 0))
    machine = partition.machine
    log = LogAppender(sealed(last))
    adapt_log_to_new_cluster(log, machine, {})
    for entry in log.added:
        machine.apply(entry)
    assert machine.last_stable_offset == machine.next_offset == 6
    assert {(one.producer_id, one.first_offset) for one in machine.transactions} == {(SHOP, 2), (TILL, 3)}
    again = LogAppender(log.end)
    adapt_log_to_new_cluster(again, machine, {})
    assert not again.added


@pytest.mark.parametrize("source", ["", "another cluster"])
def test_restore_makes_a_mirror_partition_writable_if_its_topic_was_promoted_mid_backup(source: str) -> None:
    partition = Partition()
    partition.put(numbered(SHOP, 3, 0))
    log = LogAppender(sealed(partition.put(numbered(SHOP, 3, 1))))
    machine = partition.machine
    machine.mirror = machine.mirror.as_demoted(2, machine.next_offset)
    orders = topic(cluster(""), "orders", (1,)).topics["orders"]
    promote_if_topic_writable(log, machine, replace(orders, mirror_source=source, mirror_epoch=2))
    for entry in log.added:
        machine.apply(entry)
    assert machine.mirror.is_demoted == bool(source)


def test_restore_fences_transactional_producers_and_aborts_open_transactions() -> None:
    machine = TransactionsMachine()
    bills = TopicPartition(1, PartitionId(0))
    changes = (
        ("open", TakeOverId(60_000, SHOP)),
        ("open", Enlist(SHOP, 0, (bills,))),
        ("committed", TakeOverId(60_000, TILL)),
        ("committed", Enlist(TILL, 0, (bills,))),
        ("committed", End(TILL, 0, True, ProducerId(9))),
    )
    first = build_entry(
        previous_chain=CHAIN_START, index=LogIndex(1), term=Term(1), kind=EntryKind.COMMAND, version=VERSION,
        base_offset=Offset(0), count=0, log_tick=5, wall_ms=5, inline=encode(Changes(changes)),
    )  # fmt: skip
    machine.apply(first)
    continued = LogAppender(first)
    adapt_log_to_new_cluster(continued, machine, {})
    for entry in continued.added:
        machine.apply(entry)
    states = {name: (known.state, known.epoch) for name, known in machine.transactions.items()}
    assert states == {"open": (State.ABORTING, 1), "committed": (State.COMMITTING, 1)}


def test_restore_empties_consumer_groups_and_clamps_offsets_to_the_log_end() -> None:
    log = Log()
    log.do(joining("one"))
    log.do(Commit("one", 1, ((key(0), Position(10)), (key(1), Position(3, "kept")))))
    log.do(Commit("one", 1, ((key(1), Position(9)),), producer_id=ProducerId(1001), producer_epoch=4))
    (changes,) = adapt_consumer_groups(log.machine, {key(0): Offset(7), key(1): Offset(7)})
    for name, change in changes.changes:
        log.do(change, group=name)
    assert not log.group.members
    assert not log.group.pending, "the backup may lack the end of this transaction"
    assert {where: offset.position for where, offset in log.group.offsets.items()} == {
        key(0): Position(7), key(1): Position(3, "kept"),
    }  # fmt: skip
    assert list(adapt_consumer_groups(log.machine, {key(0): Offset(7)})) == []
