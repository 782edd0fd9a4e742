"""Asks whether a queue has messages left."""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, Router
from raftmq.client.retry import may_retry_read
from raftmq.common import rpc_methods
from raftmq.errors import UnknownQueueGroup
from raftmq.v1 import queue_pb2


async def progress_if_drained(
    router: Router, topic: str, group: str, partitions: Sequence[int] | None
) -> dict[int, int] | None:
    """Return the number of finished messages in each partition, or None if one has any but dead letters left."""
    try:
        chosen = await partition_counts(router, topic, group, partitions or (), DEFAULT_TIMEOUT_MS)
    except UnknownQueueGroup:
        return None  # the worker's first poll creates it
    if any(map(has_deliverable_messages, chosen)):
        return None
    return {counts.partition: counts.done + counts.parked for counts in chosen}


async def partition_counts(
    router: Router, topic: str, group: str, partitions: Sequence[int], timeout_ms: int
) -> Sequence[queue_pb2.QueueCounts]:
    """Return the counts of `partitions`, or of all if that is empty."""
    request = queue_pb2.DescribeGroupRequest(topic=topic, group=group, partitions=partitions)
    response = await router.send_to_any_node(
        rpc_methods.DESCRIBE_GROUP, request, timeout_ms=timeout_ms, judge=may_retry_read
    )
    return response.partitions


def has_deliverable_messages(counts: queue_pb2.QueueCounts) -> bool:
    return bool(counts.unseen or counts.ready or counts.waiting or counts.leased or counts.delayed)
