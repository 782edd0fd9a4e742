"""Every operation of SQS and SNS, through boto3."""

from __future__ import annotations

import json
from contextlib import suppress

from tests.protocols.sqs.amazon import Amazon, queue_arn, refused


async def walk(port: int) -> set[tuple[str, str]]:
    """Return (service, operation) of all calls."""
    used: set[tuple[str, str]] = set()
    with Amazon(port) as amazon:
        for client in (amazon.sqs, amazon.sns):
            client.meta.events.register(
                "before-call", lambda model, **_: used.add((model.service_model.service_name, model.name))
            )
        await _queues(amazon)
        await _topics(amazon)
    return used


async def _queues(amazon: Amazon) -> None:
    dead_letters = {"QueueUrl": (await amazon.create_queue(QueueName="sqs-dead"))["QueueUrl"]}
    await amazon.create_queue(QueueName="sqs")
    queue = {"QueueUrl": (await amazon.get_queue_url(QueueName="sqs"))["QueueUrl"]}
    policy = json.dumps({"deadLetterTargetArn": queue_arn("sqs-dead"), "maxReceiveCount": 5})
    await amazon.set_queue_attributes(**queue, Attributes={"RedrivePolicy": policy})
    await amazon.list_queues()
    assert (await amazon.list_dead_letter_source_queues(**dead_letters))["queueUrls"]
    await amazon.tag_queue(**queue, Tags={"team": "billing"})
    await amazon.list_queue_tags(**queue)
    await amazon.untag_queue(**queue, TagKeys=["team"])
    permission = queue | {"Label": "all"}
    assert "not supported" in await refused(amazon.add_permission(**permission, AWSAccountIds=["0"], Actions=["*"]))
    assert "not supported" in await refused(amazon.remove_permission(**permission))

    await amazon.send_message(**queue, MessageBody="first")
    await amazon.send_message_batch(**queue, Entries=[{"Id": "a", "MessageBody": "second"}])
    handles = []
    for _ in range(2):
        (message,) = (await amazon.receive_message(**queue, WaitTimeSeconds=20))["Messages"]
        handles.append({"ReceiptHandle": message["ReceiptHandle"]})
    await amazon.change_message_visibility(**queue, **handles[0], VisibilityTimeout=600)
    await amazon.delete_message(**queue, **handles[0])
    entry = handles[1] | {"Id": "a"}
    changed = await amazon.change_message_visibility_batch(**queue, Entries=[entry | {"VisibilityTimeout": 600}])
    deleted = await amazon.delete_message_batch(**queue, Entries=[entry])
    assert len(changed["Successful"]) == len(deleted["Successful"]) == 1
    await amazon.get_queue_attributes(**queue, AttributeNames=["All"])

    await amazon.send_message_batch(**dead_letters, Entries=[{"Id": str(n), "MessageBody": "x"} for n in range(10)])
    source = {"SourceArn": queue_arn("sqs-dead")}
    task = await amazon.start_message_move_task(
        **source, DestinationArn=queue_arn("sqs"), MaxNumberOfMessagesPerSecond=1
    )
    with suppress(amazon.sqs.exceptions.ResourceNotFoundException):  # on a slow machine it has ended by now
        await amazon.cancel_message_move_task(TaskHandle=task["TaskHandle"])
    assert (await amazon.list_message_move_tasks(**source))["Results"]
    await amazon.purge_queue(**queue)
    await amazon.delete_queue(**queue)


async def _topics(amazon: Amazon) -> None:
    arn = await amazon.topic("sns")
    topic = {"TopicArn": arn}
    resource = {"ResourceArn": arn}
    await amazon.list_topics()
    await amazon.set_topic_attributes(**topic, AttributeName="DisplayName", AttributeValue="Orders")
    await amazon.get_topic_attributes(**topic)
    await amazon.tag_resource(**resource, Tags=[{"Key": "team", "Value": "billing"}])
    await amazon.list_tags_for_resource(**resource)
    await amazon.untag_resource(**resource, TagKeys=["team"])
    subscription = {"SubscriptionArn": await amazon.subscribed(arn, "subscribed")}
    await amazon.set_subscription_attributes(**subscription, AttributeName="RawMessageDelivery", AttributeValue="true")
    await amazon.get_subscription_attributes(**subscription)
    await amazon.list_subscriptions()
    await amazon.list_subscriptions_by_topic(**topic)
    await amazon.publish(**topic, Message="first")
    await amazon.publish_batch(**topic, PublishBatchRequestEntries=[{"Id": "a", "Message": "second"}])
    assert sorted(await amazon.bodies("subscribed")) == ["first", "second"]
    await amazon.unsubscribe(**subscription)
    await amazon.delete_topic(**topic)
