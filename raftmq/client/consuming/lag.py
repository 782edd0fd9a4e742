"""Asks whether a consumer group has records left."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftmq.client.consuming.commits import OwnedPartition
from raftmq.client.consuming.consumer import list_offsets
from raftmq.client.consuming.membership import Partition
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, Router
from raftmq.common import rpc_methods
from raftmq.errors import UnknownGroup
from raftmq.v1 import groups_pb2


async def ends_if_reached(
    router: Router, calls: CoordinatorClient, topics: Sequence[str], owned: Mapping[Partition, OwnedPartition]
) -> dict[Partition, int] | None:
    """Return the high watermarks if the `owned` partitions are returned up to them and the others are committed."""
    ends: dict[Partition, int] = {}
    for name in topics:
        numbers = range(len((await router.metadata.topic(name)).partitions))
        bounds = await list_offsets(router, name, numbers, timeout_ms=DEFAULT_TIMEOUT_MS)
        ends |= {(name, number): bounds[number].high_watermark for number in numbers}
    committed = {} if ends.keys() <= owned.keys() else await _committed_offsets(calls)

    def is_reached(key: Partition) -> bool:
        if (own := owned.get(key)) is None:
            return committed.get(key, 0) >= ends[key]
        return not (own.pending or own.is_leaving) and own.fetcher.has_returned_up_to(ends[key])

    return ends if all(map(is_reached, ends)) else None


async def _committed_offsets(calls: CoordinatorClient) -> dict[Partition, int]:
    request = groups_pb2.FetchOffsetsRequest(group=calls.group, despite_transactions=True)
    try:
        response = await calls.call(rpc_methods.FETCH_OFFSETS, request, timeout_ms=DEFAULT_TIMEOUT_MS)
    except UnknownGroup:
        return {}
    return {(one.topic, one.partition): one.offset for one in response.offsets}
