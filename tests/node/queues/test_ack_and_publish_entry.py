"""Ack-and-publish stores the acknowledgement and the batch in one log entry."""

from __future__ import annotations

import pytest

from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.commands import Settle, SettleKind
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import LeaseExpired, RaftmqError, Unavailable
from raftmq.node.partition.leader.append import Ack
from raftmq.node.partition.leader.partition_leader import AlreadyProcessed
from tests.support.replica.verdicts_with_batch import GROUP, SECRET, ask, depths, leased


def ack(lease: int = 1, offset: int = 0, key: bytes = b"") -> Settle:
    return Settle(GROUP, LeaseId(lease), SECRET, SettleKind.ACK, (offset,), processed_keys=(key,) if key else ())


def test_atomic_ack_and_publish_acks_the_input_and_appends_the_output_on_every_replica() -> None:
    world = leased()
    answers: list[Ack | RaftmqError] = world.produce(world.elect(), b"result", settles=(ack(),))
    assert world.run(5_000, lambda: bool(answers) and depths(world) == [(1, 0)] * 3)
    assert isinstance(answers[0], Ack)
    assert world.records(1) == [[b"work"], [b"result"]]


def test_ack_and_publish_with_an_invalid_lease_appends_nothing() -> None:
    world = leased()
    with pytest.raises(LeaseExpired):
        world.produce(world.elect(), b"result", settles=(ack(lease=2),))
    assert world.records(world.elect()) == [[b"work"]]


def test_ack_and_publish_is_unavailable_while_an_ack_of_its_message_is_in_flight() -> None:
    world = leased()
    answered = ask(world, ack())
    with pytest.raises(Unavailable):
        world.produce(world.elect(), b"result", settles=(ack(),))
    assert world.run(5_000, lambda: bool(answered))
    with pytest.raises(LeaseExpired):
        world.produce(world.elect(), b"result", settles=(ack(),))


def test_ack_and_publish_calls_for_different_messages_are_pipelined() -> None:
    world = leased(records=2)
    number = world.elect()
    answers = world.produce(number, b"one", settles=(ack(offset=0, key=b"a"),))
    answers_too = world.produce(number, b"two", settles=(ack(offset=1, key=b"b"),))
    assert not answers
    with pytest.raises(Unavailable):
        world.produce(number, b"three", settles=(ack(offset=1, key=b"c"),))
    assert world.run(5_000, lambda: bool(answers and answers_too) and depths(world) == [(2, 0)] * 3)
    assert isinstance(answers_too[0], Ack)
    assert world.records(1) == [[b"work", b"work"], [b"one"], [b"two"]]


def test_ack_and_publish_with_an_already_used_idempotency_key_does_not_publish_again() -> None:
    world = leased(records=2)
    number = world.elect()
    answers = world.produce(number, b"one", settles=(ack(offset=0, key=b"a"),))
    with pytest.raises(Unavailable):  # nobody can say yet
        world.produce(number, b"again", settles=(ack(offset=1, key=b"a"),))
    assert world.run(5_000, lambda: bool(answers))
    with pytest.raises(AlreadyProcessed) as caught:
        world.produce(number, b"again", settles=(ack(offset=1, key=b"a"),))
    assert caught.value.keys == {b"a"}
    assert world.records(number) == [[b"work", b"work"], [b"one"]]
    machine = world.group(number).machine
    assert isinstance(machine, PartitionMachine)
    known = machine.queues.groups[GROUP].processed.get(b"a")
    assert known is not None
    assert (known.offset, known.wall_ms) == (0, answers[0].wall_ms)  # type: ignore[union-attr]
