"""A mirror between two secured nodes carries seals over, and copies users only on request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import connect
from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.common.auth.access_keys import derive_secret, parse_seeds
from raftmq.config import load
from raftmq.core.records.header_signatures import AMQP_SEAL
from raftmq.errors import AlreadyExists, PermissionDenied
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.definitions import AccessKeys, Users
from raftmq.mirror.findings import Kind
from raftmq.testing.cluster_launcher import running_cluster
from raftmq.v1 import access_pb2, mirrors_pb2, types_pb2
from tests.integration.clusters import free_ports
from tests.protocols.amqp.client import until
from tests.support.cli.subprocesses import run
from tests.support.mirrors import differences, mirroring

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

CONFIG = """
cluster: {}
tls: {{client_certificates: false}}
console: false
permissions: {{administrators: [admin]}}
limits: {{free_space_bytes: 0}}
nodes:
  - {{id: 1, host: 127.0.0.1, client_port: {}, peer_port: {}, http_port: {}, data: n1}}
"""
PASSWORD = "the right password"


class Side(NamedTuple):
    admin: Client
    address: str
    folder: Path

    def login(self, user: str, password: str = PASSWORD) -> Client:
        return connect(self.address, tls=self.folder / "certs/ca.pem", user=user, password=password)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def sides(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[list[Side]]:
    """Both clusters have the user "reader", who may read all topics and describe the cluster."""

    async def start(name: str, ports: list[int]) -> Side:
        (file := tmp_path_factory.mktemp(name) / "cluster.yml").write_text(CONFIG.format(name, *ports))
        await run(file.parent, "certs", "create")
        cluster = await stack.enter_async_context(running_cluster(LocalCluster(load(file), config_file=file)))
        admin = await stack.enter_async_context(connect(cluster.bootstrap, tls=file.parent / "certs/admin.pem"))
        await admin.users.add("reader", PASSWORD)
        await run(file.parent, "acl", "allow", "reader", "read", "--topic", "*")
        await run(file.parent, "acl", "allow", "reader", "describe", "--cluster")
        return Side(admin, cluster.bootstrap, file.parent)

    ports = list(free_ports(6))
    async with AsyncExitStack() as stack:
        yield list(await asyncio.gather(start("east", ports[:3]), start("west", ports[3:])))


async def sign(client: Client, record: types_pb2.Record) -> bytes:
    request = mirrors_pb2.SignRecordsRequest(records=[record], seals=[{"name": AMQP_SEAL}])
    return (await MirrorConnection(client).read(rpc_methods.SIGN_RECORDS, request)).seals[0].value


async def test_mirror_re_signs_validly_signed_records_with_the_standbys_key_but_not_forged_ones(
    sides: list[Side],
) -> None:
    east, west = (side.admin for side in sides)
    record = types_pb2.Record(value=b"signed")
    await east.admin.create_topic("sealed", partitions=1)
    seal = await sign(east, record)
    async with east.producer("sealed") as producer:
        for value in (b"forged", b"signed"):
            await producer.send(value, headers=[(AMQP_SEAL, seal)])
    for _ in range(2):  # A restart compares the last record with the source's.
        async with mirroring(east, west, "sealed"):
            assert await differences(west, "sealed") == []
    async with west.consumer("sealed", start="earliest", until="high_watermark") as consumer:
        assert [dict(one.headers)[AMQP_SEAL] async for one in consumer] == [seal, await sign(west, record)]


async def test_non_admin_user_is_denied_signing_records_and_exporting_password_verifiers(sides: list[Side]) -> None:
    async with sides[0].login("reader") as reader:
        assert await reader.users.list()
        with pytest.raises(PermissionDenied):
            await sign(reader, types_pb2.Record())
        with pytest.raises(PermissionDenied):
            await Users().export(MirrorConnection(reader))


async def test_mirror_copies_users_and_passwords_only_on_request(sides: list[Side]) -> None:
    east, west = (side.admin for side in sides)
    await east.admin.create_topic("logins", partitions=1)
    await east.users.add("shop", "the first password")
    async with mirroring(east, west, "logins"):
        assert await differences(west, "logins") == [Kind.USERS], "it could not log in after a failover"
    assert "shop" not in await Users().export(MirrorConnection(west))
    async with mirroring(east, west, "logins", include=[Kind.USERS]):
        assert await differences(west, "logins") == []
        await east.users.set_password("shop", PASSWORD)
        assert await differences(west, "logins") == []
    async with sides[1].login("shop") as shop:
        assert await MirrorConnection(shop).user() == "shop"


async def test_mirror_reports_acls_that_it_does_not_copy_as_a_difference(sides: list[Side]) -> None:
    east, west = (side.admin for side in sides)
    await east.admin.create_topic("guarded", partitions=1)
    await east.admin.grant_role("till", "producer", topics=["guarded"])
    async with mirroring(east, west, "guarded"):
        assert await differences(west, "guarded") == [Kind.ACLS]
        await west.admin.grant_role("till", "producer", topics=["guarded"])
        assert await differences(west, "guarded") == []


async def test_mirror_reports_but_does_not_delete_copied_bindings_it_may_no_longer_read_in_the_source(
    sides: list[Side],
) -> None:
    east, west = (side.admin for side in sides)
    await east.admin.create_topic("queue", partitions=1, amqp_settings="{}")
    await east.exchanges.declare("shop", "fanout")
    await east.exchanges.bind("shop", topic="queue")
    async with mirroring(east, west, "queue"):
        assert await differences(west, "queue") == []
    async with sides[0].login("reader") as reader, mirroring(reader, west, "queue"):
        assert await differences(west, "queue") == [Kind.BINDINGS, Kind.EXCHANGES]
    assert (await west.exchanges.trace("shop")).topics == ("queue",)


async def test_mirror_reports_copied_sqs_access_keys_as_a_difference_until_their_secret_seed_is_copied(
    sides: list[Side],
) -> None:
    east, west = (side.admin for side in sides)
    await east.admin.create_topic("keys", partitions=1)
    key = await east.users.add_key("sender")
    async with mirroring(east, west, "keys"):
        assert set(await differences(west, "keys")) == {Kind.ACCESS_KEYS, Kind.USERS}
    assert not await west.users.list_keys()
    async with mirroring(east, west, "keys", include=[Kind.USERS]):
        assert await differences(west, "keys") == [Kind.ACCESS_KEYS]
        source, standby = (side.folder / "certs/access.seed" for side in sides)
        standby.write_bytes(standby.read_bytes() + source.read_bytes())

        async def has_seed() -> bool:
            return all(one.seed for one in await west.users.list_keys())

        await until(has_seed)
        assert await differences(west, "keys") == []
        (copy,) = (await AccessKeys().export(MirrorConnection(west))).values()
        assert (
            derive_secret(parse_seeds(standby.read_bytes())[copy.seed_fingerprint], copy.key_id, copy.user)
            == key.secret
        )

        request = access_pb2.CreateAccessKeyRequest(copy=copy)
        assert not (await MirrorConnection(east).write(rpc_methods.CREATE_ACCESS_KEY, request)).secret
        request.copy.user = "admin"
        with pytest.raises(AlreadyExists):
            await MirrorConnection(east).write(rpc_methods.CREATE_ACCESS_KEY, request)

        await east.users.withdraw_key(key.key_id)
        assert await differences(west, "keys") == []
    assert not await west.users.list_keys()
