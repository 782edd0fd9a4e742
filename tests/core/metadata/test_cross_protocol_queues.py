"""Deleting a queue through one protocol keeps what other protocols use. tests/protocols/test_shared_queues.py covers
the front ends."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.metadata import cross_protocol_queues
from raftmq.core.metadata.exchanges import SNS, Binding, BindingAdded, ExchangeDeclared, ExchangeKind
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.topics import CreateTopic, create_topic
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.decisions import POLICY, cluster, replayed

OF_SQS = TopicSettings(sqs_settings='{"is_own":true}')
OF_AMQP = TopicSettings(amqp_settings='{"name": "orders", "durable": true}')
OF_STREAM = TopicSettings(amqp_settings='{"name": "orders", "arguments": {"x-queue-type": "stream"}}')


def with_topic(settings: TopicSettings, **groups: QueueSettings) -> MetadataImage:
    image = cluster(3)
    return replayed(image, create_topic(image, CreateTopic("orders", 1, 3, settings, tuple(groups.items())), POLICY))


def deleted(image: MetadataImage, protocol: str) -> MetadataImage:
    return replayed(image, cross_protocol_queues.delete_topic(image, "orders", protocol))


@pytest.mark.parametrize(
    ("settings", "groups", "protocol", "left"),
    [
        (OF_SQS, ["sqs"], "sqs", None),
        (OF_AMQP, ["amqp"], "amqp", None),
        (OF_SQS, ["sqs"], "amqp", ["sqs"]),
        (OF_SQS, ["sqs", "workers"], "sqs", ["workers"]),
        (OF_AMQP, ["amqp", "sqs"], "amqp", ["sqs"]),
        (OF_AMQP, ["amqp", "sqs"], "", None),
        (TopicSettings(), ["amqp"], "amqp", []),
        (TopicSettings(), ["workers"], "kafka", None),
    ],
)
def test_deleting_a_queue_via_one_protocol_keeps_the_topic_if_another_protocol_consumes_it(
    settings: TopicSettings, groups: list[str], protocol: str, left: list[str] | None
) -> None:
    image = deleted(with_topic(settings, **dict.fromkeys(groups, QueueSettings())), protocol)
    assert ([group.name for group in image.queue_groups.values()] if image.topics else None) == left
    if left is not None:
        assert cross_protocol_queues.delete_topic(image, "orders", protocol) == [], "a retry changes nothing"


def test_deleting_an_sqs_queue_keeps_its_topic_if_its_retention_waits_for_all_consumer_groups() -> None:
    assert "orders" in deleted(with_topic(OF_SQS, sqs=QueueSettings(retention="all_groups")), "sqs").topics


@pytest.mark.parametrize(("protocol", "error"), [("kafka", PreconditionFailed), ("mqtt", InvalidArgument)])
def test_kafka_and_unknown_protocols_cannot_delete_an_sqs_queue(protocol: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        deleted(with_topic(OF_SQS, sqs=QueueSettings()), protocol)


@pytest.mark.parametrize(("groups", "labels"), [(["sqs"], []), (["sqs", "workers"], []), (["sqs", "amqp"], [""])])
def test_deleting_an_sqs_queue_removes_its_sns_subscriptions(groups: list[str], labels: list[str]) -> None:
    image = with_topic(TopicSettings(), **dict.fromkeys(groups, QueueSettings()))
    image = replayed(image, [ExchangeDeclared("shop", ExchangeKind.FANOUT, label=SNS + "{}")])
    image = replayed(image, [BindingAdded("shop", Binding("orders", label=label)) for label in ("", SNS + "{}")])
    assert [binding.label for binding in deleted(image, "sqs").exchanges["shop"].bindings] == labels


@given(st.text(max_size=20) | st.sampled_from(["[1]", "null", '{"is_own":"yes"}', "[" * 5_000]))
def test_deleting_an_sqs_queue_keeps_its_topic_if_the_stored_sqs_settings_are_unparsable(label: str) -> None:
    assert "orders" in deleted(with_topic(TopicSettings(sqs_settings=label), sqs=QueueSettings()), "sqs").topics


@pytest.mark.parametrize(
    ("settings", "left"), [(OF_AMQP, ["sns"]), (OF_STREAM, ["sns"]), (TopicSettings(), ["grpc", "sns"])]
)
def test_deleted_amqp_queue_loses_its_bindings_even_if_its_topic_stays(
    settings: TopicSettings, left: list[str]
) -> None:
    image = with_topic(settings, workers=QueueSettings())
    for name, label in (("amq.fanout", ""), ("amqp", '{"name":"amqp"}'), ("grpc", ""), ("sns", SNS + "{}")):
        bound = [ExchangeDeclared(name, ExchangeKind.FANOUT, label=label), BindingAdded(name, Binding("orders"))]
        image = replayed(image, bound)
    assert sorted(name for name, exchange in deleted(image, "amqp").exchanges.items() if exchange.bindings) == left
