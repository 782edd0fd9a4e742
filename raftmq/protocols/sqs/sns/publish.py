"""SNS Publish and PublishBatch. Each queue whose filter matches gets the request's messages in one Produce call.

A request succeeds when all its copies are stored. If one queue fails, the request fails, although other queues may have
their copies. Two rules keep a full queue from causing duplicates when the client retries. Queues that can be full are
served first, and on such a route each queue deduplicates by the MessageId, which is the same in every retry of an SDK.

As for any exchange, the permission to publish is enough, because the user who subscribed a queue was allowed to write
to it.
"""

from __future__ import annotations

import asyncio
import time
from base64 import b64decode
from collections.abc import Collection, Sequence
from hashlib import sha256

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.exchanges import Route
from raftmq.core.metadata.cross_protocol_queues import groups_with_backlog_limits
from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.client_context import CALL_MS, TOPICS_MAX, Headers
from raftmq.node.scheduling.memory_budget import CopyReservation
from raftmq.protocols import privileged_calls
from raftmq.protocols.sqs import record_mapping, request_parameters, send_message
from raftmq.protocols.sqs.attributes import GROUP, Queue, find_queue
from raftmq.protocols.sqs.errors import SqsError, to_sqs_error
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession
from raftmq.protocols.sqs.sns.exchange_mapping import (
    BODY,
    invalid_parameter_error,
    parse_subscription_label,
    parse_topic_label,
    topic_arn,
)
from raftmq.protocols.sqs.sns.messages import ATTRIBUTES_MAX, Message, parse_message
from raftmq.protocols.sqs.sns.subscriptions import subscription_arn
from raftmq.protocols.sqs.sns.topics import topic_name_from_params, topic_named
from raftmq.protocols.sqs.stored_attributes import Label
from raftmq.settings import QueueSettings
from raftmq.v1 import exchanges_pb2, types_pb2

FILTERED_AT_ONCE = 64 * 1024
"""Filters run on the event loop up to this product of message bytes and bindings, and in a thread beyond it."""


Ways = dict[tuple[str, str], str]
"""The label of the first binding from an exchange to a queue, by queue and exchange."""


@frozen
class Delivery:
    """The delivery of one message to one queue."""

    message: Message
    exchange: str
    """The exchange that holds the subscription."""
    is_raw: bool


async def publish(session: SqsSession, params: Json) -> Json:
    if request_parameters.text(params, "PhoneNumber"):
        raise invalid_parameter_error("PhoneNumber: SMS is not supported")
    topic = await _topic(session, topic_name_from_params(params, "TargetArn" if "TargetArn" in params else "TopicArn"))
    message = _parse_message_with_id(session, topic, params)
    await _fan_out(session, topic, [message])
    return message.result


async def publish_batch(session: SqsSession, params: Json) -> Json:
    topic = await _topic(session, topic_name_from_params(params))
    entries = request_parameters.entries(params, "PublishBatch")
    outcomes: list[Json | SqsError] = []
    messages = []
    for entry in entries:
        try:
            messages.append(_parse_message_with_id(session, topic, entry))
            outcomes.append(messages[-1].result)
        except SqsError as sqs_error:
            if parse_topic_label(topic.label).is_fifo:
                raise  # later messages would overtake it
            outcomes.append(SqsError("InvalidParameter", sqs_error.text))
    if sum(message.size for message in messages) > (bytes_max := parse_topic_label(topic.label).message_bytes_max):
        raise SqsError("BatchRequestTooLong", f"The messages of a batch must not exceed {bytes_max} bytes in total.")
    await _fan_out(session, topic, messages)
    return {"Failed": []} | request_parameters.results(entries, outcomes)  # SNS always has it


async def _topic(session: SqsSession, name: str) -> ExchangeRecord:
    """Check that the client may publish to the SNS topic `name`, and return the exchange that implements it.

    If it has no subscriptions, first catch up with the controller, in case one was just added.
    """
    session.authorize(rpc_methods.PUBLISH, exchanges_pb2.PublishRequest(exchange=name))
    topic = await topic_named(session, name, fresh=False)
    return topic if topic.bindings else await topic_named(session, name)


def _parse_message_with_id(session: SqsSession, topic: ExchangeRecord, params: Json) -> Message:
    message = parse_message(params, parse_topic_label(topic.label), record_mapping.new_id(), time.time_ns())
    if session.invocation_id:
        parts = [session.caller.name, session.invocation_id, topic.name, str(params.get("Id", "")), message.text]
        message.id = record_mapping.as_uuid(sha256("\n".join(parts).encode(errors="replace")).hexdigest()[:32])
    return message


async def _fan_out(session: SqsSession, topic: ExchangeRecord, messages: Sequence[Message]) -> None:
    context = session.context
    size = sum(message.size for message in messages)
    if session.is_subject_to_quota:
        await session.charge_request(rpc_methods.PUBLISH, size)
    image = context.cluster.image
    routes = [
        context.node.routing.route(image.exchanges, topic.name, "", _routing_headers(message)) for message in messages
    ]
    ways = [(message, _bindings_by_queue(route)) for message, (route, _) in zip(messages, routes, strict=True)]
    transient = [(message, queues) for message, (_, queues) in zip(messages, routes, strict=True) if queues]
    is_light = sum(message.size * len(message_ways) for message, message_ways in ways) <= FILTERED_AT_ONCE
    chosen = deliveries(ways) if is_light else await asyncio.to_thread(deliveries, ways)
    if len(chosen) > TOPICS_MAX:
        raise PreconditionFailed(f"the message would go to {len(chosen)} queues, but the limit is {TOPICS_MAX}")
    limited = {name for name in chosen if _has_depth_limit(image, name)}
    deduplicates = bool(transient) or (bool(limited) and len(chosen) > 1)

    async def deliver(queue: str) -> SqsError | None:
        async with CopyReservation(context.node.budget, size):
            return await _deliver_to_queue(session, topic, _queue(image, queue), chosen[queue].values(), deduplicates)

    for names in (sorted(limited), [name for name in chosen if name not in limited]):
        for failure in await asyncio.gather(*map(deliver, names)):
            if failure is not None:
                raise failure
    for message, queues in transient:  # they come last, because they cannot deduplicate
        await context.node.routing.deliver(queues, topic.name, "", [_to_amqp_record(message)], CALL_MS)


def _has_depth_limit(image: MetadataImage, name: str) -> bool:
    topic = image.topics[name]
    return topic.settings.depth.holds_back or bool(groups_with_backlog_limits(image.queue_groups_of(topic.topic_id)))


def _to_amqp_record(message: Message) -> types_pb2.Record:
    """Convert an SNS message to a raw record (its body, with its attributes as headers) for delivery to transient AMQP
    queues.
    """
    headers = [
        types_pb2.Header(
            name=name,
            value=attribute["StringValue"].encode()
            if "StringValue" in attribute
            else b64decode(attribute["BinaryValue"]),
        )
        for name, attribute in message.attributes.items()
    ]
    return types_pb2.Record(value=message.text.encode(), headers=headers)


def _queue(image: MetadataImage, name: str) -> Queue:
    """Return the SQS queue `name` as a destination for SNS messages. A raftmq topic that is not an SQS queue is treated
    as a standard queue with default attributes.
    """
    topic = image.topics[name]
    return find_queue(image, name) or Queue(topic, QueueGroupRecord(0, topic.topic_id, GROUP, QueueSettings()), Label())


def _routing_headers(message: Message) -> Headers:
    """Convert SNS message attributes to headers for routing by any headers exchanges that are bound to the topic. SNS
    messages have no routing key.
    """
    return [
        (name, attribute["StringValue"].encode())
        for name, attribute in message.attributes.items()
        if "StringValue" in attribute
    ]


def _bindings_by_queue(route: Route) -> Ways:
    ways: Ways = {}
    for step in route.steps:
        for binding in step.bindings:
            if binding.topic:
                ways.setdefault((binding.topic, step.exchange), binding.label)
    return ways


def deliveries(ways: Sequence[tuple[Message, Ways]]) -> dict[str, dict[str, Delivery]]:
    """Apply the subscriptions' filter policies to published messages, and return the resulting deliveries by queue name
    and message id.

    A queue gets a message once, however many routes lead there. This can raise SqsError.
    """
    by_queue: dict[str, dict[str, Delivery]] = {}
    for message, message_ways in ways:
        for (queue, exchange), label in message_ways.items():
            wanted, policy = parse_subscription_label(label)
            if policy is None or policy.accepts(
                message.body_document if wanted.scope == BODY else message.attributes_document
            ):
                by_queue.setdefault(queue, {}).setdefault(message.id, Delivery(message, exchange, wanted.is_raw))
    return by_queue


async def _deliver_to_queue(
    session: SqsSession, topic: ExchangeRecord, queue: Queue, queue_deliveries: Collection[Delivery], deduplicates: bool
) -> SqsError | None:
    """Append messages to one subscribed queue. With `deduplicates`, the queue drops those whose MessageId it has seen.

    Return None if they are durable or the queue is gone, and otherwise an error. It does not name the queue, which the
    caller may not be allowed to see.
    """
    copies = [_to_sqs_message(session, topic, queue, delivery) for delivery in queue_deliveries]
    if deduplicates and session.invocation_id:
        for copy, delivery in zip(copies, queue_deliveries, strict=True):
            copy.deduplication_id = copy.deduplication_id or f"sns {delivery.message.id}"
    try:
        await send_message.append(session.with_node_permissions(privileged_calls.SNS_DELIVERY), queue, copies)
    except UnknownTopic:
        return None
    except RaftmqError as error:
        sqs_error = to_sqs_error(error)
        return SqsError(
            sqs_error.name, f"{error.reason}: a subscribed queue did not accept the message.", sqs_error.status
        )
    return None


def _to_sqs_message(
    session: SqsSession, topic: ExchangeRecord, queue: Queue, delivery: Delivery
) -> send_message.OutgoingMessage:
    message = delivery.message
    params: Json = {"MessageBody": message.text, "MessageAttributes": message.attributes}
    if not delivery.is_raw:
        arn = subscription_arn(session, delivery.exchange, queue.topic.topic_id)
        url = f"{session.address}/?Action=Unsubscribe&SubscriptionArn={arn}"
        placeholder = session.context.config.sns_placeholder_signatures
        body = message.envelope(topic_arn(session.region, topic.name), url, placeholder_signature=placeholder)
        params = {"MessageBody": body}
    params["MessageGroupId"] = message.group
    if queue.is_fifo:  # another protocol may have bound it to a standard topic
        params |= {
            "MessageGroupId": message.group or "sns",
            "MessageDeduplicationId": message.deduplication_id or message.id,
        }
    copy = send_message.parse_outgoing_message(session, queue, params, ATTRIBUTES_MAX)
    if message.deduplication_id:
        # A topic has no storage, so each queue remembers the topic's ids, separately from those of other senders.
        group = message.group if parse_topic_label(topic.label).deduplicates_in_group else ""
        copy.deduplication_id = sha256(f"sns {topic.name} {group} {message.deduplication_id}".encode()).hexdigest()
    return copy
