"""Faust, which does in Python what Kafka Streams does, with a table that is in memory and in a topic."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem import installed
from tests.ecosystem.counting import check_word_count_survives_kills
from tests.ecosystem.programs import Program, Programs, bootstrap

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

PACKAGES = ("faust-streaming==0.15.3", "aiokafka==0.14.0")  # it does not work with aiokafka 0.15


@pytest.mark.parametrize("guarantee", ["at_least_once"])
async def test_faust_word_count_survives_node_and_worker_kills(
    cluster: LocalCluster, programs: Programs, guarantee: str
) -> None:
    def start() -> Program:
        return programs.start(
            installed.python("faust", *PACKAGES),
            *("-m", "faust", "--app", "faust_app", "worker", "--loglevel", "info", "--without-web"),
            PYTHONPATH=str(Path(__file__).parent),
            BOOTSTRAP=bootstrap(cluster),
            GUARANTEE=guarantee,
        )

    # Of lines that wait while it restores its table, it sometimes leaves some uncounted, and commits no further.
    await check_word_count_survives_kills(
        cluster, start, exactly_once=guarantee != "at_least_once", ready="Worker ready"
    )
