"""Kafka Streams, with a store that is on its disk and in a topic."""

from __future__ import annotations

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem import installed
from tests.ecosystem.counting import check_word_count_survives_kills
from tests.ecosystem.programs import Program, Programs, bootstrap

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

TEXT = "org.apache.kafka.common.serialization.Serdes$StringSerde"


@pytest.mark.parametrize("guarantee", ["at_least_once", "exactly_once_v2"])
async def test_kafka_streams_word_count_survives_node_and_application_kills(
    cluster: LocalCluster, programs: Programs, guarantee: str
) -> None:
    def start() -> Program:
        settings = {
            "bootstrap.servers": bootstrap(cluster),
            "application.id": "word-count",
            "processing.guarantee": guarantee,
            "state.dir": programs.folder(),
            "default.key.serde": TEXT,
            "default.value.serde": TEXT,
            "commit.interval.ms": 200,
            "session.timeout.ms": 10_000,  # until the partitions of a killed program are its successor's
            "statestore.cache.max.bytes": 0,  # tells every count, and not the last of many
        }
        return programs.start_java("streams", installed.POMS / "streams" / "WordCount.java", settings)

    await check_word_count_survives_kills(cluster, start, exactly_once=guarantee != "at_least_once")
