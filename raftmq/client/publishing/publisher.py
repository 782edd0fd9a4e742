"""Sends records without a producer: to exchanges, to topics under a message id, and as requests and replies.

A publish to several topics is not atomic, so every publish has a message id. The client retries until every topic has
the records or the timeout expires, and each attempt appends only to the topics that lack them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING

from raftmq.client.admin.exchanges import Exchanges, Published, TopicReceipt, wire_headers
from raftmq.client.handling.requests import Request, send_reply
from raftmq.client.handling.sender import new_message_id
from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import Router
from raftmq.client.producing.record_encoding import check_acks, check_are_records, delays_of, record_to_proto
from raftmq.client.publishing.grouping import GroupingSender
from raftmq.client.publishing.record_ids import append_with_ids
from raftmq.client.publishing.requester import Requester
from raftmq.client.publishing.retrier import IdempotentRetrier
from raftmq.client.queues.message import QueueMessage
from raftmq.client.times import Duration, Time, to_ms
from raftmq.client.tracing import trace_send
from raftmq.client.types import Acks, BatchReceipt, ConsumedRecord, Headers, Key, NewRecord, Value
from raftmq.client.values import UNTYPED, header_pairs
from raftmq.common import grpc_status, rpc_methods
from raftmq.errors import InvalidArgument, Outcome, RaftmqError
from raftmq.v1 import broker_pb2, exchanges_pb2

if TYPE_CHECKING:
    from typing_extensions import TypeForm

ROUTING_KEY = "raftmq-routing-key"
"""The header that holds the routing key with which a record was published."""


def with_routing_key(record: NewRecord, routing_key: str) -> NewRecord:
    """Return the record with the routing key added as a header, so that consumers can see it. The client must add it,
    because nodes store records unchanged.
    """
    if not routing_key or not isinstance(record, NewRecord):  # `record_to_proto` raises the error
        return record
    return record._replace(headers=[*header_pairs(record.headers), (ROUTING_KEY, routing_key.encode())])


def raise_failure(published: Published) -> None:
    """Raise the first error if publishing to any topic failed. Its metadata lists the topics that failed and
    succeeded.
    """
    if not published.failed:
        return
    error = published.failed[0].error
    assert error is not None
    taken = [topic.topic for topic in published.topics if topic.error is None]
    error.metadata |= {
        "message_id": published.message_id,
        "failed": ",".join(topic.topic for topic in published.failed),
        "appended": ",".join(taken),
    }
    if taken or any(topic.receipts for topic in published.failed):
        error.outcome = Outcome.UNKNOWN  # the outcome of the whole publish
    raise error


class _ExchangePublish:
    """Tracks one publish to an exchange across retries, and keeps the best result for each destination topic."""

    def __init__(self, attempts: IdempotentRetrier, request: exchanges_pb2.PublishRequest) -> None:
        self._retrier = attempts
        self._request = request
        self._receipts_by_topic: dict[str, TopicReceipt] = {}
        self._has_response = False

    async def run(self) -> Published:
        try:
            await self._retrier.run_with_retries(self._attempt)
        except RaftmqError:
            if not self._has_response:
                raise
        for topic in self._receipts_by_topic.values():
            # If any attempt got no response, before or after the one that did, no topic's error may say NOT_APPLIED.
            if topic.error is not None and topic.error.outcome is Outcome.NOT_APPLIED:
                topic.error.outcome = self._retrier.outcome
        return Published(self._request.message_id, tuple(self._receipts_by_topic.values()))

    async def _attempt(self) -> None:
        """Make one attempt to publish. Raises the first retriable error."""
        try:
            response = await self._retrier.send_once(rpc_methods.PUBLISH, self._request)
        except RaftmqError as error:
            self._retrier.note_failure(error)
            raise
        self._has_response = True
        for result in response.results:
            before = self._receipts_by_topic.get(result.topic)
            if before is None or before.error is not None:
                self._receipts_by_topic[result.topic] = self._to_topic_receipt(result, before)
        for topic in self._receipts_by_topic.values():
            if topic.error is not None and self._retrier.may_retry(topic.error):
                raise topic.error

    def _to_topic_receipt(self, result: exchanges_pb2.TopicResult, before: TopicReceipt | None) -> TopicReceipt:
        receipts = tuple(self._retrier.receipt(part.receipt) for part in result.partitions if part.HasField("receipt"))
        if not result.HasField("error"):
            return TopicReceipt(result.topic, receipts, None)
        error = grpc_status.from_message(result.error)
        earlier = None if before is None else before.error
        if error.outcome is Outcome.NOT_APPLIED and earlier is not None and earlier.outcome is not error.outcome:
            error.outcome = Outcome.UNKNOWN  # an earlier attempt may have been applied
        return TopicReceipt(result.topic, receipts or (() if before is None else before.receipts), error)


class PublishingClient:
    """The methods of `Client` that send records without a producer."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._grouping_sender = GroupingSender(router)
        self.exchanges = Exchanges(router)
        """Manages exchanges and bindings."""
        self._shared_requester: Requester | None = None

    def time_ms(self) -> int:
        """Return the cluster's time in milliseconds since the Unix epoch.

        It is accurate to within one round trip to a node, and may differ from this machine's clock.
        """
        return self._router.metadata.clock.time_ms()

    async def send_once(
        self,
        topic: str,
        records: Sequence[NewRecord],
        *,
        message_id: str = "",
        partition: int | None = None,
        acks: Acks = Acks.ALL,
        wait_if_full: bool = True,
        timeout_ms: Duration = 30_000,
    ) -> tuple[BatchReceipt, ...]:
        """Append `records` unless their ids are known, and return a receipt for each batch.

        This is for applications that keep no state between runs, and for the relay of an outbox. Any process can repeat
        the call, because partitions remember ids within the topic's ``message_id_window_ms``. A `Producer` needs no
        such ids. There are two kinds:

        - Each record has its own ``id``, which its readers see. A record whose id is known is skipped, whatever its
          content, so a repeat may have more, fewer or other records. A receipt's ``count`` is that of the new ones.
          If a record is too large or cannot be encoded, the error's ``metadata`` has its id as ``record_id``.
        - `message_id` stands for up to 10,000 records, which each partition appends atomically. A repeat returns the
          original receipts with `duplicate` set. It must have the same records and delays, or InvalidArgument is
          raised. A record's ``deliver_after_ms`` counts from the first append.

        Records go to the partitions of their keys, in order. Those without a key go to `partition`, or to one derived
        from the id. Some partitions may fail while others succeed. `wait_if_full` is the same as for `Client.producer`.
        After `timeout_ms`, the last error is raised, and you should repeat the call.
        """
        check_acks(acks)
        check_are_records(records)
        retrier = IdempotentRetrier(self._router, self._grouping_sender, to_ms(timeout_ms), wait_if_full)
        with trace_send(topic, records, message_id=message_id) as sent:
            if message_id:
                request = self._request_with_message_id(topic, records, message_id, partition, acks)
                receipts = await retrier.produce(request)
            else:
                receipts = await append_with_ids(self._router, retrier, topic, sent, partition, acks)
        return tuple(map(retrier.receipt, receipts))

    def _request_with_message_id(
        self, topic: str, records: Sequence[NewRecord], message_id: str, partition: int | None, acks: Acks
    ) -> broker_pb2.ProduceRequest:
        return validating_constructor(broker_pb2.ProduceRequest)(
            topic=topic,
            partition=partition,
            records=[record_to_proto(record, self._router.metadata.clock) for record in records],
            delays_ms=delays_of(records),
            acks=acks.value,
            message_id=message_id,
        )

    async def publish(
        self,
        exchange: str,
        value: Value,
        *,
        key: Key = None,
        routing_key: str = "",
        headers: Headers = (),
        deliver_at_ms: Time = 0,
        deliver_after_ms: Duration = 0,
        expires_at_ms: Time = 0,
        priority: int = 0,
        mandatory: bool = True,
        acks: Acks = Acks.ALL,
        message_id: str = "",
        raise_errors: bool = True,
        wait_if_full: bool = True,
        timeout_ms: Duration = 30_000,
    ) -> Published:
        """Publish a record to every topic that `exchange` routes it to.

        The exchange can route by `headers`, which the record keeps. Consumers find the routing key in the header
        ``raftmq-routing-key``. See `publish_batch` for the guarantees, and `Producer.send` for the delivery options.
        """
        record = NewRecord(value, key, headers, None, deliver_at_ms, expires_at_ms, priority, deliver_after_ms)
        return await self.publish_batch(
            exchange,
            [record],
            routing_key=routing_key,
            headers=headers,
            mandatory=mandatory,
            acks=acks,
            message_id=message_id,
            raise_errors=raise_errors,
            wait_if_full=wait_if_full,
            timeout_ms=timeout_ms,
        )

    async def publish_batch(
        self,
        exchange: str,
        records: Sequence[NewRecord],
        *,
        routing_key: str = "",
        headers: Headers = (),
        mandatory: bool = True,
        acks: Acks = Acks.ALL,
        message_id: str = "",
        raise_errors: bool = True,
        wait_if_full: bool = True,
        timeout_ms: Duration = 30_000,
    ) -> Published:
        """Publish up to 10,000 records to every topic that `exchange` routes them to, and return each topic's result.

        A publish is not atomic: each topic accepts or rejects the records independently. Retriable failures are retried
        until `timeout_ms` under the same message id, so no topic gets duplicates. Another call with the same
        `message_id` resumes where this one stopped. Concurrent publishes are sent together, in no particular order.

        - routing_key, headers: the values that exchanges route by. `headers` are not added to the records, but the
          routing key is, as the header ``raftmq-routing-key``.
        - mandatory: raise Unroutable if no binding matches. If False, the records are then discarded, and the result
          has no topics.
        - raise_errors: if any topic fails, raise the first error, with ``failed`` and ``appended`` in its metadata. If
          False, check the result's ``failed``.
        - wait_if_full: the same as for `Client.producer`.

        Raises UnknownExchange, InvalidArgument naming the field, and the last error if no node responded.
        """
        check_acks(acks)
        if not isinstance(routing_key, str):
            raise InvalidArgument(f"must be a str, not {type(routing_key).__name__}", field="routing_key")
        clock = self._router.metadata.clock
        with trace_send(exchange, records, message_id=message_id) as sent:
            request = exchanges_pb2.PublishRequest(
                exchange=exchange,
                routing_key=routing_key,
                headers=wire_headers(headers),
                records=[record_to_proto(with_routing_key(record, routing_key), clock) for record in sent],
                delays_ms=delays_of(sent),
                mandatory=mandatory,
                acks=acks.value,
                message_id=message_id or new_message_id(),
                min_metadata_version=self.exchanges.version,
                always_return_results=True,
            )
            attempts = IdempotentRetrier(self._router, self._grouping_sender, to_ms(timeout_ms), wait_if_full)
            published = await _ExchangePublish(attempts, request).run()
            if raise_errors:
                raise_failure(published)
        return published

    def requester(self, reply_to: str | None = None) -> Requester:
        """Create a requester that receives all its replies on the existing topic `reply_to`.

        With None, the replies to requests for "payments" go to "payments.replies", which is created if it is missing.
        Every requester reads the whole reply topic, and skips the replies to the others.
        """
        return Requester(reply_to, self, self._router)

    async def request[R = bytes | None](
        self,
        value: Value,
        *,
        topic: str = "",
        exchange: str = "",
        routing_key: str = "",
        key: Key = None,
        headers: Headers = (),
        id: str = "",
        reply: TypeForm[R] = UNTYPED,
        reply_to: str | None = None,
        timeout_ms: Duration = 30_000,
    ) -> ConsumedRecord[R]:
        """Send a request, and return the reply. See `Requester.request` and `requester`.

        The calls without `reply_to` share one requester. For many requests with it, open a `requester` yourself.
        """
        async with await self._requester_block(reply_to) as requester:
            return await requester.request(
                value,
                topic=topic,
                exchange=exchange,
                routing_key=routing_key,
                key=key,
                headers=headers,
                id=id,
                reply=reply,
                timeout_ms=timeout_ms,
            )

    async def _requester_block(self, reply_to: str | None) -> AbstractAsyncContextManager[Requester]:
        if reply_to is not None:
            return self.requester(reply_to)
        if self._shared_requester is None:
            self._shared_requester = await self.requester().__aenter__()  # this does not suspend
        return nullcontext(self._shared_requester)

    async def _close_shared_requester(self) -> None:
        if self._shared_requester is not None:
            await self._shared_requester.__aexit__()

    async def reply(
        self, request: Request, value: Value, *, headers: Headers = (), timeout_ms: Duration = 30_000
    ) -> BatchReceipt:
        """Reply to a consumed record or a queue message, on the topic in its ``raftmq-reply-to`` header.

        Raises InvalidArgument if the request has no such header, and the errors of `Client.send_once`.
        """
        if isinstance(message := getattr(request, "inner", request), QueueMessage):  # a blocking message wraps one
            message._has_reply = True
        return await send_reply(self, request, value, headers, to_ms(timeout_ms))
