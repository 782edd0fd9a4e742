"""The encoding of queue operations, ``OffsetSet`` compared with a set, and independence from the hash seed."""

from __future__ import annotations

import os
import subprocess
import sys
from array import array
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.common.ids import LeaseId, Offset, ProducerId
from raftmq.core.partition import commands
from raftmq.core.partition.queues.commands import (
    AckInTransaction,
    Configure,
    Enqueue,
    MarkDeadLettersRouted,
    QueueCommand,
    QueueOp,
    Resume,
    SettleKind,
)
from raftmq.core.partition.queues.leases import RESERVED, Lease
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.partition.queues.settings import RULES, QueueSettings
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.internal.v1 import queues_pb2, storage_pb2
from tests.support.partition.queue_codec import GROUP, OPS, SECRET

pytestmark = pytest.mark.extended


def test_every_queue_operation_round_trips() -> None:
    body = commands.encode(QueueCommand(tuple(OPS)))
    assert commands.decode(body, commands.QUEUE_VERSION) == QueueCommand(tuple(OPS))


@pytest.mark.parametrize("version", [commands.VERSION, commands.QUEUE_VERSION, commands.PARKINGS_VERSION])
def test_raft_command_confirming_dead_letter_forwarding_decodes_only_with_its_own_format_version(version: int) -> None:
    """An older node must report the version that it lacks, instead of marking another dead letter than the
    other nodes."""
    named = QueueCommand((Resume(GROUP), MarkDeadLettersRouted(GROUP, (1, 2), True, (7, 9))))
    assert commands.required_entry_version(named) == commands.PARKINGS_VERSION
    if version == commands.PARKINGS_VERSION:
        assert commands.decode(commands.encode(named), version) == named
    else:
        with pytest.raises(PoisonEntry):
            commands.decode(commands.encode(named), version)
    plain = commands.encode(QueueCommand((MarkDeadLettersRouted(GROUP, (1, 2), True),)))
    if version != commands.QUEUE_VERSION:
        with pytest.raises(PoisonEntry):
            commands.decode(plain, version)


def test_raft_command_with_a_multi_partition_queue_rate_limit_is_rejected_by_older_format_versions() -> None:
    shared = QueueCommand((Configure(GROUP, QueueSettings(drain_per_s=10, drain_parts=3), Offset(0)),))
    assert commands.required_entry_version(shared) == commands.SHARES_VERSION
    assert commands.decode(commands.encode(shared), commands.SHARES_VERSION) == shared
    for older in (commands.QUEUE_VERSION, commands.PARKINGS_VERSION):
        with pytest.raises(PoisonEntry):
            commands.decode(commands.encode(shared), older)


def test_raft_command_enabling_newer_queue_semantics_is_rejected_by_older_format_versions() -> None:
    """An older node must report the version that it lacks, instead of applying other rules than the other nodes."""
    ruled = QueueCommand((Configure(GROUP, QueueSettings(drain_parts=3, rules=RULES), Offset(0)),))
    assert commands.required_entry_version(ruled) == commands.RULES_VERSION
    assert commands.decode(commands.encode(ruled), commands.RULES_VERSION) == ruled
    for older in (commands.QUEUE_VERSION, commands.DEPTHS_VERSION):
        with pytest.raises(PoisonEntry):
            commands.decode(commands.encode(ruled), older)


TRANSACTED: list[QueueOp] = [
    Enqueue(GROUP, Offset(3), Offset(6), (1, 0, 0), hidden=(4, 5)),
    AckInTransaction(GROUP, LeaseId(4), SECRET, (3, 9), ProducerId(1001), 2),
]


@pytest.mark.parametrize("op", TRANSACTED, ids=lambda op: type(op).__name__)
def test_transactional_queue_commands_fail_to_decode_with_older_format_versions(op: QueueOp) -> None:
    command = QueueCommand((*OPS, op))
    assert commands.required_entry_version(command) == commands.RESERVE_VERSION
    assert commands.decode(commands.encode(command), commands.RESERVE_VERSION) == command
    for older in (commands.QUEUE_VERSION, commands.RULES_VERSION):
        with pytest.raises(PoisonEntry):
            commands.decode(commands.encode(command), older)


STORED_LEASE = "0a01771210000102030405060708090a0b0c0d0e0f181e220203092a0102320101"


def test_stored_encoding_of_a_non_transactional_queue_lease_matches_golden_bytes() -> None:
    lease = Lease("w", SECRET, 30, array("Q", [3, 9]))
    lease.settle(0b01, SettleKind.ACK)
    assert lease.encode().hex() == STORED_LEASE
    assert Lease.decode(bytes.fromhex(STORED_LEASE)).encode().hex() == STORED_LEASE
    lease.settle(0b10, RESERVED)
    reserved = Lease("w", SECRET, 0, array("Q", [9]), ProducerId(1001))
    for one in (lease, reserved):
        again = Lease.decode(one.encode())
        assert (again.settled, again.outstanding, again.producer_id) == (one.settled, one.outstanding, one.producer_id)


def test_queue_command_encoding_is_unchanged() -> None:
    body = (
        "52500a2208052a1e0a06776f726b65721064181e2210000102030405060708090a0b0c0d0e0f0a2a"
        "0805322608041210000102030405060708090a0b0c0d0e0f1803220103280032037768793a0477686174"
    )
    assert commands.encode(QueueCommand((OPS[4], OPS[6]))).hex() == body


def invalid_operations() -> list[queues_pb2.QueueOp]:
    op = queues_pb2.QueueOp
    return [
        op(),
        op(group=5),
        op(remove=queues_pb2.QueueRemove()),
        op(group=5, hold=queues_pb2.QueueHold()),
        op(group=5, configure=queues_pb2.QueueConfigure()),
        op(
            group=5,
            configure=queues_pb2.QueueConfigure(settings=queues_pb2.QueueSettings(version=1, lease_ms=1, at_end=9)),
        ),
        op(
            group=5,
            configure=queues_pb2.QueueConfigure(settings=queues_pb2.QueueSettings(version=1, lease_ms=1, rules=7)),
        ),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=3)),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=5, keys=[1])),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=5, specials=[queues_pb2.QueueSpecial(offset=5)])),
        op(group=5, introduce=queues_pb2.QueueIntroduce(next=5, specials=[queues_pb2.QueueSpecial(priority=256)])),
        op(group=5, introduce=queues_pb2.QueueIntroduce(next=5, specials=[queues_pb2.QueueSpecial(offset=1)] * 2)),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=5, hidden=[2])),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=5, hidden=[5])),
        op(group=5, introduce=queues_pb2.QueueIntroduce(first=3, next=5, hidden=[4, 3])),
        op(
            group=5,
            introduce=queues_pb2.QueueIntroduce(next=5, hidden=[1], specials=[queues_pb2.QueueSpecial(offset=1)]),
        ),
        op(group=5, reserve=queues_pb2.QueueReserve(offsets=[1])),
        op(group=5, grant=queues_pb2.QueueGrant(max=1, secret=b"short")),
        op(group=5, grant=queues_pb2.QueueGrant(max=0, secret=SECRET)),
        op(group=5, grant=queues_pb2.QueueGrant(max=10_001, secret=SECRET)),
        op(group=5, settle=queues_pb2.QueueSettle(offsets=[1])),
        op(group=5, routed=queues_pb2.QueueRouted(offsets=[1, 2], parked_ticks=[7])),
        op(group=5, routed=queues_pb2.QueueRouted(parked_ticks=[7])),
        op(group=5, settle=queues_pb2.QueueSettle(verdict=1, offsets=[1], processed_keys=[b"a", b"b"])),
        op(group=5, settle=queues_pb2.QueueSettle(verdict=4, offsets=[1], error="x" * 5000)),
    ]


@pytest.mark.parametrize("op", invalid_operations(), ids=str)
def test_invalid_queue_operation_fails_to_decode_with_any_command_version(op: queues_pb2.QueueOp) -> None:
    body = storage_pb2.PartitionCommand(queue=queues_pb2.QueueCommand(ops=[op])).SerializeToString()
    for version in (commands.QUEUE_VERSION, commands.PARKINGS_VERSION, commands.RESERVE_VERSION):
        with pytest.raises(PoisonEntry):
            commands.decode(body, version)


def test_queue_raft_command_fails_to_decode_with_the_format_version_from_before_queues() -> None:
    body = commands.encode(QueueCommand((Resume(GROUP),)))
    with pytest.raises(PoisonEntry):
        commands.decode(body, commands.VERSION)


OFFSETS = st.integers(0, 9000)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), OFFSETS, OFFSETS),
        st.tuples(st.just("discard"), OFFSETS, OFFSETS),
        st.tuples(st.just("add_range"), OFFSETS, st.integers(0, 9000)),
        st.tuples(st.just("discard_range"), OFFSETS, st.integers(0, 9000)),
        st.tuples(st.just("take"), st.integers(1, 5000), OFFSETS),
        st.tuples(st.just("discard_sorted"), OFFSETS, st.integers(1, 70)),
    ),
    max_size=12,
)


@given(steps=STEPS)
@settings(max_examples=100, deadline=None)
def test_offset_set_behaves_like_a_set(steps: list[tuple[str, int, int]]) -> None:
    tried = OffsetSet()
    model = set[int]()
    for what, one, other in steps:
        span = set(range(one, one + other))
        match what:
            case "add":
                tried.add(one)
                model.add(one)
            case "discard":
                assert tried.discard(one) == (one in model)
                model.discard(one)
            case "add_range":
                tried.add_range(one, one + other)
                model |= span
            case "discard_range":
                assert tried.discard_range(one, one + other) == len(model & span)
                model -= span
            case "take":
                lowest = sorted(model)[:one]
                assert tried.take_lowest(one).tolist() == lowest
                model -= set(lowest)
            case "discard_sorted":
                strewn = list(range(one, one + 9000, other))
                assert tried.discard_sorted(strewn) == len(model & set(strewn))
                model -= set(strewn)
        assert len(tried) == len(model)
    assert list(tried) == sorted(model)
    assert tried.lowest() == min(model, default=None)


SCRIPT = """
from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import DeliveryOptions, SettleKind
from raftmq.core.partition.queues.settings import Ordering, QueueSettings
from tests.core.partition.queues.build import Partition
partition = Partition(QueueSettings(ordering=Ordering.KEY, is_fair=True, attempts_max=2, lease_ms=50))
partition.publish(400)
hashes = tuple(at * 0x9E3779B97F4A7C15 % 2**63 % 37 for at in range(400))
specials = [DeliveryOptions(Offset(at), at % 10) for at in range(0, 400, 3)]
partition.introduce(0, 400, keys=hashes, lanes=hashes, options=specials)
for turn in range(60):
    granted = partition.grant(7, worker=f"worker {turn % 5}", elapsed=turn)
    if granted.offsets:
        keys = [b"%d" % at for at in granted.offsets]
        partition.ack(granted.lease, *granted.offsets[::2], processed_keys=keys[::2])
        partition.settle(granted.lease, list(SettleKind)[turn % 4], *granted.offsets[1::2])
print([partition.machine.take_changed_rows(), partition.machine.all_rows()])
"""


def test_queue_state_does_not_depend_on_the_hash_seed() -> None:
    root = Path(__file__).parents[4]
    outputs = {
        subprocess.run(
            [sys.executable, "-c", SCRIPT],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(root)},
            capture_output=True, text=True, check=True, cwd=root,
        ).stdout
        for seed in ("1", "2")
    }  # fmt: skip
    assert len(outputs) == 1
    assert len(outputs.pop()) > 10_000
