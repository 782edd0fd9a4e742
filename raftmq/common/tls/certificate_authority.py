"""A private certificate authority (CA) for one cluster, and the certificates that it issues.

Public authorities do not issue what nodes need: certificates for both server and client authentication.
"""

from __future__ import annotations

import datetime as dt
import ipaddress
from collections.abc import Sequence
from enum import Enum
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftmq.common.tls.certificates import parse
from raftmq.common.tls.pem import CertificateError, Pems, blocks, read

AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 365
CLOCK_SKEW = dt.timedelta(hours=1)
"""Certificates are backdated by this much, because the clocks of other machines may be behind."""

_PEM = serialization.Encoding.PEM


class CertificateUsage(Enum):
    NODE = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
    CLIENT = (ExtendedKeyUsageOID.CLIENT_AUTH,)


class Authority:
    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, name: str, days: int = AUTHORITY_DAYS) -> Authority:
        key = ec.generate_private_key(ec.SECP256R1())
        named = _common_name(name)
        draft = _certificate_builder(named, named, key, key.public_key(), days)
        draft = draft.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        signs_only = x509.KeyUsage(
            digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
            key_agreement=False, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False,
        )  # fmt: skip
        return cls(draft.add_extension(signs_only, critical=True).sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, certificate_file: Path, key_file: Path) -> Authority:
        """Load the authority from a key file and the matching certificate in `certificate_file`.

        Raises CertificateError.
        """
        try:
            key = serialization.load_pem_private_key(read(key_file), None)
        except TypeError, ValueError:
            raise CertificateError(f"{key_file} holds no private key that raftmq can read") from None
        for label, pem in blocks(read(certificate_file)):
            if label == "CERTIFICATE":
                certificate = x509.load_pem_x509_certificate(pem)
                if certificate.public_key() == key.public_key() and isinstance(key, ec.EllipticCurvePrivateKey):
                    return cls(certificate, key)
        raise CertificateError(f"none of the certificates in {certificate_file} belongs to the key in {key_file}")

    @property
    def name(self) -> str:
        """The authority's common name, which its successors have too."""
        return parse(self.certificate, "the CA").subject

    @property
    def certificate(self) -> bytes:
        """The authority's certificate as PEM, which others need in order to trust it."""
        return self._certificate.public_bytes(_PEM)

    @property
    def key(self) -> bytes:
        return _key_pem(self._key)

    def issue(self, name: str, names: Sequence[str], use: CertificateUsage, days: float = CERTIFICATE_DAYS) -> Pems:
        """Issue a new key and certificate.

        `name` is the common name, and `names` are the DNS names and IP addresses.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        draft = _certificate_builder(_common_name(name), self._certificate.subject, self._key, key.public_key(), days)
        draft = draft.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        draft = draft.add_extension(x509.ExtendedKeyUsage(use.value), critical=False)
        if names:
            listed = x509.SubjectAlternativeName([_alternative_name(text) for text in dict.fromkeys(names)])
            draft = draft.add_extension(listed, critical=False)
        signed = draft.sign(self._key, hashes.SHA256())
        return Pems(self.certificate, signed.public_bytes(_PEM), _key_pem(key))


def _certificate_builder(
    subject: x509.Name,
    issuer: x509.Name,
    signer: ec.EllipticCurvePrivateKey,
    key: ec.EllipticCurvePublicKey,
    days: float,
) -> x509.CertificateBuilder:
    now = dt.datetime.now(dt.UTC)
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _alternative_name(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
