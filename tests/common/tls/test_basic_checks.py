"""The checks of TLS files in ``raftmq-client``, which has only the standard library for them."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from raftmq.common.tls.basic_checks import check_pair, parse_all
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.pem import CertificateError, Pems


def test_client_tls_check_names_the_unusable_file(tmp_path: Path) -> None:
    authority = Authority.create("test")
    file = tmp_path / "client.pem"
    own, other = (authority.issue(name, ["localhost"], CertificateUsage.NODE) for name in ("own", "other"))
    encrypted = serialization.load_pem_private_key(own.key, None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"word")
    )

    def check(certificate: bytes, key: bytes) -> None:
        file.write_bytes(key + certificate + authority.certificate)
        check_pair(Pems(authority.certificate, certificate, key), file, file)

    check(own.certificate, own.key)
    for certificate, key in ((b"", own.key), *((own.certificate, key) for key in (other.key, encrypted, b""))):
        with pytest.raises(CertificateError, match=file.name):
            check(certificate, key)
    with pytest.raises(CertificateError, match=file.name):
        parse_all(authority.certificate.replace(b"MII", b"ABC"), file)
