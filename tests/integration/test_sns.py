"""SNS through boto3 on three real nodes: together with other protocols, and while a node is killed."""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from botocore.awsrequest import AWSPreparedRequest
from botocore.exceptions import ClientError
from pamqp.commands import Exchange

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.errors import PreconditionFailed
from raftmq.testing import cluster_launcher
from tests.integration.clusters import configuration
from tests.protocols.amqp import client as amqp
from tests.protocols.sqs.amazon import Amazon, queue_arn, refused
from tests.support.integration.exchanges import example
from tests.support.integration.kafka import until_newest_version

pytestmark = pytest.mark.integration

RAW = {"RawMessageDelivery": "true"}
ATTRIBUTES = {
    "kind": {"DataType": "String", "StringValue": "sock"},
    "photo": {"DataType": "Binary", "BinaryValue": b"\0\xff"},
}


@pytest.fixture
def amazon(cluster: LocalCluster) -> Iterator[Amazon]:
    with Amazon(cluster.config.nodes[1].sqs_port) as clients:
        yield clients


async def test_sns_fan_out_example_delivers_to_the_matching_queues(amazon: Amazon) -> None:
    received = await asyncio.to_thread(example("sns_fan_out").main, amazon.endpoint)
    assert received == {"billing": ["socks", "voucher"], "shipping": ["socks"]}


async def test_sns_envelope_has_a_dummy_signature_and_an_aws_style_cert_url_when_enabled(tmp_path: Path) -> None:
    config = configuration(tmp_path, count=1).model_copy(update={"sns_placeholder_signatures": True})
    async with cluster_launcher.running_cluster(cluster := LocalCluster(config)):
        await until_newest_version(cluster)
        with Amazon(config.nodes[0].sqs_port) as amazon:
            topic = await amazon.topic("shop")
            await amazon.subscribed(topic, "wrapped")
            await amazon.publish(TopicArn=topic, Message="sold")
            (envelope,) = map(json.loads, await amazon.bodies("wrapped"))
    assert (envelope["Message"], envelope["SignatureVersion"]) == ("sold", "1")
    assert re.fullmatch(r"https://sns\.[a-z0-9-]{3,}\.amazonaws\.com/[^/]+\.pem", envelope["SigningCertURL"])
    assert b64decode(envelope["Signature"], validate=True) == b"unsigned"


async def test_largest_sns_message_fits_into_a_queue_although_its_envelope_doubles_it(amazon: Amazon) -> None:
    topic = await amazon.topic("quotes", MaximumMessageSize=str(2**20))
    await amazon.subscribed(topic, "escaped")
    await amazon.publish(TopicArn=topic, Message='"' * 2**20)
    assert [len(json.loads(body)["Message"]) for body in await amazon.bodies("escaped")] == [2**20]


async def test_sns_topic_attributes_are_stored_and_the_size_limit_applies(amazon: Amazon) -> None:
    topic = await amazon.topic("shop")
    default = (await amazon.get_topic_attributes(TopicArn=topic))["Attributes"]["Policy"]
    assert [statement["Resource"] for statement in json.loads(default)["Statement"]] == [topic]
    wanted = {
        "Policy": '{"Statement": [{"Effect": "Allow"}]}',
        "MaximumMessageSize": "300000",
        "TracingConfig": "PassThrough",
        "SignatureVersion": "2",
    }
    for name, value in wanted.items():
        await amazon.set_topic_attributes(TopicArn=topic, AttributeName=name, AttributeValue=value)
        invalid = value.replace("Allow", "Deny") if name == "Policy" else "3"
        assert name in await refused(
            amazon.set_topic_attributes(TopicArn=topic, AttributeName=name, AttributeValue=invalid)
        )
    assert wanted.items() <= (await amazon.get_topic_attributes(TopicArn=topic))["Attributes"].items()
    await amazon.subscribed(topic, "raw", **RAW)
    many = {f"ä{number}": ATTRIBUTES["kind"] for number in range(11)}
    await amazon.publish(TopicArn=topic, Message="x" * 299_000, MessageAttributes=many)
    assert [len(body) for body in await amazon.bodies("raw")] == [299_000]
    assert "too long" in await refused(amazon.publish(TopicArn=topic, Message="x" * 300_001))


async def test_sns_create_topic_rejects_a_dotted_name_unless_an_exchange_of_that_name_exists(
    cluster: LocalCluster, amazon: Amazon
) -> None:
    assert "Name" in await refused(amazon.topic("shop.events"))
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.exchanges.declare("shop.events", "fanout")
    assert (await amazon.topic("shop.events")).endswith(":shop.events")


async def test_sns_subscriptions_apply_their_filter_policy_and_raw_delivery_setting(amazon: Amazon) -> None:
    topic = await amazon.topic("shop")
    text = "<ü> & \r\n"
    await amazon.subscribed(topic, "raw", **RAW)
    socks = await amazon.subscribed(topic, "socks", FilterPolicy='{"kind": ["sock"]}')
    entries = [
        {"Id": "a", "Message": text, "Subject": "new", "MessageAttributes": ATTRIBUTES},
        {"Id": "b", "Message": "x", "MessageStructure": "json"},
        {"Id": "c", "Message": json.dumps({"default": "for all", "sqs": "for queues"}), "MessageStructure": "json"},
    ]
    answer = await amazon.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)
    assert [(one["Id"], one["Code"], one["SenderFault"]) for one in answer["Failed"]] == [
        ("b", "InvalidParameter", True)
    ]
    first, second = await amazon.drained("raw")
    assert (first["Body"], first["MessageAttributes"], second["Body"]) == (text, ATTRIBUTES, "for queues")
    (envelope,) = map(json.loads, await amazon.bodies("socks"))
    assert (envelope.pop("Timestamp")[-1], envelope.pop("UnsubscribeURL").endswith(socks)) == ("Z", True)
    assert envelope == {
        "Type": "Notification", "MessageId": answer["Successful"][0]["MessageId"], "TopicArn": topic, "Subject": "new",
        "Message": text,
        "MessageAttributes": {
            "kind": {"Type": "String", "Value": "sock"}, "photo": {"Type": "Binary", "Value": "AP8="},
        },
    }  # fmt: skip
    await amazon.set_subscription_attributes(SubscriptionArn=socks, AttributeName="FilterPolicy", AttributeValue="{}")
    await amazon.delete_queue(QueueUrl="raw")
    await amazon.publish(TopicArn=topic, Message="\n" * 256 * 1024)
    assert [len(json.loads(body)["Message"]) for body in await amazon.bodies("socks")] == [256 * 1024]
    assert [one["SubscriptionArn"] for one in (await amazon.list_subscriptions())["Subscriptions"]] == [socks]
    for _ in range(2):
        await amazon.unsubscribe(SubscriptionArn=socks)
    await amazon.publish(TopicArn=topic, Message="for nobody")
    assert await amazon.bodies("socks") == []


async def test_concurrent_sns_changes_through_different_nodes_are_all_kept(
    cluster: LocalCluster, amazon: Amazon
) -> None:
    topic = await amazon.topic("shop", DisplayName="Shop")
    subscription = await amazon.subscribed(topic, "work")
    with Amazon(cluster.config.nodes[2].sqs_port) as other:
        changes = zip((amazon, other), (*RAW.items(), ("FilterPolicy", '{"a": [1]}')), strict=True)
        await asyncio.gather(
            *(
                (amazon, other)[n % 2].tag_resource(ResourceArn=topic, Tags=[{"Key": f"{n}", "Value": ""}])
                for n in range(4)
            ),
            *(
                one.set_subscription_attributes(SubscriptionArn=subscription, AttributeName=name, AttributeValue=value)
                for one, (name, value) in changes
            ),
        )
        await amazon.create_queue(QueueName="both")
        crossing = [
            one.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue_arn("both"), Attributes={"FilterPolicy": text})
            for one, text in ((amazon, '{"a": [1]}'), (other, '{"a": [2]}'))
        ]
        outcomes = await asyncio.gather(*crossing, return_exceptions=True)
        assert sum(isinstance(outcome, ClientError) for outcome in outcomes) == 1, "one filter is not in force"
        await other.untag_resource(ResourceArn=topic, TagKeys=["3"])
    tags = (await amazon.list_tags_for_resource(ResourceArn=topic))["Tags"]
    assert sorted(tag["Key"] for tag in tags) == ["0", "1", "2"]
    attributes = (await amazon.get_subscription_attributes(SubscriptionArn=subscription))["Attributes"]
    assert (attributes["RawMessageDelivery"], attributes["FilterPolicy"], attributes["Endpoint"]) == (
        "true",
        '{"a": [1]}',
        queue_arn("work"),
    )
    assert (await amazon.topic("shop"), await amazon.subscribed(topic, "work")) == (topic, subscription)
    attributes = (await amazon.get_topic_attributes(TopicArn=topic))["Attributes"]
    assert (attributes["DisplayName"], attributes["SubscriptionsConfirmed"]) == ("Shop", "2")


async def test_unsupported_or_invalid_sns_requests_fail_with_a_specific_error(amazon: Amazon) -> None:
    topic = await amazon.topic("shop")
    await amazon.subscribed(topic, "work")
    for call, words in [
        (amazon.subscribe(TopicArn=topic, Protocol="email", Endpoint="somebody"), "email is not supported"),
        (amazon.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue_arn("none")), "no such queue"),
        (amazon.subscribed(topic, "line.fifo"), "standard topic"),
        (amazon.subscribed(topic, "work", **RAW), "already exists"),
        (amazon.subscribed(topic, "other", RedrivePolicy="{}"), "RedrivePolicy is not supported"),
        (amazon.subscribed(topic, "other", FilterPolicy='{"a": [{"like": 1}]}'), "InvalidParameter: .*like"),
        (amazon.subscribed(topic, "other", FilterPolicy=json.dumps({"a": ["a" * 40_000]})), "at most 32768 bytes"),
        (amazon.topic("shop", DisplayName="another"), "already exists"),
        (amazon.topic("locked", KmsMasterKeyId="key"), "KmsMasterKeyId is not supported"),
        (amazon.list_platform_applications(), "InvalidAction: ListPlatformApplications is not supported"),
        (amazon.publish(TopicArn=topic + "s", Message="x"), "NotFound: "),
        (amazon.publish(TopicArn=topic, Message="x" * (256 * 1024 + 1)), "too long"),
        (amazon.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[]), "^EmptyBatchRequest: "),
        (amazon.get_subscription_attributes(SubscriptionArn=f"{topic}:none"), "NotFound: Subscription"),
    ]:
        assert re.search(words, await refused(call))
    for _ in range(2):
        await amazon.delete_topic(TopicArn=topic)
    assert (await amazon.list_topics())["Topics"] == []


async def test_grpc_and_amqp_publishes_to_an_sns_topic_are_rejected_once_it_has_a_filter_policy(
    cluster: LocalCluster, amazon: Amazon
) -> None:
    topic = await amazon.topic("shop")
    await amazon.subscribed(topic, "raw", **RAW)
    address = str(cluster.config.node(NodeId(2)).client_address)
    async with raftmq.connect(address) as client, amqp.connected(cluster, 2) as rabbit:
        await client.admin.create_topic("log", partitions=2)
        await client.exchanges.bind("shop", topic="log")
        await client.publish("shop", b"by grpc")
        await amazon.subscribed(topic, "socks", FilterPolicy='{"kind": ["sock"]}', **RAW)
        assert (
            "routes to an SNS subscription with a filter"
            in (await amqp.rejection(rabbit.publish("", b"by amqp", exchange="shop"))).text
        )
        await client.exchanges.bind("shop", topic="log")  # from now on, no node routes by less than all of this
        with pytest.raises(PreconditionFailed, match="routes to an SNS subscription with a filter"):
            await client.publish("shop", b"refused")
        await amazon.publish(TopicArn=topic, Message="by sns")
        async with client.consumer("log", start="earliest", until="high_watermark") as consumer:
            assert {record.value async for record in consumer} == {b"by grpc", b"by sns"}
    assert (await amazon.bodies("raw"), await amazon.bodies("socks")) == (["by grpc", "by sns"], [])


async def test_sns_fifo_publish_fails_if_one_queue_fails_and_its_retry_adds_no_duplicate(
    cluster: LocalCluster, amazon: Amazon
) -> None:
    topic = await amazon.topic("shop.fifo", ContentBasedDeduplication="true")
    await amazon.subscribed(topic, "standard", **RAW)
    await amazon.subscribed(topic, "small.fifo", **RAW)
    publish = partial(amazon.publish, TopicArn=topic, Message="x" * 5_000, MessageGroupId="g")
    async with raftmq.connect(str(cluster.config.node(NodeId(2)).client_address)) as client:
        for size in (2_000, 2**21):
            await client.admin.alter_topic("small.fifo", max_batch_bytes=size)
            await amazon.get_queue_url(QueueName="small.fifo")
            if size < 5_000:
                assert "small" not in await refused(publish())
    await publish()
    assert [len(await amazon.bodies(queue)) for queue in ("standard", "small.fifo")] == [1, 1]


async def test_amqp_transient_queue_receives_messages_from_an_sns_topic(cluster: LocalCluster, amazon: Amazon) -> None:
    topic = await amazon.topic("shop", DisplayName="Shop")
    async with amqp.connected(cluster, 3) as rabbit:
        await rabbit.call(Exchange.Declare(exchange="shop", exchange_type="fanout", durable=False))
        await rabbit.bind(listener := (await rabbit.declare(lasts=False, exclusive=True)).queue, "shop")
        await amazon.publish(TopicArn=topic, Message="sold", MessageAttributes=ATTRIBUTES)
        delivery = await rabbit.get(listener)
    assert delivery is not None
    assert (delivery.body, delivery.method.exchange, delivery.properties.headers["kind"]) == (b"sold", "shop", "sock")


async def test_sns_publish_retried_after_a_full_queue_adds_no_duplicate(cluster: LocalCluster, amazon: Amazon) -> None:
    def same_invocation(request: AWSPreparedRequest, **_: object) -> None:
        request.headers["amz-sdk-invocation-id"] = "the same in every retry"

    topic = await amazon.topic("shop")
    async with raftmq.connect(cluster.bootstrap) as client:
        for queue, limit in (("unlimited", 0), ("roomy", 100), ("full", 1)):
            await amazon.subscribed(topic, queue, **RAW)
            await client.queues.alter_group(queue, "sqs", max_depth_records=limit)
    await amazon.get_queue_url(QueueName="full")
    await amazon.send_message(QueueUrl="full", MessageBody="blocker")
    amazon.sns.meta.events.register("before-send.sns.Publish", same_invocation)
    for _ in range(2):
        assert "Throttling" in await refused(amazon.publish(TopicArn=topic, Message="once"))
    assert (await amazon.bodies("unlimited"), await amazon.bodies("full")) == ([], ["blocker"])
    await amazon.publish(TopicArn=topic, Message="once")
    assert [await amazon.bodies(queue) for queue in ("unlimited", "roomy", "full")] == [["once"]] * 3


async def test_sns_fifo_topic_keeps_order_and_loses_nothing_when_a_node_is_killed(
    cluster: LocalCluster, amazon: Amazon
) -> None:
    topic = await amazon.topic("shop.fifo")
    with Amazon(cluster.config.nodes[0].sqs_port) as doomed:  # its node leads the queue
        await doomed.subscribed(topic, "far.fifo", **RAW)
    await amazon.subscribed(topic, "near.fifo", **RAW)
    sent = [str(number) for number in range(12)]

    async def publish(text: str) -> None:
        while True:
            with suppress(ClientError):
                await amazon.publish(TopicArn=topic, Message=text, MessageGroupId="g", MessageDeduplicationId=text)
                return

    for text in sent:
        await asyncio.gather(publish(text), cluster.kill(NodeId(1)) if text == "5" else publish(text))
    assert (await amazon.bodies("far.fifo"), await amazon.bodies("near.fifo")) == (sent, sent)
