"""Kafka admin requests and the raftmq calls that they make, recorded by a fake session."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig, parse
from raftmq.errors import GroupNotEmpty, PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.protocols.kafka.admin.cluster_admin import AdminHandlers
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2
from tests.support.kafka.admin import CLUSTER, FakeSession


@pytest.fixture
def handlers(tmp_path: Path) -> AdminHandlers:
    config: NodeConfig = parse(CLUSTER.replace("DATA", str(tmp_path))).node(1)
    return AdminHandlers(config, lambda node: None if node == NodeId(3) else ("host", 9700 + node))


def deletion(offset: int) -> SimpleNamespace:
    partition = SimpleNamespace(partition_index=2, offset=offset)
    return SimpleNamespace(topics=[SimpleNamespace(name="t", partitions=[partition])], timeout_ms=5_000)


async def test_delete_records_with_offset_minus_one_uses_the_high_watermark(handlers: AdminHandlers) -> None:
    bounds = broker_pb2.PartitionOffsets(partition=2, high_watermark=9)
    session: Any = FakeSession(
        ListOffsets=broker_pb2.ListOffsetsResponse(partitions=[bounds]),
        DeleteRecords=admin_pb2.DeleteRecordsResponse(log_start_offset=9),
    )
    answer = await handlers.delete_records(deletion(-1), 2, session)
    assert answer["topics"][0]["partitions"] == [{"partition_index": 2, "low_watermark": 9}]
    assert (session.calls[-1].partition, session.calls[-1].before_offset) == (2, 9)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UnknownTopic("no"), ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
        (PreconditionFailed("a queue needs them", field="before_offset"), ErrorCode.POLICY_VIOLATION),
    ],
)
async def test_delete_records_maps_errors_to_kafka_codes(
    handlers: AdminHandlers, error: RaftmqError, code: ErrorCode
) -> None:
    session: Any = FakeSession(DeleteRecords=error)
    answer = await handlers.delete_records(deletion(3), 2, session)
    assert answer["topics"][0]["partitions"][0]["error_code"] is code


async def test_describe_log_dirs_reports_only_the_requested_partitions(handlers: AdminHandlers, tmp_path: Path) -> None:
    replicas = [cluster_pb2.ReplicaState(topic="t", partition=number, log_bytes=10 + number) for number in range(3)]
    session: Any = FakeSession(ListReplicas=cluster_pb2.ListReplicasResponse(replicas=replicas))
    wanted = SimpleNamespace(topics=[SimpleNamespace(topic="t", partitions=[1])])
    (found,) = (await handlers.describe_log_dirs(wanted, 4, session))["results"]
    assert found["topics"] == [
        {"name": "t", "partitions": [{"partition_index": 1, "partition_size": 11, "offset_lag": 0}]}
    ]
    assert found["log_dir"] == str(tmp_path)
    assert found["total_bytes"] >= found["usable_bytes"] > 0


async def test_describe_cluster_includes_fenced_brokers_only_on_request(handlers: AdminHandlers) -> None:
    nodes = [broker_pb2.NodeInfo(node_id=number, fenced=number == 2) for number in (1, 2, 3)]
    session: Any = FakeSession(GetMetadata=broker_pb2.GetMetadataResponse(nodes=nodes, controller_node_id=2))
    for fenced, expected in ((False, [1]), (True, [1, 2])):
        request = SimpleNamespace(
            endpoint_type=1, include_fenced_brokers=fenced, include_cluster_authorized_operations=False
        )
        answer = await handlers.describe_cluster(request, 2, session)
        assert [broker["broker_id"] for broker in answer["brokers"]] == expected
        assert answer["controller_id"] == 1, "any node takes what is for the controller"
    answer = await handlers.describe_cluster(SimpleNamespace(endpoint_type=2), 2, session)
    assert answer["error_code"] is ErrorCode.UNSUPPORTED_ENDPOINT_TYPE


async def test_offset_delete_fails_for_a_group_with_members(handlers: AdminHandlers) -> None:
    session: Any = FakeSession(DeleteOffsets=GroupNotEmpty("it has members"))
    topics = [SimpleNamespace(name="t", partitions=[SimpleNamespace(partition_index=1)])]
    answer = await handlers.offset_delete(SimpleNamespace(group_id="g", topics=topics), 0, session)
    assert answer["topics"][0]["partitions"] == [
        {"partition_index": 1, "error_code": ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC}
    ]
