"""The election timeout adapts to the delays of the peers and of the node's own event loop."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId, Tick
from raftmq.core.raft.config import RaftConfig
from raftmq.node.io_interfaces import NodeHeartbeat, PeerInfo
from raftmq.node.replica.liveness.election_timeout import AHEAD, CEILING, AdaptiveTimeout, LoopLag
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats
from tests.support.replica.world import World

pytestmark = pytest.mark.extended

LEAST = 1000
INTERVAL = 100
NODES = [NodeId(number) for number in (2, 3)]
SLOW, QUICK = (ReplicaId(node, StoreId(node)) for node in NODES)


class Node:
    """Node 1, whose heartbeats are delayed as a test specifies."""

    def __init__(self) -> None:
        self.heartbeats = NodeHeartbeats(lambda _: None)
        self.heartbeats.set_peers(NODES)
        self.adaptive_timeout = AdaptiveTimeout(RaftConfig(LEAST, INTERVAL), self.heartbeats)
        self.now = Tick(5_000)
        assert self.adaptive_timeout.heartbeats_due(self.now)

    def beat(self, *late: int) -> None:
        for one in late:
            self.now = Tick(self.now + INTERVAL + one)
            assert self.adaptive_timeout.heartbeats_due(self.now)

    def hear(self, one: ReplicaId, lateness: int) -> None:
        peer = PeerInfo(one.node, one.store, BootCount(1))
        self.heartbeats.note_frame(peer, self.now)
        self.heartbeats.on_heartbeat(peer, NodeHeartbeat(1, 0, None, lateness_ms=lateness))


def test_election_timeout_stays_at_its_configured_value_without_delays() -> None:
    node = Node()
    for _ in range(100):
        node.hear(SLOW, 3)
        node.hear(QUICK, 5)
        node.beat(0, 2, 30, 1)
    assert {node.adaptive_timeout.timeout_for_leader(one) for one in (SLOW, QUICK, None)} == {LEAST}


@pytest.mark.parametrize("outage", [900, 2_000, 10_000])
def test_occasional_single_stalls_do_not_lengthen_the_adaptive_election_timeout(outage: int) -> None:
    node = Node()
    for sequence in range(1, 5):
        node.beat(*[0] * 50)
        node.adaptive_timeout.note_heartbeat_sent(SLOW.node, sequence, node.now)
        node.beat(outage)
        node.adaptive_timeout.note_heartbeat_acked(SLOW.node, sequence, node.now)
        node.beat(0)
        assert {node.adaptive_timeout.timeout_for_leader(one) for one in (SLOW, QUICK, None)} == {LEAST}
        assert node.heartbeats.lateness == 0
        assert node.adaptive_timeout.paused_ms(Tick(0), node.now) == sequence * outage, (
            "clients' timeouts are still extended"
        )


def test_two_event_loop_stalls_lengthen_the_election_timeout_temporarily() -> None:
    node = Node()
    node.beat(2_000, *[0] * 20, 2_000)
    first = node.adaptive_timeout.timeout_for_leader(None)
    assert first > 2_000
    node.beat(*[0] * 50)
    assert LEAST < node.adaptive_timeout.timeout_for_leader(None) < first, "five seconds later it is still careful"
    node.beat(*[0] * 1_000)
    assert node.adaptive_timeout.timeout_for_leader(None) == LEAST


def test_election_timeout_grows_only_for_raft_groups_whose_leader_has_late_heartbeats() -> None:
    node = Node()
    node.hear(SLOW, 3_000)
    node.hear(QUICK, 0)
    node.beat(0)
    assert node.adaptive_timeout.timeout_for_leader(SLOW) == 3_000 + LEAST // 2
    assert node.adaptive_timeout.timeout_for_leader(QUICK) == LEAST
    assert node.adaptive_timeout.timeout_for_leader(None) == LEAST, "the quick one and this one are a majority"
    assert node.adaptive_timeout.shortest == LEAST


def test_adaptive_election_timeout_is_capped() -> None:
    node = Node()
    node.hear(SLOW, 2**31)
    node.beat(*[10**6] * 10)
    assert (
        node.adaptive_timeout.timeout_for_leader(SLOW)
        == node.adaptive_timeout.timeout_for_leader(None)
        == CEILING * LEAST
    )
    node.beat(*[0] * 1_000)
    assert node.adaptive_timeout.timeout_for_leader(None) == LEAST, (
        "a machine that was suspended for long forgets it as soon"
    )


def test_election_timeout_returns_to_its_minimum_once_slow_peers_go_silent() -> None:
    node = Node()
    node.hear(SLOW, 3_000)
    node.hear(QUICK, 9_000)
    node.beat(0)
    assert node.adaptive_timeout.timeout_for_leader(None) == 3_000 + LEAST // 2
    node.beat(*[0] * (CEILING * LEAST // INTERVAL + 1))
    assert node.adaptive_timeout.timeout_for_leader(None) == LEAST


def test_slow_heartbeat_replies_lengthen_the_election_timeout_for_that_peer() -> None:
    node = Node()
    node.beat(0)
    for sequence in (1, 2):
        node.adaptive_timeout.note_heartbeat_sent(SLOW.node, sequence, node.now)
        node.beat(*[0] * 21)
        node.adaptive_timeout.note_heartbeat_acked(SLOW.node, sequence, node.now)
    node.beat(0)
    assert node.adaptive_timeout.timeout_for_leader(SLOW) > 2_000
    assert node.adaptive_timeout.timeout_for_leader(QUICK) == LEAST


def test_heartbeat_lost_in_a_reconnect_does_not_lengthen_the_election_timeout() -> None:
    node = Node()
    node.beat(0)
    node.adaptive_timeout.note_heartbeat_sent(SLOW.node, 1, node.now)
    node.adaptive_timeout.note_connected(SLOW.node)
    node.adaptive_timeout.note_heartbeat_acked(SLOW.node, 2, Tick(node.now + 5_000))
    node.beat(0)
    assert node.adaptive_timeout.timeout_for_leader(SLOW) == LEAST


def test_heartbeats_to_an_unresponsive_peer_are_throttled() -> None:
    node = Node()
    sent: list[tuple[int, Tick]] = []

    def beat() -> None:
        node.beat(0)
        if node.adaptive_timeout.may_send_heartbeat(SLOW.node, node.now):
            sent.append((len(sent) + 1, node.now))
            node.adaptive_timeout.note_heartbeat_sent(SLOW.node, *sent[-1])

    for _ in range(50):
        beat()
    silent = [later - at for (_, at), (_, later) in pairwise(sent[AHEAD - 1 :])]
    assert set(silent) == {LEAST // 2}, "two in each election timeout, whatever it says"
    node.adaptive_timeout.note_heartbeat_acked(SLOW.node, len(sent), node.now)
    before = len(sent)
    for _ in range(AHEAD):
        beat()
    assert len(sent) == before + AHEAD


def test_process_startup_does_not_count_as_event_loop_lag() -> None:
    heartbeats = NodeHeartbeats(lambda _: None)
    assert AdaptiveTimeout(RaftConfig(LEAST, INTERVAL), heartbeats).heartbeats_due(Tick(10**9))
    assert heartbeats.lateness == 0


@pytest.mark.parametrize("late", [200, 1_000, 3_000])
def test_loop_lag_estimate_converges_on_a_steady_lag(late: int) -> None:
    lateness = LoopLag(10_000)
    for _ in range(2_000):
        lateness.add_sample(late)
    assert late <= lateness.expected_ms < late * 1.1


@pytest.mark.parametrize("seed", range(1, 5))
def test_leadership_is_stable_while_all_event_loops_stall(seed: int) -> None:
    """Each node repeatedly stalls for longer than the configured election timeout, over a long period."""
    world = World(seed=seed).create_group()
    leader = world.elect()
    world.run(2_000)
    world.stalls = (300, 2_500)
    world.run(30_000)  # they find out
    term = world.group(world.elect()).node.term
    world.run(200_000)
    assert world.group(leader).node.term <= term + 1, "before, there was an election every few seconds"
    world.stalls = None
    world.run(60_000)
    last = world.elect()
    world.crash(last)
    died = world.time.now
    world.elect()
    assert world.time.now - died < 2 * LEAST + 500, "in quiet times a silent leader is replaced as soon as ever"


@pytest.mark.parametrize("pauses", [(1_300, 1_600, 1_600), (1_600, 1_300, 1_300), (30_000, 30_300, 30_600)])
def test_pause_of_a_shared_machine_causes_no_election_whichever_node_resumes_first(pauses):
    world = World().create_group()
    assert world.elect() == 1
    term = world.group(1).node.term
    for phase in range(0, INTERVAL, 10):
        world.run(30_000 + phase)
        for node, pause in zip(world.nodes.values(), pauses, strict=True):
            node.busy_until = world.time.now + pause
        assert not world.run(max(pauses) + 3 * LEAST, lambda: world.leaders() != [1])
    assert world.group(1).node.term == term


@pytest.mark.parametrize(("pause", "times"), [(3_000, 1), (500, 1_000)])
def test_isolated_leader_steps_down_although_it_pauses(pause, times):
    world = World().create_group()
    assert world.elect() == 1
    world.run(2_000)
    world.cut_off(1)
    cut_at = world.time.now
    for _ in range(times):
        world.nodes[NodeId(1)].busy_until = world.time.now + pause
        if world.run(pause + INTERVAL, lambda: 1 not in world.leaders()):
            break
    assert world.run(LEAST + INTERVAL, lambda: 1 not in world.leaders())
    assert world.time.now - cut_at < CEILING * LEAST


def test_leader_waits_longer_before_stepping_down_only_if_it_or_most_followers_are_cpu_starved() -> None:
    me = ReplicaId(NodeId(1), StoreId(1))
    node = Node()
    timeout = node.adaptive_timeout = AdaptiveTimeout(RaftConfig(LEAST, INTERVAL), node.heartbeats, me)
    node.hear(SLOW, 300)
    node.hear(QUICK, 30)
    node.beat(0, 30, 30)
    assert (timeout.timeout_for_leader(me), timeout.timeout_factor(SLOW.node)) == (LEAST, 1)
    node.hear(QUICK, 300)
    node.beat(0)
    assert timeout.timeout_for_leader(me) > 2 * LEAST
    assert timeout.timeout_for_leader(SLOW) == timeout.timeout_for_leader(None) == LEAST, (
        "other leaders are replaced as soon as ever"
    )
    node.hear(QUICK, 0)
    node.beat(0, 2_000, 0)
    assert timeout.timeout_for_leader(me) == timeout.timeout_for_leader(None), "a single pause is no starvation"
    node.beat(600, 600)
    assert timeout.timeout_for_leader(me) > timeout.timeout_for_leader(None)
