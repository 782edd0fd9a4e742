"""The SNS operations on topics. A topic has the ACLs of the exchange with the same name."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable
from contextlib import suppress

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.metadata.exchanges import SNS, ExchangeRecord
from raftmq.errors import AlreadyExists, NotReady, PreconditionFailed, UnknownExchange
from raftmq.protocols.sqs import request_parameters
from raftmq.protocols.sqs.attributes import ACCOUNT, FIFO_SUFFIX, find_queue
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession
from raftmq.protocols.sqs.sns import exchange_mapping
from raftmq.protocols.sqs.sns.exchange_mapping import (
    TopicLabel,
    invalid_parameter_error,
    is_topic,
    parse_arn,
    parse_topic_label,
    topic_arn,
)
from raftmq.v1 import exchanges_pb2

PAGE = 100


async def topic_named(session: SqsSession, name: str, *, fresh: bool = True) -> ExchangeRecord:
    """Return the exchange that implements the SNS topic `name`.

    With `fresh`, it reflects all acknowledged changes. Raise UnknownExchange if it is missing or the caller may not
    describe it.
    """
    cluster = session.context.cluster
    session.authorize(rpc_methods.TRACE_ROUTE, exchanges_pb2.TraceRouteRequest(exchange=name))
    if fresh or name not in cluster.image.exchanges or not cluster.was_current():
        await session.catch_up()
    exchange = cluster.image.exchanges.get(name)
    if not cluster.was_current() or (exchange is None and not cluster.is_current()):
        raise NotReady("this node has not yet received the current list of topics from the controller")
    if exchange is None or not is_topic(exchange):
        raise UnknownExchange("there is no such topic")
    return exchange


def topic_name_from_params(params: Json, parameter: str = "TopicArn") -> str:
    return parse_arn(request_parameters.required_text(params, parameter), parameter)[0]


async def describable_topics(session: SqsSession) -> list[ExchangeRecord]:
    """Return the topics that the caller may describe."""
    session.authorize(rpc_methods.LIST_EXCHANGES, exchanges_pb2.ListExchangesRequest())
    await session.catch_up()
    if not session.context.cluster.was_current():
        raise NotReady("this node has not yet received the current list of topics from the controller")
    sees = session.sees
    exchanges = session.context.cluster.image.exchanges
    return [
        exchange for exchange in exchanges.values() if is_topic(exchange) and sees(Resource.EXCHANGE, exchange.name)
    ]


def paginate(params: Json, field: str, names: Iterable[str], describe: Callable[[str], Json]) -> Json:
    """Return one page of a list operation. The pagination token is the last name of the previous page."""
    try:
        after = base64.b64decode(request_parameters.text(params, "NextToken"), validate=True).decode()
    except ValueError:
        raise invalid_parameter_error("NextToken") from None
    remaining = sorted(name for name in names if name > after)
    more = {"NextToken": base64.b64encode(remaining[PAGE - 1].encode()).decode()} if len(remaining) > PAGE else {}
    return {field: [describe(name) for name in remaining[:PAGE]], **more}


async def create_topic(session: SqsSession, params: Json) -> Json:
    """Create a topic.

    Programs call this at every start, so an existing topic needs only the permission to describe it. It may have
    any name that an exchange can have.
    """
    name = request_parameters.text(params, "Name")
    given = request_parameters.text_mapping(params, "Attributes")
    if request_parameters.text(params, "DataProtectionPolicy"):
        raise invalid_parameter_error("DataProtectionPolicy is not supported")
    tags = request_parameters.text_mapping(params, "Tags")
    wanted = (
        TopicLabel(is_fifo=name.endswith(FIFO_SUFFIX)).with_attributes({"FifoTopic": "false"} | given).with_tags(tags)
    )
    await session.catch_up()
    is_seen = session.may_see(Resource.EXCHANGE, name)
    if not is_seen or name not in session.context.cluster.image.exchanges:
        exchange_mapping.check_name(name)
        request = exchanges_pb2.DeclareExchangeRequest(
            name=name, kind=exchanges_pb2.EXCHANGE_KIND_FANOUT, label=wanted.label, brief=True
        )
        with suppress(AlreadyExists):
            await session.call(rpc_methods.DECLARE_EXCHANGE, request, retry=True)
        await session.catch_up()
    if (exchange := session.context.cluster.image.exchanges.get(name)) is None:
        raise NotReady("this node has not yet received the topic's metadata from the controller")
    if not is_topic(exchange):
        raise invalid_parameter_error(f"Name: is already used by an exchange of type {exchange.kind.name.lower()}")
    present = parse_topic_label(exchange.label)
    if present.with_attributes(given) != present or not tags.items() <= present.tags.items():
        raise invalid_parameter_error("Attributes: Topic already exists with different attributes or tags")
    return {"TopicArn": topic_arn(session.region, name)}


async def delete_topic(session: SqsSession, params: Json) -> Json:
    """Delete a topic. Deleting a missing one succeeds."""
    with suppress(UnknownExchange):
        topic = await topic_named(session, topic_name_from_params(params))
        await session.call(
            rpc_methods.DELETE_EXCHANGE, exchanges_pb2.DeleteExchangeRequest(name=topic.name), retry=True
        )
        await session.catch_up()
    return {}


async def list_topics(session: SqsSession, params: Json) -> Json:
    names = (topic.name for topic in await describable_topics(session))
    return paginate(params, "Topics", names, lambda name: {"TopicArn": topic_arn(session.region, name)})


def subscribed_queues(session: SqsSession, topic: ExchangeRecord) -> list[str]:
    """Return the distinct queues that are subscribed to `topic`."""
    image = session.context.cluster.image
    return [name for name in dict.fromkeys(binding.topic for binding in topic.bindings) if find_queue(image, name)]


async def get_topic_attributes(session: SqsSession, params: Json) -> Json:
    topic = await topic_named(session, topic_name_from_params(params))
    attributes = {
        "TopicArn": topic_arn(session.region, topic.name),
        "Owner": ACCOUNT,
        "SubscriptionsPending": "0",
        "SubscriptionsConfirmed": str(len(subscribed_queues(session, topic))),
        "SubscriptionsDeleted": "0",
    }
    return {"Attributes": attributes | parse_topic_label(topic.label).attributes(attributes["TopicArn"])}


async def _update_topic_metadata(session: SqsSession, name: str, change: Callable[[TopicLabel], TopicLabel]) -> Json:
    """Apply `change` to an SNS topic's stored attributes and tags. After a concurrent update, `change` is applied
    again, so that neither update is lost.
    """
    request = exchanges_pb2.DeclareExchangeRequest(name=name, replaced_label="", brief=True)
    session.authorize(rpc_methods.DECLARE_EXCHANGE, request)
    topic = await topic_named(session, name)
    while True:
        if topic.label and not topic.label.startswith(SNS):
            raise invalid_parameter_error(
                "SNS attributes cannot be stored: this topic is an exchange whose free-form label is already used by "
                "another program. Use a topic with another name"
            )
        request.replaced_label, request.label = (
            topic.label,
            change(parse_topic_label(topic.label)).label,
        )
        try:
            await session.call(rpc_methods.DECLARE_EXCHANGE, request, retry=True)
        except PreconditionFailed as error:
            if error.field != "replaced_label":
                raise
            if (topic := await topic_named(session, name)).label == request.replaced_label:
                raise NotReady("this node has not yet received the topic's latest change from the controller") from None
        else:
            await session.catch_up()
            return {}


async def set_topic_attributes(session: SqsSession, params: Json) -> Json:
    given = {
        request_parameters.required_text(params, "AttributeName"): request_parameters.text(params, "AttributeValue")
    }
    return await _update_topic_metadata(
        session, topic_name_from_params(params), lambda label: label.with_attributes(given)
    )


async def tag_resource(session: SqsSession, params: Json) -> Json:
    tags = request_parameters.text_mapping(params, "Tags")
    return await _update_topic_metadata(
        session, topic_name_from_params(params, "ResourceArn"), lambda label: label.with_tags(label.tags | tags)
    )


async def untag_resource(session: SqsSession, params: Json) -> Json:
    keys = set(request_parameters.texts(params, "TagKeys"))

    def without(label: TopicLabel) -> TopicLabel:
        return label.with_tags({key: value for key, value in label.tags.items() if key not in keys})

    return await _update_topic_metadata(session, topic_name_from_params(params, "ResourceArn"), without)


async def list_tags_for_resource(session: SqsSession, params: Json) -> Json:
    tags = parse_topic_label((await topic_named(session, topic_name_from_params(params, "ResourceArn"))).label).tags
    return {"Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
