"""The topics of one Kafka request share the controller's log entries."""

import pytest

from raftmq.node.controller.proposal_batching import MetadataChangeQueue
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended


def test_growing_and_deleting_many_topics_takes_few_log_entries(monkeypatch):
    names = [f"topic-{number}" for number in range(40)]
    entries = []
    report_outcome = MetadataChangeQueue._report_outcome

    def counting(self, made, answer):
        entries.append(len(made))
        report_outcome(self, made, answer)

    monkeypatch.setattr(MetadataChangeQueue, "_report_outcome", counting)

    async def scenario(cluster):
        async with cluster.kafka_requests(1) as kafka:
            topics = [{"name": name, "num_partitions": 1, "replication_factor": 1} for name in names]
            await kafka.call(ApiKey.CREATE_TOPICS, topics=topics, timeout_ms=30_000)
            entries.clear()
            topics = [{"name": name, "count": 2, "assignments": None} for name in names]
            grown = await kafka.call(ApiKey.CREATE_PARTITIONS, topics=topics, timeout_ms=30_000)
            assert [result.error_code for result in grown.results] == [ErrorCode.NONE] * len(names)
            assert len(entries) <= 4
            entries.clear()
            deleted = await kafka.call(ApiKey.DELETE_TOPICS, 5, topic_names=["missing", *names], timeout_ms=30_000)
            assert [(result.name, result.error_code) for result in deleted.responses] == [
                ("missing", ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
                *((name, ErrorCode.NONE) for name in names),
            ]
            assert sum(entries) == len(names)
            assert len(entries) <= 4

    with front_end_cluster() as cluster:
        cluster.run(scenario(cluster))
