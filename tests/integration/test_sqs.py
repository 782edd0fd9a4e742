"""The SQS listener on real nodes. Queues are created through node 1, which then leads them."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import sys
from collections.abc import AsyncIterator
from functools import partial
from urllib.parse import urlsplit

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.core.records.batch import partition_for_key
from tests.protocols.amqp.client import connected, until
from tests.protocols.sqs.speaker import Json, SqsJsonClient, arn, entries, metric, redrive, refused, sqs_json_client
from tests.support.integration.exchanges import EXAMPLES
from tests.support.integration.kafka import until_newest_version
from tests.support.integration.kafka_suites import run
from tests.support.integration.sqs import bodies, status_of, wait_for_value

pytestmark = pytest.mark.integration

HOUR = 3_600


@pytest.fixture
async def sqs(cluster: LocalCluster) -> AsyncIterator[SqsJsonClient]:
    async with sqs_json_client(cluster, 1) as speaker:
        yield speaker
    assert not any("sqs port failed" in cluster.log_file(node).read_text() for node in cluster.nodes)


@pytest.fixture
async def other(cluster: LocalCluster) -> AsyncIterator[SqsJsonClient]:
    async with sqs_json_client(cluster, 2) as speaker:
        yield speaker


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[raftmq.Client]:
    async with raftmq.connect(cluster.bootstrap) as opened:
        yield opened


async def dead_letters(sqs: SqsJsonClient, client: raftmq.Client, count: int) -> list[str]:
    """Put `count` messages into the queue "dead", marked as dead letters of "work"."""
    await sqs.create("work", RedrivePolicy=redrive(await sqs.create("dead"), 1))
    texts = [f"{number:03}" for number in range(count)]
    async with client.producer("dead") as producer:
        origin = [("raftmq-dead-letter-topic", b"work")]
        await producer.send_batch([raftmq.NewRecord(text.encode(), None, origin) for text in texts])
    return texts


# -- messages ----------------------------------------------------------------------------------------------------------


async def test_sqs_message_keeps_its_body_attributes_and_md5_across_nodes(
    sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    attributes = {
        "kind": {"DataType": "String", "StringValue": "söck"},
        "price": {"DataType": "Number.cents", "StringValue": "-1.5e3"},
        "photo": {"DataType": "Binary", "BinaryValue": base64.b64encode(bytes(range(256)) * 600).decode()},
    }
    queue = await sqs.create("orders")
    sent = await other.ask("SendMessage", queue, MessageBody="häkeln \U0001f9e6", MessageAttributes=attributes)
    [message] = await sqs.receive(queue)
    assert (message["Body"], message["MessageAttributes"]) == ("häkeln \U0001f9e6", attributes)
    assert message["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(message["Body"].encode()).hexdigest()
    assert (message["MessageId"], message["MD5OfMessageAttributes"]) == (
        sent["MessageId"],
        sent["MD5OfMessageAttributes"],
    )
    await other.delete(queue, message)
    await sqs.delete(queue, message)
    assert await sqs.counts(queue) == (0, 0, 0)


async def test_send_message_batch_is_one_append_and_fails_only_invalid_entries(
    sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    queue = await sqs.create("orders", MaximumMessageSize=1_024)
    rows = [{"MessageBody": "a"}, {"MessageBody": "\0"}, {"MessageBody": "x" * 1_025}, {"MessageBody": "b"}]
    response = await sqs.ask(
        "SendMessageBatch", queue, Entries=entries([*rows, {"MessageBody": "c", "DelaySeconds": 900}])
    )
    assert [one["Id"] for one in response["Successful"]] == ["0", "3", "4"]
    assert [one["Code"] for one in response["Failed"]] == ["InvalidMessageContents", "InvalidParameterValue"]
    assert await sqs.counts(queue) == (2, 0, 1)
    received = await sqs.receive(queue)
    assert (bodies(received), len({one["Attributes"]["SentTimestamp"] for one in received})) == (["a", "b"], 1)
    assert (await client.admin.describe_topic(queue)).partitions[0].replicas[0] == 1


async def test_sqs_message_of_maximum_size_is_delivered_and_dead_lettered(
    sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    queue = await sqs.create("work", RedrivePolicy=redrive(await sqs.create("dead"), 1))
    body = "ä" * 2**19
    await other.send(queue, body)
    assert bodies(await other.receive(queue, VisibilityTimeout=0)) == [body]
    assert await other.receive(queue) == []
    assert bodies(await sqs.receive("dead", wait=20)) == [body]
    assert await refused(sqs.ask("SendMessage", queue, MessageBody=body + "x")) == "InvalidParameterValue"
    assert await refused(sqs.send(queue, body, "x")) == "BatchRequestTooLong"


async def test_change_message_visibility_applies_per_message(sqs: SqsJsonClient, other: SqsJsonClient) -> None:
    queue = await sqs.create("orders", VisibilityTimeout=HOUR)
    await sqs.send(queue, "a", "b", "c")
    a, b, c = await sqs.receive(queue)
    changes = [{"ReceiptHandle": a["ReceiptHandle"], "VisibilityTimeout": 2 * HOUR}, {"ReceiptHandle": "x"}]
    changes += [{"ReceiptHandle": one["ReceiptHandle"], "VisibilityTimeout": 0} for one in (b, c)]
    response = await other.ask("ChangeMessageVisibilityBatch", queue, Entries=entries(changes))
    assert [one["Id"] for one in response["Failed"]] == ["1"]
    await sqs.delete(queue, c)  # late, but nobody else has it
    [again] = await sqs.receive(queue)
    assert (again["MessageId"], again["Attributes"]["ApproximateReceiveCount"]) == (b["MessageId"], "2")
    first = "ApproximateFirstReceiveTimestamp"
    assert again["Attributes"][first] == b["Attributes"][first]
    await sqs.delete(queue, b)  # too late: it succeeds, and does nothing
    await sqs.hide(queue, b, 0)  # so does a late nack
    assert await refused(sqs.hide(queue, b, 5)) == "InvalidParameterValue"
    late = entries([{"ReceiptHandle": b["ReceiptHandle"], "VisibilityTimeout": seconds} for seconds in (0, 5)])
    response = await sqs.ask("ChangeMessageVisibilityBatch", queue, Entries=late)
    assert [(one["Id"], one["Code"]) for one in response["Failed"]] == [("1", "ReceiptHandleIsInvalid")]
    assert await sqs.counts(queue) == (0, 2, 0)


async def test_receipt_handle_is_invalid_in_another_or_recreated_queue(sqs: SqsJsonClient) -> None:
    for queue in ("one", "two"):
        await sqs.send(await sqs.create(queue, VisibilityTimeout=0), "x")
    [message], _ = await sqs.receive("one"), await sqs.receive("two")
    assert await refused(sqs.delete("two", message)) == "ReceiptHandleIsInvalid"
    await sqs.ask("DeleteQueue", "one")
    await sqs.send(await sqs.create("one"), "x")
    assert await refused(sqs.delete("one", message)) == "ReceiptHandleIsInvalid"
    assert (await sqs.counts("one"), await sqs.counts("two")) == ((1, 0, 0), (1, 0, 0))


async def test_sqs_purge_also_removes_in_flight_and_delayed_messages(sqs: SqsJsonClient, other: SqsJsonClient) -> None:
    queue = await sqs.create("orders")
    await sqs.send(queue, "later", DelaySeconds=900)
    await sqs.send(queue, "a", "b")
    [held] = await sqs.receive(queue, 1)
    await other.ask("PurgeQueue", queue)
    await sqs.send(queue, "new")
    await sqs.delete(queue, held)
    assert await sqs.counts(queue) == (1, 0, 0)


async def test_fifo_queue_orders_message_groups_and_deduplicates(sqs: SqsJsonClient, other: SqsJsonClient) -> None:
    queue = await sqs.create("line.fifo", ContentBasedDeduplication="true", VisibilityTimeout=HOUR)
    first = await sqs.send(queue, "1", "2", "1", "3", MessageGroupId="a")
    [again] = await other.send(queue, "2", MessageGroupId="a")
    await sqs.send(queue, "4", "other content", MessageGroupId="b", MessageDeduplicationId="same")
    identities = [(one["MessageId"], one["SequenceNumber"]) for one in (*first, again)]
    assert (identities[2], identities[4]) == (identities[0], identities[1])
    held = await other.receive(queue, 2)
    assert [(one["MessageId"], one["Attributes"]["SequenceNumber"]) for one in held] == identities[:2]
    assert bodies(await sqs.receive(queue)) == ["4"]
    for message in held:
        await sqs.delete(queue, message)
    [last] = await sqs.receive(queue, ReceiveRequestAttemptId="lost")
    assert (last["Body"], [last]) == ("3", await other.receive(queue, ReceiveRequestAttemptId="lost"))
    await sqs.hide(queue, last, 0)
    assert bodies(await sqs.receive(queue)) == ["3"]
    assert await refused(sqs.delete(queue, last)) == "InvalidParameterValue"


async def test_sqs_receive_reusing_an_attempt_id_gets_new_messages_once_the_earlier_ones_are_deleted(
    sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    """Some clients change the attempt id only after they receive something, or never."""
    queue = await sqs.create("line.fifo", ContentBasedDeduplication="true", VisibilityTimeout=HOUR)
    assert await other.receive(queue, ReceiveRequestAttemptId="same") == []
    for body in "12":
        await sqs.send(queue, body, MessageGroupId="a")
        received = await other.receive(queue, ReceiveRequestAttemptId="same")
        assert (bodies(received), await sqs.receive(queue, ReceiveRequestAttemptId="same")) == ([body], received)
        await sqs.delete(queue, received[0])


async def test_fifo_deduplication_can_be_scoped_to_the_message_group(sqs: SqsJsonClient) -> None:
    queue = await sqs.create("line.fifo", DeduplicationScope="messageGroup")
    for group in "aab":
        await sqs.send(queue, group, MessageGroupId=group * 128, MessageDeduplicationId="d" * 128)
    assert bodies(await sqs.receive(queue)) == ["a", "b"]


# -- polls -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", [1, 2])
async def test_sqs_long_polls_of_disconnected_clients_take_no_messages(
    cluster: LocalCluster, sqs: SqsJsonClient, node: int
) -> None:
    queue = await sqs.create("orders", VisibilityTimeout=HOUR)
    async with sqs_json_client(cluster, node) as crowd:

        async def poll() -> list[Json]:
            return list(await until(lambda: crowd.receive(queue, 1, 20)))

        polls = [asyncio.create_task(poll()) for _ in range(150)]
        await wait_for_value(metric, cluster, node, "polls", value=150)
        for leaving in polls[5:]:
            leaving.cancel()
        await asyncio.wait(polls[5:])  # a message that is sent to a connection that is still open stays in flight
        await sqs.send(queue, *"0123456789")
        received = [message for answer in await asyncio.gather(*polls[:5]) for message in answer]
    await wait_for_value(sqs.counts, queue, value=(5, 5, 0))
    received += await sqs.receive(queue)
    assert sorted(bodies(received)) == list("0123456789")


async def test_stopping_node_ends_sqs_long_polls_with_an_empty_response(
    cluster: LocalCluster, sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    queue = await sqs.create("orders")
    poll = asyncio.create_task(other.receive(queue, wait=20))
    await wait_for_value(metric, cluster, 2, "polls", value=1)
    await cluster.stop(NodeId(2))
    assert await poll == []
    await sqs.send(queue, "x")
    assert bodies(await sqs.receive(queue, wait=20)) == ["x"]


async def test_sqs_send_delete_and_long_poll_continue_after_leader_failover(
    cluster: LocalCluster, sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    queue = await sqs.create("line.fifo", ContentBasedDeduplication="true", VisibilityTimeout=HOUR)
    await sqs.send(queue, "before", MessageGroupId="a")
    [held] = await other.receive(queue)
    poll = asyncio.create_task(until(lambda: other.receive(queue, wait=20)))
    await wait_for_value(metric, cluster, 2, "polls", value=1)
    cluster.pause(NodeId(1))
    try:
        await other.send(queue, "before", "after", MessageGroupId="a")
        await other.delete(queue, held)
        assert bodies(await poll) == ["after"]
    finally:
        cluster.resume(NodeId(1))


async def test_ip_address_quota_delays_an_sqs_sender(
    cluster: LocalCluster, sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    await client.admin.set_quota("@ipv4:127.0.0.1", produce_bytes_per_s=3_000)
    queue = await sqs.create("known-behind-the-quota")
    await sqs.send(queue, "x" * 1_000_000)
    delayed = partial(metric, cluster, 1, 'delayed_total{quota="produce_bytes_per_s"}', "raftmq_quota")
    before = await delayed()  # other tests have had these nodes
    second = asyncio.create_task(sqs.send(queue, "waits for a quarter of an hour"))

    async def is_held() -> bool:
        assert not second.done()
        return await delayed() > before

    await until(is_held)
    assert await sqs.counts(queue) == (1, 0, 0)
    await client.admin.delete_quota("@ipv4:127.0.0.1")
    await second
    assert await sqs.counts(queue) == (2, 0, 0)


async def test_sqs_receive_returns_nothing_from_a_paused_queue(sqs: SqsJsonClient, client: raftmq.Client) -> None:
    await sqs.send(await sqs.create("orders"), "x")
    await client.queues.alter_group("orders", "sqs", paused=True)
    assert await sqs.counts("orders") == (1, 0, 0)
    assert await sqs.receive("orders") == []


# -- queues ------------------------------------------------------------------------------------------------------------


async def test_concurrent_sqs_tag_and_attribute_changes_on_two_nodes_are_all_kept(
    sqs: SqsJsonClient, other: SqsJsonClient
) -> None:
    queue = await sqs.create("orders")
    tags = {f"tag {number}": "ä" for number in range(6)}
    attributes = {"VisibilityTimeout": "7", "MessageRetentionPeriod": "99", "DelaySeconds": "3"}
    changes = [("TagQueue", {"Tags": dict([pair])}) for pair in tags.items()]
    changes += [("SetQueueAttributes", {"Attributes": dict([pair])}) for pair in attributes.items()]
    await asyncio.gather(*((sqs, other)[at % 2].ask(name, queue, **ask) for at, (name, ask) in enumerate(changes)))
    assert (await other.ask("ListQueueTags", queue))["Tags"] == tags
    assert (await sqs.attributes(queue)).items() >= attributes.items()


async def test_sqs_queues_are_created_idempotently_listed_and_deleted(
    sqs: SqsJsonClient, other: SqsJsonClient, client: raftmq.Client
) -> None:
    await client.admin.create_topic("a-log", partitions=1)
    await asyncio.gather(sqs.create("a1", DelaySeconds=5), other.create("a1", DelaySeconds=5), sqs.create("a2"))
    assert await refused(other.create("a1", DelaySeconds=6)) == "QueueNameExists"
    assert await refused(other.create("b", RedrivePolicy=redrive("a-log", 1))) == "InvalidParameterValue"
    page = await other.ask("ListQueues", QueueNamePrefix="a", MaxResults=1)
    rest = await other.ask("ListQueues", MaxResults=1, NextToken=page["NextToken"])
    url = (await other.ask("GetQueueUrl", QueueName="a2"))["QueueUrl"]
    assert (page["QueueUrls"], rest) == ([url[:-1] + "1"], {"QueueUrls": [url]})
    await other.ask("DeleteQueue", url)
    assert await refused(sqs.ask("GetQueueUrl", QueueName="a2")) == "QueueDoesNotExist"
    assert await refused(sqs.ask("DeleteQueue", "a-log")) == "QueueDoesNotExist"


async def test_sqs_grpc_and_amqp_clients_share_one_queue(
    cluster: LocalCluster, sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    queue = await sqs.create("orders")
    await client.queues.alter_group(queue, "sqs", lease_ms=77_000)
    assert (await sqs.attributes(queue))["VisibilityTimeout"] == "77"
    await sqs.send(queue, "sock", MessageAttributes={"size": {"DataType": "Number", "StringValue": "43"}})
    async with client.queue(queue, "sqs") as worker:
        message = await worker.get(60_000)
        assert message is not None
        assert (message.value, dict(message.headers)["size"]) == (b"sock", b"43")
        await message.ack()
    async with client.producer(queue) as producer, connected(cluster) as rabbit:
        await producer.send(b"\xff\0", headers=[("raw", b"\xff"), ("no name", b"x")])
        await rabbit.publish(queue, b"text", headers={"shop": "eu"})
    binary, text = await sqs.receive(queue)
    assert (binary["Body"], binary["MD5OfBody"]) == ("/wA=", hashlib.md5(b"/wA=").hexdigest())
    assert binary["MessageAttributes"] == {
        "raw": {"DataType": "Binary", "BinaryValue": "/w=="},
        "raftmq-body-encoding": {"DataType": "String", "StringValue": "base64"},
        "raftmq-other-headers": {"DataType": "String", "StringValue": '[{"name":"no name","value":"x"}]'},
    }
    assert (text["Body"], text["MessageAttributes"]["shop"]["StringValue"]) == ("text", "eu")
    assert "amqp" not in text["MessageAttributes"]


async def test_record_sent_over_grpc_to_an_sqs_fifo_queue_gets_a_group_id_and_a_body_encoding_attribute(
    sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    queue = await sqs.create("steps.fifo")
    async with client.producer(queue) as producer:
        await producer.send_batch([raftmq.NewRecord(b"\xff"), raftmq.NewRecord(b"text", b"\0\7")], partition=0)
    received = await sqs.receive(queue, MessageAttributeNames=[])
    assert [(one["Attributes"]["MessageGroupId"], list(one.get("MessageAttributes", ()))) for one in received] == [
        ("raftmq-no-key", ["raftmq-body-encoding"]),
        ("base64:AAc=", []),
    ]


async def test_amqp_publish_is_partitioned_by_the_key_in_its_raftmq_key_header(
    cluster: LocalCluster, client: raftmq.Client
) -> None:
    await client.admin.create_topic("keyed", partitions=2)
    keys = [b"%d" % number for number in range(6)]
    async with connected(cluster) as rabbit:
        for key in keys:
            await rabbit.publish("keyed", b"x", headers={"raftmq-key": key.decode()})
    async with client.queue("keyed", "workers") as worker:
        received = [await anext(aiter(worker)) for _ in keys]
    assert {one.key: one.partition for one in received} == {key: partition_for_key(key, 2) for key in keys}


async def test_one_sqs_receive_returns_ten_large_messages(sqs: SqsJsonClient) -> None:
    queue = await sqs.create("large")
    for count in (4, 4, 2):
        await sqs.send(queue, *["x" * 250_000] * count)
    assert len(await sqs.receive(queue)) == 10


async def test_aws_trace_header_defaults_to_the_requests_trace_id(sqs: SqsJsonClient) -> None:
    queue = await sqs.create("traced")
    sqs.session.headers["X-Amzn-Trace-Id"] = "Root=request"
    own = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}
    await sqs.send(queue, "a")
    await sqs.send(queue, "b", MessageSystemAttributes=own)
    assert [one["Attributes"]["AWSTraceHeader"] for one in await sqs.receive(queue)] == ["Root=request", "Root=own"]


async def test_sqs_queue_urls_keep_the_path_prefix_of_a_proxy(sqs: SqsJsonClient) -> None:
    body = json.dumps({"QueueName": await sqs.create("orders")})
    paths = []
    for path, prefix in (("/aws/sqs/", ""), ("/", "/aws/sqs"), ("/aws/sqs/000000000000/other", ""), ("/", "<b>")):
        headers = {"X-Amz-Target": "AmazonSQS.GetQueueUrl", "X-Forwarded-Prefix": prefix}
        async with sqs.session.post(path, data=body, headers=headers) as response:
            paths.append(urlsplit(json.loads(await response.read())["QueueUrl"]).path)
    assert paths == ["/aws/sqs/000000000000/orders"] * 3 + ["/000000000000/orders"]


async def test_existing_topic_serves_as_an_sqs_queue_and_survives_delete_queue(
    sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    await client.admin.create_topic("shop.events", partitions=3)
    async with client.producer("shop.events") as producer:
        await asyncio.gather(*(producer.send(b"%d" % number, key=b"%d" % number) for number in range(6)))
    queue = await sqs.create("shop.events")
    await sqs.send(queue, "6", "7")
    received: list[Json] = []
    while len(received) < 8:
        received += await sqs.receive(queue, wait=20)
    assert (sorted(bodies(received)), len({one["MessageId"] for one in received})) == (list("01234567"), 8)
    handles = entries([{"ReceiptHandle": one["ReceiptHandle"]} for one in received])
    assert "Failed" not in await sqs.ask("DeleteMessageBatch", queue, Entries=handles)
    await sqs.ask("DeleteQueue", queue)
    assert await sqs.ask("ListQueues") == {}
    assert sum(one.high_watermark - one.log_start_offset for one in await client.list_offsets(queue)) == 8


@pytest.mark.parametrize(("partitions", "paused"), [(1, False), (1, True), (3, False)])
async def test_sqs_long_polls_do_not_recreate_a_deleted_queue(
    cluster: LocalCluster,
    sqs: SqsJsonClient,
    other: SqsJsonClient,
    client: raftmq.Client,
    partitions: int,
    paused: bool,
) -> None:
    """Its topic stays, so a recreated group would deliver all of it again."""
    await client.admin.create_topic("events", partitions=partitions)
    queue = await sqs.create("events")
    await sqs.send(queue, "done")
    await sqs.delete(queue, *await sqs.receive(queue, wait=20))
    await client.queues.alter_group(queue, "sqs", paused=paused)
    polls = [asyncio.create_task(refused(speaker.receive(queue, wait=20))) for speaker in (sqs, other)]
    for node in (1, 2):
        await wait_for_value(metric, cluster, node, "polls", value=1)
    await sqs.ask("DeleteQueue", queue)
    assert await asyncio.gather(*polls) == ["QueueDoesNotExist"] * 2
    assert await sqs.ask("ListQueues") == {}


async def test_existing_topic_needs_a_deduplication_window_to_become_a_fifo_queue(
    sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    """It must deduplicate for five minutes, and across message groups that other producers would spread over its
    partitions."""
    await client.admin.create_topic("line.fifo", partitions=3)
    assert await refused(sqs.create("line.fifo")) == "InvalidParameterValue"
    await client.admin.alter_topic("line.fifo", message_id_window_ms=300_000, message_id_window_count=1_000_000)
    queue = await sqs.create("line.fifo")
    for group in "abcdef":
        await sqs.send(queue, group, MessageGroupId=group, MessageDeduplicationId="once")
    assert sum(one.high_watermark for one in await client.list_offsets(queue)) == 1


async def test_sqs_fifo_message_group_and_equal_grpc_record_key_go_to_the_same_partition(
    cluster: LocalCluster, sqs: SqsJsonClient, client: raftmq.Client
) -> None:
    await until_newest_version(cluster)
    window = {"message_id_window_ms": 300_000, "message_id_window_count": 1_000_000}
    await client.admin.create_topic("wide.fifo", partitions=3, **window)
    queue = await sqs.create("wide.fifo", DeduplicationScope="messageGroup")
    async with client.producer(queue) as producer:
        for group in "abcdef":
            await sqs.send(queue, group, MessageGroupId=group, MessageDeduplicationId="once")
            await producer.send(b"later", key=group.encode())
    first = [message for _ in range(6) for message in await sqs.receive(queue, 1, wait=20)]
    assert sorted(bodies(first)) == list("abcdef")
    narrow = sqs.ask("SetQueueAttributes", queue, Attributes={"DeduplicationScope": "queue"})
    assert await refused(narrow) == "InvalidAttributeValue"
    with pytest.raises(raftmq.errors.PreconditionFailed, match="is an SQS FIFO queue: adding partitions"):
        await client.admin.alter_topic(queue, partitions=4)


async def test_fifo_deduplication_survives_a_scope_change_and_is_reset_by_a_purge(sqs: SqsJsonClient) -> None:
    queue = await sqs.create("once.fifo")
    ids = {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
    for scope in ("messageGroup", "queue"):
        await sqs.send(queue, "first", **ids)
        await sqs.ask("SetQueueAttributes", queue, Attributes={"DeduplicationScope": scope})
        await sqs.send(queue, "duplicate", **ids)
        assert bodies(await sqs.receive(queue, wait=20)) == ["first"]
        await sqs.ask("PurgeQueue", queue)


async def test_sqs_queue_delay_also_applies_to_grpc_producers(sqs: SqsJsonClient, client: raftmq.Client) -> None:
    queue = await sqs.create("slow", DelaySeconds=900)
    async with client.producer(queue) as producer:
        await producer.send(b"grpc")
    await sqs.send(queue, "sqs")
    await sqs.send(queue, "urgent", DelaySeconds=0)
    assert (bodies(await sqs.receive(queue)), await sqs.counts(queue)) == (["urgent"], (0, 1, 2))


# -- dead letters ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["", ".fifo"])
async def test_sqs_message_keeps_its_id_when_dead_lettered_and_moved_back(
    sqs: SqsJsonClient, other: SqsJsonClient, kind: str
) -> None:
    dead = await sqs.create(f"dead{kind}")
    work = await sqs.create(f"work{kind}", RedrivePolicy=redrive(dead, 2), VisibilityTimeout=0)
    more = {"MessageGroupId": "g", "MessageDeduplicationId": "d"} if kind else {}
    await sqs.send(work, "fine", **(more and more | {"MessageDeduplicationId": "c"}))
    await sqs.delete(work, (await sqs.receive(work))[0])
    [sent] = await sqs.send(work, "poison", **more)
    assert [bodies(await sqs.receive(work, wait=20)) for _ in range(2)] == [["poison"]] * 2
    assert await sqs.counts(dead) == (0, 0, 0), "it moves when it would be received again"
    assert await sqs.receive(work) == []
    [letter] = await sqs.receive(dead, wait=20, VisibilityTimeout=0)
    assert (letter["MessageId"], letter["Attributes"]["DeadLetterQueueSourceArn"]) == (sent["MessageId"], arn(work))
    assert len((await sqs.ask("ListDeadLetterSourceQueues", dead))["queueUrls"]) == 1
    assert await refused(sqs.ask("StartMessageMoveTask", SourceArn=arn(work))) == "InvalidParameterValue"
    await other.ask("StartMessageMoveTask", SourceArn=arn(dead))
    await wait_for_value(status_of, other, dead, value="COMPLETED")
    [back] = await sqs.receive(work)
    assert (back["MessageId"], back["Attributes"]["ApproximateReceiveCount"]) == (sent["MessageId"], "1")
    assert "DeadLetterQueueSourceArn" not in back["Attributes"]
    assert ((await sqs.task(dead))["ApproximateNumberOfMessagesMoved"], await sqs.counts(dead)) == (1, (0, 0, 0))


async def test_sqs_dead_letter_redrive_is_cancellable_on_any_node_and_fails_if_a_source_queue_is_unknown(
    sqs: SqsJsonClient, other: SqsJsonClient, client: raftmq.Client
) -> None:
    await dead_letters(sqs, client, 300)
    handle = await sqs.ask("StartMessageMoveTask", SourceArn=arn("dead"), MaxNumberOfMessagesPerSecond=1)
    assert await refused(other.ask("StartMessageMoveTask", SourceArn=arn("dead"))) == "InvalidParameterValue"
    assert (await other.task("dead")).items() >= {**handle, "ApproximateNumberOfMessagesToMove": 300}.items()
    assert (await other.ask("CancelMessageMoveTask", **handle))["ApproximateNumberOfMessagesMoved"] < 300
    assert await refused(sqs.ask("CancelMessageMoveTask", **handle)) == "ResourceNotFoundException"
    await sqs.send("dead", "from nowhere")
    await sqs.ask("StartMessageMoveTask", SourceArn=arn("dead"))
    await wait_for_value(status_of, other, "dead", value="FAILED")
    failed, cancelled = (await sqs.ask("ListMessageMoveTasks", SourceArn=arn("dead"), MaxResults=10))["Results"]
    assert (failed["FailureReason"].partition(":")[0], cancelled["Status"]) == (
        "CouldNotDetermineMessageSource", "CANCELLED",
    )  # fmt: skip
    await wait_for_value(sqs.counts, "dead", value=(1, 0, 0))
    assert await sqs.counts("work") == (300, 0, 0)


async def test_sqs_move_task_survives_a_node_kill_and_leaves_messages_sent_after_it_started(
    cluster: LocalCluster, sqs: SqsJsonClient, other: SqsJsonClient, client: raftmq.Client
) -> None:
    texts = await dead_letters(sqs, client, 30)
    await sqs.ask("StartMessageMoveTask", SourceArn=arn("dead"), MaxNumberOfMessagesPerSecond=10)
    await sqs.send("dead", "later")
    received = await other.receive("work", wait=20, VisibilityTimeout=HOUR)
    await cluster.kill(NodeId(1))
    await wait_for_value(status_of, other, "dead", value="COMPLETED")
    while more := await other.receive("work", VisibilityTimeout=HOUR):
        received += more
    assert sorted(bodies(received)) == texts
    assert bodies(await other.receive("dead", wait=20)) == ["later"]


async def test_boto3_sqs_example_processes_and_redrives_its_orders(cluster: LocalCluster) -> None:
    endpoint = f"http://127.0.0.1:{cluster.config.nodes[0].sqs_port}"
    output = await run([sys.executable, "sqs_orders.py", endpoint], EXAMPLES, AWS_EC2_METADATA_DISABLED="true")
    assert output.splitlines() == ["packed order 1", "packed order 3", "gave up order 2", "packed order 2"]
