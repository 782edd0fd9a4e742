"""Asks whether a queue has messages left."""

from __future__ import annotations

from collections.abc import Collection

from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, Router
from raftmq.client.retry import may_retry_read
from raftmq.common import rpc_methods
from raftmq.errors import UnknownQueueGroup
from raftmq.v1 import queue_pb2


async def progress_if_drained(
    router: Router, topic: str, group: str, partitions: Collection[int] | None
) -> dict[int, int] | None:
    """Return the number of finished messages in each partition, or None if one has any but dead letters left."""
    request = queue_pb2.DescribeGroupRequest(topic=topic, group=group)
    try:
        response = await router.send_to_any_node(
            rpc_methods.DESCRIBE_GROUP, request, timeout_ms=DEFAULT_TIMEOUT_MS, judge=may_retry_read
        )
    except UnknownQueueGroup:
        return None  # the worker's first poll creates it
    chosen = [counts for counts in response.partitions if partitions is None or counts.partition in partitions]
    if any(counts.unseen or counts.ready or counts.waiting or counts.leased or counts.delayed for counts in chosen):
        return None
    return {counts.partition: counts.done + counts.parked for counts in chosen}
