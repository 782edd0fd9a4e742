"""Checks a client's TLS files with the standard library, because ``raftmq-client`` does not have ``cryptography``.

The functions replace those of ``certificates``. They do not check dates: a node rejects an expired certificate.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NoReturn

from raftmq.common.tls.pem import CertificateError, Pems, certificates_in, keys_in


def parse_all(pem: bytes, source: Path | str) -> None:
    """Raise CertificateError unless `pem` has at least one certificate, and all of them can be parsed."""
    certificates = b"".join(certificates_in(pem))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificates.decode("ascii"))
    except ssl.SSLError, ValueError:
        raise CertificateError(f"{source} holds no certificate in PEM form ('-----BEGIN CERTIFICATE-----')") from None


def check_pair(pems: Pems, certificate_file: Path | str, key_file: Path | str) -> None:
    """Raise CertificateError unless the key matches the certificate. ``ssl`` reads the files again."""

    def refuse_passphrase() -> NoReturn:  # without a callback, OpenSSL would prompt on the terminal
        raise CertificateError(f"the key in {key_file} is encrypted with a passphrase, which raftmq does not support")

    parse_all(pems.certificate, certificate_file)
    if not keys_in(pems.key):
        raise CertificateError(f"{key_file} holds no private key in PEM form")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate_file, key_file, refuse_passphrase)
    except OSError as error:
        raise CertificateError(
            f"the key in {key_file} cannot be used with the certificate in {certificate_file}: {error.strerror}"
        ) from None
