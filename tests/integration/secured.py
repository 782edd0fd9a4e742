"""A secured cluster of real nodes, for programs in other languages."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage, _certificate_builder, _common_name
from raftmq.config.certificates import secured_config
from tests.integration.clusters import configuration, end

PASSWORD = "correct horse bättery"


@dataclass(frozen=True)
class Secured:
    cluster: LocalCluster
    admin: raftmq.Client
    files: Path

    @property
    def admin_environment(self) -> dict[str, str]:
        return {**os.environ, "RAFTMQ_BOOTSTRAP": self.cluster.bootstrap, "RAFTMQ_TLS": str(self.files / "admin.pem")}

    @property
    def environment(self) -> dict[str, str]:
        """The variables of the user alice, who may produce and consume. Her certificate alone permits nothing."""
        return self.admin_environment | {
            "RAFTMQ_TLS": str(self.files / "chained.pem"),
            "RAFTMQ_USER": "alice",
            "RAFTMQ_PASSWORD_FILE": str(self.files / "password.utf-8-sig"),
        }


@asynccontextmanager
async def secured_cluster(directory: Path) -> AsyncIterator[Secured]:
    """Start three nodes with TLS and ACLs. The files of their client have byte order marks and CRLF."""
    cluster = LocalCluster(secured_config(configuration(directory), directory))
    files = directory / "certs"
    (files / "chained.pem").write_text(_from_intermediate_ca(files, "chained"), encoding="utf-8-sig", newline="\r\n")
    (files / "other-ca.pem").write_bytes(Authority.create("other").certificate)
    for encoding in ("utf-8-sig", "utf-16"):
        (files / f"password.{encoding}").write_text(f"{PASSWORD}\n", encoding=encoding, newline="\r\n")
    try:
        await cluster.start_all()
        await cluster.wait_ready(timeout=120)
        async with raftmq.connect(cluster.bootstrap, tls=files / "admin.pem") as admin:
            await admin.users.add("alice", PASSWORD)
            await admin.admin.grant_role("alice", "producer", topics=["*"])
            await admin.admin.grant_role("alice", "consumer", topics=["*"], groups=["*"])
            yield Secured(cluster, admin, files)
    finally:
        await end(cluster)


def _from_intermediate_ca(files: Path, user: str) -> str:
    """Return a client's PEM file, in which the root comes before the intermediate CA."""
    root = (files / "ca.pem").read_bytes()
    root_key = serialization.load_pem_private_key((files / "ca.key").read_bytes(), None)
    assert isinstance(root_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    issuer = x509.load_pem_x509_certificate(root).subject
    draft = _certificate_builder(_common_name("intermediate"), issuer, root_key, key.public_key(), days=1)
    draft = draft.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    intermediate = Authority(draft.sign(root_key, hashes.SHA256()), key)
    own = intermediate.issue(user, (), CertificateUsage.CLIENT)
    return (own.key + own.certificate + root + intermediate.certificate).decode()
