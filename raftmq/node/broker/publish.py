"""Publish, which routes records through an exchange and appends them to every matching topic.

It sends one Produce per topic through this node's method table, so each is routed, forwarded, retried and deduplicated
as usual. These calls run independently, and as many at once as there is memory for. An error in one topic does not
affect the others, and the response has a result for each. The publishes of one PublishMany share these calls
(``shared_appends``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.core.exchanges import Route
from raftmq.core.metadata.exchanges import check_routing_key
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.records.batch import (
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    RECORD_HEADERS_MAX,
    check_batch,
    check_message_id,
    check_records,
    decode_records,
    partition_for_key,
)
from raftmq.core.records.delays import check_delays
from raftmq.errors import (
    InvalidArgument,
    MessageTooLarge,
    NotReady,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    Unavailable,
    UnknownExchange,
    Unroutable,
)
from raftmq.node.broker.dispatch.checked_append import ANY_SIZE
from raftmq.node.broker.dispatch.deadlines import CALL_MAX_MS, UNKNOWN_NAME_WAIT_MS, CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.request_validation import expect_non_empty, read_duration_ms
from raftmq.node.broker.exchange_routing import Headers
from raftmq.node.broker.metadata_view import MetadataView, RoundRobin
from raftmq.node.broker.produce import PLAIN_RECORDS_MAX, TIMEOUT_MAX_MS
from raftmq.node.net.interceptor import to_client_error
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.v1 import broker_pb2, exchanges_pb2, types_pb2

TOPICS_MAX = 1_000
"""Maximum number of topics that one publish reaches."""
RECORDS_MAX = 100_000
"""Maximum number of records that one publish appends over all topics. Each is processed once per topic."""
VERSION_WAIT_MS = 2_000
"""How long to wait for a metadata version that other nodes already have."""
FAILED_TOPICS_NAMED = 10
"""The most topics that an error names, because gRPC limits the size of its trailers."""
MARGIN_MS = 40
"""Per-topic calls end this much before the Publish deadline, so that their results still reach the caller."""
DELIVERY_MS = 10_000
"""How long a publish waits for the nodes of transient queues."""
COUNTED_MAX = 200
TRANSIENT_QUEUES = "(transient queues)"
"""The topic of the one result that all transient AMQP queues share. Their names may be secret."""
OTHERS = "(others)"
"""The name under which exchanges beyond COUNTED_MAX are counted. It is not a valid exchange name."""


@dataclass(slots=True)
class ExchangeCounts:
    """Counters for publishes to one exchange through this node."""

    published: int = 0
    """Calls that were routed."""
    unroutable: int = 0
    """Routed calls that matched no topic."""
    appended: int = 0
    """Topics that took the records, over all calls."""
    refused: int = 0
    """Topics that rejected some or all of the records."""


class RoutingCounts:
    """Publish counters by exchange. The number of metric series is bounded, however many exchanges come and go."""

    def __init__(self) -> None:
        self._counts: dict[str, ExchangeCounts] = {}

    def for_exchange(self, exchange: str) -> ExchangeCounts:
        """Return the mutable counters of `exchange`."""
        if exchange not in self._counts and len(self._counts) >= COUNTED_MAX:
            exchange = OTHERS
        return self._counts.setdefault(exchange, ExchangeCounts())

    def forget(self, exchange: str) -> None:
        """Drop the counters of a deleted exchange, so that a later one can take its place."""
        self._counts.pop(exchange, None)

    def snapshot(self) -> dict[str, ExchangeCounts]:
        return dict(sorted(self._counts.items()))


class PublishMethod:
    """Implements the Publish call, which routes records through an exchange and appends them to the matching topics.
    The TraceRoute call uses the same routing.
    """

    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, counts: RoutingCounts) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._routing_counts = counts
        self._round_robin = RoundRobin(view.replicas)
        """Chooses partitions for batches that have neither a key nor a message id."""

    async def publish(
        self, request: exchanges_pb2.PublishRequest, context: CallContext
    ) -> exchanges_pb2.PublishResponse:
        check_publish_request(request)
        context = context.with_time_limit(read_duration_ms(request, "timeout", CALL_MAX_MS, low=1, high=TIMEOUT_MAX_MS))
        route, transient, version = await self.route(request, context)
        is_routed = bool(route.topics or transient)
        self.count_routed(request, is_routed=is_routed)
        if request.mandatory and not is_routed:
            raise Unroutable(
                f"no binding of exchange {request.exchange} or its alternate exchanges matches the routing key "
                "and headers",
                metadata={"metadata_version": str(version)},
            )
        _check_copy_limit(request, len(route.topics) + bool(transient))
        # These tasks never outlive the call and never raise.
        inner = for_topics(context)
        size = request.ByteSize()
        results = await asyncio.gather(*(self._append_to_topic(topic, request, size, inner) for topic in route.topics))
        if transient:
            results.append(await self._deliver_to_transient_queues(transient, request, results, inner))
        self.conclude(request, results, sum(result.HasField("error") for result in results))
        return exchanges_pb2.PublishResponse(
            header=self._view.controller_header(), results=results, metadata_version=version
        )

    def count_routed(self, request: exchanges_pb2.PublishRequest, *, is_routed: bool = True) -> None:
        counts = self._routing_counts.for_exchange(request.exchange)
        counts.published += 1
        counts.unroutable += not is_routed

    def conclude(
        self, request: exchanges_pb2.PublishRequest, results: Sequence[exchanges_pb2.TopicResult], refused: int
    ) -> None:
        """Count the `results` of a publish, of which `refused` are errors. Raise an error if the call must fail."""
        counts = self._routing_counts.for_exchange(request.exchange)
        counts.refused += refused
        counts.appended += len(results) - refused
        if refused and not request.always_return_results:
            _raise_if_all_failed(results)

    def route_now(self, request: exchanges_pb2.PublishRequest) -> Sequence[str]:
        """Return the topics of a publish that needs nothing but appends to them.

        Return none if `publish` would wait for metadata, raise an error, or deliver to transient queues.
        """
        image = self._view.image
        if not self._view.controller.was_current() or image.version < request.min_metadata_version:
            return ()
        try:
            headers = _routing_headers(request)
            route, transient = self._view.routing.route(image.exchanges, request.exchange, request.routing_key, headers)
            return () if transient else route.raise_if_refused().topics
        except RaftmqError:
            return ()

    async def route(
        self, request: exchanges_pb2.PublishRequest | exchanges_pb2.TraceRouteRequest, context: CallContext
    ) -> tuple[Route, Sequence[str], int]:
        """Match `request` against an exchange's bindings. Return the route to topics, the matching transient (in-memory
        AMQP) queues, and the metadata version that was used.

        Raises UnknownExchange, NotReady, or PreconditionFailed if the route reaches a subscription that only SNS
        publishers may use.
        """
        headers = _routing_headers(request)
        # The metadata must include all bindings that existed before this process started.
        await self._view.wait_until_replayed(context)
        await self._wait_for_metadata_version(request.min_metadata_version, context)
        leader_retry = self._dispatcher.new_leader_retry(context)
        while True:
            image = self._view.image
            try:
                route, transient = self._view.routing.route(
                    image.exchanges, request.exchange, request.routing_key, headers
                )
            except UnknownExchange as error:
                # It may have been declared through another node a moment ago.
                if self._view.replicas.leads(CONTROLLER_GROUP):
                    raise
                await leader_retry.back_off_or_raise(error, UNKNOWN_NAME_WAIT_MS)
            else:
                return route.raise_if_refused(), transient, image.version

    async def _wait_for_metadata_version(self, version: int, context: CallContext) -> None:
        leader_retry = self._dispatcher.new_leader_retry(context)
        while self._view.image.version < version:
            reached_version = self._view.image.version
            error = NotReady(
                f"this node's metadata has only reached version {reached_version}", field="min_metadata_version"
            )
            await leader_retry.back_off_or_raise(error, VERSION_WAIT_MS)

    async def _append_to_topic(
        self, topic: str, request: exchanges_pb2.PublishRequest, size: int, context: CallContext
    ) -> exchanges_pb2.TopicResult:
        """Append the records to one topic. Errors are returned in the result instead of being raised."""
        try:
            async with CopyReservation(self._dispatcher.budget, size):
                answer = await self._dispatcher.call(rpc_methods.PRODUCE, self._produce(topic, request), context)
        except Exception as error:  # noqa: BLE001  of one topic; the others have results of their own
            return topic_result(topic, error)
        return topic_result(topic, answer)

    async def _deliver_to_transient_queues(
        self,
        queues: Sequence[str],
        request: exchanges_pb2.PublishRequest,
        appended: Sequence[exchanges_pb2.TopicResult],
        context: CallContext,
    ) -> exchanges_pb2.TopicResult:
        """Put the records into transient queues. Errors are returned in the result instead of being raised.

        These queues do not deduplicate by message id, so they are skipped if a topic returned an error that makes the
        client retry.
        """
        result = exchanges_pb2.TopicResult(topic=TRANSIENT_QUEUES)
        batch = request.batch
        try:
            if any(
                earlier.HasField("error") and grpc_status.from_message(earlier.error).retriable for earlier in appended
            ):
                raise Unavailable(
                    "delivery to transient queues was skipped because the write to a destination topic failed: retry "
                    "the publish"
                )
            records = request.records or decode_records(batch.header, batch.records)
            if len(records) * len(queues) > RECORDS_MAX:
                raise MessageTooLarge(
                    f"sending {len(records)} records to {len(queues)} transient queues exceeds the limit of "
                    f"{RECORDS_MAX} copies",
                    field="records",
                )
            limit_ms = context.cap_to_remaining(DELIVERY_MS)
            await self._view.routing.deliver(queues, request.exchange, request.routing_key, records, limit_ms)
        except RaftmqError as error:
            result.error.CopyFrom(to_client_error(rpc_methods.PUBLISH.path, error))
        return result

    def _produce(self, topic: str, request: exchanges_pb2.PublishRequest) -> broker_pb2.ProduceRequest:
        produce = broker_pb2.ProduceRequest(
            topic=topic,
            records=request.records,
            acks=request.acks,
            message_id=request.message_id,
            delays_ms=request.delays_ms,
        )
        if request.HasField("timeout"):
            produce.timeout.CopyFrom(request.timeout)
        if request.HasField("batch"):
            produce.batch.CopyFrom(request.batch)
            produce.partition = self._choose_partition(self._view.topic(topic), request)
        return produce

    def _choose_partition(self, topic: TopicRecord, request: exchanges_pb2.PublishRequest) -> int:
        """Choose a batch's partition by key, by message id, or round-robin among partitions that have a leader."""
        count = len(topic.partitions)
        if request.HasField("partition_key"):
            return partition_for_key(request.partition_key, count)
        if request.batch.header.message_id:
            return partition_for_key(request.batch.header.message_id.encode(), count)
        return self._round_robin.next(topic)


def for_topics(context: CallContext) -> CallContext:
    """Return the context of the appends that a publish makes, which need no permission for their topics."""
    return replace(context.with_time_limit(max(1, context.remaining_ms - MARGIN_MS)), caller=NODE)


def topic_result(topic: str, answer: broker_pb2.ProduceResponse | Exception) -> exchanges_pb2.TopicResult:
    """Convert the response or the error of a Produce into a topic's result."""
    result = exchanges_pb2.TopicResult(topic=topic)
    if isinstance(answer, Exception):
        result.error.CopyFrom(to_client_error(rpc_methods.PUBLISH.path, answer))
        return result
    if not answer.results:
        partition = result.partitions.add(partition=answer.receipt.partition, high_watermark=answer.high_watermark)
        partition.receipt.CopyFrom(answer.receipt)
        return result
    result.partitions.extend(answer.results)
    rejection = next((result.error for result in answer.results if result.HasField("error")), None)
    if rejection is not None:
        result.error.CopyFrom(rejection)
        result.error.detail.outcome = types_pb2.OUTCOME_UNKNOWN  # other partitions took their records
    return result


def _raise_if_all_failed(results: Sequence[exchanges_pb2.TopicResult]) -> None:
    """Raise the error of one topic if none took any record. A retriable one comes first, because a retry may help."""
    if not results or not all(result.HasField("error") and not result.partitions for result in results):
        return
    errors = {result.topic: grpc_status.from_message(result.error) for result in results}
    topic, error = max(errors.items(), key=lambda failure: failure[1].retriable)
    error.message = f"topic {topic}: {error.message}"
    error.metadata |= {"failed": ",".join(list(errors)[:FAILED_TOPICS_NAMED])}
    if any(other.outcome is not Outcome.NOT_APPLIED for other in errors.values()):
        error.outcome = Outcome.UNKNOWN
    raise error


def check_publish_request(request: exchanges_pb2.PublishRequest) -> None:
    """Validate a Publish request before it is routed to any topic, so that an invalid request appends nothing and the
    error names a field of the Publish request.
    """
    if request.acks not in types_pb2.Acks.values():
        raise InvalidArgument(f"{request.acks} is not a supported value for acks", field="acks")
    check_delays(request.delays_ms, request.records)
    if request.HasField("batch"):
        if request.records:
            raise InvalidArgument("a request must have either a batch or plain records, not both", field="records")
        if request.message_id:
            raise InvalidArgument("the message id of a batch must be set in the batch header", field="message_id")
        if request.batch.header.producer_id:
            raise InvalidArgument(
                "Publish does not accept a producer id, because sequences are per partition: use a message id",
                field="batch.header.producer_id",
            )
        check_batch(request.batch, max_batch_bytes=ANY_SIZE)
        return
    if request.HasField("partition_key"):
        raise InvalidArgument(
            "a partition key is allowed only with a batch: plain records have their own keys", field="partition_key"
        )
    if not 1 <= len(request.records) <= PLAIN_RECORDS_MAX:
        raise InvalidArgument(f"a request must have a batch or 1 to {PLAIN_RECORDS_MAX} records", field="records")
    check_records(request.records)
    if request.message_id:
        check_message_id(request.message_id, "message_id")


def is_within_copy_limit(records: int, topics: int) -> bool:
    """Return whether ``_check_copy_limit`` accepts a request with this many records."""
    return topics <= TOPICS_MAX and records * topics <= RECORDS_MAX


def _check_copy_limit(request: exchanges_pb2.PublishRequest, topics: int) -> None:
    """Reject a publish that would make too many copies, so that one small request cannot overload the cluster."""
    if topics > TOPICS_MAX:
        raise PreconditionFailed(
            f"the request would be routed to {topics} topics, but the limit is {TOPICS_MAX}", field="exchange"
        )
    records = (request.batch.header.count or 1) if request.HasField("batch") else len(request.records)
    if records * topics > RECORDS_MAX:
        raise MessageTooLarge(
            f"sending {records} records to {topics} topics exceeds the limit of {RECORDS_MAX} copies", field="records"
        )


def _routing_headers(request: exchanges_pb2.PublishRequest | exchanges_pb2.TraceRouteRequest) -> Headers:
    """Validate what a request is routed by, and return its headers."""
    expect_non_empty(request, exchange="exchange")
    check_routing_key(request.routing_key, "routing_key")
    _check_headers(request.headers)
    return [(header.name, header.value) for header in request.headers]


def _check_headers(headers: Sequence[types_pb2.Header]) -> None:
    if len(headers) > RECORD_HEADERS_MAX:
        raise InvalidArgument(
            f"at most {RECORD_HEADERS_MAX} headers are allowed, but got {len(headers)}", field="headers"
        )
    for position, header in enumerate(headers):
        if not 1 <= len(header.name.encode()) <= HEADER_NAME_BYTES_MAX:
            raise InvalidArgument(
                f"a header's name must have 1 to {HEADER_NAME_BYTES_MAX} bytes", field=f"headers[{position}].name"
            )
        if len(header.value) > HEADER_VALUE_BYTES_MAX:
            raise InvalidArgument(
                f"a header's value must have at most {HEADER_VALUE_BYTES_MAX} bytes", field=f"headers[{position}].value"
            )
