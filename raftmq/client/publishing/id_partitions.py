"""Chooses the partition for a record with its own id, so that a repeat reaches the partition that knows the id.

Adding partitions moves keys. While the ids from before that are remembered, a moved record's former partitions are
first offered a record under its id at an impossible offset. This probe appends nothing, and a partition looks at the id
before the offset. Nodes do the same for a request with a ``message_id``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import NamedTuple

from raftmq.client.net.router import Router
from raftmq.client.producing.producer import CONFIRM_MS
from raftmq.client.publishing.retrier import IdempotentRetrier
from raftmq.client.types import TopicDescription
from raftmq.common import rpc_methods
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import InvalidArgument, Outcome, RaftmqError, UnexpectedOffset, with_outcome
from raftmq.v1 import admin_pb2, broker_pb2, types_pb2

PROBES_AT_ONCE = 64
IMPOSSIBLE_OFFSET = 2**63 - 1


class IdentifiedRecord(NamedTuple):
    id: str
    record: types_pb2.Record

    def partition_among(self, count: int, keyless: int | None) -> int:
        """Return the partition of the key, or else `keyless`, or else one that depends only on the id."""
        if self.record.HasField("key"):
            return partition_for_key(self.record.key, count)
        return partition_for_key(self.id.encode(), count) if keyless is None else keyless


async def describe_current_topic(router: Router, retrier: IdempotentRetrier, name: str) -> TopicDescription:
    """Return a topic's description with its present number of partitions, on which every sender must agree."""
    if name in router.metadata.image.topics:
        await router.refresh_if_topic_changed(name, min(CONFIRM_MS, retrier.left_ms))
    try:
        return await retrier.run_with_retries(partial(router.metadata.topic, name))
    except RaftmqError as error:
        raise with_outcome(error, Outcome.NOT_APPLIED) from None


async def choose_partitions(
    router: Router,
    retrier: IdempotentRetrier,
    topic: TopicDescription,
    records: Sequence[IdentifiedRecord],
    keyless: int | None = None,
) -> list[int]:
    """Return the partition for each record. Its errors have the outcome NOT_APPLIED."""
    partitions = [record.partition_among(len(topic.partitions), keyless) for record in records]
    if not topic.partitions[-1].is_added:
        return partitions
    try:
        counts = await _former_counts(router, retrier, topic.name)
        moves = dict.fromkeys(
            (position, former)
            for count in counts
            for position, record in enumerate(records)
            if (former := record.partition_among(count, keyless)) != partitions[position]
        )
        for some in batched(moves, PROBES_AT_ONCE, strict=False):
            probes = (_knows_id(router, retrier, topic.name, former, records[position].id) for position, former in some)
            for (position, former), is_known in zip(some, await asyncio.gather(*probes), strict=True):
                if is_known:
                    partitions[position] = former
    except RaftmqError as error:
        raise with_outcome(error, Outcome.NOT_APPLIED) from None
    return partitions


async def _former_counts(router: Router, retrier: IdempotentRetrier, topic: str) -> list[int]:
    request = admin_pb2.DescribeTopicRequest(name=topic)
    response = await router.send_to_any_node(
        rpc_methods.DESCRIBE_TOPIC, request, timeout_ms=retrier.left_ms, judge=retrier.may_retry
    )
    # The node may not have learned of the last change yet, so its present count may be a former one too.
    return [len(response.topic.partitions), *response.former_partition_counts]


async def _knows_id(router: Router, retrier: IdempotentRetrier, topic: str, partition: int, record_id: str) -> bool:
    probe = broker_pb2.ProduceRequest(
        topic=topic,
        partition=partition,
        records=[types_pb2.Record(key=b"probe")],
        message_id=record_id,
        expected_offset=IMPOSSIBLE_OFFSET,
    )
    try:
        await router.send_to_any_node(rpc_methods.PRODUCE, probe, timeout_ms=retrier.left_ms, judge=retrier.may_retry)
    except UnexpectedOffset:
        return False
    except InvalidArgument as error:
        if error.field != "message_id":  # which says that the id belongs to other records
            raise
    return True
