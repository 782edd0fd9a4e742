"""The operations on topics. Rights are those of the exchange of the same name."""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable
from contextlib import suppress

from raftmq.common.auth.rules import Resource
from raftmq.core.metadata.exchanges import SNS, ExchangeRecord
from raftmq.errors import AlreadyExists, NotReady, PreconditionFailed, UnknownExchange
from raftmq.protocols.sqs import fields
from raftmq.protocols.sqs.attributes import ACCOUNT, FIFO_SUFFIX, queue_in
from raftmq.protocols.sqs.call import Call
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.sns import labels
from raftmq.protocols.sqs.sns.labels import TopicLabel, bad, is_topic, names_in, topic_arn, topic_label
from raftmq.v1 import exchanges_pb2

PAGE = 100


async def topic_named(call: Call, name: str, *, fresh: bool = True) -> ExchangeRecord:
    """`fresh`: with all changes that were answered before. Raises RaftmqError: UnknownExchange also for a topic that
    the caller may not describe."""
    cluster = call.parts.cluster
    call.expect("Exchanges.TraceRoute", exchanges_pb2.TraceRouteRequest(exchange=name))
    if fresh or name not in cluster.image.exchanges or not cluster.was_current():
        await call.catch_up()
    found = cluster.image.exchanges.get(name)
    if not cluster.was_current() or (found is None and not cluster.is_current()):
        raise NotReady("this node has yet to learn from the controller which topics there are")
    if found is None or not is_topic(found):
        raise UnknownExchange("there is no such topic")
    return found


def name_at(ask: Json, parameter: str = "TopicArn") -> str:
    return names_in(fields.required(ask, parameter), parameter)[0]


async def all_topics(call: Call) -> list[ExchangeRecord]:
    """Those that the caller may describe."""
    call.expect("Exchanges.ListExchanges", exchanges_pb2.ListExchangesRequest())
    await call.catch_up()
    if not call.parts.cluster.was_current():
        raise NotReady("this node has yet to learn from the controller which topics there are")
    sees, exchanges = call.parts.calls.sees(call.caller), call.parts.cluster.image.exchanges
    return [one for one in exchanges.values() if is_topic(one) and sees(Resource.EXCHANGE, one.name)]


def page(ask: Json, field: str, names: Iterable[str], told: Callable[[str], Json]) -> Json:
    """A token is the last name of the page before."""
    try:
        after = base64.b64decode(fields.text(ask, "NextToken"), validate=True).decode()
    except ValueError:
        raise bad("NextToken") from None
    found = sorted(name for name in names if name > after)
    more = {"NextToken": base64.b64encode(found[PAGE - 1].encode()).decode()} if len(found) > PAGE else {}
    return {field: [told(name) for name in found[:PAGE]], **more}


async def create_topic(call: Call, ask: Json) -> Json:
    """Programs call it whenever they start: for a topic that is there, the right to describe it will do."""
    name, given = fields.text(ask, "Name"), fields.text_mapping(ask, "Attributes")
    labels.check_name(name)
    if fields.text(ask, "DataProtectionPolicy"):
        raise bad("DataProtectionPolicy is not offered")
    tags = fields.text_mapping(ask, "Tags")
    wanted = TopicLabel(is_fifo=name.endswith(FIFO_SUFFIX)).changed({"FifoTopic": "false"} | given).with_tags(tags)
    await call.catch_up()
    is_seen = call.parts.calls.sees(call.caller)(Resource.EXCHANGE, name)
    if not is_seen or name not in call.parts.cluster.image.exchanges:
        request = exchanges_pb2.DeclareExchangeRequest(
            name=name, kind=exchanges_pb2.EXCHANGE_KIND_FANOUT, label=wanted.label, brief=True
        )
        with suppress(AlreadyExists):
            await call.ask("Exchanges.DeclareExchange", request)
        await call.catch_up()
    if (exchange := call.parts.cluster.image.exchanges.get(name)) is None:
        raise NotReady("this node has yet to learn of a topic of this name")
    if not is_topic(exchange):
        raise bad(f"Name: there is an exchange of kind {exchange.kind.name.lower()} of this name")
    present = topic_label(exchange.label)
    if present.changed(given) != present or not tags.items() <= present.tags.items():
        raise bad("Attributes: Topic already exists with different attributes or tags")
    return {"TopicArn": topic_arn(call.region, name)}


async def delete_topic(call: Call, ask: Json) -> Json:
    """One that is not there is deleted already."""
    with suppress(UnknownExchange):
        topic = await topic_named(call, name_at(ask))
        await call.ask("Exchanges.DeleteExchange", exchanges_pb2.DeleteExchangeRequest(name=topic.name))
        await call.catch_up()
    return {}


async def list_topics(call: Call, ask: Json) -> Json:
    names = (topic.name for topic in await all_topics(call))
    return page(ask, "Topics", names, lambda name: {"TopicArn": topic_arn(call.region, name)})


def subscribed(call: Call, topic: ExchangeRecord) -> list[str]:
    """The queues that `topic` leads to, each once."""
    image = call.parts.cluster.image
    return [name for name in dict.fromkeys(binding.topic for binding in topic.bindings) if queue_in(image, name)]


async def get_topic_attributes(call: Call, ask: Json) -> Json:
    topic = await topic_named(call, name_at(ask))
    known = {
        "TopicArn": topic_arn(call.region, topic.name), "Owner": ACCOUNT, "SubscriptionsPending": "0",
        "SubscriptionsConfirmed": str(len(subscribed(call, topic))), "SubscriptionsDeleted": "0",
    }  # fmt: skip
    return {"Attributes": known | topic_label(topic.label).attributes()}


async def _relabel(call: Call, name: str, change: Callable[[TopicLabel], TopicLabel]) -> Json:
    """Where another change came first, `change` is applied to what that has left: so none is lost."""
    request = exchanges_pb2.DeclareExchangeRequest(name=name, replaced_label="", brief=True)
    call.expect("Exchanges.DeclareExchange", request)
    topic = await topic_named(call, name)
    while True:
        if topic.label and not topic.label.startswith(SNS):
            raise bad("the exchange of this name has the label of another program, and no room for attributes")
        request.replaced_label, request.label = topic.label, change(topic_label(topic.label)).label
        try:
            await call.ask("Exchanges.DeclareExchange", request)
        except PreconditionFailed as error:
            if error.field != "replaced_label":
                raise
            if (topic := await topic_named(call, name)).label == request.replaced_label:
                raise NotReady("this node has yet to learn how the topic was changed") from None
        else:
            await call.catch_up()
            return {}


async def set_topic_attributes(call: Call, ask: Json) -> Json:
    given = {fields.required(ask, "AttributeName"): fields.text(ask, "AttributeValue")}
    return await _relabel(call, name_at(ask), lambda label: label.changed(given))


async def tag_resource(call: Call, ask: Json) -> Json:
    tags = fields.text_mapping(ask, "Tags")
    return await _relabel(call, name_at(ask, "ResourceArn"), lambda label: label.with_tags(label.tags | tags))


async def untag_resource(call: Call, ask: Json) -> Json:
    keys = set(fields.texts(ask, "TagKeys"))

    def without(label: TopicLabel) -> TopicLabel:
        return label.with_tags({key: value for key, value in label.tags.items() if key not in keys})

    return await _relabel(call, name_at(ask, "ResourceArn"), without)


async def list_tags_for_resource(call: Call, ask: Json) -> Json:
    tags = topic_label((await topic_named(call, name_at(ask, "ResourceArn"))).label).tags
    return {"Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
