"""A replica that is behind every other replica's log start catches up by snapshot, in virtual time."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import Generation, LogIndex, NodeId, ReplicaId, StoreId, Term, Tick
from raftmq.core.partition.producer_state import ProducerState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.messages import RequestVote
from raftmq.core.raft.types import EntryKind, HardState, Membership, Role
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.core.records.raft_membership_codec import encode_membership
from raftmq.node.io_interfaces import (
    Channel,
    DiskSpaceLevel,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotState,
    StateKind,
)
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica import membership
from raftmq.node.replica.snapshots.capture import capture_snapshot
from raftmq.node.replica.snapshots.install import IncomingSnapshot
from raftmq.node.replica.stored_metadata import fresh_row, next_generation
from tests.node.storage.build import sealed
from tests.support.replica.snapshots import assert_replicas_converge, generations, give, lagging, left_behind, parts_for
from tests.support.replica.trimming import BATCH, TRIM_INTERVAL, WAITED_FOR, fill
from tests.support.replica.world import GROUP, World


def test_replica_offline_for_longer_than_retention_catches_up_by_snapshot() -> None:
    world, leader, down = left_behind()
    world.restart(down)
    assert_replicas_converge(world)
    assert [order.from_index for order in world.fetches] == [0]
    assert world.group(down).row.raft_start == world.group(leader).row.raft_start
    assert world.group(down).machine.log_start_offset == world.group(leader).machine.log_start_offset
    start = world.group(down).row.raft_start
    assert world.group(down).node.term_at(start) == world.group(leader).node.term_at(start) is not None, (
        "can be sent on"
    )


def test_snapshot_transfer_pauses_while_the_receivers_disk_is_full() -> None:
    """Otherwise the log would fill the disk and the process would exit."""
    world, _, down = left_behind()
    world.restart(down)
    heartbeats = world.nodes[NodeId(down)].replicas.heartbeats
    heartbeats.set_disk_level(DiskSpaceLevel.FULL)
    world.run(10_000)
    assert not world.fetches
    heartbeats.set_disk_level(DiskSpaceLevel.AMPLE)
    assert world.run(10_000, lambda: world.parts_taken >= 4)
    heartbeats.set_disk_level(DiskSpaceLevel.FULL)
    world.run(100)
    taken = world.parts_taken
    world.run(10_000)
    assert world.parts_taken == taken
    assert not world.equal()
    heartbeats.set_disk_level(DiskSpaceLevel.AMPLE)
    assert_replicas_converge(world)
    assert world.fetches[-1].from_index > 0, "it goes on where it stopped"


def test_replica_ignores_raft_messages_while_switching_to_a_snapshot() -> None:
    """The resulting writes would belong to neither generation."""
    world, leader, down = left_behind()
    world.cut = {(NodeId(a), NodeId(down)) for a in (1, 2, 3)}
    world.restart(down)
    give(world, down, parts_for(world, leader)[:-1])
    world.nodes[NodeId(down)].replicas.installer.accept_part(GROUP, parts_for(world, leader)[-1], lambda: None)
    group = world.group(down)
    assert world.run(100, lambda: not group.status.is_running)
    before = group.node.status()
    me = world.nodes[NodeId(down)].replica
    other = world.nodes[NodeId(leader)].replica
    term = Term(before.term + 9)
    group.step(RequestVote(other, me, term, LogIndex(10**6), Term(before.term + 8), transfer=True), world.time.tick())
    group.tick(Tick(world.time.now + 10**6))
    assert group.node.status() == before
    assert group.deadline() is None
    assert capture_snapshot(group, LogIndex(0)) is None
    assert world.run(100, lambda: group.status.is_running)
    assert group.node.commit_index > before.commit_index


@pytest.mark.parametrize("suspect", [False, True])
def test_snapshot_install_keeps_the_raft_term_the_vote_and_the_possible_data_loss_flag(suspect: bool) -> None:
    world, leader, _ = left_behind()
    head = parts_for(world, leader)[0]
    assert isinstance(head, SnapshotHead)
    voted = HardState(Term(7), world.nodes[NodeId(3)].replica)
    old = replace(world.group(leader).row, hard_state=voted, suspect=suspect, installing=Generation(9))
    new = IncomingSnapshot(Generation(9), head, PartitionMachine).row(old)
    assert (new.hard_state, new.suspect, new.generation, new.installing) == (voted, suspect, 9, None)


def test_snapshot_membership_comes_from_its_last_membership_entry() -> None:
    world, leader, _ = left_behind()
    head, *parts = parts_for(world, leader)
    assert isinstance(head, SnapshotHead)
    old = world.group(leader).row
    meta = head.meta
    last = parts[-3]
    assert isinstance(last, SnapshotEntries)
    assert IncomingSnapshot(Generation(9), head, PartitionMachine).row(old).memberships == (
        (head.raft_start - 1, meta.membership),
    )
    changed = Membership(meta.membership.voters, learners=frozenset({ReplicaId(NodeId(7), StoreId(7))}))
    before = parts[-4]
    assert isinstance(before, SnapshotEntries)
    (previous,), (replaced,) = before.entries, last.entries
    assert replaced.index == previous.index + 1
    entry = sealed(
        previous, term=replaced.term, kind=EntryKind.MEMBERSHIP, count=0, log_tick=replaced.log_tick,
        wall_ms=replaced.wall_ms, inline=encode_membership(changed),
    )  # fmt: skip
    for members, fits in ((changed, True), (meta.membership, False)):
        other = replace(head, meta=replace(meta, membership=members), chain=entry.chain)
        snapshot = IncomingSnapshot(Generation(9), other, PartitionMachine)
        for part in [*parts[:-3], SnapshotEntries((entry,))]:
            snapshot.accept_part(part)
        assert snapshot.row(old).memberships == ((entry.index, members),)
        with pytest.raises(CorruptEntry, match="state" if fits else "configuration"):
            snapshot.accept_part(SnapshotEnd(bytes(16)))


def test_new_replica_does_not_reuse_the_storage_id_of_an_unfinished_snapshot_install() -> None:
    row = fresh_row(GROUP, Generation(3), Membership(frozenset()), None)
    assert next_generation([replace(row, installing=Generation(8))]) == 9
    assert next_generation([replace(row, generation=Generation(8), installing=Generation(3))]) == 9


def test_replica_is_in_sync_and_can_lead_after_a_snapshot() -> None:
    world, leader, down = left_behind()
    world.restart(down)
    assert_replicas_converge(world)
    world.run(3_000)
    answers = world.produce(leader, b"x")
    assert world.run(3_000, lambda: bool(answers))
    assert isinstance(answers[0], Ack)
    assert answers[0].replicas == (1, 2, 3)
    world.group(leader).node.transfer_leadership(world.nodes[NodeId(down)].replica, world.time.tick())
    world.nodes[NodeId(leader)].replicas.touch(GROUP)
    assert world.run(5_000, lambda: world.leaders() == [down])
    world.elect()
    fill(world, down, 3)
    assert_replicas_converge(world)


def test_replica_catches_up_by_snapshot_under_load() -> None:
    world, leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    for _ in range(80):  # for longer than it takes until the order is repeated
        fill(world, leader, 2)
    assert world.fetches
    assert_replicas_converge(world)


def test_snapshot_preserves_idempotent_producer_state() -> None:
    world = World().create_group()
    leader = world.elect()
    down = next(n for n in (1, 2, 3) if n != leader)
    world.crash(down)
    world.retain(Retention(size_bytes=5 * BATCH))
    sent = world.produce(leader, b"a", b"b", producer=(9, 0, 0), acks=Acks.QUORUM)
    assert world.run(3_000, lambda: bool(sent))
    world.run(WAITED_FOR)
    fill(world, leader, 40)
    world.run(2 * TRIM_INTERVAL)
    world.restart(down)
    assert_replicas_converge(world)
    assert world.fetches
    world.run(3_000)
    world.group(leader).node.transfer_leadership(world.nodes[NodeId(down)].replica, world.time.tick())
    world.nodes[NodeId(leader)].replicas.touch(GROUP)
    assert world.run(5_000, lambda: world.leaders() == [down])
    world.elect()
    again = world.produce(down, b"a", b"b", producer=(9, 0, 0), acks=Acks.QUORUM)
    assert world.run(3_000, lambda: bool(again))
    assert isinstance(again[0], Ack)
    assert (again[0].duplicate, again[0].base_offset) == (True, 0)


def test_interrupted_snapshot_fetch_resumes_where_it_stopped() -> None:
    world, _leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    for _ in range(3):
        taken = world.parts_taken
        assert world.run(10_000, lambda taken=taken: world.parts_taken >= taken + 4)  # type: ignore[misc]
        world.cut_off(down)
        world.run(500)
        world.heal()
    assert_replicas_converge(world)
    wanted = [order.from_index for order in world.fetches]
    assert wanted == sorted(wanted)
    assert len(set(wanted)) >= 3, wanted


def test_snapshot_fetch_restarts_if_its_resume_point_was_trimmed() -> None:
    world, leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    assert world.run(10_000, lambda: world.parts_taken >= 5)
    world.cut_off(down)
    half = world.group(down).row.installing
    assert half is not None
    world.run(WAITED_FOR)
    fill(world, leader, 60)
    world.run(2 * TRIM_INTERVAL)
    world.heal()
    assert_replicas_converge(world)
    assert world.group(down).generation > half


def test_single_voter_leader_resends_install_snapshot_after_its_learner_crashes_mid_transfer() -> None:
    """It is the only voter, and has no other deadline."""
    world = World(nodes=2, seed=4, held_bytes_max=0)
    one, two = (world.nodes[NodeId(number)] for number in (1, 2))
    one.maintenance.tune(reclaim_bytes=1)
    one.replicas.create(GROUP, Membership(frozenset({one.replica})), eager=True)
    world.run(1_000)
    world.retain(Retention(size_bytes=5 * BATCH))
    for _ in range(40):
        world.produce(1, b"x" * BATCH, min_in_sync=1)
        world.run(20)
    assert world.run(4 * TRIM_INTERVAL, lambda: world.group(1).row.raft_start > 20)
    two.replicas.create(GROUP, Membership(frozenset()), eager=False)
    found = membership.configuration(one.replicas, GROUP, world.time.tick())
    now = world.time.tick()
    wanted = Membership(frozenset({one.replica}), learners=frozenset({two.replica}))
    membership.propose_membership(one.replicas, GROUP, found.index, wanted, now)
    assert world.run(5_000, lambda: _is_fetching(world, two.replica))
    world.crash(2)  # with the order
    world.run(50)
    world.restart(2)
    one.replicas.on_peer_up(NodeId(2), Channel.RAFT)
    assert world.run(30_000, world.equal)


def _is_fetching(world: World, member: ReplicaId) -> bool:
    peers = world.group(1).node.status().peers
    return member in peers and peers[member].state == "snapshot"


def test_replica_installs_several_snapshots_in_a_row() -> None:
    world, leader, down = left_behind()
    for _ in range(2):
        world.restart(down)
        assert_replicas_converge(world)
        world.crash(down)
        world.run(WAITED_FOR)
        fill(world, leader, 60)
        world.run(2 * TRIM_INTERVAL)
    world.restart(down)
    assert_replicas_converge(world)
    assert len([order for order in world.fetches if order.from_index == 0]) >= 3


@pytest.mark.parametrize("parts", [1, 2, 8, 20])
@pytest.mark.parametrize("keep_unsynced", [False, True])
def test_snapshot_receiver_starts_over_after_a_crash(parts: int, keep_unsynced: bool) -> None:
    world, _leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    before = world.group(down).end_chain_hash
    assert world.run(10_000, lambda: world.parts_taken >= parts)
    half = world.group(down).row.installing
    assert half is not None
    world.crash(down, keep_unsynced=keep_unsynced)
    world.restart(down)
    world.run(10)
    assert half not in generations(world, down), "nothing is left of it, though the next one may have begun"
    assert world.group(down).end_chain_hash == before
    assert_replicas_converge(world)


@pytest.mark.parametrize("delay", range(0, 60, 3))
def test_snapshot_install_is_atomic_across_a_crash(delay: int) -> None:
    world, leader, down = left_behind(seed=delay)
    world.restart(down)
    old = world.group(down).machine.applied_index
    assert world.run(10_000, lambda: world.group(down).row.installing is not None)
    world.run(delay)
    world.crash(down, keep_unsynced=bool(delay % 2))
    world.restart(down)
    applied = world.group(down).machine.applied_index
    assert applied == old or applied >= world.group(leader).row.raft_start
    assert_replicas_converge(world)


def test_next_leader_resumes_a_snapshot_after_its_source_crashes() -> None:
    world, leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    assert world.run(10_000, lambda: world.parts_taken >= 6)
    world.crash(leader)
    world.run(10_000)
    world.restart(leader)
    assert_replicas_converge(world)
    sources = {order.node for order in world.fetches}
    assert len(sources) == 2, "another node went on"
    assert any(order.from_index > 0 for order in world.fetches), "where the first one stopped"


def test_leader_does_not_trim_its_log_during_a_snapshot_transfer() -> None:
    """Entries appended meanwhile must still exist after the install, or the replica would never catch up."""
    world, leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    assert world.run(10_000, lambda: world.parts_taken >= 2)
    start = world.group(leader).row.raft_start
    first = world.fetches[0]
    while world.group(down).row.installing is not None:
        fill(world, leader, 1)
        assert world.group(leader).row.raft_start == start
    assert_replicas_converge(world)
    assert world.fetches[0] == first


def test_up_to_date_replica_does_not_start_a_snapshot_install() -> None:
    world, _leader, follower, parts = lagging()
    world.heal()
    assert world.run(20_000, world.equal)
    assert world.nodes[NodeId(follower)].replicas.installer.accept_part(GROUP, parts[0], lambda: None)
    assert world.group(follower).row.installing is None


def test_snapshot_is_dropped_if_the_log_catches_up_first() -> None:
    """The log may have caught up by the time the snapshot is complete, and must not be discarded or rolled back."""
    world, leader, follower, parts = lagging()
    installs = world.nodes[NodeId(follower)].replicas.installer
    installs._groups_being_fetched.add(GROUP)
    before = world.group(follower).generation
    give(world, follower, parts[:-1])
    world.heal()
    fill(world, leader, 3)
    assert world.run(20_000, world.equal)
    assert generations(world, follower) > {before}
    give(world, follower, parts[-1:])
    installs.on_transfer_ended(GROUP)
    assert_replicas_converge(world)
    assert world.group(follower).generation == before
    assert world.group(follower).machine.next_offset == 13


def test_partial_snapshot_is_deleted_when_the_replica_catches_up_by_appends() -> None:
    world, _leader, follower, parts = lagging()
    before = world.group(follower).generation
    give(world, follower, parts[:-1])
    assert world.group(follower).row.installing is not None
    world.heal()
    assert_replicas_converge(world)
    assert world.group(follower).generation == before


@pytest.mark.parametrize("as_leader", [False, True])
def test_snapshot_install_adopts_the_snapshots_term(as_leader: bool) -> None:
    """The source may be in a later term than the receiver has seen, and may even have replaced it as the leader."""
    world = World().create_group()
    old = world.elect()
    fill(world, old, 3)
    world.run(1_000)
    new, third = (n for n in (1, 2, 3) if n != old)
    down = old if as_leader else third
    if not as_leader:
        world.cut_off(down)
    world.group(old).node.transfer_leadership(world.nodes[NodeId(new)].replica, world.time.tick())
    world.nodes[NodeId(old)].replicas.touch(GROUP)
    assert world.run(900, lambda: world.group(new).node.role is Role.CANDIDATE)
    world.cut_off(down)
    assert world.run(900, lambda: world.group(new).can_serve())
    fill(world, new, 3)
    term = world.group(new).node.term
    group = world.group(down)
    assert group.is_leader == as_leader
    assert group.node.term < term
    give(world, down, parts_for(world, new))
    assert not group.is_leader
    assert group.node.term == group.row.hard_state.term == term
    world.crash(down)
    world.restart(down)
    assert world.group(down).node.term == term
    assert world.group(down).machine.next_offset == 6
    world.heal()
    assert_replicas_converge(world)


def test_concurrent_state_flush_does_not_erase_the_stored_snapshot_in_progress_marker() -> None:
    """A state flush and the start of a snapshot both precede the next round, and the flush has the older row."""
    world, _leader, follower, parts = lagging()
    node = world.nodes[NodeId(follower)]
    applied = world.group(follower).machine.applied_index
    world.group(follower).row = replace(world.group(follower).row, commit_index=LogIndex(applied - 1))
    node.replicas.flusher.unflushed.add(GROUP)
    node.replicas.flush_state()
    node.replicas.installer.accept_part(GROUP, parts[0], lambda: None)
    world.run(20)
    assert [row.installing for row in node.store.replicas()] == [world.group(follower).row.installing] != [None]


def test_state_from_an_interrupted_snapshot_stream_is_discarded() -> None:
    world, _leader, follower, (head, *entries, state, end) = lagging()
    assert isinstance(head, SnapshotHead)
    assert isinstance(state, SnapshotState)
    expired = (StateKind.PRODUCER, bytes(8), ProducerState(0, 0, ()).encode())
    give(world, follower, [head, *entries, SnapshotState((*state.rows, expired))])
    give(world, follower, [replace(head, first_index=LogIndex(head.meta.index + 1)), state, end])
    group = world.group(follower)
    store = world.nodes[NodeId(follower)].store
    assert world.run(1_000, lambda: group.machine.applied_index == head.meta.index)
    assert list(store.state(group.generation, StateKind.PRODUCER)) == []
    assert len(group.machine.producers) == 0


def switching() -> tuple[World, int, int]:
    """Return the world, the leader, and a follower whose switch to a snapshot is not durable yet."""
    world, leader, follower, parts = lagging()
    give(world, follower, parts[:-1])
    world.nodes[NodeId(follower)].replicas.installer.accept_part(GROUP, parts[-1], lambda: None)
    assert world.run(20, lambda: not world.group(follower).status.is_running)
    return world, leader, follower


def test_follower_installing_a_snapshot_skips_its_state_flush_and_still_catches_up() -> None:
    world, _leader, follower = switching()
    replicas = world.nodes[NodeId(follower)].replicas
    replicas.flusher.unflushed.add(GROUP)
    machine = world.group(follower).machine
    machine._taken_index = LogIndex(0)  # type: ignore[attr-defined]
    assert replicas.flusher.flush_all() == []
    world.heal()
    assert_replicas_converge(world)


def test_replica_recreated_during_a_snapshot_install_stays_in_service_and_discards_the_snapshot() -> None:
    world, _leader, follower = switching()
    node = world.nodes[NodeId(follower)]
    membership = world.group(follower).node.membership
    node.replicas.drop(GROUP)
    created = node.replicas.create(GROUP, membership, eager=False)
    world.run(1_000)
    assert created.status.is_running
    assert generations(world, follower) == set()
    assert [row.generation for row in node.store.replicas()] == [created.generation]


def test_malformed_snapshot_is_rejected_and_leaves_no_data() -> None:
    world, leader, down = left_behind()
    world.cut = {(NodeId(a), NodeId(down)) for a in (1, 2, 3)}
    world.restart(down)
    good = parts_for(world, leader)
    head = good[0]
    assert isinstance(head, SnapshotHead)
    wrong: list[list[SnapshotPart]] = [
        good[1:],
        [replace(head, first_index=LogIndex(head.first_index + 1))],
        [head, *good[2:]],
        [head, good[1], good[1]],
        [replace(head, chain=bytes(8)), *good[1:]],
        [replace(head, anchor=replace(head.anchor, chain=bytes(8))), *good[1:]],
        [replace(head, meta=replace(head.meta, term=head.meta.term + 1)), *good[1:]],  # type: ignore[arg-type]
        [replace(head, meta=replace(head.meta, index=head.meta.index - 1)), *good[1:]],  # type: ignore[arg-type]
        [*good[:-1], SnapshotEnd(bytes(16))],
        [*good[:-2], good[-1]],
        [*good[:-3], *good[-2:]],
    ]
    before = world.group(down).node.status()
    for parts in wrong:
        with pytest.raises(CorruptEntry):
            give(world, down, parts)
        world.run(10)
        assert generations(world, down) == {world.group(down).generation}
        assert world.group(down).row.installing is None
    assert world.group(down).node.status().applied_index == before.applied_index
    give(world, down, good)
    assert world.group(down).machine.applied_index == head.meta.index
    world.heal()
    assert_replicas_converge(world)


def test_replica_dropped_during_a_snapshot_fetch_leaves_no_data() -> None:
    world, _leader, down = left_behind()
    world.part_bytes = 1
    world.restart(down)
    assert world.run(10_000, lambda: world.parts_taken >= 5)
    world.nodes[NodeId(down)].replicas.drop(GROUP)
    world.run(200)
    assert generations(world, down) == set()
    assert world.nodes[NodeId(down)].store.replicas() == []


@pytest.mark.parametrize("seed", range(20))
def test_replicas_converge_by_snapshot_under_random_crashes_and_link_failures(seed: int) -> None:
    rng = Random(seed)
    world = World(seed=seed, held_bytes_max=rng.choice((0, 5 * BATCH, 1 << 40)))
    world.part_bytes = rng.choice((1, 30_000, 1 << 20))
    world.create_group()
    leader = world.elect()
    world.retain(Retention(size_bytes=rng.choice((2, 8)) * BATCH))
    for _ in range(6):
        victim = rng.choice((1, 2, 3))
        world.crash(victim, keep_unsynced=rng.random() < 0.5)
        world.run(rng.choice((1_000, WAITED_FOR)))
        leader = world.elect()
        fill(world, leader, rng.randint(1, 30))
        world.run(rng.choice((0, TRIM_INTERVAL, 2 * TRIM_INTERVAL)))
        world.restart(victim)
        for _ in range(rng.randint(0, 4)):
            world.run(rng.randint(1, 1_500))
            match rng.randrange(3):
                case 0:
                    world.crash(victim, keep_unsynced=rng.random() < 0.5)
                    world.restart(victim)
                case 1:
                    world.cut_off(rng.choice((1, 2, 3)))
                    world.run(rng.randint(1, 3_000))
                    world.heal()
                case _:
                    leader = world.elect()
                    fill(world, leader, rng.randint(1, 5))
        world.heal()  # reports the new connections to the restarted node, as the transport would
        leader = world.elect()
    assert_replicas_converge(world)
