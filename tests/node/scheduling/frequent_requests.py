"""The requests that clients of each protocol send all the time. Each function sends them once, for a new queue or
topic, and wraps each request in ``with measure(its name)``.
"""

from __future__ import annotations

import asyncio

from pamqp.commands import Basic, Queue

from raftmq import QueueSettings
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from tests.support.kafka.share import EARLIEST, ShareMember, configure
from tests.support.kafka.simulated import batch, fetch, produce

TOPIC_RESOURCE = 2


async def grpc_requests(cluster, name, measure):
    async with cluster.grpc() as client:
        await client.admin.create_topic(name, partitions=1, queue_groups={"workers": QueueSettings()})
        await client.exchanges.declare(name, "fanout")
        await client.exchanges.bind(name, topic=name)
        with measure("DescribeTopic"):
            await client.admin.describe_topic(name)
        with measure("a new producer"):
            async with client.producer(name) as producer:
                await producer.send(b"x")
        with measure("Publish"):
            await client.publish(name, b"x")
        with measure("ListOffsets"):
            await client.list_offsets(name)
        async with client.consumer(name, start="earliest") as consumer:
            with measure("a consumer's first record"):
                await anext(aiter(consumer))
        with measure("a new group member"):
            async with client.consumer(name, group=name, start="earliest") as consumer:
                await anext(aiter(consumer))
        with measure("CommitOffsets"):
            await client.groups.commit_offsets(name, {(name, 0): 1})
        with measure("FetchOffsets"):
            await client.groups.committed(name)
        with measure("DescribeConsumerGroup"):
            await client.groups.describe(name)
        with measure("DescribeGroup"):
            await client.queues.describe_group(name, "workers")
        with measure("ListGroups"):
            await client.queues.list_groups(name)
        with measure("a new worker"):
            async with client.queue(name, "workers") as worker:
                message = await anext(aiter(worker))
                await message.extend()
                await message.ack()
        with measure("a transaction"):
            async with client.transaction(name) as transaction:
                await transaction.send(name, b"x")
        with measure("DescribeTransaction"):
            await client.transactions.describe(name)


async def kafka_requests(cluster, name, measure):
    async with cluster.grpc() as client:
        await client.admin.create_topic(name, partitions=1)
    async with cluster.kafka_requests(1) as kafka:

        async def call(key, version=None, label="", **fields):
            with measure(key.name + label):
                return await kafka.call(key, version, **fields)

        (topic,) = (await call(ApiKey.METADATA, topics=[{"name": name}])).topics
        await call(ApiKey.METADATA, label=" by id", topics=[{"name": None, "topic_id": topic.topic_id}])
        await call(ApiKey.METADATA, label=" of a missing topic", topics=[{"name": "?"}])
        await call(ApiKey.METADATA, label=" of no topic", topics=[])
        await call(ApiKey.DESCRIBE_CLUSTER, endpoint_type=1)
        await call(ApiKey.DESCRIBE_CONFIGS, resources=[{"resource_type": TOPIC_RESOURCE, "resource_name": name}])
        await call(ApiKey.INIT_PRODUCER_ID, transactional_id=None, producer_id=-1, producer_epoch=-1)
        with measure("PRODUCE"):
            await produce(kafka, name, 0, batch(b"x"))
        with measure("FETCH"):
            await fetch(kafka, name, {0: 0})
        latest = {"partition_index": 0, "current_leader_epoch": -1, "timestamp": -1}
        await call(ApiKey.LIST_OFFSETS, topics=[{"name": name, "partitions": [latest]}])
        epoch = {"partition": 0, "current_leader_epoch": -1, "leader_epoch": 1}
        await call(ApiKey.OFFSET_FOR_LEADER_EPOCH, topics=[{"topic": name, "partitions": [epoch]}])
        await _classic_group(kafka, call, name)
        await _consumer_group(call, name)
        await _transaction(call, name)
        await _share_group(kafka, name, measure)


def _offsets(topic):
    return [{"name": topic, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]


async def _classic_group(kafka, call, name):
    await call(ApiKey.FIND_COORDINATOR, key_type=0, coordinator_keys=[name])
    joining = {"session_timeout_ms": 30_000, "rebalance_timeout_ms": 30_000, "protocol_type": "consumer"}
    joining |= {"group_id": name, "protocols": [{"name": "range", "metadata": b""}]}
    joined = await kafka.call(ApiKey.JOIN_GROUP, 3, **joining)  # The first one waits for more members.
    joined = await call(ApiKey.JOIN_GROUP, 3, member_id=joined.member_id, **joining)
    assert not joined.error_code
    member = {"group_id": name, "generation_id": joined.generation_id, "member_id": joined.member_id}
    assert not (await call(ApiKey.SYNC_GROUP, assignments=[], **member)).error_code
    assert not (await call(ApiKey.HEARTBEAT, **member)).error_code
    await call(ApiKey.OFFSET_COMMIT, topics=_offsets(name), **member)
    await call(ApiKey.OFFSET_FETCH, 5, group_id=name, topics=[{"name": name, "partition_indexes": [0]}])
    await call(ApiKey.OFFSET_FETCH, 5, " of all topics", group_id=name, topics=None)
    await call(ApiKey.DESCRIBE_GROUPS, groups=[name])
    await call(ApiKey.LEAVE_GROUP, 2, group_id=name, member_id=joined.member_id)


async def _consumer_group(call, name):
    member = {"group_id": f"{name}-new", "member_id": "member"}
    joining = {"rebalance_timeout_ms": 30_000, "subscribed_topic_names": [name], "topic_partitions": []}
    joined = await call(ApiKey.CONSUMER_GROUP_HEARTBEAT, label=" to join", member_epoch=0, **member, **joining)
    assert not joined.error_code
    await call(ApiKey.CONSUMER_GROUP_HEARTBEAT, member_epoch=joined.member_epoch, **member)
    await call(ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=[member["group_id"]])
    await call(ApiKey.CONSUMER_GROUP_HEARTBEAT, label=" to leave", member_epoch=-1, **member)


async def _transaction(call, name):
    await call(ApiKey.FIND_COORDINATOR, label=" of a transaction", key_type=1, coordinator_keys=[name])
    beginning = {"transactional_id": name, "transaction_timeout_ms": 30_000, "producer_id": -1, "producer_epoch": -1}
    while (begun := await call(ApiKey.INIT_PRODUCER_ID, label=" of a transaction", **beginning)).error_code:
        pass
    producer = {"transactional_id": name, "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
    await call(ApiKey.ADD_PARTITIONS_TO_TXN, topics=[{"name": name, "partitions": [0]}], **producer)
    await call(ApiKey.ADD_OFFSETS_TO_TXN, group_id=name, **producer)
    await call(ApiKey.TXN_OFFSET_COMMIT, 2, group_id=name, topics=_offsets(name), **producer)
    assert not (await call(ApiKey.END_TXN, committed=True, **producer)).error_code


async def _share_group(kafka, name, measure):
    member = ShareMember(kafka, f"{name}-share", name)
    await configure(kafka, f"{name}-share", EARLIEST)
    while not member.partitions:
        await member.heartbeat()
    await asyncio.sleep(1)  # virtual time, in which the partition sets up the group
    with measure("SHARE_GROUP_HEARTBEAT"):
        await member.heartbeat()
    with measure("SHARE_FETCH"):
        assert await member.fetch()
    with measure("SHARE_ACKNOWLEDGE"):
        assert not await member.acknowledge(0, 1)
    await member.leave()


async def amqp_requests(cluster, name, measure):
    with measure("a connection"):
        async with cluster.amqp(1) as amqp:
            await amqp.close()
    async with cluster.amqp(1) as amqp:
        await amqp.declare(name)
        await amqp.exchange(name)
        await amqp.bind(name, name)
        await amqp.publish(name, b"x", b"x")
        with measure("queue.declare"):
            await amqp.declare(name)
        with measure("exchange.declare"):
            await amqp.exchange(name)
        with measure("queue.bind"):
            await amqp.bind(name, name)
        with measure("basic.publish"):
            await amqp.publish("", b"x", exchange=name)
        with measure("basic.get"):
            assert await amqp.get(name)
        with measure("a new consumer"):
            tag = await amqp.consume(name, 1)
            message = await amqp.delivery()
        await asyncio.sleep(5)  # virtual time, after which the node does not delay the acknowledgement
        with measure("basic.ack"):
            amqp.send(Basic.Ack(message.tag))
            await amqp.delivery()
        with measure("basic.cancel"):
            await amqp.call(Basic.Cancel(tag))
        with measure("a temporary queue"):
            queue = (await amqp.declare(lasts=False, exclusive=True)).queue
            await amqp.bind(queue, name, "replies")
            await amqp.call(Queue.Delete(queue=queue))


async def sqs_requests(cluster, name, measure):
    async with cluster.sqs(1) as sqs:
        await sqs.create(name)
        await sqs.send(name, "x")
        with measure("CreateQueue"):
            await sqs.create(name)
        with measure("GetQueueUrl"):
            await sqs.ask("GetQueueUrl", QueueName=name)
        with measure("GetQueueAttributes"):
            await sqs.attributes(name)
        with measure("SendMessage"):
            await sqs.ask("SendMessage", name, MessageBody="x")
        with measure("ReceiveMessage"):
            (message,) = await sqs.receive(name, 1, wait=5)
        with measure("ChangeMessageVisibility"):
            await sqs.hide(name, message, 600)
        with measure("DeleteMessage"):
            await sqs.delete(name, message)


REQUESTS = {"grpc": grpc_requests, "kafka": kafka_requests, "amqp": amqp_requests, "sqs": sqs_requests}
