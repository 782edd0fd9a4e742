"""A cluster that requires client certificates: its gRPC and HTTP listeners, and certificate rotation under load."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.common.tls.certificate_authority import Authority
from raftmq.config import dump, load
from raftmq.errors import TlsFailed
from tests.common.tls.files import write_client
from tests.integration.clusters import configuration, end

pytestmark = pytest.mark.integration


def _raftmq(folder: Path, *arguments: str) -> str:
    command = [sys.executable, "-m", "raftmq", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@asynccontextmanager
async def _secured(folder: Path) -> AsyncIterator[LocalCluster]:
    """Start a cluster as users do, with ``tls`` in its configuration and ``raftmq certs create``."""
    file = folder / "cluster.yml"
    file.write_text(dump(configuration(folder)) + "\ntls:\n")
    _raftmq(folder, "certs", "create")
    cluster = LocalCluster(load(file), config_file=file)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        yield cluster
    finally:
        await end(cluster)


async def _page(cluster: LocalCluster, path: str, certificate: Path | None = None) -> str:
    address = cluster.config.node(1).http_bind
    folder = cluster.config_file.parent / "certs"
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    if certificate is not None:
        context.load_cert_chain(certificate)
    reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context, server_hostname="localhost")
    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    answer = (await reader.read()).decode()
    writer.close()
    return answer


async def _rejection(bootstrap: str, tls: Path | raftmq.Tls | None) -> str:
    with pytest.raises(TlsFailed) as error:
        async with raftmq.connect(bootstrap, tls=tls):
            pass
    return error.value.message


class _Load:
    """Sends records one at a time over constantly reopened connections, until it is stopped."""

    def __init__(self, cluster: LocalCluster, tls: Path) -> None:
        self._cluster = cluster
        self._tls = tls
        self.sent = 0
        self.is_over = False

    async def run(self) -> None:
        while not self.is_over:
            async with (
                raftmq.connect(self._cluster.bootstrap, tls=self._tls) as client,
                client.producer("orders") as producer,
            ):
                for _ in range(20):
                    await producer.send(str(self.sent).encode(), key=b"k")
                    self.sent += 1

    async def goes_on(self) -> None:
        """Return when new connections have carried records."""
        until = self.sent + 60
        while self.sent < until:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_mutual_tls_rejects_untrusted_clients_and_rotates_its_ca_under_load(tmp_path: Path) -> None:
    async with _secured(tmp_path) as cluster:
        certs = tmp_path / "certs"
        # Commands find the certificates by the configuration.
        _raftmq(tmp_path, "topic", "create", "orders", "--partitions", "2", "--replicas", "3")
        assert [topic["name"] for topic in json.loads(_raftmq(tmp_path, "topic", "list", "--json"))] == ["orders"]

        # A rejected client gets the reason immediately.
        first = cluster.bootstrap.split(",")[0]
        assert "the node speaks TLS at this port" in await _rejection(first, None)
        assert "asks for a client certificate" in await _rejection(first, certs / "ca.pem")
        outsider = write_client(tmp_path / "outsider.pem", Authority.create("other"))
        assert "the node's certificate is refused" in await _rejection(first, outsider)
        own = raftmq.Tls(ca=certs / "ca.pem", certificate=outsider)
        assert "does not accept this client's certificate" in await _rejection(first, own)

        # The http port: load balancers need no certificate, names and numbers do.
        assert (await _page(cluster, "/readyz")).endswith("\r\n\r\nok\n")
        assert "403 Forbidden" in await _page(cluster, "/metrics")
        assert "raftmq_node_ready 1.0" in await _page(cluster, "/metrics", certs / "admin.pem")

        await _replace_the_authority(cluster, tmp_path)


async def _replace_the_authority(cluster: LocalCluster, folder: Path) -> None:
    """Rotate the CA step by step while records are sent, and then kill and restart a node."""
    admin = folder / "certs" / "admin.pem"
    old = (folder / "certs" / "admin.pem").read_bytes()
    load = _Load(cluster, admin)
    loading = asyncio.create_task(load.run())
    try:
        await load.goes_on()
        for step in (("authority",), ("renew",), ("authority", "--drop-old")):
            before = _renewals(cluster)
            await asyncio.to_thread(_raftmq, folder, "certs", *step)
            while any(now <= old for now, old in zip(_renewals(cluster), before, strict=True)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await load.goes_on()
        await cluster.kill(NodeId(2))
        await load.goes_on()
        await cluster.start(NodeId(2))
        await cluster.wait_ready()
    finally:
        load.is_over = True
        await loading
    (folder / "old.pem").write_bytes(old)
    assert "refused" in await _rejection(cluster.bootstrap.split(",")[0], folder / "old.pem")
    async with (
        raftmq.connect(cluster.bootstrap, tls=admin) as client,
        client.consumer("orders", start="earliest", until="high_watermark") as consumer,
    ):
        assert [int(record.value) async for record in consumer] == list(range(load.sent))


def _renewals(cluster: LocalCluster) -> list[int]:
    """How often each node has taken new files into use, as its log says."""
    return [cluster.log_file(node).read_text().count("new certificates in use") for node in cluster.nodes]
