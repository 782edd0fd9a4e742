"""The order of appends on their way to a follower and to its disk."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.raft.messages import AppendEntries, AppendReply
from raftmq.core.records.state_machine import StateKind
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import storage_pb2
from raftmq.node.io_interfaces import Channel, Frame, PutEntries, PutState, WriteOp
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.log_maintenance import Retention
from tests.support.replica.world import World


def watch(world: World, follower: int) -> tuple[list[tuple[Channel, AppendEntries]], list[AppendReply]]:
    """Record the appends to a node, and its rejections, from now on."""
    appends: list[tuple[Channel, AppendEntries]] = []
    rejections: list[AppendReply] = []
    send = world.send

    def spy(source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        for addressed in frame.messages:
            message = addressed.message
            if isinstance(message, AppendEntries) and target == follower:
                appends.append((channel, message))
            if isinstance(message, AppendReply) and source == follower and message.rejected:
                rejections.append(message)
        send(source, target, channel, frame)

    world.send = spy  # type: ignore[method-assign]
    return appends, rejections


@pytest.mark.parametrize("seed", range(1, 6))
def test_follower_catching_up_under_load_receives_appends_in_order(seed: int) -> None:
    world = World(seed=seed, tail_bytes=1).create_group()
    leader = world.elect()
    follower = next(number for number in (1, 2, 3) if number != leader)
    world.crash(follower)
    answers: list[list[Ack | RaftmqError]] = []
    for _ in range(30):
        answers.append(world.produce(leader, b"x" * 100_000, acks=Acks.QUORUM))
        assert world.run(5_000, lambda: bool(answers[-1]))
    assert world.group(leader).tail.first_index > 5, "the log must not be in memory as a whole"
    level = world.group(leader).node.last_index
    appends, rejections = watch(world, follower)
    world.restart(follower)
    for _ in range(200):
        world.produce(leader, b"y" * 100, acks=Acks.QUORUM)
        world.run(3)
    assert world.run(20_000, world.equal), world.describe()
    assert {channel for channel, _ in appends} == {Channel.RAFT, Channel.BULK}
    # The first probes go by the end of the log as it was; what is sent after them fits.
    assert [error for error in rejections if error.prev_index > level + 3] == []
    world.run(2_000)
    appends.clear()
    world.produce(leader, b"z", acks=Acks.QUORUM)
    world.run(1_000)
    assert {channel for channel, _ in appends} == {Channel.RAFT}, "once level, appends go by the fast lane again"


def test_follower_never_persists_applied_state_ahead_of_the_log_entries_it_came_from(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A follower that was offline may apply and trim committed entries before its own disk has them.

    If the process ended between two writes, it would restart with the state of entries that it never had.
    """
    world = World().create_group()
    leader = world.elect()
    follower = next(number for number in (1, 2, 3) if number != leader)
    world.retain(Retention(size_bytes=300))
    store = world.nodes[NodeId(follower)].store
    stored = 0
    early = 0
    write = store.write

    def writing(ops: Sequence[WriteOp]) -> None:
        nonlocal stored, early
        before = stored
        stored = max([stored, *(op.entries[-1].index for op in ops if isinstance(op, PutEntries))])
        for op in ops:
            if isinstance(op, PutState) and op.kind is StateKind.APPLIED and op.value is not None:
                applied = storage_pb2.AppliedRow.FromString(op.value).applied_index
                assert applied <= stored
                early += applied > before
        write(ops)

    monkeypatch.setattr(store, "write", writing)
    lost = (NodeId(leader), NodeId(follower))
    for _ in range(5):
        world.cut.add(lost)
        for _ in range(10):
            world.produce(leader, b"v" * 50, acks=Acks.QUORUM)
            world.run(50)
        world.run(6_000)
        world.cut.discard(lost)
        assert world.run(20_000, world.equal), world.describe()
    assert early, "everything was written before it was applied"
