"""Parsing the subscriptions of members of Kafka's classic protocol."""

from __future__ import annotations

import struct

import pytest

from raftmq.core.consumer_groups.classic_subscriptions import has_subscriber
from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2


def members(*metadata: bytes) -> ClassicMembers:
    group = groups_pb2.ClassicGroup()
    for one in metadata:
        group.members.add(subscriptions=[groups_pb2.ClassicSubscription(protocol="range", metadata=one)])
    return ClassicMembers(1, frozenset(), group.SerializeToString())


def reading(*topics: str) -> bytes:
    names = b"".join(struct.pack(">h", len(name)) + name.encode() for name in topics)
    return struct.pack(">hi", 3, len(topics)) + names + b"what later versions add"


@pytest.mark.parametrize(
    ("metadata", "is_read"),
    [
        ([reading("orders", "bills")], True),
        ([reading("bills"), reading("orders")], True),
        ([reading("orders2"), reading()], False),
        ([b""], True),
        ([reading("bills")[:9]], True),
        ([struct.pack(">hih", 0, 1, -1)], True),
    ],
)
def test_kafka_member_with_unparsable_subscription_bytes_counts_as_subscribed_to_the_topic(
    metadata: list[bytes], is_read: bool
) -> None:
    assert has_subscriber(members(*metadata), "orders") is is_read
