"""The requests that read or write the state of one queue group in one partition of a raftmq cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from raftmq.client.net.router import HasHeader
from raftmq.common import rpc_methods
from raftmq.common.rpc import Method
from raftmq.mirror.connection import MirrorConnection
from raftmq.v1 import mirrored_queues_pb2 as wire


@dataclass(frozen=True, slots=True)
class QueueCalls:
    connection: MirrorConnection = field(compare=False)
    topic: str
    topic_id: int
    partition: int
    group: str

    async def pages(self) -> wire.QueuePages:
        return await self._fetch_remaining_pages(await self._list_pages_from(0))

    async def read(self, offset: int) -> wire.ReadQueueRangeResponse:
        request = wire.ReadQueueRangeRequest(**self._common_request_fields, offset=offset)
        return await self._call(rpc_methods.READ_QUEUE_RANGE, request)

    async def begin(self) -> tuple[bytes, wire.QueuePages]:
        """Return a new fencing token, and the group's pages."""
        begun = await self._call(
            rpc_methods.BEGIN_QUEUE_COPY, wire.BeginQueueCopyRequest(**self._common_request_fields)
        )
        return begun.fencing_token, await self._fetch_remaining_pages(begun.pages)

    async def write(self, token: bytes, queue_range: wire.QueueRange) -> wire.WriteQueueRangeResponse:
        request = wire.WriteQueueRangeRequest(**self._common_request_fields, fencing_token=token, range=queue_range)
        return await self._call(rpc_methods.WRITE_QUEUE_RANGE, request)

    async def restart(self, token: bytes, offset: int) -> wire.WriteQueueRangeResponse:
        request = wire.WriteQueueRangeRequest(**self._common_request_fields, fencing_token=token, restart_offset=offset)
        return await self._call(rpc_methods.WRITE_QUEUE_RANGE, request)

    @property
    def _common_request_fields(self) -> dict[str, Any]:
        return {"topic": self.topic, "topic_id": self.topic_id, "partition": self.partition, "group": self.group}

    async def _call[Request, Reply: HasHeader](self, method: Method[Request, Reply], request: Request) -> Reply:
        return await self.connection.call_leader(self.topic, self.partition, method, request)

    async def _list_pages_from(self, page: int) -> wire.QueuePages:
        request = wire.ListQueuePagesRequest(**self._common_request_fields, page=page)
        return (await self._call(rpc_methods.LIST_QUEUE_PAGES, request)).pages

    async def _fetch_remaining_pages(self, listed: wire.QueuePages) -> wire.QueuePages:
        """Add the remaining pages to a list. The group may have read further meanwhile."""
        while listed.next_page:
            more = await self._list_pages_from(listed.next_page)
            listed.pages.extend(more.pages)
            listed.next_page = more.next_page
            listed.unread_offset = more.unread_offset
        return listed
