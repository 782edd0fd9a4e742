"""Checks what release 0.3.0 added: transactions, compacted topics, the state of AMQP, SQS and SNS, and access keys.

Transactions and deduplication ids age only while nodes run. Leases and delays may have ended, or not.
"""

from __future__ import annotations

import asyncio
import decimal
import json
import time
import urllib.request
from pathlib import Path

import boto3
import botocore.exceptions
import confluent_kafka
import confluent_kafka.admin
import pika
import pytest

import raftmq
from tests.integration.workload import until
from tests.support.integration.released_archives import AMQP, HTTP, KAFKA, SQS

YEARS_MS = 10 * 365 * 86_400_000
ARN = "arn:aws:sqs:us-east-1:000000000000:"
TOPICS = (
    "__of_kafka", "carts", "dear", "idle", "invoices", "ledger", "letters", "news-all.fifo", "notes", "parcels",
    "parcels-dead", "prices", "returned", "seldom", "socks", "steps.fifo", "strict", "urgent", "w1_x40_host",
)  # fmt: skip
EXCHANGES = ["amq.direct", "labelled", "news", "news.fifo", "post", "post.inner", "post.later", "post.rest"]


async def read(client: raftmq.Client, topic: str, partition: int = 0) -> list[raftmq.ConsumedRecord]:
    async with client.consumer(topic, partitions=[partition], start="earliest", until="high_watermark") as consumer:
        return [record async for record in consumer]


def by_kafka(topic: str, partition: int, isolation: str = "read_committed") -> list[confluent_kafka.Message]:
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": KAFKA,
            "group.id": "checker",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": isolation,
        }
    )
    consumer.assign([confluent_kafka.TopicPartition(topic, partition, confluent_kafka.OFFSET_BEGINNING)])
    found = []
    while not (message := consumer.poll(60)).error():
        found.append(message)
    consumer.close()
    return found


async def transactions(client: raftmq.Client, notes: dict) -> None:
    def values(partition: int, isolation: str = "read_committed") -> list[bytes]:
        return [message.value() for message in by_kafka("ledger", partition, isolation)]

    async def offsets() -> list[int]:
        return [
            (await client.groups.committed(group))["invoices", 0].offset
            for group in ("own-readers", "team/kafka readers")
        ]

    states = {one.id: one.state for one in await client.transactions.list()}
    assert states == {
        "own-committed": "committed",
        "own-aborted": "aborted",
        "own-open": "open",
        "kafka-ended": "committed",
        "kafka-open": "open",
    }
    assert [record.value for record in await read(client, "ledger")] == [b"own, committed", b"kafka, committed"]
    assert values(0) == [b"own, committed", b"kafka, committed"]
    assert values(0, "read_uncommitted") == [b"own, committed", b"own, aborted", b"kafka, aborted", b"kafka, committed"]
    assert [values(1), values(2)] == [[], []]
    _, [counts] = await client.queues.describe_group("invoices", "payers")
    assert (counts.leased, counts.acked) == (1, 0)

    request = json.dumps({"transaction": notes["open"], "commit": True}).encode()
    call = urllib.request.Request(
        f"http://{HTTP}/api/Transactions/EndTransaction", request, {"Content-Type": "application/json"}
    )
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(call, timeout=60).close()
    successor = confluent_kafka.Producer({"bootstrap.servers": KAFKA, "transactional.id": "kafka-open"})
    successor.init_transactions(60)
    successor.begin_transaction()
    successor.produce("ledger", b"successor", partition=2)
    successor.commit_transaction(60)

    async def have_ended() -> bool:
        return not await client.transactions.list("open", "committing", "aborting")

    await until(have_ended)
    assert values(1) == [b"own, open", b"behind"]
    assert values(2) == [b"behind", b"successor"]
    assert await offsets() == [2, 1]
    _, [counts] = await client.queues.describe_group("invoices", "payers")
    assert (counts.leased, counts.acked) == (0, 1)


async def compacted(client: raftmq.Client) -> None:
    newest = [(180 + n, b"%d" % n, b"%d/9" % n) for n in range(5, 20)]
    deletions = [(200 + n, b"%d" % n, None) for n in range(5)]
    for topic, wanted in (("prices", newest + deletions), ("carts", newest)):
        found = [record for record in await read(client, topic) if record.key != b"last"]
        assert [(record.offset, record.key, record.value) for record in found] == wanted
        assert {record.headers for record in found if record.value} == {(("turn", b"9"),)}
        assert [(one.offset(), one.key(), one.value()) for one in by_kafka(topic, 0) if one.key() != b"last"] == wanted
    prices, carts = [await client.admin.describe_topic(topic) for topic in ("prices", "carts")]
    assert (prices.cleanup_policy, prices.max_compaction_lag_ms, prices.delete_retention_ms) == (
        "compact",
        1_000,
        YEARS_MS,
    )
    assert (carts.cleanup_policy, carts.min_dirty_percent) == ("compact_delete", 10)
    async with client.producer("prices") as producer:

        async def is_compacted_again() -> bool:
            await producer.send(b"last", b"last")
            return all(record.value != b"5/9" for record in await read(client, "prices"))

        await producer.send(b"new", b"5")
        await until(is_compacted_again)
    async with client.table("prices") as table:
        assert dict(table.items()) == {key: value for _, key, value in newest} | {b"5": b"new", b"last": b"last"}


async def settings(client: raftmq.Client) -> None:
    rules = raftmq.QueueSettings(
        attempts_max=5,  # the default of those releases
        depth_counts_leased=False,
        at_overflow="park",
        message_ttl_ms=YEARS_MS,
        at_expiry="park",
        deliveries_max=9,
        dead_letter_exchange="labelled",
        dead_letter_routing_key="dead",
        priority_turns=4,
        single_active_worker=True,
        late_acks=True,
        lease_ms=12 * 3_600_000,
    )
    group, [counts] = await client.queues.describe_group("seldom", "all")
    assert group.settings == rules
    assert (counts.purged, counts.backlog) == (1, 1)
    assert (await client.admin.describe_topic("seldom")).unused_ms == YEARS_MS
    [exchange] = [one for one in await client.exchanges.list() if one.name == "labelled"]
    assert [exchange.label, *(binding.label for binding in exchange.bindings)] == ["of the exchange", "of the binding"]
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": KAFKA})
    [told] = admin.describe_configs([confluent_kafka.admin.ConfigResource("topic", "__of_kafka")]).values()
    assert told.result(60)["segment.ms"].value == "600000"


async def access(client: raftmq.Client, notes: dict) -> None:
    assert [(key.user, key.key_id) for key in await client.users.list_keys()] == [
        ("billing", notes["keys"]["valid"][0])
    ]


def amqp() -> None:
    connection = pika.BlockingConnection(pika.URLParameters(f"amqp://{AMQP}?heartbeat=0"))
    for queue in ("urgent", "strict", "w1@host"):
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, check=lambda error: error.reply_code == 406):
            connection.channel().queue_declare(queue, durable=True)
    channel = connection.channel()
    channel.confirm_delivery()
    for exchange in ("post", "post.rest", "post.inner", "post.later"):
        channel.exchange_declare(exchange, passive=True)
    channel.exchange_declare("post", "topic", durable=True, arguments={"alternate-exchange": "post.rest"})
    channel.exchange_declare("post.inner", "headers", durable=True, internal=True)
    channel.exchange_declare("post.later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
    channel.queue_declare(
        "w1@host",
        durable=True,
        arguments={"x-expires": YEARS_MS, "x-message-ttl": YEARS_MS, "x-single-active-consumer": True},
    )
    channel.queue_declare("urgent", durable=True, arguments={"x-max-priority": 9})
    channel.queue_declare(
        "strict",
        durable=True,
        arguments={
            "x-queue-type": "quorum",
            "x-delivery-limit": 5,
            "x-max-length": 2,
            "x-overflow": "reject-publish",
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "returned",
        },
    )

    def take(queue: str, least: int = 0) -> dict[bytes, tuple]:
        found, end = {}, time.monotonic() + 40
        while (got := channel.basic_get(queue, auto_ack=True))[0] or (len(found) < least and time.monotonic() < end):
            found.update({got[2]: got[:2]}) if got[0] else connection.process_data_events(0.1)
        return found

    letters = take("letters", 3)
    assert {body: got[0].redelivered for body, got in letters.items()} == {
        b"held": True,
        b"with all properties": False,
        b"": False,
    }
    method, properties = letters[b"with all properties"]
    assert (method.exchange, method.routing_key) == ("post", "letter.eu.big")
    headers = {
        "text": "ä",
        "number": -7,
        "truth": True,
        "bytes": b"\x00\xff",
        "price": decimal.Decimal("4.99"),
        "list": [1, "two"],
        "table": {"a": None},
    }
    assert vars(properties) == vars(
        pika.BasicProperties(
            "text/plain",
            "utf-8",
            headers,
            2,
            3,
            "question-1",
            "answers",
            str(YEARS_MS),
            "letter-1",
            1_700_000_000,
            "letter",
            "guest",
            "shop",
        )
    )
    assert list(take("urgent")) == [b"9", b"5", b"1"]
    [death] = take("returned")[b"rejected"][1].headers["x-death"]
    assert (death["queue"], death["reason"], death["count"]) == ("strict", "rejected", 1)
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("", "strict", b"third")
    assert list(take("strict")) == [b"first", b"second"]

    channel.basic_publish("post", "letter.new", b"by pattern")
    channel.basic_publish("post", "other", b"by the alternate")
    channel.basic_publish("post", "inner.one", b"by headers", pika.BasicProperties(headers={"floor": 3}))
    channel.basic_publish("post", "inner.one", b"by no header", pika.BasicProperties(headers={"floor": 4}))
    channel.basic_publish("amq.direct", "now", b"by key")
    routed = {
        queue: [body for body in take(queue) if body != b"in 30 days"]
        for queue in ("letters", "returned", "w1@host", "urgent")
    }
    assert routed == {
        "letters": [b"by pattern"],
        "returned": [b"by the alternate"],
        "w1@host": [b"by headers"],
        "urgent": [b"by key"],
    }
    connection.close()


async def delayed(client: raftmq.Client) -> None:
    _, [counts] = await client.queues.describe_group("w1_x40_host", "amqp")
    assert counts.backlog == 1


def amazon(notes: dict) -> None:
    sqs, sns = (
        boto3.Session("any", "any", region_name="us-east-1").client(name, endpoint_url=f"http://{SQS}")
        for name in ("sqs", "sns")
    )

    def url(queue: str) -> str:
        return sqs.get_queue_url(QueueName=queue)["QueueUrl"]

    def attributes(queue: str, *names: str) -> list[str]:
        found = sqs.get_queue_attributes(QueueUrl=url(queue), AttributeNames=["All"])["Attributes"]
        return [found.get(name) for name in names]

    def take(queue: str) -> list[dict]:
        found, asked = (
            [],
            {
                "QueueUrl": url(queue),
                "MessageAttributeNames": ["All"],
                "MessageSystemAttributeNames": ["All"],
                "WaitTimeSeconds": 1,
            },
        )
        while messages := sqs.receive_message(**asked).get("Messages"):
            sqs.delete_message(QueueUrl=url(queue), ReceiptHandle=messages[0]["ReceiptHandle"])
            found += messages
        return found

    def depth(queue: str) -> int:
        return sum(
            map(
                int,
                attributes(queue, *(f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed"))),
            )
        )

    queues = sorted(one.rpartition("/")[2] for one in sqs.list_queues()["QueueUrls"])
    assert queues == ["dear", "idle", "news-all.fifo", "parcels", "parcels-dead", "socks", "steps.fifo"]
    names = "MessageRetentionPeriod", "DelaySeconds", "MaximumMessageSize", "ReceiveMessageWaitTimeSeconds"
    assert attributes("idle", *names) == ["600", "7", "2048", "3"]
    assert sqs.list_queue_tags(QueueUrl=url("idle"))["Tags"] == {"team": "post", "empty": ""}
    seconds, policy = attributes("parcels", "VisibilityTimeout", "RedrivePolicy")
    assert (seconds, json.loads(policy)) == ("300", {"deadLetterTargetArn": ARN + "parcels-dead", "maxReceiveCount": 2})
    assert json.loads(*attributes("parcels-dead", "RedriveAllowPolicy")) == {"redrivePermission": "allowAll"}
    [task] = sqs.list_message_move_tasks(SourceArn=ARN + "parcels-dead")["Results"]
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"]) == ("COMPLETED", 1)
    assert [one["Body"] for one in take("parcels-dead")] == ["dead"]
    assert depth("parcels") == 4
    for body in ("in flight", "prolonged"):
        sqs.delete_message(QueueUrl=url("parcels"), ReceiptHandle=notes[body])
    assert depth("parcels") == 2
    [parcel] = [one for one in take("parcels") if one["Body"] != "delayed"]
    assert [parcel[name] for name in ("Body", "MessageId", "MD5OfMessageAttributes")] == [
        "with attributes: ä",
        notes["sent"]["MessageId"],
        notes["sent"]["MD5OfMessageAttributes"],
    ]
    assert parcel["MessageAttributes"] == {
        "text": {"DataType": "String", "StringValue": "socks"},
        "price": {"DataType": "Number.euro", "StringValue": "4.99"},
        "bytes": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }

    assert attributes("steps.fifo", "FifoQueue", "ContentBasedDeduplication", "DeduplicationScope") == [
        "true",
        "true",
        "messageGroup",
    ]
    sqs.send_message(QueueUrl=url("steps.fifo"), MessageBody="b2", MessageGroupId="b")  # a duplicate
    sqs.delete_message(QueueUrl=url("steps.fifo"), ReceiptHandle=notes["head"])
    steps = sorted(take("steps.fifo"), key=lambda one: one["Attributes"]["MessageGroupId"])
    assert [(one["Body"], one["Attributes"]["SequenceNumber"]) for one in steps] == [
        (body, notes[body]) for body in ("a2", "b1", "b2")
    ]

    topics = {one["TopicArn"].rpartition(":")[2]: one["TopicArn"] for one in sns.list_topics()["Topics"]}
    assert sns.get_topic_attributes(TopicArn=topics["news"])["Attributes"]["DisplayName"] == "News"
    assert sns.list_tags_for_resource(ResourceArn=topics["news"])["Tags"] == [{"Key": "team", "Value": "post"}]
    told = sns.get_subscription_attributes(SubscriptionArn=notes["socks"])["Attributes"]
    assert (told["RawMessageDelivery"], json.loads(told["FilterPolicy"])) == ("true", {"kind": [{"prefix": "sock"}]})
    for price, kind in ((1, "socks"), (300, "hats")):
        sns.publish(
            TopicArn=topics["news"],
            Message=json.dumps({"item": {"price": price}}),
            MessageAttributes={"kind": {"DataType": "String", "StringValue": kind}},
        )
    for message in ("before", "after"):  # the first is a duplicate
        sns.publish(TopicArn=topics["news.fifo"], Message=message, MessageGroupId="all")
    assert [json.loads(one["Body"])["item"]["price"] for one in take("socks")] == [200, 1]
    envelopes = [json.loads(one["Body"]) for one in take("dear")]
    assert [(one.get("Subject"), json.loads(one["Message"])["item"]["price"]) for one in envelopes] == [
        ("before", 200),
        (None, 300),
    ]
    assert [one["Body"] for one in take("news-all.fifo")] == ["before", "after"]


async def clear(client: raftmq.Client) -> None:
    for exchange in EXCHANGES:
        await client.exchanges.delete(exchange, force=True)
    for topic in TOPICS:
        await client.admin.delete_topic(topic)


def check_access_keys(keys: dict, ca: Path) -> None:
    for key, wanted in ((keys["valid"], 200), (keys["withdrawn"], 403), ([keys["valid"][0], "wrong"], 403)):
        sqs = boto3.Session(*key, region_name="us-east-1").client("sqs", endpoint_url=f"https://{SQS}", verify=str(ca))
        try:
            answer = sqs.list_queues()
        except botocore.exceptions.ClientError as refusal:
            answer = refusal.response
        assert answer["ResponseMetadata"]["HTTPStatusCode"] == wanted


async def check(client: raftmq.Client, *, has_holding_queue: bool) -> dict:
    """Return the access keys. With `has_holding_queue`, the delayed AMQP message does not wait in its destination."""
    [record] = await read(client, "notes")  # the receipt handles, ids and keys that the release returned
    notes = json.loads(record.value)
    await asyncio.to_thread(amazon, notes)
    await transactions(client, notes)
    await compacted(client)
    await settings(client)
    await access(client, notes)
    if not has_holding_queue:
        await delayed(client)
    await asyncio.to_thread(amqp)
    await clear(client)
    return notes["keys"]
