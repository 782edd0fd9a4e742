"""How queue requests for several partitions are split."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from google.protobuf.duration_pb2 import Duration

from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.method_table import FanOut
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queues.admin import KEYS_BYTES_MAX, QueueAdminMethods
from raftmq.node.broker.queues.groups import QueueGroupMethods
from raftmq.node.broker.queues.settle import Request, _request_with_token_subset
from raftmq.v1 import queue_pb2

TOKENS = [b"a", b"b", b"c"]
ONE_MS = Duration(nanos=1_000_000)


@pytest.mark.parametrize(
    ("whole", "part"),
    [
        (
            queue_pb2.AckRequest(topic="t", group="g", tokens=TOKENS, processed_keys=[b"x", b"", b"z"]),
            queue_pb2.AckRequest(topic="t", group="g", tokens=[b"a", b"c"], processed_keys=[b"x", b"z"]),
        ),
        (
            queue_pb2.RetryRequest(topic="t", group="g", tokens=TOKENS, delay=ONE_MS, error="e"),
            queue_pb2.RetryRequest(topic="t", group="g", tokens=[b"a", b"c"], delay=ONE_MS, error="e"),
        ),
        (
            queue_pb2.RetryRequest(topic="t", group="g", tokens=TOKENS, delay=Duration()),
            queue_pb2.RetryRequest(topic="t", group="g", tokens=[b"a", b"c"], delay=Duration()),
        ),
        (
            queue_pb2.ParkRequest(topic="t", group="g", tokens=TOKENS, reason="r", error="e"),
            queue_pb2.ParkRequest(topic="t", group="g", tokens=[b"a", b"c"], reason="r", error="e"),
        ),
        (
            queue_pb2.ExtendRequest(topic="t", group="g", tokens=TOKENS, lease=ONE_MS),
            queue_pb2.ExtendRequest(topic="t", group="g", tokens=[b"a", b"c"], lease=ONE_MS),
        ),
    ],
)
def test_queue_retry_or_extend_request_split_by_message_keeps_all_its_other_fields(
    whole: Request, part: Request
) -> None:
    assert _request_with_token_subset(whole, [0, 2]) == part


def test_idempotency_key_lookup_is_rejected_if_sending_its_keys_to_every_partition_is_too_large() -> None:
    """Each partition receives a request with all the keys."""
    partitions = [SimpleNamespace(partition=number, group=number + 1) for number in range(1_000)]
    topic = SimpleNamespace(partitions=partitions)
    view: Any = SimpleNamespace(topic=lambda _: topic, partitions=lambda *_: partitions)
    groups: Any = SimpleNamespace(group=lambda *_: None)
    methods = QueueAdminMethods(cast(MetadataView, view), cast(QueueGroupMethods, groups))
    few = queue_pb2.FindProcessedKeysRequest(topic="t", group="g", keys=[b"k" * 256] * 10)
    plan = methods._route_find_processed(few)
    assert isinstance(plan, FanOut)
    assert len(plan.requests) == 1_000
    many = queue_pb2.FindProcessedKeysRequest(topic="t", group="g", keys=[b"k" * 256] * 1_000)
    with pytest.raises(InvalidArgument, match=f"bytes, but at most {KEYS_BYTES_MAX} are allowed") as refused:
        methods._route_find_processed(many)
    assert refused.value.field == "keys"
