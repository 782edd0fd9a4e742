"""Settlements in the same entry as a batch: both take effect, or the entry is a poison entry."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.command_codec import append_settlements, command_to_proto
from raftmq.core.partition.queues.commands import QueueCommand, Resume, Settle, Settled, SettleKind, Status
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.records.batch import VERDICTS_VERSION, parse_stored_header_into
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.internal.v1 import queues_pb2
from raftmq.v1 import types_pb2
from tests.core.partition.queues.build import GROUP, SECRET, Partition


def ack(*offsets: int, lease: int = 1, secret: bytes = SECRET) -> Settle:
    return Settle(GROUP, LeaseId(lease), secret, SettleKind.ACK, offsets)


def entry(partition: Partition, *settles: Settle, elapsed: int = 0, **batch: Any) -> LogEntry:
    """Return an entry with a batch of two records and the settlements."""
    plain = partition.log.data(2, **batch)
    partition.log.take_back(plain, 0)
    inline = append_settlements(plain.inline, settles)
    return partition.log.data(2, inline=inline, version=VERDICTS_VERSION, elapsed=elapsed, **batch)


def test_log_entry_with_records_and_acks_appends_the_records_and_applies_the_acks() -> None:
    partition = Partition(QueueSettings(lease_ms=100), 4)
    partition.grant(3)
    both = entry(partition, ack(0), ack(2), producer=(5, 0, 0))
    assert partition.machine.apply(both) == (Settled((Status.OK,)), Settled((Status.OK,)))
    assert (both.base_offset, partition.machine.next_offset) == (4, 6)
    assert partition.group.leases.outstanding == 1
    assert len(partition.machine.producers) == 1
    partition.restart()
    assert partition.ack(LeaseId(1), 0) == (Status.DUPLICATE,)


@pytest.mark.parametrize(
    "settles",
    [
        (ack(3),),
        (ack(0, 0),),
        (ack(0), ack(0)),
        (ack(0, lease=2),),
        (ack(0, secret=bytes(16)),),
        (ack(1),),
    ],
)
def test_applying_a_batch_with_an_invalid_ack_raises_and_leaves_the_partition_unchanged(
    settles: tuple[Settle, ...],
) -> None:
    partition = Partition(QueueSettings(lease_ms=100), 4)
    partition.grant(3)
    partition.ack(LeaseId(1), 1)
    assert partition.machine.queues.settlement_problem(settles, 0)
    before = partition.machine.all_rows()
    with pytest.raises(PoisonEntry, match="holds an invalid acknowledgement or rejection"):
        partition.machine.apply(entry(partition, *settles, producer=(5, 0, 0)))
    assert partition.machine.all_rows() == before


def test_applying_a_batch_with_an_ack_on_a_just_expired_lease_raises_and_changes_nothing() -> None:
    partition = Partition(QueueSettings(lease_ms=100), 4)
    partition.grant(3)
    assert not partition.machine.queues.settlement_problem((ack(0),), 99)
    assert partition.machine.queues.settlement_problem((ack(0),), 100)
    before = partition.machine.all_rows()
    with pytest.raises(PoisonEntry):
        partition.machine.apply(entry(partition, ack(0), elapsed=100))
    assert partition.machine.all_rows() == before


@pytest.mark.parametrize(
    "appended",
    [
        b"",
        queues_pb2.BatchVerdicts(command=b"\xff").SerializeToString(),
        queues_pb2.BatchVerdicts(
            command=command_to_proto(QueueCommand((Resume(GROUP),))).SerializeToString()
        ).SerializeToString(),
    ],
)
def test_applying_a_batch_with_malformed_embedded_acks_raises_an_error(appended: bytes) -> None:
    partition = Partition(QueueSettings(), 4)
    plain = partition.log.data(2)
    partition.log.take_back(plain, 0)
    with pytest.raises(PoisonEntry):
        partition.machine.apply(partition.log.data(2, inline=plain.inline + appended, version=VERDICTS_VERSION))


def test_acks_embedded_in_a_batch_header_are_hidden_from_consumers_and_cannot_be_forged() -> None:
    partition = Partition(QueueSettings(lease_ms=100), 4)
    granted = partition.grant(3)
    forged = append_settlements(partition.log.data(2).inline, [ack(*granted.offsets)])
    seen = types_pb2.BatchHeader()
    plain = types_pb2.BatchHeader()
    parse_stored_header_into(append_settlements(forged, [ack(0)]), into=seen)
    parse_stored_header_into(forged, into=plain)
    assert seen == plain
    assert b"\xa2\x06" not in seen.SerializeToString()
    # Of two, the leader's counts: it comes last.
    partition = Partition(QueueSettings(lease_ms=100), 4)
    partition.grant(3)
    inline = append_settlements(forged, [ack(0)])
    partition.machine.apply(partition.log.data(2, inline=inline, version=VERDICTS_VERSION))
    assert partition.group.leases.outstanding == 2
    partition.machine.apply(partition.log.data(2, inline=forged))
    assert partition.group.leases.outstanding == 2
