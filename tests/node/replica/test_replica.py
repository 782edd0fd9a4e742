"""Replication in virtual time: acknowledged records survive any failure of a minority."""

import pytest

from raftmq.common.ids import BootCount, NodeId
from raftmq.core.partition.producer_state import WINDOW
from raftmq.errors import (
    DeadlineExceeded,
    LeadershipLost,
    NoLeader,
    NotEnoughReplicas,
    NotLeader,
    Outcome,
    OutOfOrderSequence,
)
from raftmq.node.partition.leader.append import Acks, PendingAppend
from tests.support.replica.appends import acked, request
from tests.support.replica.world import World


def test_preferred_replica_leads_a_new_group_without_an_election_timeout(world: World) -> None:
    assert world.elect() == 1
    assert world.time.now < 500, "the first election does not wait for a timeout"


def test_acks_all_receipt_lists_every_replica_and_logs_converge(world: World) -> None:
    leader = world.elect()
    first = world.produce(leader, b"a", b"b")
    second = world.produce(leader, b"c")
    assert world.run(5_000, lambda: bool(first and second))
    assert (acked(first).base_offset, acked(first).count, acked(first).replicas) == (0, 2, (1, 2, 3))
    assert acked(second).base_offset == 2
    assert world.run(1_000, world.equal)
    assert world.group(2).machine.next_offset == 3


def test_replicating_one_record_takes_the_leader_two_raft_loop_iterations(world: World) -> None:
    leader = world.elect()
    replicas = world.nodes[NodeId(leader)].replicas
    rounds = []
    for _ in range(10):
        before = replicas._outbox.round.number
        answers = world.produce(leader, b"a")
        assert world.run(1_000, lambda answers=answers: bool(answers))  # type: ignore[misc]
        assert acked(answers).replicas == (1, 2, 3)
        rounds.append(replicas._outbox.round.number - before)
    assert sorted(rounds)[5] == 2, "an answer that commits nothing needs no round"


def defer_a_commit():
    """Commit a record, and let the next append tell node 3 about that while its disk is slow."""
    world = World(commit_notify_delay=50).create_group()
    assert world.elect() == 1
    first = world.produce(1, b"a")
    follower = world.group(3)
    assert world.run(100, lambda: bool(first))
    world.slow_disk[3] = 500
    world.produce(1, b"b")
    assert world.run(100, lambda: follower.end_offset == 2)
    return world, follower


def test_a_follower_writes_new_entries_before_it_applies_earlier_ones() -> None:
    _, follower = defer_a_commit()
    assert follower.node.commit_index > follower.machine.applied_index


def test_follower_with_a_slow_disk_applies_already_committed_entries_when_the_next_append_arrives() -> None:
    world, follower = defer_a_commit()
    world.produce(1, b"c")
    assert world.run(100, lambda: follower.end_offset == 3)
    assert follower.machine.applied_index == follower.node.commit_index


def test_acks_all_waits_for_an_isolated_follower_and_acks_quorum_does_not(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    follower = next(n for n in (1, 2, 3) if n != leader)
    world.cut_off(follower)
    quorum = world.produce(leader, b"q", acks=Acks.QUORUM)
    everyone = world.produce(leader, b"a", acks=Acks.ALL, timeout=10_000)
    assert world.run(1_000, lambda: bool(quorum))
    assert len(acked(quorum).replicas) == 2
    assert not everyone
    assert world.run(5_000, lambda: bool(everyone))
    assert follower not in acked(everyone).replicas


def test_dead_follower_does_not_delay_acks_all(world: World) -> None:
    leader = world.elect()
    follower = next(n for n in (1, 2, 3) if n != leader)
    boot = world.nodes[NodeId(follower)].info.boot
    world.crash(follower)
    began = world.time.now
    answers = world.produce(leader, b"a")
    world.nodes[NodeId(leader)].replicas.on_peer_lost(NodeId(follower), BootCount(boot))
    assert world.run(1_000, lambda: bool(answers))
    assert world.time.now - began < 200
    assert follower not in acked(answers).replicas


def test_leader_appends_nothing_with_too_few_in_sync_replicas(world: World) -> None:
    leader = world.elect()
    for other in (1, 2, 3):
        if other != leader:
            boot = world.nodes[NodeId(other)].info.boot
            world.crash(other)
            world.nodes[NodeId(leader)].replicas.on_peer_lost(NodeId(other), boot)
    last = world.group(leader).node.last_index
    with pytest.raises(NotEnoughReplicas) as refused:
        world.produce(leader, b"a")
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert world.group(leader).node.last_index == last


def test_isolated_leader_steps_down_and_fails_produces_as_unknown(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    world.cut_off(leader)
    lost = world.produce(leader, b"lost?", timeout=30_000)
    assert world.run(5_000, lambda: bool(lost))
    assert isinstance(lost[0], LeadershipLost)
    assert lost[0].outcome is Outcome.UNKNOWN
    assert not world.group(leader).is_leader
    with pytest.raises(AssertionError):
        world.leadership(leader)
    other = world.elect()
    assert other != leader
    kept = world.produce(other, b"kept", acks=Acks.QUORUM)
    assert world.run(3_000, lambda: bool(kept))
    world.heal()
    assert world.run(10_000, world.equal), world.describe()
    assert acked(kept).base_offset == 0, "the isolated leader's record was never committed, and is gone"


def test_produce_that_times_out_before_the_commit_has_an_unknown_outcome(world: World) -> None:
    leader = world.elect()
    world.cut_off(leader)
    answers = world.produce(leader, b"a", timeout=100)
    assert world.run(1_000, lambda: bool(answers))
    assert isinstance(answers[0], DeadlineExceeded)
    assert answers[0].outcome is Outcome.UNKNOWN


def test_an_acknowledged_record_survives_the_crash_of_every_node_at_once(world: World) -> None:
    leader = world.elect()
    answers = [world.produce(leader, f"{n}".encode()) for n in range(20)]
    assert world.run(5_000, lambda: all(answers))
    for number in (1, 2, 3):
        world.crash(number)
    for number in (1, 2, 3):
        world.restart(number)
    world.elect()
    assert world.run(5_000, world.equal)
    assert world.group(1).machine.next_offset == 20


def test_restarted_follower_catches_up_from_the_leaders_disk(world: World) -> None:
    world = World(tail_bytes=1).create_group()  # every group keeps the minimum in memory
    leader = world.elect()
    follower = next(n for n in (1, 2, 3) if n != leader)
    world.crash(follower)
    for _ in range(30):
        answers = world.produce(leader, b"x" * 100_000, acks=Acks.QUORUM)
        assert world.run(5_000, lambda answers=answers: bool(answers))  # type: ignore[misc]
        acked(answers)
    assert world.group(leader).tail.first_index > 5, "the log must not be in memory as a whole"
    world.restart(follower)
    assert world.run(20_000, world.equal), world.describe()


def test_idempotent_retry_after_failover_gets_the_original_offset(world: World) -> None:
    leader = world.elect()
    first = world.produce(leader, b"a", b"b", producer=(9, 0, 0))
    assert world.run(5_000, lambda: bool(first))
    world.crash(leader)
    leader = world.elect()
    again = world.produce(leader, b"a", b"b", producer=(9, 0, 0), acks=Acks.QUORUM)
    following = world.produce(leader, b"c", producer=(9, 0, 2), acks=Acks.QUORUM)
    assert world.run(5_000, lambda: bool(again and following))
    assert acked(again).duplicate
    assert acked(again).base_offset == acked(first).base_offset == 0
    assert acked(following).base_offset == 2
    with pytest.raises(OutOfOrderSequence) as gap:
        world.produce(leader, b"e", producer=(9, 0, 7))
    assert gap.value.metadata["leader_epoch"] == str(world.group(leader).node.term)


def test_pipelined_batches_all_raise_no_leader_during_a_leadership_transfer(world: World) -> None:
    """The second batch must not be rejected for the sequence gap that the first one left."""
    leader = world.elect()
    target = next(node.replica for number, node in world.nodes.items() if number != leader)
    world.group(leader).node.transfer_leadership(target, world.time.tick())
    for sequence in (0, 1):
        with pytest.raises(NoLeader, match="leadership is being handed over: try again"):
            world.produce(leader, b"a", producer=(9, 0, sequence))


def test_idempotent_retry_waits_for_the_original_batch_to_commit(world: World) -> None:
    leader = world.elect()
    first = world.produce(leader, b"a", producer=(9, 0, 0))
    again = world.produce(leader, b"a", producer=(9, 0, 0))
    assert not first
    assert not again
    assert world.run(5_000, lambda: bool(first and again))
    assert acked(again).duplicate
    assert acked(again).base_offset == acked(first).base_offset


def test_duplicate_older_than_the_sequence_window_still_waits_for_a_quorum(world: World) -> None:
    leader = world.elect()
    world.cut_off(leader)
    batches = WINDOW + 5
    for sequence in range(batches):
        world.produce(leader, b"a", producer=(9, 0, sequence))
    again = world.produce(leader, b"a", producer=(9, 0, 0), timeout=100)
    assert world.run(1_000, lambda: bool(again))
    assert isinstance(again[0], DeadlineExceeded), "nobody else has any of it"
    assert again[0].outcome is Outcome.UNKNOWN


def test_idempotent_retry_older_than_the_tracked_batches_is_acked_as_a_duplicate_without_an_offset(
    world: World,
) -> None:
    leader = world.elect()
    for sequence in range(WINDOW + 1):
        world.produce(leader, b"a", producer=(9, 0, sequence))
    again = world.produce(leader, b"a", producer=(9, 0, 0))
    assert world.run(5_000, lambda: bool(again))
    answer = acked(again)
    assert (answer.duplicate, answer.base_offset, answer.index, answer.wall_ms) == (True, None, 0, 0)
    assert len(answer.replicas) == 3


def test_isolated_leader_steps_down_and_stays_a_follower_after_the_network_heals(world: World) -> None:
    leader = world.elect()
    leadership = world.leadership(leader)
    world.cut_off(leader)
    assert world.run(10_000, lambda: not world.group(leader).is_leader)
    assert not leadership.is_current
    other = world.elect()
    world.heal()
    assert world.leaders() == [other]


def test_lost_leader_connection_triggers_an_election_before_the_timeout(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    boot = world.nodes[NodeId(leader)].info.boot
    world.crash(leader)
    began = world.time.now
    for number, node in world.nodes.items():
        if number != leader:
            node.replicas.on_peer_lost(NodeId(leader), boot)
    world.elect()
    assert world.time.now - began < 600


def test_idle_group_sends_no_raft_messages_and_keeps_its_leader(world: World) -> None:
    leader = world.elect()
    world.run(5_000)
    term = world.group(leader).node.term
    last = world.group(leader).node.last_index
    sent: list[object] = []
    original = world.send

    def spy(source: NodeId, target: NodeId, channel: object, frame: object) -> None:
        if getattr(frame, "messages", ()):
            sent.append(frame)
        original(source, target, channel, frame)  # type: ignore[arg-type]

    world.send = spy  # type: ignore[method-assign]
    world.run(30_000)
    assert sent == []
    assert world.leaders() == [leader]
    assert (world.group(leader).node.term, world.group(leader).node.last_index) == (term, last)


def test_append_on_a_deposed_leader_raises_not_leader(world: World) -> None:
    leader = world.elect()
    stale = world.leadership(leader)
    world.cut_off(leader)
    world.run(10_000, lambda: not world.group(leader).is_leader)
    from raftmq.core.records.batch import check_batch, make_batch
    from raftmq.v1 import types_pb2

    batch = check_batch(make_batch([types_pb2.Record(value=b"x")]), max_batch_bytes=1000)
    now = world.time.tick()
    with pytest.raises(NotLeader):
        stale.append(PendingAppend(request(batch), now, now, lambda _: None), now, world.time.wall_ms())
