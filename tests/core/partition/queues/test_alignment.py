"""Alignment keeps the invariants of a queue group, and its indexes match those that a restart would build."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import Offset
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import (
    AlignWithMirrorSource,
    Configure,
    CopiedDeadLetter,
    DeliveryOptions,
    Enqueue,
    QueueCommand,
    ReopenedRecord,
    Seek,
)
from raftmq.core.partition.queues.settings import DUE_RULES, Ordering, QueueSettings
from raftmq.core.records.state_machine import PoisonEntry
from tests.core.partition.queues.build import GROUP, Partition

pytestmark = pytest.mark.extended

RECORDS = 300


def started(settings: QueueSettings, records: int) -> Partition:
    partition = Partition(records=records)
    partition.ask(Configure(GROUP, settings, Offset(0)))
    return partition


def bits(offsets: list[int]) -> int:
    return sum(1 << offset for offset in offsets)


@pytest.mark.parametrize("seed", range(12))
def test_mirror_queue_copies_each_records_acked_dead_lettered_or_ready_status_from_its_source(seed: int) -> None:
    rng = Random(seed)
    ordering = Ordering.KEY if seed % 2 else Ordering.NONE
    settings = QueueSettings(ordering=ordering, is_fair=seed % 3 == 0, parks_expired=seed % 4 < 2, rules=DUE_RULES)
    partition = started(settings, RECORDS)
    times = [0, 0, 0, *(partition.now.wall_ms + later for later in (50, 400, 100_000))]
    records = [
        ReopenedRecord(
            at, rng.randrange(9), rng.randrange(3), 0, rng.randrange(2), rng.choice(times), rng.choice(times)
        )
        for at in range(RECORDS)
    ]
    options = [
        DeliveryOptions(Offset(one.offset), one.priority, one.deliver_at_ms, one.expires_at_ms) for one in records
    ]
    keys = [one.key for one in records]
    lanes = [one.lane for one in records]
    partition.ask(Enqueue(GROUP, Offset(0), Offset(RECORDS), keys, lanes, options))
    for _ in range(20):
        chosen = rng.sample(range(RECORDS), RECORDS)
        cut = rng.choice((30, 200, RECORDS))
        finished, parked, ready = chosen[:cut], sorted(chosen[cut : cut + 20]), chosen[cut + 20 :]
        letters = [CopiedDeadLetter(at, "BAD", attempts=2) for at in parked]
        reopened = [records[at] for at in sorted(parked + ready)]
        op = AlignWithMirrorSource(GROUP, 0, bits(finished), bits(ready), bits(ready[:10]), reopened, letters)
        partition.ask(op, elapsed=30)
        group = partition.group
        assert not any(at in group.open for at in finished)
        assert all(at in group.parked.offsets for at in parked)
        assert all(group.is_awaiting_delivery(at) for at in ready if not records[at].expires_at_ms)


def test_record_requeued_by_queue_mirroring_has_only_one_expiry_timer() -> None:
    partition = started(QueueSettings(rules=DUE_RULES), 2)
    expires = partition.now.wall_ms + 10_000
    options = [DeliveryOptions(Offset(at), expires_at_ms=expires + at) for at in range(2)]
    partition.introduce(0, 2, options=options)
    partition.ask(AlignWithMirrorSource(GROUP, finished=0b10))
    assert not partition.machine.is_busy, "it has the version of a page command, but does not end a round"
    reopened = [ReopenedRecord(1, expires_at_ms=expires + 1)]
    letters = [CopiedDeadLetter(1)]
    partition.ask(AlignWithMirrorSource(GROUP, reopened=reopened, dead_letters=letters), elapsed=1)
    assert partition.group.expiries.fire_due(expires + 1, 10, lambda _: None) == 2


def test_queue_mirroring_ignores_requests_to_skip_or_requeue_offsets_outside_the_log() -> None:
    partition = Partition(QueueSettings(), records=4)
    partition.publish(4)
    partition.trim(2)
    partition.ask(AlignWithMirrorSource(GROUP, reopened=[ReopenedRecord(1), ReopenedRecord(6)], skip_from=5, skip_to=8))
    partition.ask(AlignWithMirrorSource(GROUP, finished=0b100000, skip_from=4, skip_to=9))
    assert (list(partition.group.open), partition.group.frontier) == ([2, 3], 4)


def test_queue_state_mirroring_command_fails_to_decode_with_an_older_command_version() -> None:
    command = QueueCommand((Seek(GROUP, Offset(0), forgets_ids=True), AlignWithMirrorSource(GROUP, 3, finished=5)))
    assert commands.decode(commands.encode(command), commands.ALIGN_VERSION) == command
    with pytest.raises(PoisonEntry):
        commands.decode(commands.encode(command), commands.DUE_VERSION)
