"""Every way to produce or fetch records has the same effect on permissions, quotas and metrics.

Fast paths and protocol front ends repeat these checks instead of sharing one implementation. Add each new one here.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any
from uuid import uuid4

import aiohttp
import grpc
import pika
import pytest
from prometheus_client.parser import text_string_to_metric_families

import raftmq
from raftmq.client import AccessRule
from raftmq.common.tls.certificate_authority import Authority
from raftmq.config import ClusterConfig
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.testing import cluster_launcher
from raftmq.v1 import broker_pb2, broker_pb2_grpc, groups_pb2, groups_pb2_grpc, types_pb2
from tests.common.tls.files import write_client
from tests.integration.clusters import free_ports
from tests.protocols.sqs.speaker import Refused, SqsJsonClient
from tests.support.integration.logins import Home, running
from tests.support.kafka.batches import batch_of
from tests.support.kafka.connection import Connection

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")]

VALUE = b"v" * 2_000


@dataclass
class User:
    """A user with a client certificate, and a topic of the same name."""

    home: Home
    name: str

    def __post_init__(self) -> None:
        self.node = self.home.config.nodes[0]
        self.ca, self.certificate = (self.home.folder / "certs" / f"{name}.pem" for name in ("ca", self.name))
        if not self.certificate.exists():
            write_client(self.certificate, Authority.load(self.ca, self.ca.with_suffix(".key")), self.name)
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.tls.load_cert_chain(self.certificate)

    def grpc(self) -> grpc.aio.Channel:
        credentials = grpc.ssl_channel_credentials(self.ca.read_bytes(), *[self.certificate.read_bytes()] * 2)
        return grpc.aio.secure_channel(f"localhost:{self.node.client_port}", credentials)

    async def kafka(self, key: ApiKey, **fields: Any) -> Any:
        incoming, outgoing = await asyncio.open_connection("localhost", self.node.kafka_port, ssl=self.tls)
        try:
            return await Connection(incoming, outgoing).call(key, 12, **fields)
        finally:
            outgoing.close()
            await outgoing.wait_closed()

    def amqp(self) -> pika.BlockingConnection:
        credentials = pika.credentials.ExternalCredentials()
        tls = pika.SSLOptions(self.tls, "localhost")
        return pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", self.node.amqp_port, credentials=credentials, ssl_options=tls)
        )

    def http(self, port: int) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(f"https://localhost:{port}", connector=aiohttp.TCPConnector(ssl=self.tls))


# An entrance moves one record. It returns OK, or the reason of the error as gRPC names it.
Entrance = Callable[[User], Awaitable[str]]
_KAFKA = {ErrorCode.NONE: "OK", ErrorCode.TOPIC_AUTHORIZATION_FAILED: "PERMISSION_DENIED"}
_GRPC = {grpc.StatusCode.PERMISSION_DENIED: "PERMISSION_DENIED", grpc.StatusCode.RESOURCE_EXHAUSTED: "QUOTA_EXCEEDED"}


async def over_grpc(call: Callable[[grpc.aio.Channel, str], Awaitable[str | None]], user: User) -> str:
    async with user.grpc() as channel:
        try:
            return await call(channel, user.name) or "OK"
        except grpc.aio.AioRpcError as error:
            return _GRPC.get(error.code(), repr(error))


def one_record(topic: str) -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(topic=topic, partition=0, records=[types_pb2.Record(value=VALUE)])


async def produce(channel: grpc.aio.Channel, topic: str) -> None:
    await broker_pb2_grpc.BrokerStub(channel).Produce(one_record(topic))


async def produce_stream(channel: grpc.aio.Channel, topic: str) -> str:
    requests = [broker_pb2.ProduceStreamRequest(correlation_id=1, produce=one_record(topic))]
    [response] = [one async for one in broker_pb2_grpc.BrokerStub(channel).ProduceStream(requests)]
    return response.error.reason


async def fetch(channel: grpc.aio.Channel, topic: str) -> None:
    await broker_pb2_grpc.BrokerStub(channel).Fetch(broker_pb2.FetchRequest(topic=topic, partition=0, offset=0))


async def subscribe(channel: grpc.aio.Channel, topic: str) -> None:
    subscription = broker_pb2.Subscription(topic=topic, partition=0, offset=0)
    call = broker_pb2_grpc.BrokerStub(channel).Subscribe()
    await call.write(broker_pb2.SubscribeRequest(subscription=subscription, records=1, bytes=2**20))
    while not (await call.read()).batches:
        pass
    call.cancel()


async def poll(channel: grpc.aio.Channel, topic: str) -> None:
    stub = groups_pb2_grpc.GroupsStub(channel)
    member = {"group": f"readers-{uuid4()}", "member_id": "reader"}
    epoch = (await stub.Heartbeat(groups_pb2.HeartbeatRequest(**member, topics=[topic]))).member_epoch
    while not (await stub.Poll(groups_pb2.PollRequest(**member, member_epoch=epoch))).records:
        pass


async def kafka_produce(value: bytes, user: User) -> str:
    partitions = [{"index": 0, "records": batch_of(records=[(None, value, [])])}]
    topics = [{"name": user.name, "partition_data": partitions}]
    response = await user.kafka(ApiKey.PRODUCE, acks=-1, timeout_ms=60_000, topic_data=topics)
    return _KAFKA[response.responses[0].partition_responses[0].error_code]


async def kafka_fetch(user: User) -> str:
    topics = [{"topic": user.name, "partitions": [{"fetch_offset": 0, "partition_max_bytes": 2**20}]}]
    response = await user.kafka(ApiKey.FETCH, min_bytes=1, max_bytes=2**20, max_wait_ms=60_000, topics=topics)
    return _KAFKA[response.responses[0].partitions[0].error_code]


def amqp_publish(user: User) -> str:
    with user.amqp() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        try:
            channel.basic_publish("", user.name, VALUE, pika.BasicProperties(delivery_mode=2))
        except pika.exceptions.ChannelClosedByBroker as error:
            return {403: "PERMISSION_DENIED"}[error.reply_code]
    return "OK"


def declare_queue(admin: User, name: str) -> None:
    with admin.amqp() as connection:
        connection.channel().queue_declare(name, durable=True)


async def sqs_send(user: User) -> str:
    async with user.http(user.node.sqs_port) as session:
        try:
            await SqsJsonClient(session).ask("SendMessage", user.name, MessageBody=VALUE.decode())
        except Refused as error:
            return {"AccessDenied": "PERMISSION_DENIED"}[error.name]
    return "OK"


PRODUCERS: dict[str, Entrance] = {
    "produce": partial(over_grpc, produce),
    "produce-stream": partial(over_grpc, produce_stream),
    "kafka-small-records": partial(kafka_produce, VALUE[:200]),
    "kafka-batch": partial(kafka_produce, VALUE * 50),
    "amqp": partial(asyncio.to_thread, amqp_publish),
    "sqs": sqs_send,
}
CONSUMERS: dict[str, Entrance] = {
    "fetch": partial(over_grpc, fetch),
    "subscribe": partial(over_grpc, subscribe),
    "poll": partial(over_grpc, poll),
    "kafka-fetch": kafka_fetch,
}


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    folder = tmp_path_factory.mktemp("entrances")
    *ports, kafka, amqp, sqs = free_ports(6)
    node = cluster_launcher.entry(1, folder, tuple(ports), kafka_port=kafka, amqp_port=amqp, sqs_port=sqs)
    config = ClusterConfig(cluster="entrances", nodes=(node,))
    with running(folder, config, "tls:\npermissions: {administrators: [admin]}\n") as made:
        yield made


async def total(admin: User, *names: str, **labels: str) -> float:
    """Return the sum of the node's samples of the metrics `names` that have these labels."""
    async with admin.http(admin.node.http_port) as session, session.get("/metrics") as page:
        families = text_string_to_metric_families(await page.text())
    samples = (sample for family in families for sample in family.samples)
    return sum(one.value for one in samples if one.name in names and labels.items() <= one.labels.items())


async def create_topic(admin: User, client: raftmq.Client, name: str) -> None:
    if name == "amqp":
        await asyncio.to_thread(declare_queue, admin, name)
    elif name == "sqs":
        async with admin.http(admin.node.sqs_port) as session:
            await SqsJsonClient(session).create(name)
    else:
        await client.admin.create_topic(name, partitions=1)
    if name in CONSUMERS:
        async with client.producer(name, compression="none") as producer:
            await producer.send(VALUE)


@pytest.mark.parametrize("name", [*PRODUCERS, *CONSUMERS])
async def test_every_produce_and_fetch_path_is_authorized_counted_and_throttled(home: Home, name: str) -> None:
    admin = User(home, "admin")
    user = User(home, name)
    enter = partial((PRODUCERS | CONSUMERS)[name], user)
    needed, other, quota, metric = (
        ("write", "read", "produce_bytes_per_s", "raftmq_produced_records_total")
        if name in PRODUCERS
        else ("read", "write", "fetch_bytes_per_s", "raftmq_fetched_records_total")
    )
    records = partial(total, admin, metric, topic=name)
    throttled = partial(total, admin, "raftmq_quota_refused_total", "raftmq_quota_delayed_total", quota=quota)

    async def effects() -> tuple[str, float, float]:
        """Enter once. Return the result, the records that were counted, and the calls that were counted as denied."""
        denied = partial(total, admin, "raftmq_calls_total", reason="PERMISSION_DENIED")
        records_before = await records()
        denied_before = await denied()
        return await enter(), await records() - records_before, await denied() - denied_before

    async with raftmq.connect(home.addresses[0], tls=home.admin) as client:
        await create_topic(admin, client, name)
        await client.admin.add_rules([AccessRule(name, "topic", name, allow=(other,))])
        await client.admin.add_rules([AccessRule(name, "group", "readers-*", allow=("read",))])
        assert await effects() == ("PERMISSION_DENIED", 0, 1)
        await client.admin.add_rules([AccessRule(name, "topic", name, allow=(needed,))])
        assert await effects() == ("OK", 1, 0)

        # The first record uses up the quota for minutes, so the second is delayed or rejected.
        results: list[str] = []

        async def enter_twice() -> None:
            results.append(await enter())
            results.append(await enter())

        await client.admin.set_quota(name, **{quota: 1})
        throttled_before = await throttled()
        entering = asyncio.create_task(enter_twice())
        while not entering.done() and await throttled() == throttled_before:
            pass
        assert results.count("OK") <= 1
        assert await throttled() > throttled_before
        await client.admin.delete_quota(name)
        await entering
        assert set(results) <= {"OK", "QUOTA_EXCEEDED"}
        assert await records() == 1 + results.count("OK")
