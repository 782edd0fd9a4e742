"""Real nodes with several listeners, each with its own advertised address, TLS and logins."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pika
import pytest
from confluent_kafka.admin import AdminClient
from cryptography import x509
from grpc import aio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.config import ClusterConfig, dump, load
from raftmq.config.certificates import CertificateDirectory, make
from raftmq.config.listeners import ListenerEntry
from raftmq.errors import Unauthenticated
from raftmq.testing import cluster_launcher
from raftmq.v1 import access_pb2, access_pb2_grpc, broker_pb2, broker_pb2_grpc, cluster_pb2, cluster_pb2_grpc
from tests.integration.clusters import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")]

PASSWORD = "correct horse battery"
LOGIN = {"authorization": aiohttp.encode_basic_auth("ann", PASSWORD)}
CONFIG = """
cluster: named
tls: {{user_name_from: dns}}
permissions: {{administrators: [admin, ann, "dns:billing"]}}
nodes:
  - {{id: 1, data: n1, client_port: {}, peer_port: {}, http_port: {}, listeners: {{
      apps: {{client_port: {}, http_port: {}, kafka_port: {}, amqp_port: {}, advertised_host: localhost,
        advertised_client_port: 7, tls: false, allow_plain_text_passwords: true}},
      scram: {{client_port: {}, http_port: {}, kafka_port: {}, amqp_port: {}, tls: false}},
      public: {{client_port: {}, http_port: {}, kafka_port: {}, certificate: public.pem, key: public.key,
        client_certificates: false}}}}}}
"""


def _write_certificates(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the cluster's certificates, a server certificate of another authority, and one without a common name."""
    directory = CertificateDirectory.from_config_file(file)
    make(directory)
    public = Authority.create("public").issue("public", ("127.0.0.1",), CertificateUsage.NODE)
    for name, content in (("public.pem", public.certificate), ("public.key", public.key), ("roots.pem", public.roots)):
        file.with_name(name).write_bytes(content)
    organization = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "shop")])
    monkeypatch.setattr("raftmq.common.tls.certificate_authority._common_name", lambda _: organization)
    unnamed = directory.authority().issue("", ("billing",), CertificateUsage.CLIENT)
    file.with_name("billing.pem").write_bytes(unnamed.key + unnamed.certificate + unnamed.roots)


def _kafka_brokers(port: int, mechanism: str, ca: Path | None = None) -> list[tuple[str, int]]:
    settings: dict[str, Any] = {
        "bootstrap.servers": f"127.0.0.1:{port}",
        "security.protocol": "SASL_SSL" if ca else "SASL_PLAINTEXT",
        "sasl.mechanism": mechanism,
        "sasl.username": "ann",
        "sasl.password": PASSWORD,
    }
    client = AdminClient(settings | ({"ssl.ca.location": str(ca)} if ca else {}))
    return [(broker.host, broker.port) for broker in client.list_topics(timeout=60).brokers.values()]


def _amqp_login(port: int) -> None:
    credentials = pika.PlainCredentials("ann", PASSWORD)
    pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=credentials)).close()


async def _check_advertised_addresses(ports: dict[str, int], folder: Path) -> None:
    async with aio.insecure_channel(f"127.0.0.1:{ports['apps.client_port']}") as channel:
        login = tuple(LOGIN.items())
        known = await broker_pb2_grpc.BrokerStub(channel).GetMetadata(broker_pb2.GetMetadataRequest(), metadata=login)
        request = cluster_pb2.DescribeClusterRequest()
        described = await cluster_pb2_grpc.ClusterStub(channel).DescribeCluster(request, metadata=login)
    assert [(node.host, node.port) for node in (*known.nodes, described.nodes[0].info)] == [("localhost", 7)] * 2
    for name, host, *login_settings in (
        ("apps", "localhost", "PLAIN"),
        ("scram", "127.0.0.1", "SCRAM-SHA-256"),
        ("public", "127.0.0.1", "PLAIN", folder / "roots.pem"),
    ):
        port = ports[f"{name}.kafka_port"]
        assert await asyncio.to_thread(_kafka_brokers, port, *login_settings) == [(host, port)]


async def _check_passwords(ports: dict[str, int]) -> None:
    """The node has cached the password by now, which must not make other listeners accept it."""
    await asyncio.to_thread(_amqp_login, ports["apps.amqp_port"])
    with pytest.raises(pika.exceptions.AMQPConnectionError, match="over TLS only"):
        await asyncio.to_thread(_amqp_login, ports["scram.amqp_port"])
    async with aio.insecure_channel(f"127.0.0.1:{ports['scram.client_port']}") as channel:
        for metadata in (tuple(LOGIN.items()), ()):
            with pytest.raises(aio.AioRpcError) as raised:
                await access_pb2_grpc.AccessStub(channel).WhoAmI(access_pb2.WhoAmIRequest(), metadata=metadata)
            assert raised.value.code() == grpc.StatusCode.UNAUTHENTICATED
    async with raftmq.connect(f"127.0.0.1:{ports['scram.client_port']}", user="ann", password=PASSWORD) as client:
        assert await client.users.who_am_i() == "ann"
    async with aiohttp.ClientSession() as http:
        for name, status in (("apps", 200), ("scram", 401)):
            url = f"http://127.0.0.1:{ports[f'{name}.http_port']}"
            assert (await http.get(f"{url}/metrics", headers=LOGIN)).status == status
            assert (await http.get(f"{url}/metrics")).status == 401
            assert (await http.post(f"{url}/api/login", json={"user": "ann", "password": PASSWORD})).status == status


async def _check_alternative_names(ports: dict[str, int], folder: Path) -> None:
    """The own gRPC port sees the certificate in the handshake; the public one gets it in a login."""
    billing = folder / "billing.pem"
    roots = folder / "roots.pem"
    for key, tls in (("client_port", billing), ("public.client_port", raftmq.Tls(roots, billing, billing))):
        async with raftmq.connect(f"127.0.0.1:{ports[key]}", tls=tls) as client:
            assert await client.users.who_am_i() == "dns:billing"
    with pytest.raises(Unauthenticated):
        async with raftmq.connect(f"127.0.0.1:{ports['public.client_port']}", tls=raftmq.Tls(roots)) as client:
            await client.users.who_am_i()
    context = ssl.create_default_context(cafile=roots)
    context.load_cert_chain(billing)
    async with aiohttp.ClientSession() as http:
        response = await http.get(f"https://127.0.0.1:{ports['public.http_port']}/api/session", ssl=context)
        assert (await response.json())["user"] == "dns:billing"


async def test_each_listener_has_its_own_address_and_security(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(CONFIG.format(*free_ports(14)))
    _write_certificates(file, monkeypatch)
    config = load(file)
    ports = {key.removeprefix("listeners."): port for key, port in config.nodes[0].ports.items()}
    async with cluster_launcher.running_cluster(LocalCluster(config, config_file=file)) as cluster:
        async with raftmq.connect(cluster.bootstrap, tls=config.client_tls) as admin:
            await admin.users.add("ann", PASSWORD)
        await _check_advertised_addresses(ports, tmp_path)
        await _check_passwords(ports)
        await _check_alternative_names(ports, tmp_path)
        assert cluster.log_file(NodeId(1)).read_text().count("listener without TLS") == 2


async def test_node_advertises_the_ports_of_a_peers_extra_listener_missing_from_its_own_config_file(
    tmp_path: Path,
) -> None:
    """Each node's file has a listener for that node alone, as when the others were added later."""
    ports = free_ports(10)
    entries = [cluster_launcher.entry(node, tmp_path, tuple(ports[5 * node - 5 :][:3])) for node in (1, 2)]
    listeners = [ListenerEntry(client_port=ports[5 * node - 2], kafka_port=ports[5 * node - 1]) for node in (1, 2)]
    async with AsyncExitStack() as stack:
        for entry, listener in zip(entries, listeners, strict=True):
            nodes = [
                one.model_copy(update={"listeners": {"out": listener}}) if one is entry else one for one in entries
            ]
            config = ClusterConfig(cluster="learning", nodes=tuple(nodes))
            (file := tmp_path / f"{entry.id}.yml").write_text(dump(config))
            cluster = LocalCluster(config, config_file=file)
            await cluster.start(NodeId(entry.id))
            stack.push_async_callback(cluster.kill, NodeId(entry.id))
        channel = await stack.enter_async_context(aio.insecure_channel(f"127.0.0.1:{listeners[0].client_port}"))
        advertised: list[int] = []
        async with asyncio.timeout(60):
            while advertised != [listener.client_port for listener in listeners]:
                with suppress(aio.AioRpcError):
                    request = broker_pb2.GetMetadataRequest()
                    known = await broker_pb2_grpc.BrokerStub(channel).GetMetadata(request, wait_for_ready=True)
                    advertised = [node.port for node in known.nodes if not node.fenced]
                await asyncio.sleep(0.05)
        kafka = AdminClient({"bootstrap.servers": f"127.0.0.1:{listeners[0].kafka_port}"})
        brokers = (await asyncio.to_thread(kafka.list_topics, timeout=60)).brokers
        assert [brokers[node].port for node in (1, 2)] == [listener.kafka_port for listener in listeners]
