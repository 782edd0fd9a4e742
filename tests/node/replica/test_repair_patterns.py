"""The experiment of "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018): four committed entries, each of
which is damaged or not on each of three nodes."""

from __future__ import annotations

from itertools import groupby, product
from random import Random

import pytest

from tests.support.replica.repair import with_files

pytestmark = pytest.mark.extended

NODES = 1, 2, 3
PATTERNS = list(product(product((False, True), repeat=len(NODES)), repeat=4))
PER_CLUSTER = 8


def check(cluster, pattern):
    """Flip a bit in the header or the payload of the chosen copies, half of the time while all nodes are down."""
    rng = Random(repr(pattern))
    offsets = cluster.fill(4)
    lost = [offset for offset, copies in zip(offsets, pattern, strict=True) if all(copies)]
    restarts = rng.random() < 0.5
    for offset, copies in zip(offsets, pattern, strict=True):
        for number in (number for number, is_damaged in zip(NODES, copies, strict=True) if is_damaged):
            cluster.flip(number, offset, rng.choice(("row", "payload")), rng.randrange(1_000))
    for number in NODES if restarts else ():
        cluster.stop(number)
    for number in NODES if restarts else ():
        cluster.nodes[number].boot()
    if lost:
        cluster.eventually(lambda: all(cluster.nodes[n].node_core and cluster.known_lost(n) == lost for n in NODES))
    assert cluster.lost_among(offsets) == lost
    assert cluster.lost_among(cluster.fill(1)) == []
    for _, run in groupby(lost, lambda offset: offset - lost.index(offset)):
        run = list(run)
        assert cluster.give_up(run[0], run[-1]) == len(run)
    cluster.eventually(lambda: all(map(cluster.is_whole, NODES)))
    assert [cluster.read(offset) for offset in offsets] == [None if each in lost else each for each in offsets]
    assert cluster.rebuilds() == 0


def check_all(patterns):
    with with_files() as cluster:
        for pattern in patterns:
            check(cluster, pattern)


def test_corruption_test_generates_the_4096_cases_of_the_protocol_aware_recovery_paper():
    assert (len(PATTERNS), sum(not any(map(all, pattern)) for pattern in PATTERNS)) == (4_096, 2_401)


@pytest.mark.parametrize("seed", range(4))
def test_log_repair_loses_only_entries_corrupt_on_all_replicas_in_a_sample_of_corruption_cases(seed):
    check_all(Random(seed).sample(PATTERNS, PER_CLUSTER))


@pytest.mark.parametrize("first", [896, 2_040, 3_952])
def test_repair_finds_an_intact_entry_between_two_damaged_ones(first):
    check_all(PATTERNS[first : first + PER_CLUSTER])


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, len(PATTERNS), PER_CLUSTER))
def test_log_repair_loses_only_entries_corrupt_on_all_replicas_in_every_corruption_case(first):
    check_all(PATTERNS[first : first + PER_CLUSTER])
