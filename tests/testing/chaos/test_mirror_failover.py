"""The experiment in which a mirror loses its source, and its verdict."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.sim import Cluster
from raftmq.testing.chaos import failover_routing, mirror_failover, proxies
from raftmq.testing.chaos.mirror_failover import FailoverHistory

pytestmark = pytest.mark.extended

COPIED = {(0, 0): b"a", (0, 2): b"b", (0, 3): b"c"}
GOOD = FailoverHistory(
    consumed={(0, 0): b"a", (0, 2): b"b"},
    worked={(0, 0)},
    copied=COPIED,
    copied_ends={0: 4},
    consumed_after={(0, 3)},
    worked_after={(0, 2), (0, 3)},
    written_after={0: 4},
)


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        ({"consumed": {(0, 0): b"a", (0, 1): b"lost", (0, 2): b"b"}}, "missing"),
        ({"copied": COPIED | {(0, 3): b"b"}}, "copied twice"),
        ({"aborted": {b"c"}}, "aborted"),
        ({"consumed_after": set()}, "consumer group"),
        ({"worked_after": {(0, 3)}}, "queue group"),
        ({"worked_after": set(COPIED)}, "started over"),
        ({"written_after": {0: 5}}, "did not continue"),
        ({"problems": ["the virtual host shop is missing"]}, "virtual host"),
    ],
)
def test_mirror_failover_experiment_reports_lost_duplicate_or_aborted_records_and_wrong_offsets(
    change: dict[str, Any], finding: str
) -> None:
    assert GOOD.violations() == []
    (violation,) = replace(GOOD, **change).violations()
    assert finding in violation


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ((), ["virtual host"]),
        ((failover_routing.declare,), ["order.sent", "policy"]),
        ((failover_routing.declare, failover_routing.extend), []),
    ],
)
def test_mirror_failover_check_finds_missing_routing_definitions(steps, expected: list[str]) -> None:
    async def scenario(client) -> list[str]:
        async with client:
            for step in steps:
                await step(client)
            await asyncio.sleep(3)  # virtual time, in which the policy takes effect
            return await failover_routing.problems(client)

    with Cluster(nodes=1) as cluster:
        problems = cluster.run(scenario(cluster.client()))
    assert all(word in problem for word, problem in zip(expected, problems, strict=True)), problems


@pytest.mark.slow
@pytest.mark.integration
async def test_mirror_takes_over_after_its_source_cluster_is_lost(tmp_path: Path) -> None:
    if missing := proxies.why_missing():
        pytest.skip(missing)
    history = await mirror_failover.run(tmp_path, sys.executable, LocalCluster, print)
    assert history.round_trip_ms >= mirror_failover.ROUND_TRIP_MS
    assert history.violations() == []
