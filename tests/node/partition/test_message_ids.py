"""Deduplication by message id holds across crashes, restarts and changes of the window."""

from __future__ import annotations

import pytest

from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.io_interfaces import StateKind
from raftmq.node.partition.leader.append import Ack, Acks
from tests.support.replica.appends import acked
from tests.support.replica.world import GROUP, World

pytestmark = pytest.mark.extended


def produced(world: World, value: bytes, message_id: str, acks: Acks = Acks.QUORUM) -> Ack:
    answers = world.produce(world.elect(), value, message_id=message_id, acks=acks)
    assert world.run(5_000, lambda: bool(answers))
    return acked(answers)


def machine(world: World, number: int) -> PartitionMachine:
    found = world.group(number).machine
    assert isinstance(found, PartitionMachine)
    return found


def set_window(world: World, window: Window) -> None:
    """Apply the window on every running node, as the controller's image does, also after a node starts."""
    for node in world.nodes.values():
        if node.up:
            node.maintenance.apply_settings({}, {GROUP: window})
    assert world.run(5_000, lambda: all(machine(world, n).message_ids.window == window for n in (1, 2, 3)))


def test_duplicate_message_id_waits_for_the_original_to_commit() -> None:
    world = World().create_group()
    leader = world.elect()
    first = world.produce(leader, b"a", message_id="m")
    again = world.produce(leader, b"a", message_id="m")
    assert not first
    assert not again
    assert world.run(5_000, lambda: bool(first and again))
    assert (acked(first).duplicate, acked(again).duplicate) == (False, True)
    assert acked(again).base_offset == acked(first).base_offset


def test_duplicate_message_id_is_detected_at_every_acks_level() -> None:
    world = World().create_group()
    assert not produced(world, b"a", "m").duplicate
    for acks in Acks:
        again = produced(world, b"a", "m", acks)
        assert (again.duplicate, again.base_offset) == (True, 0)


def test_message_id_deduplication_survives_failover_and_restart() -> None:
    world = World().create_group()
    assert produced(world, b"before", "other").base_offset == 0
    first = produced(world, b"a", "m")
    world.crash(world.elect())
    assert produced(world, b"a", "m").duplicate
    for number in (1, 2, 3):
        if world.nodes[world.group(number).me.node].up:
            world.crash(number)
    for number in (1, 2, 3):
        world.restart(number)
    again = produced(world, b"a", "m")
    assert (again.duplicate, again.base_offset) == (True, first.base_offset)


def test_deduplication_window_is_replicated_through_the_log() -> None:
    world = World().create_group()
    for number in range(5):
        produced(world, b"v", f"m{number}")
    set_window(world, Window(2, 60_000))
    assert [batch.message_id for batch in machine(world, 2).message_ids] == ["m3", "m4"]
    assert produced(world, b"v", "m4").duplicate
    assert not produced(world, b"v", "m0").duplicate
    commands = world.group(world.elect()).node.last_index
    world.run(5_000)
    assert world.group(world.elect()).node.last_index == commands, "it is said once"


def test_message_ids_expire_after_the_deduplication_window() -> None:
    world = World().create_group()
    set_window(world, Window(100, 3_000))
    produced(world, b"a", "m")
    assert produced(world, b"a", "m").duplicate
    world.run(4_000)
    assert not produced(world, b"a", "m").duplicate


def test_deduplication_ids_on_each_replicas_disk_match_those_in_memory_after_old_ones_are_evicted() -> None:
    world = World().create_group()
    set_window(world, Window(2, 60_000))
    for number in range(5):
        produced(world, b"v", f"m{number}")
    world.run(11_000)
    for number in (1, 2, 3):
        group = world.group(number)
        rows = list(world.nodes[group.me.node].store.state(group.generation, StateKind.MESSAGE_ID))
        assert rows == [(b.number.to_bytes(8, "big"), b.encode()) for b in machine(world, number).message_ids]
        assert len(rows) == 2


def test_generated_id_is_still_found_after_the_window_begins_to_keep_such_ids_apart() -> None:
    world = World().create_group()
    produced(world, b"a", "raftmq:before")
    set_window(world, Window(2, 60_000, counts_only_generated=True))
    for number in range(3):
        assert not produced(world, b"v", f"raftmq:{number}").duplicate
    world.crash(world.elect())
    assert produced(world, b"a", "raftmq:before").duplicate
    assert produced(world, b"v", "raftmq:2").duplicate
    assert not produced(world, b"v", "raftmq:0").duplicate
