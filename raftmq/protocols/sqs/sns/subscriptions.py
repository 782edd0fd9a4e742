"""The operations on subscriptions. One takes what a binding takes: to alter the exchange, and to write to the queue.

A queue has one subscription to a topic. Should it have several bindings, as other clients can make them, the first one
counts, and all end together.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from raftmq.core.metadata.exchanges import Binding, ExchangeRecord
from raftmq.errors import NotReady, UnknownBinding, UnknownExchange, UnknownTopic
from raftmq.node.broker.exchanges import wire_binding
from raftmq.protocols.sqs import fields
from raftmq.protocols.sqs.attributes import ACCOUNT, name_in_arn, queue_in
from raftmq.protocols.sqs.call import Call
from raftmq.protocols.sqs.errors import shown
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.sns.labels import (
    SubscriptionLabel,
    bad,
    names_in,
    subscription_id,
    subscription_label,
    topic_arn,
    topic_label,
)
from raftmq.protocols.sqs.sns.topics import all_topics, name_at, page, subscribed, topic_named
from raftmq.v1 import exchanges_pb2


def subscription_arn(call: Call, topic: str, queue_id: int) -> str:
    return f"{topic_arn(call.region, topic)}:{subscription_id(topic, queue_id)}"


def _told(call: Call, topic: str, queue: str) -> Json:
    return {
        "SubscriptionArn": subscription_arn(call, topic, call.parts.cluster.image.topics[queue].topic_id),
        "Owner": ACCOUNT, "Protocol": "sqs", "Endpoint": call.arn(queue), "TopicArn": topic_arn(call.region, topic),
    }  # fmt: skip


async def _bindings(call: Call, ask: Json) -> tuple[str, list[Binding]]:
    """The topic of the subscription that `ask` names, and its bindings. Raises UnknownBinding if it has none."""
    name, known_by = names_in(fields.required(ask, "SubscriptionArn"), "SubscriptionArn", 2)
    with suppress(UnknownExchange):
        topic, queues = await topic_named(call, name), call.parts.cluster.image.topics
        found = [
            binding
            for binding in topic.bindings
            if binding.topic and subscription_id(name, queues[binding.topic].topic_id) == known_by
        ]
        if found:
            return name, found
    raise UnknownBinding("there is no such subscription")


async def subscribe(call: Call, ask: Json) -> Json:
    """It needs no confirmation. For one that is there, the right to describe the topic will do."""
    name, given = name_at(ask), fields.text_mapping(ask, "Attributes")
    if (protocol := fields.required(ask, "Protocol")) != "sqs":
        raise bad(f"Protocol: {shown(protocol)} is not offered, only sqs")
    topic = await topic_named(call, name)
    if not (queue := name_in_arn(fields.text(ask, "Endpoint"))):
        raise bad("SQS endpoint ARN")
    own = None
    if _counting(topic, queue) is None:
        await _bind(call, topic, own := Binding(topic=queue, label=SubscriptionLabel().changed(given).label))
        topic = await topic_named(call, name)
    if (present := _counting(topic, queue)) is None:
        raise NotReady("the subscription has ended at once, or this node has yet to learn of it")
    answer = {"SubscriptionArn": _told(call, name, queue)["SubscriptionArn"]}
    if own is not None and own != present:  # another request came first
        await _unbind(call, name, [own])
    if (label := subscription_label(present.label)[0]).changed(given) != label:
        raise bad("Attributes: Subscription already exists with different attributes")
    return answer


def _counting(topic: ExchangeRecord, queue: str) -> Binding | None:
    return next((binding for binding in topic.bindings if binding.topic == queue), None)


async def _bind(call: Call, topic: ExchangeRecord, binding: Binding) -> None:
    request = exchanges_pb2.BindRequest(exchange=topic.name, binding=wire_binding(binding), brief=True)
    call.expect("Exchanges.Bind", request)
    if (queue := queue_in(call.parts.cluster.image, binding.topic)) is None:
        raise UnknownTopic("there is no such queue")
    if queue.is_fifo and not topic_label(topic.label).is_fifo:
        raise bad("Endpoint: a FIFO queue cannot be subscribed to a standard topic")
    await call.ask("Exchanges.Bind", request)


async def unsubscribe(call: Call, ask: Json) -> Json:
    """One that is not there has ended already."""
    with suppress(UnknownBinding):
        name, bindings = await _bindings(call, ask)
        await _unbind(call, name, bindings)
        await call.catch_up()
    return {}


async def _unbind(call: Call, topic: str, bindings: list[Binding]) -> None:
    for binding in reversed(bindings):  # the one that counts goes last
        request = exchanges_pb2.UnbindRequest(exchange=topic, binding=wire_binding(binding), brief=True)
        with suppress(UnknownBinding):
            await call.ask("Exchanges.Unbind", request)


async def get_subscription_attributes(call: Call, ask: Json) -> Json:
    name, (binding, *_) = await _bindings(call, ask)
    confirmed = {"PendingConfirmation": "false", "ConfirmationWasAuthenticated": "true"}
    own = subscription_label(binding.label)[0].attributes()
    return {"Attributes": _told(call, name, binding.topic) | confirmed | own}


async def set_subscription_attributes(call: Call, ask: Json) -> Json:
    """Where another change came first, this one is applied to what that has left."""
    given = {fields.required(ask, "AttributeName"): fields.text(ask, "AttributeValue")}
    refused = None
    while True:
        name, (binding, *others) = await _bindings(call, ask)
        if binding == refused:
            raise NotReady("this node has yet to learn how the subscription was changed")
        label = subscription_label(binding.label)[0].changed(given).label
        request = exchanges_pb2.BindRequest(
            exchange=name,
            binding=wire_binding(replace(binding, label=label)),
            replaced=wire_binding(binding),
            brief=True,
        )
        call.expect("Exchanges.Bind", request)
        try:
            await _unbind(call, name, others)  # the new binding comes last, and would not count
            await call.ask("Exchanges.Bind", request)
        except UnknownBinding:
            refused = binding
        else:
            await call.catch_up()
            return {}


def _listed(call: Call, ask: Json, topics: list[ExchangeRecord]) -> Json:
    names = (f"{topic.name} {queue}" for topic in topics for queue in subscribed(call, topic))
    return page(ask, "Subscriptions", names, lambda name: _told(call, *name.split()))


async def list_subscriptions(call: Call, ask: Json) -> Json:
    return _listed(call, ask, await all_topics(call))


async def list_subscriptions_by_topic(call: Call, ask: Json) -> Json:
    return _listed(call, ask, [await topic_named(call, name_at(ask))])
