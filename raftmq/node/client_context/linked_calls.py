"""The requests that a front end makes of a queue's leader over a queue link (``broker.queue_links``)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import GroupId
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.batch import BrokerBuiltBatch
from raftmq.errors import Outcome, RaftmqError, Unavailable
from raftmq.internal.v1.queue_links_pb2 import LinkResponse
from raftmq.node.background_tasks import complete_future
from raftmq.node.broker.queue_links.feed import SMALL_BYTES, Feed
from raftmq.node.client_context.context import CALL_MS, ClientContext
from raftmq.v1.queue_pb2 import ReceiveRequest, ReceiveResponse


class LinkedCalls:
    """A link carries no caller, so `context` must have the node's permissions."""

    def __init__(self, context: ClientContext) -> None:
        assert context.caller is NODE
        self._context = context
        self._link_to_leader = context.node._link_to_leader

    def begin_append(self, topic: TopicRecord, partition: int, batch: BrokerBuiltBatch) -> asyncio.Future[bool] | None:
        """Send a small batch to its leader with ``acks=ALL``, or return None if that takes a Produce call.

        The future has the errors of such a call. Its result is False if the leader needs one after all.
        """
        group = topic.partitions[partition].group
        size = len(batch.records)
        if size > SMALL_BYTES or (link := self._link_to_leader(group)) is None:
            return None
        appended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def on_response(response: LinkResponse | None) -> None:
            if response is not None and response.declined:
                complete_future(appended, False)
            elif response is not None and response.appended:
                self._context.counts.add(rpc_methods.PRODUCE.path, "OK")
                complete_future(appended, True)
            else:
                error = _error_of(response)
                self._context.counts.add(rpc_methods.PRODUCE.path, error.reason)
                complete_future(appended, error)

        append = link.begin(group, on_response, size).append
        append.topic = topic.name
        append.topic_id = topic.topic_id
        append.partition = partition
        append.timeout_ms = CALL_MS
        batch.copy_to(append.batch)
        return appended

    def begin_acks(
        self, group: GroupId, topic: str, queue: str, tokens: Sequence[bytes], done: Callable[[int | None], None]
    ) -> bool:
        """Send acknowledgements that may wait at the leader of `group` for its next entry, or return False.

        `done` gets the number whose leases had expired, or None if they must be repeated with an Ack call.
        """
        if (link := self._link_to_leader(group)) is None:
            return False

        def on_response(response: LinkResponse | None) -> None:
            if response is None or response.declined:
                done(None)
            else:
                self._context.counts.add(rpc_methods.ACK.path, "OK")
                done(response.late_acks)

        ack = link.begin(group, on_response, len(tokens) * len(tokens[0])).ack
        ack.topic = topic
        ack.group = queue
        ack.tokens.extend(tokens)
        return True

    def new_feed(self, request: ReceiveRequest, sole_group: Callable[[], GroupId | None]) -> Feed:
        count = partial(self._context.counts.add, rpc_methods.RECEIVE.path, "OK")
        return Feed(request, sole_group, self._link_to_leader, self._call_receive, count)

    async def _call_receive(self, request: ReceiveRequest, wait_ms: int, group: GroupId | None) -> ReceiveResponse:
        return await self._context.call(rpc_methods.RECEIVE, request, CALL_MS + wait_ms, group=group)


def _error_of(response: LinkResponse | None) -> RaftmqError:
    if response is None:
        return Unavailable("the leader was replaced or lost before it answered", outcome=Outcome.UNKNOWN)
    return grpc_status.from_message(response.error)
