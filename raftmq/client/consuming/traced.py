"""Provides the consumers for applications that use OpenTelemetry. The plain classes have no tracing overhead at all."""

from __future__ import annotations

from time import time_ns
from typing import Any

from raftmq.client.consuming.commits import OwnedPartition
from raftmq.client.consuming.consumer import Consumer
from raftmq.client.consuming.fetcher import FetchedBatch, PartitionFetcher
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.handling.functions import Handle, with_hook
from raftmq.client.tracing import (
    processing,
    require_tracing,
)


class TracedConsumer(Consumer[Any]):
    """A consumer that creates one "receive" span per fetched batch."""

    async def _next_batch(self) -> tuple[PartitionFetcher, FetchedBatch]:
        began_ns = time_ns()
        fetcher, batch = await super()._next_batch()
        if not require_tracing().is_idle():
            records = tuple(batch.records)
            batch.records = iter(records)
            require_tracing().received(records, "", began_ns)
        return fetcher, batch


class TracedGroupConsumer(GroupConsumer[Any]):
    """A group consumer that creates one "receive" span per fetched batch."""

    def _wrap_handler(self, handle: Handle) -> Handle:
        return with_hook(handle, processing, self.group)

    def _ensure_record_ready(self, owned: OwnedPartition) -> bool:
        before = owned.batch
        is_ready = super()._ensure_record_ready(owned)
        if owned.batch is not None and owned.batch is not before:
            require_tracing().received(owned.batch.records, self.group, time_ns())
        return is_ready
