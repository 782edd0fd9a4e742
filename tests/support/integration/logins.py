"""A real cluster with TLS, users and a token issuer, for tests of authentication."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import ClusterConfig, dump, load
from tests.integration.clusters import configuration, end

PASSWORD = "correct horse battery"
ISSUER_KEY = ec.generate_private_key(ec.SECP256R1())
PERMISSIONS = """
tls: {client_certificates: false}
permissions:
  administrators: [admin]
  tokens:
    - issuer: test
      audience: raftmq
      keys: issuer.pem
      prefix: ""
      roles:
        grants:
          - {members_of: tills, role: producer, topics: [receipts]}
          - {members_of: tills, role: monitoring}
"""


@dataclass
class Home:
    """The folder with the cluster's configuration."""

    folder: Path
    config: ClusterConfig

    def run(self, *arguments: str, text: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "raftmq", *arguments], cwd=self.folder, capture_output=True, text=True, input=text,
            timeout=120, check=False, env=os.environ | environment,
        )  # fmt: skip

    def done(self, *arguments: str, text: str = "", **environment: str) -> str:
        ended = self.run(*arguments, text=text, **environment)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    @property
    def addresses(self) -> list[str]:
        return [str(self.config.node(node.id).client_address) for node in self.config.nodes]

    @property
    def admin(self) -> Path:
        return self.folder / "certs" / "admin.pem"

    async def audited(self, **fields: object) -> dict[str, Any]:
        """Wait for an entry with these fields in the audit log of node 1, and return the latest."""
        file = self.config.nodes[0].data / "audit.jsonl"

        def entries() -> list[dict[str, Any]]:
            lines = file.read_text().split("\n")[:-1] if file.exists() else []
            return [entry for entry in map(json.loads, lines) if fields.items() <= entry.items()]

        async with asyncio.timeout(60):
            while not (found := await asyncio.to_thread(entries)):  # noqa: ASYNC110  another process writes it
                await asyncio.sleep(0.05)
        return found[-1]

    def page(self, path: str, authorization: str = "", certificate: str = "") -> tuple[int, str]:
        """Request a path from node 1's HTTP listener, and return the status and the body."""
        address = self.config.node(1).http_bind
        request = urllib.request.Request(
            f"https://localhost:{address.port}{path}", headers={"Authorization": authorization} if authorization else {}
        )
        certificates = self.folder / "certs"
        trusted = ssl.create_default_context(cafile=certificates / "ca.pem")
        if certificate:
            trusted.load_cert_chain(certificates / f"{certificate}.pem", certificates / f"{certificate}.key")
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trusted)
        )
        try:
            with opener.open(request, timeout=30) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()


@contextmanager
def running(folder: Path, config: ClusterConfig, sections: str) -> Iterator[Home]:
    """Run a secured cluster. `sections` is the YAML of its ``tls`` and ``permissions``."""
    (folder / "cluster.yml").write_text(dump(config) + sections)
    made = Home(folder, load(folder / "cluster.yml"))
    made.done("certs", "create")
    cluster = LocalCluster(made.config, config_file=folder / "cluster.yml")

    async def start() -> None:
        await cluster.start_all()
        await cluster.wait_ready()

    try:
        asyncio.run(start())
        yield made
    finally:
        asyncio.run(end(cluster))


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    folder = tmp_path_factory.mktemp("logins")
    (folder / "issuer.pem").write_bytes(
        ISSUER_KEY.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )
    )
    with running(folder, configuration(folder), PERMISSIONS) as made:
        made.done("user", "add", "billing", text=f"{PASSWORD}\n")
        made.done("acl", "allow", "billing", "describe", "--cluster")
        yield made
