"""Publishers and consumers of one queue in each protocol, for a simulated cluster. All of them connect to node 1."""

from __future__ import annotations

import asyncio
import io
from contextlib import AsyncExitStack
from itertools import count

from pamqp import frame, heartbeat
from pamqp.commands import Basic

from raftmq import QueueSettings
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.protocols.sqs.speaker import Refused
from tests.support.kafka.share import ShareMember, configure
from tests.support.kafka.simulated import batch

LEASE_S = 20
HEARTBEAT_S = 2
READ_BYTES = 256 * 1024


class GrpcCrowd:
    timeout_s = LEASE_S
    """How long a dead consumer keeps its messages."""

    def __init__(self, cluster, client, name):
        self.cluster = cluster
        self.client = client
        self.name = name

    async def create(self):
        settings = QueueSettings(lease_ms=1000 * LEASE_S)
        await self.client.admin.create_topic(self.name, partitions=1, queue_groups={"workers": settings})

    async def publish(self, bodies):
        async with self.client.producer(self.name) as producer:
            await asyncio.gather(*map(producer.send, bodies))

    async def consume(self, handle):
        async with self.client.queue(self.name, "workers", prefetch=4) as worker:
            async for message in worker:
                await handle(message.value)
                await message.ack()

    async def take_and_freeze(self, stack: AsyncExitStack):
        """Take a message and fall silent. The connection stays open until `stack` is closed."""
        assert await self.client.queues.receive(self.name, "workers", 1)


class AmqpCrowd(GrpcCrowd):
    timeout_s = 2.5 * HEARTBEAT_S
    is_durable = True

    async def create(self):
        async with self.cluster.amqp(1) as amqp:
            await amqp.declare(self.name, lasts=self.is_durable)

    async def publish(self, bodies):
        async with self.cluster.amqp(1) as amqp:
            send_as_burst(amqp, self.name, bodies)
            await amqp.until_confirmed()
            assert not amqp.refused

    async def consume(self, handle):
        async with self.cluster.amqp(1, heartbeat=HEARTBEAT_S) as amqp, asyncio.TaskGroup() as tasks:
            tasks.create_task(send_heartbeats(amqp))
            await amqp.consume(self.name, 4)
            while True:
                message = await amqp.delivery()
                await handle(message.body)
                amqp.send(Basic.Ack(message.tag))

    async def take_and_freeze(self, stack):
        amqp = await stack.enter_async_context(self.cluster.amqp(1, heartbeat=HEARTBEAT_S))
        await amqp.consume(self.name, 1)
        await amqp.delivery()


class TransientCrowd(AmqpCrowd):
    is_durable = False


def send_as_burst(amqp, queue, bodies):
    """Publish in pieces of a socket's read size. A simulated socket would deliver each frame on its own."""
    socket = amqp.writer
    amqp.writer = frames = io.BytesIO()
    for body in bodies:
        amqp.begin_publish(queue, body)
    amqp.writer = socket
    frames.seek(0)
    while piece := frames.read(READ_BYTES):
        socket.write(piece)


async def send_heartbeats(amqp):
    while True:
        amqp.writer.write(frame.marshal(heartbeat.Heartbeat(), 0))
        await asyncio.sleep(HEARTBEAT_S / 2)


class SqsCrowd(GrpcCrowd):
    async def create(self):
        async with self.cluster.sqs(1) as sqs:
            await sqs.create(self.name, VisibilityTimeout=LEASE_S)

    async def publish(self, bodies):
        async with self.cluster.sqs(1) as sqs:
            for body in bodies:
                await retry_throttled(sqs.ask, "SendMessage", self.name, MessageBody=body.decode())

    async def consume(self, handle):
        async with self.cluster.sqs(1) as sqs:
            while True:
                for message in await retry_throttled(sqs.receive, self.name, most=4, wait=20):
                    await handle(message["Body"].encode())
                    await retry_throttled(sqs.delete, self.name, message)

    async def take_and_freeze(self, stack):
        sqs = await stack.enter_async_context(self.cluster.sqs(1))
        assert await sqs.receive(self.name, wait=5)


async def retry_throttled(call, *arguments, **keywords):
    """Retry what an AWS SDK retries: throttling and server errors."""
    while True:
        try:
            return await call(*arguments, **keywords)
        except Refused as error:
            if error.name != "RequestThrottled" and error.status < 500:
                raise
        await asyncio.sleep(0.5)


class KafkaCrowd(GrpcCrowd):
    """Its consumers are members of a share group. It needs a cluster of one node."""

    async def create(self):
        self._member_numbers = count()
        await self.client.admin.create_topic(self.name, partitions=1)
        async with self.cluster.kafka_requests(1) as kafka:
            await kafka.call(ApiKey.FIND_COORDINATOR, key_type=0, coordinator_keys=[self.name])
            await asyncio.sleep(3)  # The first request creates the coordinators.
            settings = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": str(1000 * LEASE_S)}
            await configure(kafka, self.name, settings)

    async def publish(self, bodies):
        async with self.cluster.kafka_requests(1) as kafka:
            for body in bodies:
                data = [{"name": self.name, "partition_data": [{"index": 0, "records": batch(body)}]}]
                while True:
                    response = await kafka.call(ApiKey.PRODUCE, acks=-1, timeout_ms=30_000, topic_data=data)
                    if not (code := response.responses[0].partition_responses[0].error_code):
                        break
                    assert code in (ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_ENOUGH_REPLICAS)
                    await asyncio.sleep(0.5)

    async def _join(self, kafka):
        member = ShareMember(kafka, self.name, self.name, f"member-{next(self._member_numbers)}")
        while not member.partitions:
            await member.heartbeat()
            await asyncio.sleep(0.1)
        return member

    async def consume(self, handle):
        async with self.cluster.kafka_requests(1) as kafka:
            member = await self._join(kafka)
            while True:
                # A fetch that a pause of the node has outlasted gets this error, which Kafka's clients retry.
                for record in await member.fetch(4, [ErrorCode.NOT_LEADER_OR_FOLLOWER], max_wait_ms=5_000):
                    await handle(record.value)
                    await member.acknowledge(record.offset, 1)

    async def take_and_freeze(self, stack):
        member = await self._join(await stack.enter_async_context(self.cluster.kafka_requests(1)))
        assert await member.fetch()


CROWDS = {"grpc": GrpcCrowd, "kafka": KafkaCrowd, "amqp": AmqpCrowd, "transient": TransientCrowd, "sqs": SqsCrowd}
