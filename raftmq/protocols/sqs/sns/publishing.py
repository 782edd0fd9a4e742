"""Publish and PublishBatch. Each queue whose filter matches gets the request's messages in one Produce.

A request succeeds when all its copies are durable. If one queue fails, the request fails, although other queues may
have their copies. The client's retry then duplicates those, unless the topic is FIFO. As for any exchange, the
permission to publish is enough, because the user who subscribed a queue was allowed to write to it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from hashlib import sha256

from raftmq.common.frozen import frozen
from raftmq.core.exchanges import Router
from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.broker import rpc
from raftmq.node.broker.exchanges import PUBLISH, TOPICS_MAX
from raftmq.protocols import grants
from raftmq.protocols.sqs import fields, records, sending
from raftmq.protocols.sqs.attributes import GROUP, Queue, queue_in
from raftmq.protocols.sqs.errors import SqsError, to_sqs_error
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import Label
from raftmq.protocols.sqs.session import Session
from raftmq.protocols.sqs.sns.labels import BODY, bad, subscription_label, topic_arn, topic_label
from raftmq.protocols.sqs.sns.messages import ATTRIBUTES_MAX, Message, message_of
from raftmq.protocols.sqs.sns.subscriptions import subscription_arn
from raftmq.protocols.sqs.sns.topics import name_at, topic_named
from raftmq.settings import QueueSettings
from raftmq.v1 import exchanges_pb2

BYTES_AT_ONCE = 2 * 1024 * 1024
"""The maximum size of one request's copies that are in flight together."""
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


async def publish(session: Session, params: Json) -> Json:
    if fields.text(params, "PhoneNumber"):
        raise bad("PhoneNumber: SMS is not offered")
    topic = await _topic(session, name_at(params, "TargetArn" if "TargetArn" in params else "TopicArn"))
    message = _message(topic, params)
    await _send(session, topic, [message])
    return message.result


async def publish_batch(session: Session, params: Json) -> Json:
    topic, entries = await _topic(session, name_at(params)), fields.entries(params, "PublishBatch")
    outcomes: list[Json | SqsError] = []
    messages = []
    for entry in entries:
        try:
            messages.append(_message(topic, entry))
            outcomes.append(messages[-1].result)
        except SqsError as sqs_error:
            if topic_label(topic.label).is_fifo:
                raise  # those behind it would overtake it
            outcomes.append(SqsError("InvalidParameter", sqs_error.text))
    if sum(message.size for message in messages) > (bytes_max := topic_label(topic.label).bytes_max):
        raise SqsError("BatchRequestTooLong", f"The messages of a batch have at most {bytes_max} bytes together.")
    await _send(session, topic, messages)
    return fields.results(entries, outcomes)


async def _topic(session: Session, name: str) -> ExchangeRecord:
    """Authorize the publish, and return the topic.

    If it has no subscriptions, ask the controller for a new one first.
    """
    session.authorize(rpc.PUBLISH, exchanges_pb2.PublishRequest(exchange=name))
    topic = await topic_named(session, name, fresh=False)
    return topic if topic.bindings else await topic_named(session, name)


def _message(topic: ExchangeRecord, params: Json) -> Message:
    return message_of(params, topic_label(topic.label), records.new_id(), time.time_ns())


async def _send(session: Session, topic: ExchangeRecord, messages: Sequence[Message]) -> None:
    context, size = session.context, sum(message.size for message in messages)
    if context.calls.quotas.active:
        await context.calls.quotas.until_admitted(session.quota_principal, PUBLISH, size)
    image = context.cluster.image
    if image.exchanges is not context.router.exchanges:
        context.router = Router(image.exchanges, context.router)
    ways = [(message, _ways(context.router, topic.name, message)) for message in messages]
    is_light = sum(message.size * len(its) for message, its in ways) <= FILTERED_AT_ONCE
    chosen = deliveries(ways) if is_light else await asyncio.to_thread(deliveries, ways)
    if len(chosen) > TOPICS_MAX:
        raise PreconditionFailed(f"it would go to {len(chosen)} queues, at most {TOPICS_MAX}")
    slots = asyncio.Semaphore(BYTES_AT_ONCE // max(1, size))

    async def deliver(queue: str, its: Iterable[Delivery]) -> SqsError | None:
        async with slots:
            return await _deliver(session, topic, _queue(image, queue), its)

    for failure in await asyncio.gather(*(deliver(name, its.values()) for name, its in chosen.items())):
        if failure is not None:
            raise failure


def _queue(image: MetadataImage, name: str) -> Queue:
    """Return a binding's queue. A topic that is not a queue is treated as a standard queue without attributes."""
    topic = image.topics[name]
    return queue_in(image, name) or Queue(topic, QueueGroupRecord(0, topic.topic_id, GROUP, QueueSettings()), Label())


def _ways(router: Router, topic: str, message: Message) -> Ways:
    """Route a message. Exchanges behind the topic see no routing key, and the attributes as headers."""
    headers = [(name, one["StringValue"].encode()) for name, one in message.attributes.items() if "StringValue" in one]
    found: Ways = {}
    for step in router.route(topic, "", headers).steps:
        for binding in step.bindings:
            if binding.topic:
                found.setdefault((binding.topic, step.exchange), binding.label)
    return found


def deliveries(ways: Sequence[tuple[Message, Ways]]) -> dict[str, dict[str, Delivery]]:
    """Apply the filters, and return the deliveries by queue and message id.

    A queue gets a message once, however many routes lead there. This can raise SqsError.
    """
    found: dict[str, dict[str, Delivery]] = {}
    for message, its in ways:
        for (queue, exchange), label in its.items():
            wanted, policy = subscription_label(label)
            if policy is None or policy.accepts(message.by_body if wanted.scope == BODY else message.by_attributes):
                found.setdefault(queue, {}).setdefault(message.id, Delivery(message, exchange, wanted.is_raw))
    return found


async def _deliver(session: Session, topic: ExchangeRecord, queue: Queue, its: Iterable[Delivery]) -> SqsError | None:
    """Append the copies to one queue.

    Return None if they are durable or the queue is gone, and otherwise an error. It does not name the queue, which the
    caller may not be allowed to see.
    """
    copies = [_copy(session, topic, queue, delivery) for delivery in its]
    try:
        await sending.append(session.elevated(grants.SNS_DELIVERY), queue, copies)
    except UnknownTopic:
        return None
    except RaftmqError as error:
        sqs_error = to_sqs_error(error)
        return SqsError(
            sqs_error.name, f"{error.reason}: a subscribed queue has not taken the message.", sqs_error.status
        )
    return None


def _copy(session: Session, topic: ExchangeRecord, queue: Queue, delivery: Delivery) -> sending.OutgoingMessage:
    message = delivery.message
    params: Json = {"MessageBody": message.text, "MessageAttributes": message.attributes}
    if not delivery.is_raw:
        arn = subscription_arn(session, delivery.exchange, queue.topic.topic_id)
        url = f"{session.address}/?Action=Unsubscribe&SubscriptionArn={arn}"
        params = {"MessageBody": message.envelope(topic_arn(session.region, topic.name), url)}
    params["MessageGroupId"] = message.group
    if queue.is_fifo:  # one that was bound by other means may be behind a standard topic
        params |= {
            "MessageGroupId": message.group or "sns",
            "MessageDeduplicationId": message.deduplication_id or message.id,
        }
    copy = sending.outgoing(session, queue, params, ATTRIBUTES_MAX)
    if message.deduplication_id:
        # A topic keeps nothing, so each queue remembers its ids for it, apart from those of its other senders.
        group = message.group if topic_label(topic.label).deduplicates_in_group else ""
        copy.deduplication_id = sha256(f"sns {topic.name} {group} {message.deduplication_id}".encode()).hexdigest()
    return copy
