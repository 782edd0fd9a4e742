"""ACLs on real nodes: every gRPC method, and long-running calls while the rules change."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf.message_factory import GetMessageClass
from grpc import aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.admin.access_rules import OPERATIONS, RESOURCES, AccessRule
from raftmq.common.auth.audit import FILE
from raftmq.common.rpc import Need, full_name, services
from raftmq.common.tls.certificate_authority import Authority
from raftmq.config import dump, load
from raftmq.core.records.batch import make_batch
from raftmq.errors import PermissionDenied, RaftmqError, UnknownTopic
from raftmq.v1 import broker_pb2, broker_pb2_grpc, exchanges_pb2, exchanges_pb2_grpc, queue_pb2, types_pb2
from tests.common.tls.files import write_client
from tests.integration.clusters import configuration, end
from tests.statuses import error_of
from tests.support import rpc
from tests.support.broker.authorizer import fill

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

METHODS = {f"{service.name}.{method.name}": method for service in services() for method in service.methods}
WITHOUT = {operation: f"no-{operation}" for operation in OPERATIONS}
"""For each operation a user who may do everything else."""
USERS = ("outsider", "everything", "billing", "other", "joining", "grouping", "caller", "bank", *WITHOUT.values())


class SecuredCluster:
    """A cluster with permissions, and a certificate for each of its users."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self.cluster = cluster
        self.folder = folder

    def connect(self, user: str = "admin") -> raftmq.Client:
        return raftmq.connect(self.cluster.bootstrap, tls=self.folder / "certs" / f"{user}.pem")

    def channel(self, user: str) -> aio.Channel:
        pems = (self.folder / "certs" / f"{user}.pem").read_bytes()
        credentials = grpc.ssl_channel_credentials((self.folder / "certs" / "ca.pem").read_bytes(), pems, pems)
        return aio.secure_channel(self.cluster.bootstrap.split(",")[0], credentials)

    def run(self, *arguments: str, code: int = 0) -> str:
        command = [sys.executable, "-m", "raftmq", *arguments]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    async def known(self, user: str, count: int) -> None:
        """Return when every node knows so many rules of `user`."""
        for address in self.cluster.bootstrap.split(","):
            async with raftmq.connect(address, tls=self.folder / "certs" / "admin.pem") as client:
                while len((await client.admin.list_rules(user)).rules) != count:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("permissions")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def secured(folder: Path) -> AsyncIterator[SecuredCluster]:
    file = folder / "cluster.yml"
    file.write_text(dump(configuration(folder)) + "\ntls:\npermissions: {administrators: [admin]}\n")
    made = SecuredCluster(LocalCluster(load(file), config_file=file), folder)
    made.run("certs", "create")
    authority = Authority.load(folder / "certs" / "ca.pem", folder / "certs" / "ca.key")
    for user in USERS:
        write_client(folder / "certs" / f"{user}.pem", authority, user)
    try:
        await made.cluster.start_all()
        await made.cluster.wait_ready()
        yield made
    finally:
        await end(made.cluster)


# -- every method ------------------------------------------------------------------------------------------------------


def _request(method: str) -> Any:
    request = GetMessageClass(METHODS[method].input_type)()
    if method == "Broker.ProduceStream":
        request.produce.topic = "walked"
    elif method == "Broker.Subscribe":
        request = broker_pb2.SubscribeRequest(records=1)
        request.subscription.MergeFrom(broker_pb2.Subscription(topic="walked", partition=0, offset=0))
    elif method == "Queue.Work":
        request.subscription.MergeFrom(queue_pb2.ReceiveRequest(topic="walked", group="walked"))
    for need in rpc.METHODS[method].needs:
        if need.field and need.unless is None:
            fill(request, need.field, "walked")
    return request


async def _error(channel: aio.Channel, method: str) -> RaftmqError | None:
    """Return the outcome of a call that names resources.

    A denial can be lost: gRPC's client reports INTERNAL instead if it was about to write when the call ended. The call
    is then retried, as raftmq's client does.
    """
    while (error := await _call_once(channel, method)) is not None and error.metadata.get("grpc_code") == "INTERNAL":
        pass
    return error


async def _call_once(channel: aio.Channel, method: str) -> RaftmqError | None:
    described = METHODS[method]
    request = _request(method).SerializeToString()
    name = full_name(described)
    try:
        if not described.client_streaming:
            await channel.unary_unary(name)(request, timeout=20)
            return None
        call = channel.stream_stream(name)(timeout=20)
        try:
            await call.write(request)
            await call.done_writing()
        except aio.AioRpcError:
            pass  # the call was refused before this was written: reading it tells why
        async for data in call:
            response = GetMessageClass(described.output_type).FromString(data)
            if method == "Broker.ProduceStream":
                return raftmq.errors.RaftmqError.by_reason[response.error.reason](response.error.message)
    except aio.AioRpcError as error:
        return error_of(error)
    return None


def _is_rejection(error: RaftmqError | None) -> bool:
    return isinstance(error, PermissionDenied) or (error is not None and " may see" in error.message)


STREAMS = {"Broker.ProduceStream": "write", "Broker.Subscribe": "read", "Queue.Work": "read"}
"""What each message of them needs."""


def _missing(needs: Iterable[Need]) -> Iterator[str]:
    for need in needs:
        if need.unless is None and need.field not in ("binding.exchange",):
            yield (need.operation.name or "").lower()


async def test_every_grpc_method_enforces_its_required_permissions(secured: SecuredCluster) -> None:
    everywhere = [(resource, "*") for resource in RESOURCES]
    async with secured.connect() as admin:
        await admin.admin.add_rules(AccessRule("everything", *of, allow=OPERATIONS) for of in everywhere)
        for operation, user in WITHOUT.items():
            await admin.admin.add_rules(AccessRule(user, *of, allow=OPERATIONS, deny=[operation]) for of in everywhere)
    for user in ("everything", *WITHOUT.values()):
        await secured.known(user, len(RESOURCES))
    channels = {user: secured.channel(user) for user in ("outsider", "everything", *WITHOUT.values())}

    async def wrong(method: str) -> list[str]:
        needs = None if method == "Access.Login" else rpc.METHODS[method].needs
        found = []
        if _is_rejection(error := await _error(channels["everything"], method)):
            found.append(f"{method} refuses who may do everything: {error}")
        missing = {*_missing(needs or ()), *([STREAMS[method]] if method in STREAMS else [])}
        if missing and not _is_rejection(error := await _error(channels["outsider"], method)):
            found.append(f"{method} answers a user without permissions: {error}")
        errors = {operation: await _error(channels[WITHOUT[operation]], method) for operation in missing}
        return found + [
            f"{method} needs no {one}: {error}" for one, error in errors.items() if not _is_rejection(error)
        ]

    found = await asyncio.gather(*(wrong(method) for method in METHODS))
    await asyncio.gather(*(channel.close() for channel in channels.values()))
    assert list(chain.from_iterable(found)) == []

    def logged() -> set[tuple[str, str, str]]:
        lines = map(json.loads, (secured.cluster.config.node(1).data_directory / FILE).read_text().splitlines())
        return {(line["caller"], line["method"], line["outcome"]) for line in lines if line["address"]}

    expected = {("everything", "Backup.ReadState", "OK"), ("everything", "Cluster.AddNode", "INVALID_ARGUMENT")}
    async with asyncio.timeout(20):
        while not expected <= logged():  # noqa: ASYNC110  written by another thread
            await asyncio.sleep(0.01)
    assert any(caller == "outsider" and outcome == "PERMISSION_DENIED" for caller, _, outcome in logged())


async def test_each_grouped_publish_needs_its_own_permission(secured: SecuredCluster) -> None:
    async with secured.connect() as admin:
        for name in ("open", "closed"):
            await admin.admin.create_topic(name, partitions=1)
            await admin.exchanges.declare(name, "fanout")
            await admin.exchanges.bind(name, topic=name)
        for kind in ("topic", "exchange"):
            await admin.admin.add_rules([AccessRule("grouping", kind, "open", allow=["write"])])
            await admin.admin.add_rules([AccessRule("grouping", kind, "closed", allow=["describe"])])
        await secured.known("grouping", 4)
        records = {"records": [{"value": b"x"}], "message_id": "m"}
        items = [
            {method: records | {field: name}}
            for name in ("open", "closed")
            for method, field in (("publish", "exchange"), ("produce", "topic"))
        ]
        async with secured.channel("grouping") as channel:
            call = exchanges_pb2_grpc.ExchangesStub(channel).PublishMany(
                iter([exchanges_pb2.PublishManyRequest(items=items)])
            )
            reasons = {one.position: one.error.reason async for response in call for one in response.results}
        assert reasons == {0: "", 1: "", 2: "PERMISSION_DENIED", 3: "PERMISSION_DENIED"}
        assert [one.high_watermark for one in await admin.list_offsets("closed")] == [0]


async def test_each_joined_produce_request_needs_its_own_permission(secured: SecuredCluster) -> None:
    async with secured.connect() as admin, secured.channel("joining") as channel:
        for topic in ("permitted", "forbidden"):
            await admin.admin.create_topic(topic, partitions=1)
        await admin.admin.add_rules([AccessRule("joining", "topic", "permitted", allow=["write"])])
        await admin.admin.add_rules([AccessRule("joining", "topic", "forbidden", allow=["describe"])])
        await secured.known("joining", 2)
        first, *more = (
            {"correlation_id": number, "produce": {"topic": topic, "partition": 0, "records": [{"value": b"x"}]}}
            for number, topic in enumerate(["permitted", "forbidden", "permitted"])
        )
        message = broker_pb2.ProduceStreamRequest(**first, more=more)
        results = broker_pb2_grpc.BrokerStub(channel).ProduceStream(iter([message]))
        assert [one.correlation_id async for one in results if one.error.reason == "PERMISSION_DENIED"] == [1]
        assert [one.high_watermark for one in await admin.list_offsets("forbidden")] == [0]


async def test_requests_need_only_the_permissions_that_the_manual_names(secured: SecuredCluster) -> None:
    async def echo(request: raftmq.QueueMessage) -> None:
        if request.value == b"bad":
            raise raftmq.DeadLetter("refused")
        await request.reply(request.value)

    async with secured.connect() as admin, secured.connect("caller") as caller, secured.connect("bank") as bank:

        async def ask(id: str) -> bytes | None:
            return (await caller.request(id, topic="charges", id=id, timeout_ms=120_000)).value

        await admin.admin.create_topic("charges", partitions=1)
        await admin.admin.add_rules(
            [
                AccessRule("caller", "topic", "charges", allow=["write"]),
                AccessRule("bank", "topic", "charges", allow=["read"]),
                AccessRule("bank", "group", "bank", allow=["read"]),
                AccessRule("bank", "topic", "charges.replies", allow=["write"]),
            ]
        )
        await secured.known("bank", 3)
        with pytest.raises(PermissionDenied):
            await ask("a")
        await admin.admin.add_rules([AccessRule("caller", "topic", "charges.replies", allow=["read", "create"])])
        await secured.known("caller", 2)
        stop = asyncio.Event()
        async with bank.queue("charges", "bank") as worker, asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.run(echo, stop=stop))
            for _ in range(2):
                assert await ask("a") == b"a"
                with pytest.raises(raftmq.RequestFailed, match="refused"):
                    await ask("bad")
            stop.set()


# -- while calls last --------------------------------------------------------------------------------------------------


async def _read(client: raftmq.Client) -> None:
    async with client.consumer("lasting", start="earliest") as consumer:
        async for _ in consumer:
            pass


async def _read_in_group(client: raftmq.Client) -> None:
    async with client.consumer("lasting", group="lasting") as consumer:
        async for _ in consumer:
            pass


async def _work(client: raftmq.Client) -> None:
    async with client.queue("lasting", "workers") as worker:
        async for message in worker:
            async with message:
                pass


async def _write(client: raftmq.Client) -> None:
    async with client.producer("lasting") as producer:
        while True:
            await producer.send(b"of billing")
            await asyncio.sleep(0.01)


async def test_revoking_a_users_acls_stops_their_running_clients_while_other_users_keep_working(
    secured: SecuredCluster,
) -> None:
    """Streams and long polls end under load, each with a permission error."""
    rules = {
        user: [AccessRule(user, of, "*", allow=["read", "write"]) for of in ("topic", "group")]
        for user in ("billing", "other")
    }
    async with secured.connect() as admin, secured.connect("billing") as billing, secured.connect("other") as other:
        await admin.admin.create_topic("lasting", partitions=3)
        for user, its_rules in rules.items():
            await admin.admin.add_rules(its_rules)
            await secured.known(user, len(its_rules))
        sent = 0
        received = 0

        async def send() -> None:
            nonlocal sent
            async with other.producer("lasting") as producer:
                while True:
                    await producer.send(b"of other")
                    sent += 1

        async def receive() -> None:
            nonlocal received
            async with other.consumer("lasting", start="earliest") as consumer:
                async for record in consumer:
                    received += record.value == b"of other"

        load = [asyncio.create_task(work()) for work in (send, receive)]
        losing = [asyncio.create_task(use(billing)) for use in (_read, _read_in_group, _work, _write)]

        async def more(count: int = 100) -> None:
            until = received + count
            while received < until:
                assert not any(task.done() for task in load)
                await asyncio.sleep(0.01)

        await more()
        assert not any(task.done() for task in losing)
        await admin.admin.remove_rules(rules["billing"])
        async with asyncio.timeout(30):
            errors = await asyncio.gather(*losing, return_exceptions=True)
        assert [type(error) for error in errors] == [PermissionDenied] * 4, errors
        await more()
        for task in load:
            task.cancel()
        await asyncio.wait(load)
        assert received <= sent + 1


async def test_user_cannot_fence_another_users_producer(secured: SecuredCluster) -> None:
    async with secured.connect() as admin:
        await admin.admin.create_topic("fenced", partitions=1)
        for user in ("billing", "other"):
            await admin.admin.add_rules([AccessRule(user, "topic", "fenced", allow=["write"])])
    channels = {user: secured.channel(user) for user in ("billing", "other")}
    brokers = {user: broker_pb2_grpc.BrokerStub(channel) for user, channel in channels.items()}
    given = await brokers["billing"].InitProducer(broker_pb2.InitProducerRequest())

    async def write(user: str, epoch: int) -> RaftmqError | None:
        batch = make_batch([types_pb2.Record(value=b"x")], producer_id=given.producer_id, producer_epoch=epoch)
        try:
            await brokers[user].Produce(broker_pb2.ProduceRequest(topic="fenced", partition=0, batch=batch))
        except aio.AioRpcError as error:
            return error_of(error)
        return None

    async with asyncio.timeout(20):  # this node may hear of the rules a moment later
        while isinstance(error := await write("billing", 0), UnknownTopic):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert error is None
        while isinstance(error := await write("other", 1), UnknownTopic):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert isinstance(error, PermissionDenied)
    assert error.field == "batch.header.producer_id"
    assert await write("billing", 1) is None
    for channel in channels.values():
        await channel.close()
