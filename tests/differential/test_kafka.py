"""Sends the same random operations to raftmq and to a real Kafka, and compares what a client sees.

RAFTMQ_TEST_KAFKA names a Kafka 4.4 installation, or the HOST:PORT of a single broker that was started with the
properties in ``kafka_server``. RAFTMQ_TEST_KAFKA_SEEDS selects other sequences, as FIRST:END.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing import cluster_launcher
from tests.differential.kafka_driver import Driver
from tests.differential.kafka_sequences import Step, sequence, share_sequence
from tests.differential.kafka_server import KafkaCluster
from tests.differential.kafka_share_cluster import observe_share_group
from tests.differential.kafka_share_driver import ShareDriver
from tests.integration.clusters import end
from tests.support.integration.kafka import bootstrap, until_newest_version
from tests.support.kafka.connection import connect

KAFKA = os.environ.get("RAFTMQ_TEST_KAFKA", "")
INSTALLATION = Path(KAFKA).resolve() if Path(KAFKA).is_dir() else None
SEEDS = range(*map(int, os.environ.get("RAFTMQ_TEST_KAFKA_SEEDS", "0:500").split(":")))
AT_ONCE = 25
STEP_TIMEOUT_S = 60
EVENTUAL = (
    "describe_configs",
    "describe_topic",
    "list_groups",
    "share_fetch",
    "describe_share_configs",
    "describe_share_offsets",
)
"""Kafka answers these from state that can lag behind, so they are repeated before they count as different."""
EVENTUAL_ATTEMPTS = 20

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1_800),
    pytest.mark.skipif(not KAFKA, reason="RAFTMQ_TEST_KAFKA names no Kafka installation or address"),
]


@pytest.fixture
async def kafka(tmp_path: Path) -> AsyncIterator[str]:
    if INSTALLATION is None:
        yield KAFKA
        return
    async with KafkaCluster(INSTALLATION, tmp_path, 1) as cluster:
        yield cluster.addresses[1]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[str]:
    cluster = LocalCluster(cluster_launcher.configuration("differential", tmp_path, count=1))
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        await until_newest_version(cluster)
        yield bootstrap(cluster)
    finally:
        await end(cluster)


async def result_of(driver: Driver, step: Step) -> Any:
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            return await getattr(driver, step.operation)(**step.arguments)
    except TimeoutError:
        return f"no result from {id(driver)}"  # never equal to that of the other driver
    except EOFError, ConnectionError:
        return "the connection was closed"


async def first_difference(seed: int, kafka: str, node: str, *, shares: bool) -> str | None:
    """Run one sequence on both brokers, and describe the first step whose results differ."""
    name = f"s{seed}-{secrets.token_hex(4)}"
    history = []
    async with connect(kafka) as to_kafka, connect(node) as to_node:
        drivers = [(ShareDriver if shares else Driver)(connection, name) for connection in (to_kafka, to_node)]
        await asyncio.gather(*(driver.start() for driver in drivers))
        for step in share_sequence(seed) if shares else sequence(seed):
            for attempt in range(EVENTUAL_ATTEMPTS if step.operation in EVENTUAL else 1):
                await asyncio.sleep(0.02 * attempt)
                expected, found = await asyncio.gather(*(result_of(driver, step) for driver in drivers))
                if expected == found:
                    break
            else:
                return "\n".join([f"seed {seed}:", *history, f"  {step}", f"Kafka:  {expected}", f"raftmq: {found}"])
            history.append(f"  {step} -> {found!r:.100}")
        await asyncio.gather(*(driver.clean_up() for driver in drivers))
    return None


@pytest.mark.parametrize("shares", [False, True], ids=["consumer groups", "share groups"])
async def test_random_request_sequences_give_the_same_results_as_kafka(kafka: str, node: str, shares: bool) -> None:
    seeds = iter(SEEDS)
    differences = []

    async def work() -> None:
        for seed in seeds:
            if difference := await first_difference(seed, kafka, node, shares=shares):
                print(difference, end="\n\n")
                differences.append(seed)

    await asyncio.gather(*(work() for _ in range(AT_ONCE)))
    assert not differences, f"{len(differences)} of {len(SEEDS)} sequences differ; the output has their steps"


@pytest.mark.skipif(INSTALLATION is None, reason="RAFTMQ_TEST_KAFKA names no Kafka installation")
@pytest.mark.timeout(600)
async def test_share_group_behaves_like_kafka_through_a_node_crash(tmp_path: Path) -> None:
    async with KafkaCluster(INSTALLATION, tmp_path, 3) as kafka:
        expected = await observe_share_group(kafka.addresses, kafka)
    cluster = LocalCluster(cluster_launcher.configuration("differential", tmp_path, count=3))
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        await until_newest_version(cluster)
        found = await observe_share_group(dict(enumerate(bootstrap(cluster).split(","), 1)), cluster)
    finally:
        await end(cluster)
    assert found == expected
