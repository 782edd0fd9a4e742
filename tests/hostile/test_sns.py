"""Every SNS operation answers an invalid value in any parameter with a sender error, and never with a server error."""

from __future__ import annotations

from xml.etree import ElementTree

import aiohttp
import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.protocols.sqs.sns.operations import OPERATIONS
from tests.protocols.sqs.amazon import Amazon, queue_arn
from tests.support.hostile.sqs import node  # noqa: F401  a fixture

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

ENTRY = "PublishBatchRequestEntries.member.1"
ATTRIBUTE = "MessageAttributes.entry.1"
JUNK = (("", ""), ("", "\0<ü" * 100), ("", "arn:aws:sns:::: "), (".member.1.entry", "1"))
"""What is added to a parameter's name, and its value."""


async def test_junk_in_any_sns_parameter_causes_no_server_error(node: LocalCluster) -> None:  # noqa: F811
    with Amazon(node.config.nodes[0].sqs_port) as amazon:
        topic = await amazon.topic("shop")
        subscription = await amazon.subscribed(topic, "work", FilterPolicy='{"n": [1]}')
    message = {"Message": "m", "Subject": "s", "MessageGroupId": "g", f"{ATTRIBUTE}.Name": "n"}
    message |= {f"{ATTRIBUTE}.Value.DataType": "Number", f"{ATTRIBUTE}.Value.StringValue": "1e999"}
    filtering = {"Attributes.entry.1.key": "FilterPolicy", "Attributes.entry.1.value": '{"n": [1]}'}
    of_topic = {"TopicArn": topic, "NextToken": ""}
    of_tags = {"ResourceArn": topic, "Tags.member.1.Key": "k", "Tags.member.1.Value": "v", "TagKeys.member.1": "k"}
    sound = {
        "CreateTopic": {"Name": "new", "Attributes.entry.1.key": "DisplayName", "Attributes.entry.1.value": "New"},
        "SetTopicAttributes": {"TopicArn": topic, "AttributeName": "DisplayName", "AttributeValue": "Shop"},
        **dict.fromkeys(("ListTopics", "ListSubscriptions", "ListSubscriptionsByTopic"), of_topic),
        "GetTopicAttributes": {"TopicArn": topic},
        **dict.fromkeys(("TagResource", "UntagResource", "ListTagsForResource"), of_tags),
        "Subscribe": {"TopicArn": topic, "Protocol": "sqs", "Endpoint": queue_arn("work"), **filtering},
        "SetSubscriptionAttributes": {
            "SubscriptionArn": subscription, "AttributeName": "FilterPolicy", "AttributeValue": '{"n": [1]}',
        },
        "GetSubscriptionAttributes": {"SubscriptionArn": subscription},
        "Publish": {"TopicArn": topic, "MessageStructure": "", **message},
        "PublishBatch": {"TopicArn": topic} | {f"{ENTRY}.{name}": one for name, one in (message | {"Id": "a"}).items()},
        "Unsubscribe": {"SubscriptionArn": subscription},
        "DeleteTopic": {"TopicArn": topic},
    }  # fmt: skip
    assert sound.keys() == OPERATIONS.keys()
    async with aiohttp.ClientSession() as session:
        for action, form in sound.items():
            damaged = [
                {other: one for other, one in form.items() if other != name} | {name + more: value}
                for name in form
                for more, value in JUNK
            ]
            for sent in (form, *damaged):
                async with session.post(amazon.endpoint, data={"Action": action, **sent}) as answer:
                    text = await answer.text()
                assert answer.status in ((200,) if sent is form else (200, 400, 404)), (action, sent, text)
                assert ElementTree.fromstring(text).tag.endswith("Response")
