"""The SNS operations on subscriptions. Like a binding, a subscription needs the permissions `alter` on the topic's
exchange and `write` on the queue.

A queue has one subscription per topic. If clients of other protocols have created several bindings, the first one
counts, and unsubscribing removes them all.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from raftmq.common import rpc_methods
from raftmq.core.metadata.exchanges import Binding, ExchangeRecord
from raftmq.errors import NotReady, UnknownBinding, UnknownExchange, UnknownTopic
from raftmq.node.client_context import binding_to_proto
from raftmq.protocols.sqs import request_parameters
from raftmq.protocols.sqs.attributes import ACCOUNT, find_queue, name_in_arn
from raftmq.protocols.sqs.errors import format_value
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession
from raftmq.protocols.sqs.sns.exchange_mapping import (
    SubscriptionLabel,
    invalid_parameter_error,
    parse_arn,
    parse_subscription_label,
    parse_topic_label,
    subscription_id,
    topic_arn,
)
from raftmq.protocols.sqs.sns.topics import (
    describable_topics,
    paginate,
    subscribed_queues,
    topic_name_from_params,
    topic_named,
)
from raftmq.v1 import exchanges_pb2


def subscription_arn(session: SqsSession, topic: str, queue_id: int) -> str:
    return f"{topic_arn(session.region, topic)}:{subscription_id(topic, queue_id)}"


def _describe_subscription(session: SqsSession, topic: str, queue: str) -> Json:
    return {
        "SubscriptionArn": subscription_arn(session, topic, session.context.cluster.image.topics[queue].topic_id),
        "Owner": ACCOUNT,
        "Protocol": "sqs",
        "Endpoint": session.arn(queue),
        "TopicArn": topic_arn(session.region, topic),
    }


async def _find_subscription_bindings(session: SqsSession, params: Json) -> tuple[str, list[Binding]]:
    """Return the SNS topic name and the exchange bindings that implement the subscription in the request's
    `SubscriptionArn`.

    Raise UnknownBinding if it has none.
    """
    name, wanted_id = parse_arn(request_parameters.required_text(params, "SubscriptionArn"), "SubscriptionArn", 2)
    with suppress(UnknownExchange):
        topic = await topic_named(session, name)
        queues = session.context.cluster.image.topics
        bindings = [
            binding
            for binding in topic.bindings
            if binding.topic and subscription_id(name, queues[binding.topic].topic_id) == wanted_id
        ]
        if bindings:
            return name, bindings
    raise UnknownBinding("there is no such subscription")


async def subscribe(session: SqsSession, params: Json) -> Json:
    """Subscribe an SQS queue to a topic. The subscription takes effect without a confirmation step.

    An existing subscription needs only the permission to describe the topic.
    """
    name = topic_name_from_params(params)
    given = request_parameters.text_mapping(params, "Attributes")
    if (protocol := request_parameters.required_text(params, "Protocol")) != "sqs":
        raise invalid_parameter_error(f"Protocol: {format_value(protocol)} is not supported; use sqs")
    topic = await topic_named(session, name)
    if not (queue := name_in_arn(request_parameters.text(params, "Endpoint"))):
        raise invalid_parameter_error("SQS endpoint ARN")
    new_binding = None
    if _binding_for_queue(topic, queue) is None:
        await _bind(
            session, topic, new_binding := Binding(topic=queue, label=SubscriptionLabel().with_attributes(given).label)
        )
        topic = await topic_named(session, name)
    if (present := _binding_for_queue(topic, queue)) is None:
        raise NotReady("the new subscription was already removed, or has not yet reached this node")
    result = {"SubscriptionArn": _describe_subscription(session, name, queue)["SubscriptionArn"]}
    if new_binding is not None and new_binding != present:  # another request came first
        await _unbind(session, name, [new_binding])
    if (label := parse_subscription_label(present.label)[0]).with_attributes(given) != label:
        raise invalid_parameter_error("Attributes: Subscription already exists with different attributes")
    return result


def _binding_for_queue(topic: ExchangeRecord, queue: str) -> Binding | None:
    return next((binding for binding in topic.bindings if binding.topic == queue), None)


async def _bind(session: SqsSession, topic: ExchangeRecord, binding: Binding) -> None:
    request = exchanges_pb2.BindRequest(exchange=topic.name, binding=binding_to_proto(binding), brief=True)
    session.authorize(rpc_methods.BIND, request)
    if (queue := find_queue(session.context.cluster.image, binding.topic)) is None:
        raise UnknownTopic("there is no such queue")
    if queue.is_fifo and not parse_topic_label(topic.label).is_fifo:
        raise invalid_parameter_error("Endpoint: a FIFO queue cannot be subscribed to a standard topic")
    await session.call(rpc_methods.BIND, request, retry=True)


async def unsubscribe(session: SqsSession, params: Json) -> Json:
    """Remove a subscription. Removing a missing one succeeds."""
    with suppress(UnknownBinding):
        name, bindings = await _find_subscription_bindings(session, params)
        await _unbind(session, name, bindings)
        await session.catch_up()
    return {}


async def _unbind(session: SqsSession, topic: str, bindings: list[Binding]) -> None:
    for binding in reversed(bindings):  # the effective binding is removed last
        request = exchanges_pb2.UnbindRequest(exchange=topic, binding=binding_to_proto(binding), brief=True)
        with suppress(UnknownBinding):
            await session.call(rpc_methods.UNBIND, request, retry=True)


async def get_subscription_attributes(session: SqsSession, params: Json) -> Json:
    name, (binding, *_) = await _find_subscription_bindings(session, params)
    confirmed = {"PendingConfirmation": "false", "ConfirmationWasAuthenticated": "true"}
    attributes = parse_subscription_label(binding.label)[0].attributes()
    return {"Attributes": _describe_subscription(session, name, binding.topic) | confirmed | attributes}


async def set_subscription_attributes(session: SqsSession, params: Json) -> Json:
    """Set an attribute. After a concurrent update, the change is applied again to the new state."""
    given = {
        request_parameters.required_text(params, "AttributeName"): request_parameters.text(params, "AttributeValue")
    }
    refused = None
    while True:
        name, (binding, *others) = await _find_subscription_bindings(session, params)
        if binding == refused:
            raise NotReady("this node has not yet received the subscription's latest change from the controller")
        label = parse_subscription_label(binding.label)[0].with_attributes(given).label
        request = exchanges_pb2.BindRequest(
            exchange=name,
            binding=binding_to_proto(replace(binding, label=label)),
            replaced=binding_to_proto(binding),
            brief=True,
        )
        session.authorize(rpc_methods.BIND, request)
        try:
            await _unbind(session, name, others)  # the new binding comes last, and would not count
            await session.call(rpc_methods.BIND, request, retry=True)
        except UnknownBinding:
            refused = binding
        else:
            await session.catch_up()
            return {}


def _subscriptions_page(session: SqsSession, params: Json, topics: list[ExchangeRecord]) -> Json:
    names = (f"{topic.name} {queue}" for topic in topics for queue in subscribed_queues(session, topic))
    return paginate(params, "Subscriptions", names, lambda name: _describe_subscription(session, *name.split()))


async def list_subscriptions(session: SqsSession, params: Json) -> Json:
    return _subscriptions_page(session, params, await describable_topics(session))


async def list_subscriptions_by_topic(session: SqsSession, params: Json) -> Json:
    return _subscriptions_page(session, params, [await topic_named(session, topic_name_from_params(params))])
