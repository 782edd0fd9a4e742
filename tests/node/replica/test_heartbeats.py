"""Node heartbeats: the versioned sets of led groups, term disputes and the wall clock."""

from random import Random

import pytest

from raftmq.common.ids import BootCount, GroupId, NodeId, ReplicaId, StoreId, Term, Tick
from raftmq.node.io_interfaces import LedGroupList, NodeHeartbeat, PeerInfo
from raftmq.node.replica.liveness.heartbeats import NEVER, NodeHeartbeats, SenderStatus

G = GroupId(7)
H = GroupId(8)


class Node:
    """One end of the heartbeat exchange, with the terms of its replicas."""

    def __init__(self, number: int, boot: int = 1) -> None:
        self.terms: dict[GroupId, Term] = {}
        self.info = PeerInfo(NodeId(number), StoreId(number * 11), BootCount(boot))
        self.beats = NodeHeartbeats(self.terms.get)
        self.beats.set_peers([NodeId(n) for n in (1, 2) if n != number])

    @property
    def replica(self) -> ReplicaId:
        return ReplicaId(self.info.node, self.info.store)


def exchange(leader: Node, follower: Node, now: int) -> tuple[NodeHeartbeat, list[tuple[GroupId, Term]]]:
    """Exchange a heartbeat and its response. Return the heartbeat and the groups that the leader learns it has lost."""
    beat = leader.beats.build_heartbeat(follower.info.node)
    follower.beats.note_frame(leader.info, Tick(now))
    ack, _ = follower.beats.on_heartbeat(leader.info, beat)
    leader.beats.note_frame(follower.info, Tick(now))
    return beat, leader.beats.on_ack(follower.info, ack, Tick(now))


def pair() -> tuple[Node, Node]:
    leader = Node(1)
    follower = Node(2)
    for node in (leader, follower):
        node.terms[G] = Term(4)
    leader.beats.note_leading(G, Term(4), {NodeId(2)})
    return leader, follower


def test_first_node_heartbeat_lists_all_raft_groups_that_the_node_leads_and_later_ones_only_changes() -> None:
    leader, follower = pair()
    first, _ = exchange(leader, follower, 10)
    second, _ = exchange(leader, follower, 20)
    assert first.led is not None
    assert first.led.terms == {G: 4}
    assert second.led is None
    leader.beats.note_leading(H, Term(2), {NodeId(2)})
    third, _ = exchange(leader, follower, 30)
    assert third.led is not None
    assert (third.led.terms, third.led.since) == ({H: 2}, first.led_version), "and then only what has changed"
    assert follower.beats.peer(leader.info.node).held == {G: 4, H: 2}


@pytest.mark.parametrize("seed", range(20))
def test_follower_learns_which_raft_groups_a_peer_leads_despite_lost_or_repeated_heartbeats(seed: int) -> None:
    rng, (leader, follower) = Random(seed), pair()
    there = follower.info.node
    beats = []
    acks = []
    led = {G: Term(4)}
    versions = {0: {}}
    changes = 0
    for step in range(1, 1_000):
        group = GroupId(rng.randrange(1, 200 if seed % 2 else 9))
        chance = rng.random()
        if chance < 0.2:
            led[group] = Term(rng.randrange(1, 4))
            leader.beats.note_leading(group, led[group], {there})
        elif chance < 0.35:
            led.pop(group, None)
            leader.beats.note_not_leading(group)
        elif chance < 0.55:
            beats.append(leader.beats.build_heartbeat(there))
            assert versions.setdefault(beats[-1].led_version, dict(led)) == led
            changes += bool(beats[-1].led and beats[-1].led.since)
        elif chance < 0.8 and beats:
            acks.append(follower.beats.on_heartbeat(leader.info, rng.choice(beats[-4:]))[0])
        elif chance < 0.98 and acks:
            leader.beats.on_ack(follower.info, rng.choice(acks[-4:]), Tick(step))
        elif chance < 0.99:
            follower = Node(2)  # it has forgotten all
        else:
            led.clear()
            leader.beats.set_peers([])
            leader.beats.set_peers([there])
        known = follower.beats.peer(leader.info.node)
        assert known.held == versions[known.held_version]
    assert changes > 20
    for now in (2_000, 2_001):
        exchange(leader, follower, now)
    assert follower.beats.peer(leader.info.node).held == led


def test_leadership_changes_to_send_in_node_heartbeats_do_not_accumulate_for_an_offline_peer() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    for group in map(GroupId, range(100, 1_100)):
        leader.beats.note_leading(group, Term(1), {NodeId(2)})
        leader.beats.note_not_leading(group)
    beat, _ = exchange(leader, follower, 20)
    assert beat.led == LedGroupList(beat.led_version, {G: Term(4)})


def test_node_heartbeat_resets_the_election_timer_only_for_the_raft_groups_and_terms_it_leads() -> None:
    leader, follower = pair()
    assert follower.beats.leader_contact(G, Term(4), leader.replica) == NEVER
    exchange(leader, follower, 10)
    exchange(leader, follower, 25)
    assert follower.beats.leader_contact(G, Term(4), leader.replica) == 25
    assert follower.beats.leader_contact(G, Term(5), leader.replica) == NEVER
    assert leader.beats.follower_contact(G, Term(4), follower.replica) == 25
    assert leader.beats.follower_contact(H, Term(4), follower.replica) == NEVER


def test_heartbeat_ack_received_before_becoming_leader_does_not_count_for_check_quorum() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    leader.beats.note_leading(H, Term(2), {NodeId(2)})
    assert leader.beats.follower_contact(H, Term(2), follower.replica) == NEVER
    follower.terms[H] = Term(2)
    exchange(leader, follower, 20)
    assert leader.beats.follower_contact(H, Term(2), follower.replica) == 20


def test_heartbeat_ack_reports_a_followers_higher_term_to_the_leader() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    follower.terms[G] = Term(6)
    follower.beats.on_term_changed(G)
    _, over = exchange(leader, follower, 20)
    assert over == [(G, Term(6))]
    assert leader.beats.follower_contact(G, Term(4), follower.replica) == NEVER


def test_heartbeat_ack_from_a_node_without_the_replica_does_not_count_for_check_quorum() -> None:
    leader, follower = pair()
    del follower.terms[G]
    _, over = exchange(leader, follower, 10)
    assert over == []
    assert leader.beats.follower_contact(G, Term(4), follower.replica) == NEVER


def test_node_heartbeat_does_not_reset_the_election_timer_of_a_group_the_sender_no_longer_leads() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    leader.beats.note_not_leading(G)
    exchange(leader, follower, 20)
    assert follower.beats.leader_contact(G, Term(4), leader.replica) == NEVER


def test_heartbeat_with_a_higher_boot_count_signals_a_restart_and_one_with_a_lower_is_ignored() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    reborn = Node(1, boot=2)
    assert follower.beats.note_frame(reborn.info, Tick(20)) is SenderStatus.RESTARTED
    assert follower.beats.peer(NodeId(1)).boot == 2
    assert follower.beats.leader_contact(G, Term(4), leader.replica) == NEVER
    assert follower.beats.note_frame(leader.info, Tick(30)) is SenderStatus.OUTDATED
    assert follower.beats.peer(NodeId(1)).boot == 2
    assert follower.beats.peer(NodeId(1)).heard == 20


def test_node_heartbeat_lists_the_raft_groups_it_leads_again_after_a_lost_heartbeat() -> None:
    leader, follower = pair()
    leader.beats.build_heartbeat(follower.info.node)  # lost
    beat, _ = exchange(leader, follower, 10)
    assert beat.led is not None


def test_heartbeat_with_the_leaders_node_id_but_another_disk_id_does_not_reset_the_election_timer() -> None:
    leader, follower = pair()
    exchange(leader, follower, 10)
    impostor = ReplicaId(leader.info.node, StoreId(999))
    assert follower.beats.leader_contact(G, Term(4), impostor) == NEVER


@pytest.mark.parametrize(
    ("mine", "others", "plausible"),
    [
        (5_000, [], 5_000),
        (5_000, [9_000], 5_000),
        (5_000, [9_000, 9_010], 9_000),
        (9_999, [9_000, 9_010], 9_010),
        (9_005, [9_000, 9_010], 9_005),
        (5_000, [9_000, 1_000], 5_000),
        (5_000, [9_000, 9_010, 4_000], 5_000),
        (5_000, [9_000, 9_010, 9_020], 9_000),
    ],
)
def test_local_wall_clock_is_trusted_unless_most_peers_disagree(mine: int, others: list[int], plausible: int) -> None:
    beats = NodeHeartbeats(lambda _: None)
    beats.set_peers([NodeId(number) for number in range(2, 10)])
    for number, wall_ms in enumerate(others, 2):
        peer = PeerInfo(NodeId(number), StoreId(1), BootCount(1))
        beats.note_frame(peer, Tick(100))
        beats.on_heartbeat(peer, NodeHeartbeat(1, 0, None, wall_ms=wall_ms))
    assert beats.plausible_wall_ms(Tick(100), mine) == plausible
    assert beats.plausible_wall_ms(Tick(170), mine + 70) == plausible + 70, "their clocks go on, heard or not"


def test_heartbeats_carry_advertised_kafka_and_listener_addresses() -> None:
    leader, follower = pair()
    assert follower.beats.peer(NodeId(1)).kafka_address is None
    leader.beats.kafka_address = "broker-1", 9701
    leader.beats.listener_addresses = listeners = (("outside.kafka_port", "example.com", 9092),)
    exchange(leader, follower, 1)
    assert exchange(leader, follower, 2)[0].kafka_address is None, "it is known"
    assert follower.beats.peer(NodeId(1)).kafka_address == ("broker-1", 9701)
    assert follower.beats.peer(NodeId(1)).listener_addresses == listeners
    assert leader.beats.peer(NodeId(2)).kafka_address is None, "a node of an older release does not say"
    again = Node(2, boot=2)
    exchange(leader, again, 3)
    exchange(leader, again, 4)
    assert again.beats.peer(NodeId(1)).kafka_address == ("broker-1", 9701)
