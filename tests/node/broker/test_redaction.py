"""Backpressure errors do not reveal the names of groups that the producer may not see."""

from __future__ import annotations

import pytest

from raftmq.common import grpc_status
from raftmq.common.auth.acl_rules import Resource
from raftmq.errors import QueueFull
from raftmq.node.broker.security.redaction import redacted, retell_results, retelling
from raftmq.v1 import exchanges_pb2

FULL = QueueFull(
    "with this batch queue group audit would have 5 records in its backlog (limit 4)",
    retry_after_ms=100,
    metadata={"queue_group": "audit", "limit": "4"},
)
BEHIND = QueueFull(
    "its topic allows 4; consumer group slow is furthest behind", metadata={"behind": "consumer group slow"}
)


def sees_audit(resource: Resource, name: str) -> bool:
    return (resource, name) == (Resource.GROUP, "audit")


def test_queue_full_error_hides_groups_that_the_caller_may_not_see() -> None:
    seen = redacted(FULL, sees_audit)
    assert (seen.message, seen.metadata) == (FULL.message, FULL.metadata)
    hidden = redacted(FULL, lambda *_: False)
    assert hidden.message == "with this batch a group would have 5 records in its backlog (limit 4)"
    assert (hidden.metadata, hidden.retry_after_ms) == ({"limit": "4"}, 100)
    told = redacted(BEHIND, sees_audit)
    assert (told.message, told.metadata) == ("its topic allows 4; a group is furthest behind", {})


def test_queue_full_errors_of_streams_and_publishes_hide_groups_the_caller_may_not_see() -> None:
    def refuse() -> None:
        raise FULL

    with pytest.raises(QueueFull, match="a group would have"):
        retelling(lambda made: made(), lambda *_: False)(refuse)
    response = exchanges_pb2.PublishResponse()
    result = response.results.add(topic="orders", error=grpc_status.to_message(FULL))
    result.partitions.add(error=grpc_status.to_message(BEHIND))
    retell_results(response, lambda *_: False)
    text = response.SerializeToString()
    assert b"audit" not in text
    assert b"slow" not in text
