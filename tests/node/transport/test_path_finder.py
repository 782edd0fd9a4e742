"""The choice of paths, under virtual time."""

from __future__ import annotations

import asyncio
from itertools import permutations
from random import Random

import pytest
import pytest_asyncio
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.transport import path_finder
from raftmq.node.transport.codec import decode_relay_offer, encode_relay_offer
from raftmq.node.transport.path_finder import CHECKS_MIN, PathFinder
from raftmq.node.transport.route_table import DIRECT, RELAYS_MAX, RouteTable
from tests.clock import LoopClock

NODES = range(1, 6)
LINKS = list(permutations(NODES, 2))


def exchange_offers(tables, links):
    for source, target in set(LINKS) - links:
        tables[source].remove_neighbour(target)
    for _ in range(RELAYS_MAX + 1):
        offers = {node: table.make_offer(set(NODES) - {node}) for node, table in tables.items()}
        for source, target in links:
            tables[source].set_neighbour(target, decode_relay_offer(encode_relay_offer(offers[target])))


@given(st.sets(st.sampled_from(LINKS)), st.sets(st.sampled_from(LINKS)))
def test_offers_settle_on_working_paths_to_exactly_the_reachable_nodes(before, links):
    tables = {node: RouteTable(node) for node in NODES}
    exchange_offers(tables, before)
    exchange_offers(tables, links)
    reachable = set(links)
    for _ in NODES:
        reachable |= {(a, d) for a, b in reachable for c, d in links if b == c}
    for source, target in set(LINKS) - links:
        paths = tables[source].list_detours(target)
        assert bool(paths) == ((source, target) in reachable)
        for path in paths:
            assert links.issuperset(zip((source, *path), (*path, target), strict=True))


@pytest.mark.parametrize("relays", [(1,), (2,), (3,), (4, 4), (4, 5, 6)])
def test_offered_path_that_loops_or_is_too_long_is_ignored(relays):
    table = RouteTable(1)
    table.set_neighbour(3, {2: relays})
    assert table.list_detours(2) == []


def test_malformed_offer_offers_nothing():
    assert decode_relay_offer(b"\xff") == {}


class Network:
    """The links of node 1, whose peers 3 and 4 both offer node 2. A path that does not work is silent."""

    def __init__(self):
        self.working = {DIRECT, (3,), (4,)}
        self.answer_s = 0.001
        self.retransmission_s = 0.0
        """The additional delay of the direct path."""
        self.checked = []
        self.changes = []
        self.offers = []
        self.finder = PathFinder(1, self, Random(1))
        for node in (2, 3, 4):
            self.finder.add_peer(node)
            self.finder.on_stream_up(node)
        self.offer({2: DIRECT})

    def offer(self, offer):
        for node in (3, 4):
            self.finder.on_offer(node, offer)

    def slack(self, node):
        return 1.0

    async def check_path(self, node, path):
        self.checked.append(path)
        works = path in self.working
        await asyncio.sleep(self.answer_s + self.retransmission_s * (path == DIRECT) if works else 1.5)
        return works

    def on_path_changed(self, node):
        self.changes.append(self.finder.path_to(node))
        self.finder.on_stream_up(node)

    def announce_relay_offer(self, offer):
        self.offers.append(offer)

    async def time_out(self, *working):
        self.working = set(working)
        self.finder.on_stream_down(2)
        self.finder.on_failure(2, self.finder.path_to(2), has_timed_out=True)
        await asyncio.sleep(3)

    async def stall(self, seconds):
        for _ in range(10 * seconds):
            self.finder.on_stall(2)
            await asyncio.sleep(0.1)

    async def count_checks_until_direct(self):
        self.working.add(DIRECT)
        self.checked.clear()
        async with asyncio.timeout(1_000):
            while self.finder.path_to(2) != DIRECT:  # noqa: ASYNC110
                await asyncio.sleep(1)
        return len(self.checked)


@pytest_asyncio.fixture
async def network():
    with LoopClock().virtual():
        network = Network()
        yield network
        await network.finder.close()


async def test_working_links_cost_one_offer_and_no_checks(network):
    await asyncio.sleep(600)
    assert network.offers == [{2: DIRECT, 3: DIRECT, 4: DIRECT}]
    assert network.checked == []


@pytest.mark.parametrize("relay", [3, 4])
async def test_silent_link_is_bypassed_through_the_relay_that_works(network, relay):
    await network.time_out((relay,))
    assert network.changes == [(relay,)]


@pytest.mark.parametrize(("working", "changes"), [({(3,)}, [(3,)]), ({DIRECT, (3,)}, [])])
async def test_link_is_checked_when_its_other_direction_has_failed(network, working, changes):
    network.working = working
    network.finder.on_offer(2, {1: (3,)})
    await asyncio.sleep(3)
    assert network.changes == changes


async def test_failed_relay_is_replaced(network):
    await network.time_out((3,))
    await network.time_out((4,))
    await network.time_out()
    assert network.changes == [(3,), (4,), DIRECT]


async def test_healed_link_is_used_at_once_if_the_relay_fails_for_some_connections(network):
    await network.time_out((3,))
    network.working = {DIRECT}
    network.finder.on_failure(2, (3,), has_timed_out=True)
    await asyncio.sleep(1)
    assert network.changes == [(3,), DIRECT]


async def test_late_failure_of_the_previous_path_is_ignored(network):
    await network.time_out((3,))
    network.checked.clear()
    network.finder.on_failure(2, DIRECT, has_timed_out=True)
    await asyncio.sleep(3)
    assert set(network.checked) == {DIRECT}


async def test_peer_that_freezes_again_and_again_is_never_relayed(network):
    for _ in range(10):
        network.offer({})
        await network.time_out()
        network.working = {DIRECT, (3,), (4,)}
        network.offer({2: DIRECT})
        await asyncio.sleep(1)
        network.finder.on_stream_up(2)
    assert network.changes == []


async def test_peer_that_stalls_too_briefly_for_others_to_notice_is_never_relayed(network):
    network.answer_s = 0.6
    for _ in range(10):
        await network.time_out(DIRECT, (3,), (4,))
    assert network.changes == []


async def test_peer_that_nobody_offers_is_not_checked_until_somebody_does(network):
    network.offer({})
    await network.time_out((3,))
    assert network.checked == []
    network.offer({2: DIRECT})
    await asyncio.sleep(1)
    assert network.changes == [(3,)]


async def test_link_that_relapses_must_be_steady_for_twice_as_long(network):
    counts = []
    for pause_s in (0, 0, 0, path_finder.RELAPSE_S):
        await asyncio.sleep(pause_s)
        await network.time_out((3,))
        counts.append(await network.count_checks_until_direct())
    assert counts == [CHECKS_MIN, 2 * CHECKS_MIN, 4 * CHECKS_MIN, CHECKS_MIN]


async def test_link_is_not_used_while_it_flaps(network):
    await network.time_out((3,))
    for _ in range(50):
        network.working ^= {DIRECT}
        await asyncio.sleep(3)
    assert network.changes == [(3,)]


async def test_link_that_keeps_timing_out_is_left_although_it_passes_its_checks(network):
    for _ in range(path_finder.OUTAGES_TOLERATED):
        await network.time_out(DIRECT, (3,), (4,))
    assert network.changes == []
    await network.time_out(DIRECT, (3,), (4,))
    assert network.changes in ([(3,)], [(4,)])


async def test_lossy_link_is_left_at_a_stall_and_not_used_while_it_is_slower_than_the_relay(network):
    network.retransmission_s = 0.6
    await network.stall(3)
    await asyncio.sleep(600)
    assert network.changes in ([(3,)], [(4,)])
    network.retransmission_s = 0
    await network.count_checks_until_direct()


@pytest.mark.parametrize("answer_s", [0.001, 0.6])
async def test_stalled_peer_that_is_no_faster_through_a_relay_is_rarely_checked_and_never_relayed(network, answer_s):
    network.answer_s = answer_s
    await network.stall(10)
    assert network.changes == []
    assert 0 < network.checked.count(DIRECT) <= 10


async def test_healed_link_is_used_again_if_all_paths_are_slow(network):
    await network.time_out((3,))
    network.answer_s = 0.6
    await network.count_checks_until_direct()


async def test_removed_peer_is_no_longer_checked_or_offered(network):
    await network.time_out((3,))
    network.finder.remove_peer(2)
    network.checked.clear()
    await asyncio.sleep(60)
    assert network.checked == []
    assert network.offers[-1] == {3: DIRECT, 4: DIRECT}
