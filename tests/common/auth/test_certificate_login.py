from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from raftmq.common.auth.certificate_login import check_assertion, make_assertion
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.pem import Pems
from raftmq.errors import Unauthenticated

AUTHORITY = Authority.create("demo")
PEMS = AUTHORITY.issue("billing", (), CertificateUsage.CLIENT)


def test_certificate_login_returns_the_user_name_and_rejects_a_wrong_ca_or_challenge() -> None:
    made = make_assertion(PEMS, "challenge")
    other = Authority.create("other").certificate
    name, expires_s = check_assertion(made, other + AUTHORITY.certificate, "challenge")
    assert name == "billing"
    assert expires_s > 1_800_000_000
    for roots, challenge in ((other, "challenge"), (PEMS.roots, "c")):
        with pytest.raises(Unauthenticated):
            check_assertion(made, roots, challenge)


def test_certificate_login_rejects_an_expired_certificate_or_wrong_key() -> None:
    expired = AUTHORITY.issue("billing", (), CertificateUsage.CLIENT, days=-0.01)
    server = AUTHORITY.issue("billing", ("localhost",), CertificateUsage.NODE)
    thief = replace(PEMS, key=server.key)
    assert check_assertion(make_assertion(server, "c"), PEMS.roots, "c")[0] == "billing"
    for pems in (expired, thief):
        with pytest.raises(Unauthenticated):
            check_assertion(make_assertion(pems, "c"), PEMS.roots, "c")


@pytest.mark.parametrize(
    "key, expected_text",
    [
        (rsa.generate_private_key(65537, 1024), "RSA of 1024 bits"),
        (ec.generate_private_key(ec.SECP256K1()), "EC of 256"),
    ],
)
def test_certificate_login_rejects_and_names_an_unsupported_key_type(key: Any, expected_text: str) -> None:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "billing")])
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    pems = Pems(b"", draft.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM), private)
    with pytest.raises(Unauthenticated, match=expected_text):
        make_assertion(pems, "c")


@pytest.mark.parametrize("data", [b"", b"x", b"a.b.c", b"\xff", b"eyJhbGciOiJFUzI1NiIsIng1YyI6WyIxIl19.e30.AAAA"])
def test_certificate_login_rejects_a_malformed_assertion(data: bytes) -> None:
    with pytest.raises(Unauthenticated):
        check_assertion(data, PEMS.roots, "c")


def test_certificate_signed_by_a_client_certificate_is_rejected() -> None:
    own = x509.load_pem_x509_certificate(PEMS.certificate)
    key = serialization.load_pem_private_key(PEMS.key, None)
    forged = Authority(own, key).issue("admin", (), CertificateUsage.CLIENT)  # type: ignore[arg-type]
    chained = replace(forged, certificate=forged.certificate + PEMS.certificate)
    with pytest.raises(Unauthenticated, match="not signed by an authority that the cluster trusts"):
        check_assertion(make_assertion(chained, "c"), PEMS.roots, "c")
