"""The leader batches produce requests into shared log entries, and responds to each request separately."""

import pytest

from raftmq.common.ids import NodeId, Tick
from raftmq.core.records.batch import PlainRecords
from raftmq.errors import DeadlineExceeded, LeadershipLost, NotEnoughReplicas, NotLeader, Outcome, RaftmqError
from raftmq.node.partition.leader import accumulator
from raftmq.node.partition.leader.append import Ack, Acks, PendingAppend
from tests.support.replica.appends import acked, refused, request
from tests.support.replica.world import World

pytestmark = pytest.mark.extended


def start_in_flight_request(world: World, leader: int) -> list[Ack | RaftmqError]:
    """Send a request that stays in flight, so that later requests are accumulated."""
    first = world.gather(leader, b"first")
    world.run(0)
    assert len(world.leadership(leader).accumulator) == 0, "a lone request does not wait"
    return first


def test_produces_arriving_while_a_raft_entry_is_in_flight_are_batched_into_the_next_entry(world: World) -> None:
    leader = world.elect()
    last = world.group(leader).node.last_index
    first = start_in_flight_request(world, leader)
    later = [world.gather(leader, b"a"), world.gather(leader, b"b", b"c"), world.gather(leader, b"d")]
    assert world.run(5_000, lambda: all(later))
    assert [acked(answers).base_offset for answers in (first, *later)] == [0, 1, 2, 4]
    assert [acked(answers).count for answers in (first, *later)] == [1, 1, 2, 1]
    assert [acked(answers).index for answers in (first, *later)] == [last + 1, last + 2, last + 2, last + 2]
    assert world.run(1_000, world.equal)
    for node in (1, 2, 3):
        assert world.records(node) == [[b"first"], [b"a", b"b", b"c", b"d"]]


def test_produce_response_reports_how_long_the_request_waited_for_batching(world: World) -> None:
    leader = world.elect()
    world.run(1_000, world.equal)
    first = start_in_flight_request(world, leader)
    later = world.gather(leader, b"later")
    assert world.run(5_000, lambda: bool(later))
    assert acked(first).queue_ms == 0
    assert acked(later).queue_ms > 0


def test_produces_batched_into_one_raft_entry_each_wait_for_their_own_acks_level(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    slow = next(n for n in (1, 2, 3) if n != leader)
    start_in_flight_request(world, leader)
    world.slow_disk[NodeId(slow)] = 300
    quorum = world.gather(leader, b"q", acks=Acks.QUORUM)
    everyone = world.gather(leader, b"a", acks=Acks.ALL)
    assert world.run(5_000, lambda: bool(quorum))
    assert len(acked(quorum).replicas) == 2
    assert not everyone
    assert world.run(5_000, lambda: bool(everyone))
    assert acked(everyone).index == acked(quorum).index
    assert acked(everyone).replicas == (1, 2, 3)


def test_produces_with_acks_leader_or_acks_none_do_not_wait_for_an_earlier_entry_to_commit(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    first = start_in_flight_request(world, leader)
    for other in {1, 2, 3} - {leader}:
        world.slow_disk[NodeId(other)] = 1_000
    gathered = world.gather(leader, b"q", acks=Acks.QUORUM)
    on_disk = world.gather(leader, b"l", acks=Acks.LEADER)
    unanswered = world.gather(leader, b"n", acks=Acks.NONE)
    assert world.run(100, lambda: bool(on_disk and unanswered))
    assert not first
    assert not gathered
    assert world.run(5_000, lambda: bool(gathered))
    assert [acked(answers).base_offset for answers in (gathered, on_disk, unanswered)] == [1, 2, 3]


def test_idempotent_batch_is_appended_after_earlier_accumulated_requests(world: World) -> None:
    leader = world.elect()
    start_in_flight_request(world, leader)
    gathered = world.gather(leader, b"gathered")
    batch = world.produce(leader, b"batch", producer=(7, 0, 0))
    after = world.gather(leader, b"after")
    assert world.run(5_000, lambda: bool(gathered and batch and after))
    assert [acked(answers).base_offset for answers in (gathered, batch, after)] == [1, 2, 3]
    assert acked(batch).index == acked(gathered).index + 1


def test_produce_batching_limits_the_raft_entry_size_without_splitting_a_request(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.elect()
    start_in_flight_request(world, leader)
    small = [world.gather(leader, bytes(100), bytes(100), max_bytes=500) for _ in range(3)]
    large = world.gather(leader, bytes(1_000), max_bytes=500)  # this record alone is that large
    monkeypatch.setattr(accumulator, "COUNT_MAX", 3)
    many = [world.gather(leader, b"x", b"y", max_bytes=500) for _ in range(2)]
    assert world.run(5_000, lambda: all([*small, large, *many]))
    assert [len(entry) for entry in world.records(leader)] == [1, 4, 2, 1, 2, 2]
    assert [acked(answers).base_offset for answers in [*small, large, *many]] == [1, 3, 5, 7, 8, 10]


def test_lost_leadership_fails_accumulated_requests_as_not_applied(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    world.cut_off(leader)
    first = start_in_flight_request(world, leader)
    gathered = [world.gather(leader, b"a", timeout=60_000), world.gather(leader, b"b", timeout=60_000)]
    assert world.run(10_000, lambda: all([first, *gathered]))
    assert isinstance(refused(first), LeadershipLost)
    assert refused(first).outcome is Outcome.UNKNOWN
    for answers in gathered:
        assert isinstance(refused(answers), NotLeader)
        assert refused(answers).outcome is Outcome.NOT_APPLIED
    assert refused(gathered[0]) is not refused(gathered[1]), "an error belongs to one caller"
    world.heal()
    world.elect()
    assert world.run(10_000, world.equal)
    assert [b"a"] not in world.records(leader)


def test_produce_that_times_out_while_waiting_to_be_batched_is_not_appended(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    for other in {1, 2, 3} - {leader}:
        world.slow_disk[NodeId(other)] = 800
    first = start_in_flight_request(world, leader)
    brief = world.gather(leader, b"brief", timeout=200)
    patient = world.gather(leader, b"patient", timeout=60_000)
    assert world.run(300, lambda: bool(brief))
    assert isinstance(refused(brief), DeadlineExceeded)
    assert refused(brief).outcome is Outcome.NOT_APPLIED
    assert world.run(10_000, lambda: bool(first and patient))
    assert acked(patient).base_offset == 1
    assert world.run(5_000, lambda: world.records(leader) == [[b"first"], [b"patient"]])


def test_min_in_sync_is_checked_on_arrival_and_again_before_the_append(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    others = sorted({1, 2, 3} - {leader})
    start_in_flight_request(world, leader)
    strict = world.gather(leader, b"s", min_in_sync=3)
    lenient = world.gather(leader, b"l", min_in_sync=2)
    dead = world.nodes[NodeId(others[0])].info
    world.nodes[NodeId(leader)].replicas.on_peer_lost(dead.node, dead.boot)
    assert world.run(5_000, lambda: bool(strict and lenient))
    assert isinstance(refused(strict), NotEnoughReplicas)
    assert refused(strict).outcome is Outcome.NOT_APPLIED
    assert acked(lenient).base_offset == 1
    with pytest.raises(NotEnoughReplicas):
        world.gather(leader, b"t", min_in_sync=3)
    assert world.run(5_000, lambda: world.records(leader) == [[b"first"], [b"l"]])


def test_leadership_transfer_rejects_all_accumulated_requests(world: World) -> None:
    leader = world.elect()
    world.run(3_000)
    start_in_flight_request(world, leader)
    gathered = [world.gather(leader, b"a"), world.gather(leader, b"b")]
    target = next(node.replica for number, node in world.nodes.items() if number != leader)
    world.group(leader).node.transfer_leadership(target, world.time.tick())
    assert world.run(5_000, lambda: all(gathered))
    assert [refused(answers).outcome for answers in gathered] == [Outcome.NOT_APPLIED] * 2
    assert world.run(5_000, lambda: world.leaders() == [target.node])
    world.elect()
    again = world.gather(target.node, b"a")
    assert world.run(5_000, lambda: bool(again))
    assert acked(again).base_offset == 1


def commit_one_request(world: World, leader: int) -> None:
    """Commit a request, so that the leader has measured its commit latency."""
    alone = start_in_flight_request(world, leader)
    assert world.run(1_000, lambda: bool(alone))


def send_requests(world: World, leader: int, size: int) -> list[list[Ack | RaftmqError]]:
    return [world.gather(leader, b"%d" % number) for number in range(size)]


def test_leader_lingers_to_batch_many_concurrent_produces_into_one_raft_entry(world: World) -> None:
    leader = world.elect()
    commit_one_request(world, leader)
    first = start_in_flight_request(world, leader)
    together = send_requests(world, leader, accumulator.LINGER_FROM)
    assert world.run(1_000, lambda: world.leadership(leader).accumulator.is_lingering)
    together += send_requests(world, leader, 3)
    assert world.run(5_000, lambda: bool(first) and all(together))
    assert len({acked(answers).index for answers in together}) == 1
    assert not world.leadership(leader).accumulator.is_lingering


def test_leader_does_not_linger_to_batch_only_a_few_produces(world: World) -> None:
    leader = world.elect()
    commit_one_request(world, leader)
    start_in_flight_request(world, leader)
    few = send_requests(world, leader, accumulator.LINGER_FROM - 1)
    held = world.leadership(leader).accumulator
    assert not world.run(5_000, lambda: held.is_lingering)
    assert all(few)


def test_leader_waits_to_batch_the_next_requests_of_producers_it_just_acked_into_one_raft_entry(world: World) -> None:
    """They get their responses at the same moment. The first one to send again must not get an entry to itself."""
    leader = world.elect()
    commit_one_request(world, leader)
    start_in_flight_request(world, leader)
    together = send_requests(world, leader, accumulator.LINGER_FROM)
    assert world.run(5_000, lambda: all(together))
    again = send_requests(world, leader, 1)
    world.run(0)
    held = world.leadership(leader).accumulator
    assert held.is_lingering
    again += send_requests(world, leader, accumulator.LINGER_FROM - 1)
    world.run(0)
    assert len(held) == 0, "nobody else is expected"
    assert world.run(5_000, lambda: all(again))
    assert len({acked(answers).index for answers in again}) == 1


def test_leader_does_not_linger_to_batch_produces_after_an_idle_period(world: World) -> None:
    leader = world.elect()
    commit_one_request(world, leader)
    start_in_flight_request(world, leader)
    together = send_requests(world, leader, accumulator.LINGER_FROM)
    assert world.run(5_000, lambda: all(together))
    world.run(1_000)
    start_in_flight_request(world, leader)


def test_single_produce_after_a_burst_waits_no_longer_than_the_maximum_linger_time(world: World) -> None:
    leader = world.elect()
    commit_one_request(world, leader)
    start_in_flight_request(world, leader)
    together = send_requests(world, leader, accumulator.LINGER_FROM)
    assert world.run(5_000, lambda: all(together))
    alone = world.gather(leader, b"alone")
    held = world.leadership(leader).accumulator
    assert world.run(accumulator.LINGER_MAX + 5, lambda: len(held) == 0)  # the world looks at deadlines every 5 ms
    assert world.run(5_000, lambda: bool(alone))


def test_produce_with_acks_none_ends_the_linger_and_flushes_the_pending_batch(world: World) -> None:
    leader = world.elect()
    commit_one_request(world, leader)
    start_in_flight_request(world, leader)
    together = send_requests(world, leader, accumulator.LINGER_FROM)
    assert world.run(1_000, lambda: world.leadership(leader).accumulator.is_lingering)
    hasty = world.gather(leader, b"hasty", acks=Acks.NONE)
    world.run(0)
    assert acked(hasty).index == world.group(leader).node.last_index
    assert world.run(5_000, lambda: all(together))
    assert {acked(answers).index for answers in together} == {acked(hasty).index}


def test_linger_ends_when_requests_stop_or_after_twice_the_commit_latency() -> None:
    held = accumulator.BatchAccumulator()

    def come(count: int, now: int) -> None:
        for _ in range(count):
            records = PlainRecords(b"x", 1, 0, 0, 0)
            held.add(PendingAppend(request(records), Tick(now), Tick(9_000), lambda _: None))

    come(accumulator.LINGER_FROM, 100)
    assert held.should_linger(Tick(100), commit_ticks=6, shared_by=1)
    assert held.look_at == 103
    come(1, 102)
    assert held.should_linger(Tick(102), commit_ticks=6, shared_by=1), "it is not time to look"
    assert held.should_linger(Tick(103), commit_ticks=6, shared_by=1)
    assert held.look_at == 106
    assert not held.should_linger(Tick(106), commit_ticks=6, shared_by=1), "nobody has come"
    held.drain()
    assert not held.is_lingering
    for now in range(200, 212, 3):
        come(accumulator.LINGER_FROM, now)
        assert held.should_linger(Tick(now), commit_ticks=6, shared_by=1)
    come(1, 212)
    assert held.look_at == 212
    assert not held.should_linger(Tick(212), commit_ticks=6, shared_by=1), "it has waited long enough"
    held.drain()
    come(accumulator.LINGER_FROM, 300)
    assert not held.should_linger(Tick(300), commit_ticks=0, shared_by=1)
