"""Publish and PublishBatch: the messages of a request go to each queue whose filter takes them, as one Produce a queue.

A request is answered when all its copies are safe. If a queue fails, so does the request, and other queues may have
their copies all the same: the client sends it again, which doubles those unless the topic is a FIFO one. As for any
exchange, the right to publish is enough: whoever has subscribed a queue was allowed to write to it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import sha256

from raftmq.common.auth.callers import NODE
from raftmq.common.frozen import frozen
from raftmq.core.exchanges import Router
from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownTopic
from raftmq.node.broker.exchanges import PUBLISH, TOPICS_MAX
from raftmq.protocols.sqs import fields, records, sending
from raftmq.protocols.sqs.attributes import GROUP, Queue, queue_in
from raftmq.protocols.sqs.call import Call
from raftmq.protocols.sqs.errors import Refusal, refusal_of
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import Label
from raftmq.protocols.sqs.sns.labels import BODY, bad, subscription_label, topic_arn, topic_label
from raftmq.protocols.sqs.sns.messages import BYTES_MAX, Message, message_of
from raftmq.protocols.sqs.sns.subscriptions import subscription_arn
from raftmq.protocols.sqs.sns.topics import name_at, topic_named
from raftmq.settings import QueueSettings
from raftmq.v1 import exchanges_pb2

BYTES_AT_ONCE = 2 * 1024 * 1024
"""Of the copies of one request that are under way together."""
FILTERED_AT_ONCE = 64 * 1024
"""Bytes of messages times bindings, up to which filters run on the event loop; more might hold up the node."""


Ways = dict[tuple[str, str], str]
"""By queue and exchange: the label of the first binding from the one to the other."""


@frozen
class Delivery:
    """Of one message to one queue."""

    message: Message
    exchange: str
    """Whose subscription it is."""
    is_raw: bool


async def publish(call: Call, ask: Json) -> Json:
    if fields.text(ask, "PhoneNumber"):
        raise bad("PhoneNumber: SMS is not offered")
    topic = await _topic(call, name_at(ask, "TargetArn" if "TargetArn" in ask else "TopicArn"))
    message = _message(topic, ask)
    await _send(call, topic, [message])
    return message.answer


async def publish_batch(call: Call, ask: Json) -> Json:
    topic, entries = await _topic(call, name_at(ask)), fields.entries(ask, "PublishBatch")
    outcomes: list[Json | Refusal] = []
    messages = []
    for entry in entries:
        try:
            messages.append(_message(topic, entry))
            outcomes.append(messages[-1].answer)
        except Refusal as refusal:
            if topic_label(topic.label).is_fifo:
                raise  # those behind it would overtake it
            outcomes.append(Refusal("InvalidParameter", refusal.text))
    if sum(message.size for message in messages) > BYTES_MAX:
        raise Refusal("BatchRequestTooLong", f"The messages of a batch have at most {BYTES_MAX} bytes together.")
    await _send(call, topic, messages)
    return fields.results(entries, outcomes)


async def _topic(call: Call, name: str) -> ExchangeRecord:
    """Before a message is answered that goes nowhere, the controller is asked: its first subscription may be new."""
    call.expect("Exchanges.Publish", exchanges_pb2.PublishRequest(exchange=name))
    topic = await topic_named(call, name, fresh=False)
    return topic if topic.bindings else await topic_named(call, name)


def _message(topic: ExchangeRecord, ask: Json) -> Message:
    return message_of(ask, topic_label(topic.label), records.new_id(), time.time_ns())


async def _send(call: Call, topic: ExchangeRecord, messages: Sequence[Message]) -> None:
    parts, size = call.parts, sum(message.size for message in messages)
    if call.payer is not None and parts.calls.quotas.active:
        await parts.calls.quotas.until_admitted(call.payer, PUBLISH, size)
    image = parts.cluster.image
    if image.exchanges is not parts.router.exchanges:
        parts.router = Router(image.exchanges, parts.router)
    ways = [(message, _ways(parts.router, topic.name, message)) for message in messages]
    is_light = sum(message.size * len(its) for message, its in ways) <= FILTERED_AT_ONCE
    chosen = deliveries(ways) if is_light else await asyncio.to_thread(deliveries, ways)
    if len(chosen) > TOPICS_MAX:
        raise PreconditionFailed(f"it would go to {len(chosen)} queues, at most {TOPICS_MAX}")
    room = asyncio.Semaphore(BYTES_AT_ONCE // max(1, size))

    async def deliver(queue: str, its: Iterable[Delivery]) -> Refusal | None:
        async with room:
            return await _deliver(call, topic, _queue(image, queue), its)

    for failure in await asyncio.gather(*(deliver(name, its.values()) for name, its in chosen.items())):
        if failure is not None:
            raise failure


def _queue(image: MetadataImage, name: str) -> Queue:
    """A topic that is no queue gets what a standard queue without attributes would."""
    topic = image.topics[name]
    return queue_in(image, name) or Queue(topic, QueueGroupRecord(0, topic.topic_id, GROUP, QueueSettings()), Label())


def _ways(router: Router, topic: str, message: Message) -> Ways:
    """Exchanges behind the topic see no routing key, and the attributes as headers."""
    headers = [(name, one["StringValue"].encode()) for name, one in message.attributes.items() if "StringValue" in one]
    found: Ways = {}
    for step in router.route(topic, "", headers).steps:
        for binding in step.bindings:
            if binding.topic:
                found.setdefault((binding.topic, step.exchange), binding.label)
    return found


def deliveries(ways: Sequence[tuple[Message, Ways]]) -> dict[str, dict[str, Delivery]]:
    """By queue and by the id of the message: a queue gets it once, however many ways lead there. Raises Refusal."""
    found: dict[str, dict[str, Delivery]] = {}
    for message, its in ways:
        for (queue, exchange), label in its.items():
            wanted, policy = subscription_label(label)
            if policy is None or policy.accepts(message.by_body if wanted.scope == BODY else message.by_attributes):
                found.setdefault(queue, {}).setdefault(message.id, Delivery(message, exchange, wanted.is_raw))
    return found


async def _deliver(call: Call, topic: ExchangeRecord, queue: Queue, its: Iterable[Delivery]) -> Refusal | None:
    """None: the copies are safe, or the queue is gone. A refusal does not name the queue, which the caller need not
    know of."""
    copies = [_copy(call, topic, queue, delivery) for delivery in its]
    try:
        await sending.append(replace(call, caller=NODE, payer=None), queue, copies)
    except UnknownTopic:
        return None
    except RaftmqError as error:
        refusal = refusal_of(error)
        return Refusal(refusal.name, f"{error.reason}: a subscribed queue has not taken the message.", refusal.status)
    return None


def _copy(call: Call, topic: ExchangeRecord, queue: Queue, delivery: Delivery) -> sending.Outgoing:
    message = delivery.message
    ask: Json = {"MessageBody": message.text, "MessageAttributes": message.attributes}
    if not delivery.is_raw:
        arn = subscription_arn(call, delivery.exchange, queue.topic.topic_id)
        url = f"{call.address}/?Action=Unsubscribe&SubscriptionArn={arn}"
        ask = {"MessageBody": message.envelope(topic_arn(call.region, topic.name), url)}
    ask["MessageGroupId"] = message.group
    if queue.is_fifo:  # one that was bound by other means may be behind a standard topic
        ask |= {"MessageGroupId": message.group or "sns", "MessageDeduplicationId": message.once or message.id}
    copy = sending.outgoing(call, queue, ask)
    if message.once:
        # A topic keeps nothing, so each queue remembers its ids for it, apart from those of its other senders.
        group = message.group if topic_label(topic.label).deduplicates_in_group else ""
        copy.once = sha256(f"sns {topic.name} {group} {message.once}".encode()).hexdigest()
    return copy
