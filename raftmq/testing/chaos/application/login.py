"""Secures the cluster of an application that has a ``login``, and provides the application's credentials."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import fields
from pathlib import Path

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftmq.client import Client
from raftmq.common.auth.jwt_tokens import CLOCK_SKEW_S
from raftmq.common.frozen_dataclass import frozen
from raftmq.config.certificates import CertificateDirectory, write
from raftmq.config.token_issuers import TokenIssuer
from raftmq.testing.chaos.application.schema import LoginMethod
from raftmq.testing.chaos.topology import Topology

USER = "application"
ISSUER = AUDIENCE = "chaos"
TOKEN_LIFETIME_S = 4


@frozen
class SecuredTopology(Topology):
    """A topology whose clients get credentials. Their files are beside the cluster's certificates."""

    method: LoginMethod
    directory: Path
    signing_key: ec.EllipticCurvePrivateKey

    @property
    def secret_file(self) -> Path:
        return self.directory / f"{USER}.{self.method}"

    @property
    def certificate_name(self) -> str:
        """With a password or token, the certificate names a user without permissions, so that it alone is no use."""
        return USER if self.method == "certificate" else "nobody"

    @property
    def client_environment(self) -> dict[str, str]:
        variables = dict.fromkeys(("RAFTMQ_USER", "RAFTMQ_PASSWORD_FILE", "RAFTMQ_TOKEN", "RAFTMQ_TOKEN_FILE"), "")
        variables["RAFTMQ_TLS"] = str(self.directory / f"{self.certificate_name}.pem")
        variables["RAFTMQ_CHAOS_ADMIN_TLS"] = str(self.tls)
        if self.method == "password":
            variables |= {"RAFTMQ_USER": USER, "RAFTMQ_PASSWORD_FILE": str(self.secret_file)}
        elif self.method == "token":
            variables["RAFTMQ_TOKEN_FILE"] = str(self.secret_file)
        return super(SecuredTopology, self).client_environment | variables  # noqa: UP008  slots break the short form


def secure_topology(topology: Topology, method: LoginMethod) -> SecuredTopology:
    """Add a token issuer and the application's certificate to a topology that has TLS and ACLs."""
    config = topology.config
    assert config.tls is not None
    assert config.permissions is not None
    directory = config.tls.ca.parent
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    write(directory / "issuer.pub", public)
    issuer = TokenIssuer(issuer=ISSUER, audience=AUDIENCE, keys=str(directory / "issuer.pub"), prefix="")
    parts = {field.name: getattr(topology, field.name) for field in fields(topology)}
    permissions = config.permissions.model_copy(update={"tokens": (issuer,)})
    parts["config"] = config.model_copy(update={"permissions": permissions})
    secured = SecuredTopology(**parts, method=method, directory=directory, signing_key=key)
    certificates = CertificateDirectory(config, config.tls)
    certificates.issue_client(certificates.authority(), secured.certificate_name, days=30)
    return secured


@asynccontextmanager
async def provision_credentials(topology: SecuredTopology, admin: Client) -> AsyncIterator[None]:
    """Let the application produce and consume, and keep its password or token file valid until the block ends."""
    await admin.admin.grant_role(USER, "producer", topics=["*"])
    await admin.admin.grant_role(USER, "consumer", topics=["*"], groups=["*"])
    if topology.method == "password":
        password = secrets.token_urlsafe()
        await admin.users.add(USER, password)
        write(topology.secret_file, f"{password}\n".encode(), secret=True)
    renewing = asyncio.create_task(_renew_tokens(topology))
    try:
        yield
    finally:
        renewing.cancel()


async def _renew_tokens(topology: SecuredTopology) -> None:
    while topology.method == "token":
        # Nodes accept a token beyond its expiry time, to allow for clock skew.
        claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": USER, "exp": time.time() + TOKEN_LIFETIME_S - CLOCK_SKEW_S}
        token = jwt.encode(claims, jwt.Key.load(topology.signing_key, "ES256"))
        write(topology.secret_file, f"{token}\n".encode(), secret=True)
        await asyncio.sleep(TOKEN_LIFETIME_S / 8)
